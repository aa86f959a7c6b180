"""Hands operations to the worker's background thread, waits for them, and keeps the errors of unawaited pushes."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from kvstore.config import Config
from kvstore.distributed.operation import Answer, Operation, Part, Request, nothing, pushed_bytes
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.runtime.handle import Handle
from kvstore.runtime.interrupts import defer_interrupts, interruptible, postpone
from kvstore.runtime.thread import AtExit
from kvstore.runtime.transfer import Transfer

log = logging.getLogger("kvstore")

DEADLINE_GRACE_SECONDS = 5.0
"""Seconds that a caller waits beyond an operation's deadline, which the background thread normally enforces."""
MAX_LINGERING_BYTES = 1 << 20
"""The largest push that may wait to share a message with the next call. Larger ones gain nothing from that."""
REQUESTS_PER_WAVE = 8
"""Requests per wave, when keys are assigned, saved or loaded. A wave is sent together, and two are in flight."""


class PushQueueLimit:
    """Limits the bytes that pushes have queued and the servers have not acknowledged (`KVSTORE_QUEUE_BYTES`).

    The unused part of the limit is called "room". Pushing threads take room, and the background thread gives it back.
    """

    def __init__(self, limit: int) -> None:
        """Start with nothing queued. `limit` is in bytes."""
        self._limit = limit
        self._used = 0
        self._lock = threading.RLock()
        self._free = threading.Condition(self._lock)
        self._is_awaited = False
        """Whether a thread may be waiting for room. While it is False, `give` skips the notification."""

    def full(self) -> bool:
        """Return whether the limit is reached, so that a push of even one byte would have to wait."""
        return self._used >= self._limit

    def try_take(self, size: int) -> bool:
        """Take `size` bytes of room without waiting, and return whether that succeeded.

        A size above the limit is accepted if nothing else is queued.
        """
        with self._lock:
            fits = not self._used or self._used + size <= self._limit
            self._used += size if fits else 0
            return fits

    def add(self, size: int) -> None:
        """Take `size` bytes of room, even if that exceeds the limit."""
        with self._lock:
            self._used += size

    def wait_for_room(self, deadline: float, size: int, otherwise: str) -> None:
        """Block until there is room for `size` bytes or the queue is empty. The room is not taken.

        `otherwise` says what becomes of the push after a timeout, and is part of the error message.

        Raises:
            OperationTimeoutError: The servers acknowledged too little before `deadline`, in monotonic seconds.
        """
        with self._lock:
            while self._used and self._used + size > self._limit:
                seconds_left = deadline - time.monotonic()
                self._is_awaited = True
                if seconds_left <= 0 or not self._free.wait(seconds_left):
                    raise OperationTimeoutError(
                        f"push timed out waiting for queue space: the servers have not acknowledged {self._used} "
                        f"bytes, and the limit is {self._limit} (KVSTORE_QUEUE_BYTES); {otherwise} "
                        "(KVSTORE_TIMEOUT sets the time limit)"
                    )

    def give(self, size: int) -> None:
        """Give back `size` bytes of room, and wake the threads that wait for room."""
        with self._lock:
            self._used = max(self._used - size, 0)
            if self._is_awaited:
                self._is_awaited = False
                self._free.notify_all()


class CallLock:
    """The two locks that serialize a store's calls, but let pulls run while a push waits for queue space.

    Every call holds `calls`. Every call other than a pull also holds `pushes`.
    """

    def __init__(self) -> None:
        """Create both locks, which are reentrant and not yet held."""
        self.pushes = threading.RLock()
        """Held from start to end by every call other than a pull. It is acquired before `calls`."""
        self.calls = threading.RLock()

    @contextlib.contextmanager
    def allow_pulls(self) -> Iterator[None]:
        """Release `calls` for the duration of the block, so that pulls can start while a push waits for room."""
        self.calls.release()
        try:
            yield
        finally:
            self.calls.acquire()


def start_uninterrupted(start: Callable[[], Handle]) -> Handle:
    """Call `start`, which begins an asynchronous call that may write to the caller's arrays, and return its handle.

    Ctrl-C is deferred until `start` returns. The caller then never gets the handle, so the call is abandoned and stops
    writing to those arrays.
    """
    handle = None
    try:
        with defer_interrupts():
            handle = start()
    except BaseException:
        if handle is not None:
            handle.give_up()
        raise
    return handle


class OperationRunner:
    """Creates operations, submits their parts to the background thread within the queue limit, and waits for them.

    This is the third layer of a push: `PushPullFrontend` validates the call, `RoundSubmitter` numbers and encodes its
    round, `OperationRunner` submits the parts, and an `Operation` tracks them until all are answered. Other requests to
    the servers and the scheduler start here.

    A plain `push` continues in the background, and `raise_deferred` raises its error later. Any thread may call these
    methods. An operation's `finish` and other callbacks run in the background thread, everything else in the caller's.
    """

    def __init__(
        self,
        config: Config,
        thread: WorkerThread,
        waiting: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        """Set up the queue limit for an existing background `thread`, and register to close it at interpreter exit.

        `waiting` returns the context that a push enters while it waits for room, such as `CallLock.allow_pulls`.
        """
        self._config = config
        self._thread = thread
        self.submit = thread.submit
        """Submits parts without regard to the queue limit, which suits all parts except pushes."""
        self._waiting = waiting
        self._budget = PushQueueLimit(config.queue_bytes)
        # These methods are bound once, and not again for each operation.
        self._give_room = self._budget.give
        self._on_settled = self._settle

        # This lock protects `_background` and `_failed`, which the background thread changes through `_settle`.
        self._guard = threading.Lock()
        self._background: dict[Handle, bool] = {}
        """The handles of pushes in flight.

        True marks a deferred push: nobody waits, so a later call raises its error.
        """
        self._failed: Handle | None = None
        """The first deferred push that has failed since the last `raise_deferred`."""
        self.before_leaving: Callable[[], None] | None = None
        """Called before a clean shutdown, to send the worker's last requests. It must not raise KVStoreError."""
        self._at_exit = AtExit(self._close_at_exit)

    def begin(
        self,
        what: str,
        parts: int,
        longer: float = 0.0,
        finish: Callable[[], Any] = nothing,
        failed: Callable[[KVStoreError], None] = nothing,
    ) -> Operation:
        """Create an `Operation` with the store's timeout, without submitting anything.

        Args:
            what: Names the operation in error messages.
            parts: The number of pushes, pulls and requests that will be submitted for it.
            longer: Seconds to add to the timeout, for work on a server. If not 0, progress does not extend the
                deadline.
            finish: Called when all parts are done. It returns the handle's result.
            failed: Called with the error that ends the operation, before the caller gets it.
        """
        now = time.monotonic()
        deadline = now + self._config.timeout + longer
        operation = Operation(
            what=what,
            deadline=deadline,
            parts=parts,
            started=now,
            finish=finish,
            failed=failed,
            on_acknowledged=self._give_room,
            extends=not longer,
        )

        # If the caller is interrupted while it waits, as by Ctrl-C, the handle abandons the operation.
        operation.handle.interrupted = partial(self._interrupt, operation)
        return operation

    def start(self, what: str, parts: Sequence[Part], longer: float = 0.0, **callbacks: Any) -> Handle:
        """Create an operation, submit all its parts regardless of the queue limit, and return its handle.

        This does not wait for the answers. `longer` and `callbacks` (`finish`, `failed`) are passed to `begin`.
        """
        operation = self.begin(what, len(parts), longer, **callbacks)
        self._thread.submit(operation, parts)
        return operation.handle

    def check_room(self) -> None:
        """Block while the push queue is full. Call this before encoding, so that a timeout leaves all state unchanged.

        Ctrl-C ends the wait but not the push, since the other ranks count its round. It is raised later.

        Raises:
            OperationTimeoutError: The servers did not acknowledge earlier pushes in time.
        """
        if self._budget.full():
            timeout_error = self._wait_for(1, time.monotonic() + self._config.timeout, "nothing of this push was sent")
            if timeout_error is not None:
                raise timeout_error

    def feed(
        self, operation: Operation, batches: Iterable[Sequence[Part]], holds_lock: bool, may_linger: bool
    ) -> KVStoreError | None:
        """Submit each batch of parts as soon as it is produced, and block while the push queue is full.

        Once a call has begun, its rounds are counted and all of it has to be delivered. So after a timeout or Ctrl-C,
        the rest is submitted regardless of the queue limit.

        Args:
            holds_lock: Whether this thread holds the store's lock, which is then released during a wait.
            may_linger: Whether a small batch may wait briefly, to share a message with the next call.

        Returns:
            The error of a wait that timed out, for the caller to raise, or None.
        """
        timeout_error: KVStoreError | None = None
        for batch in batches:
            ready: list[Part] = []
            for part in batch:
                if (size := pushed_bytes(part)) and not self._budget.try_take(size):
                    # Submit before waiting, because only submitted parts can be acknowledged and free room.
                    self._thread.submit(operation, ready)
                    ready = []

                    # After one timeout, the remaining parts take their room without waiting.
                    timeout_error = timeout_error or self._wait_for(
                        size, operation.deadline, "this push will still be delivered and applied", holds_lock
                    )
                    self._budget.add(size)
                ready.append(part)

            lingers = may_linger and sum(map(pushed_bytes, ready)) <= MAX_LINGERING_BYTES
            self._thread.submit(operation, ready, lingers)
        return timeout_error

    def give_up(self, operation: Operation, error: KVStoreError) -> None:
        """Fail an operation with `error`, and wait until it stops using the caller's arrays.

        The wait lasts at most `DEADLINE_GRACE_SECONDS`.
        """
        self._thread.give_up(operation, error)
        operation.handle.join(DEADLINE_GRACE_SECONDS)

    def _interrupt(self, operation: Operation) -> None:
        """Fail an operation whose caller was interrupted, and wait until it stops using the caller's arrays.

        The operation gets a KVStoreError through `give_up`. Values that it has pushed are still delivered.
        """
        text = f"{operation.what} was interrupted; any values that it pushed are still delivered"
        self.give_up(operation, KVStoreError(text))

    def _wait_for(self, size: int, deadline: float, otherwise: str, holds_lock: bool = True) -> KVStoreError | None:
        """Wait for `size` bytes of room, and return the timeout error instead of raising it. None means no timeout.

        With `holds_lock`, pulls may start during the wait. Ctrl-C ends the wait, and is postponed until the push is
        complete.
        """
        waiting = self._waiting if holds_lock else contextlib.nullcontext
        try:
            with waiting(), interruptible():
                self._wait_while_moving(size, deadline, otherwise)
        except KVStoreError as error:
            return error
        except BaseException as error:
            postpone(error)
        return None

    def _wait_while_moving(self, size: int, deadline: float, otherwise: str) -> None:
        """Wait for `size` bytes of room, and extend `deadline` for as long as the job makes progress.

        The room is not taken. OperationTimeoutError is raised once `deadline` has passed and the job has made no
        progress for the store's timeout.
        """
        while True:
            try:
                return self._budget.wait_for_room(deadline, size, otherwise)
            except OperationTimeoutError:
                deadline = self.extended_until()
                if deadline <= time.monotonic():
                    raise

    def extended_until(self) -> float:
        """Return the monotonic time at which a timeout expires that started with the job's latest progress."""
        return self._thread.extended_at + self._config.timeout

    @contextlib.contextmanager
    def reporting_progress(self, what: str, size: int) -> Iterator[None]:
        """Log the progress of the block's pulls and requests if they take long. `size` is their total in bytes.

        This only announces the transfer to the background thread, which writes the log lines, and withdraws it when the
        block ends.
        """
        worker = self._thread.state_machine

        # The background thread measures the progress by the bytes that are answered from here on.
        bytes_before = worker.session.answered_bytes if worker.session else 0
        transfer = Transfer(f"{what} ({size / 1e6:,.0f} MB)", time.monotonic(), 0.0)
        worker.announced = transfer, bytes_before, size
        try:
            yield
        finally:
            worker.announced = None

    def run(self, what: str, requests: Sequence[Request], longer: float = 0.0) -> list[Answer]:
        """Send `requests` as one operation, wait for it, and return the answers in order, or raise its error.

        `longer` adds seconds to the store's timeout.
        """
        self.wait(self.start(what, requests, longer=longer), longer)
        return [request.answer for request in requests if request.answer is not None]

    def run_in_waves(self, what: str, requests: Iterable[Request]) -> list[Answer]:
        """Send `requests` in waves of `REQUESTS_PER_WAVE`, as `in_waves` does, and return the list of all answers."""
        return list(self.in_waves(what, requests))

    def in_waves(self, what: str, requests: Iterable[Request]) -> Generator[Answer]:
        """Send `requests` in waves of `REQUESTS_PER_WAVE`, and yield the answers in order.

        The requests are consumed lazily, so that they are not all in memory at once. A wave is sent before the answers
        to the previous one are awaited, so a long link does not idle. If the generator ends early, the waves in flight
        are abandoned.
        """
        source = iter(requests)
        waves: deque[tuple[list[Request], Handle]] = deque()
        try:
            while True:
                # Keep two waves in flight.
                while len(waves) < 2 and (wave := list(itertools.islice(source, REQUESTS_PER_WAVE))):
                    waves.append((wave, self.start(what, wave)))
                if not waves:
                    return

                # The oldest wave stays in `waves` during the wait, so that an exception abandons it too.
                self.wait(waves[0][1])
                yield from [request.answer for request in waves.popleft()[0] if request.answer is not None]
        finally:
            for _, handle in waves:
                handle.give_up()

    def wait(self, handle: Handle, longer: float = 0.0) -> Any:
        """Wait for an operation, and return its result or raise its error.

        The background thread fails the operation at its deadline. This method's own limit, `DEADLINE_GRACE_SECONDS`
        seconds later, only catches a background thread that hangs. `longer` is the operation's extra time in seconds.
        """
        limit = self._config.timeout + longer + DEADLINE_GRACE_SECONDS
        while True:
            try:
                return handle.wait(limit)
            except OperationTimeoutError:
                # Progress may have extended the deadline, or this may be the operation's own error.
                limit = self.extended_until() + DEADLINE_GRACE_SECONDS - time.monotonic()
                if not handle.done() and limit <= 0:
                    text = f"{handle.what} did not complete: the store's thread hangs (KVSTORE_TIMEOUT sets the limit)"
                    raise OperationTimeoutError(text) from None

            # The operation has ended meanwhile, so this returns its result or raises its own error at once.
            if handle.done():
                return handle.wait()

    def track_push(self, handle: Handle, deferred: bool = True) -> None:
        """Track a push that is still in flight, so that `flush` waits for it.

        With `deferred`, nobody waits for the handle, so `raise_deferred` raises its error in a later call.
        """
        with self._guard:
            self._background[handle] = deferred
        handle.observe(self._on_settled)

    def _settle(self, handle: Handle) -> None:
        """Stop tracking a finished push. If it is the first deferred push to fail, keep it for `raise_deferred`."""
        with self._guard:
            if self._background.pop(handle, False) and not handle.succeeded():
                self._failed = self._failed or handle

    def raise_deferred(self) -> None:
        """Raise the error of the first deferred push that failed, once. Later failures usually have the same cause."""
        # The fast path takes no lock.
        if self._failed is None:
            return

        with self._guard:
            failed = self._failed
            self._failed = None
        if failed is not None:
            # The handle has failed, so this raises its error at once.
            failed.wait(0)

    def flush(self) -> None:
        """Wait until all tracked pushes are done. Raise the first deferred error, or OperationTimeoutError."""
        with self._guard:
            in_flight = list(self._background)

        # Wait for each push for as long as the job makes progress. `join` does not raise the push's error.
        for handle in in_flight:
            while (
                not handle.join(self._config.timeout + DEADLINE_GRACE_SECONDS)
                and time.monotonic() < self.extended_until()
            ):
                pass

        # A push that is still not done gets a last wait, which raises if it times out.
        for handle in in_flight:
            if not handle.done():
                self.wait(handle)
            self._settle(handle)  # Its callback may not have run yet.
        self.raise_deferred()

    def close(self, leave: bool = True) -> None:
        """Stop the background thread. With `leave`, leave the job cleanly; otherwise report this worker as failed.

        This does not flush the pushes. With `leave`, `before_leaving` is called first. The hook for interpreter exit is
        canceled.
        """
        self._close_thread(leave)
        self._at_exit.cancel()

    def _close_at_exit(self, failed: bool) -> None:
        """Close at interpreter exit: flush the pushes and leave cleanly, or report at once that the script `failed`.

        An error of the flush is logged, because nobody can catch it any more.
        """
        try:
            if not failed:
                self.flush()
        except KVStoreError as error:
            log.error("the program exited before this error was raised; close the store to have it raised: %s", error)
        self._close_thread(leave=not failed)

    def _close_thread(self, leave: bool) -> None:
        """Stop the background thread. With `leave`, first call `before_leaving`, which runs at most once."""
        last_requests = self.before_leaving
        self.before_leaving = None
        try:
            if leave and last_requests is not None:
                last_requests()
        finally:
            self._thread.close(leave)
