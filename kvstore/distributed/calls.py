"""The callers' end of the worker's thread: starts operations, waits for them, remembers errors that nobody has seen."""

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
from kvstore.runtime.interrupts import held, interruptible, postpone
from kvstore.runtime.thread import AtExit
from kvstore.runtime.transfer import Transfer

log = logging.getLogger("kvstore")

GRACE = 5.0
"""Seconds a caller waits beyond an operation's own deadline, which the worker's thread enforces."""
MAX_LINGERING_BYTES = 1 << 20
"""A larger push is sent at once, since it gains nothing from sharing a message."""
WAVE = 8
"""Messages with values that are sent together, where keys are assigned, saved or loaded. Two waves are in flight."""


class Budget:
    """Bounds the bytes that `push` has copied and the servers have not acknowledged. What is left is "room"."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._used = 0
        self._lock = threading.RLock()
        self._free = threading.Condition(self._lock)
        self._is_awaited = False

    def full(self) -> bool:
        """Return whether one more byte would have to wait."""
        return self._used >= self._limit

    def try_take(self, size: int) -> bool:
        """Take room if there is enough; something larger than the limit may go alone."""
        with self._lock:
            fits = not self._used or self._used + size <= self._limit
            self._used += size if fits else 0
            return fits

    def add(self, size: int) -> None:
        """Take room, whether there is any or not."""
        with self._lock:
            self._used += size

    def wait_for_room(self, deadline: float, size: int, otherwise: str) -> None:
        """Wait until there is room for `size` bytes, or nothing is used. `otherwise` ends the error's text.

        Raises:
            OperationTimeoutError: `deadline` (monotonic seconds) passed: servers do not take what was pushed.
        """
        with self._lock:
            while self._used and self._used + size > self._limit:
                left = deadline - time.monotonic()
                self._is_awaited = True
                if left <= 0 or not self._free.wait(left):
                    raise OperationTimeoutError(
                        f"push timed out waiting for queue space: the servers have not acknowledged {self._used} "
                        f"bytes, and the limit is {self._limit} (KVSTORE_QUEUE_BYTES); {otherwise} "
                        "(KVSTORE_TIMEOUT sets the time limit)"
                    )

    def give(self, size: int) -> None:
        """Give the room of `size` bytes back."""
        with self._lock:
            self._used = max(self._used - size, 0)
            if self._is_awaited:
                self._is_awaited = False
                self._free.notify_all()


class CallLock:
    """Lets a store make one call at a time, except that values can be pulled while a push waits for room."""

    def __init__(self) -> None:
        self.pushes = threading.RLock()
        """Held by every call that has to be alone, from its beginning to its end; taken before `calls`."""
        self.calls = threading.RLock()

    @contextlib.contextmanager
    def let_pass(self) -> Iterator[None]:
        """Let other calls begin while the one that holds the lock waits for room."""
        self.calls.release()
        try:
            yield
        finally:
            self.calls.acquire()


def lending(start: Callable[[], Handle]) -> Handle:
    """Start an asynchronous call that may write to the caller's arrays. Ctrl-C is deferred until `start` returns.

    After a Ctrl-C the caller never gets the handle, so the call is abandoned and stops writing to those arrays.
    """
    handle = None
    try:
        with held():
            handle = start()
    except BaseException:
        if handle is not None:
            handle.give_up()
        raise
    return handle


class Calls:
    """Starts operations and waits for them; any thread may call it.

    Operations of `push` go on in the background, and their errors surface in `raise_deferred`. `finish` and callbacks
    run in the worker's thread, everything else in the caller's.
    """

    def __init__(
        self,
        config: Config,
        thread: WorkerThread,
        waiting: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        """A call enters the context `waiting` while it waits for room."""
        self._config = config
        self._thread = thread
        self.submit = thread.submit
        """Hands over parts that need no room: all but pushes."""
        self._waiting = waiting
        self._budget = Budget(config.queue_bytes)
        self._give_room, self._on_settled = self._budget.give, self._settle  # bound once for all operations
        self._guard = threading.Lock()
        self._background: dict[Handle, bool] = {}
        """Pushes in the background. True marks a deferred one: nobody holds its handle, so a later call raises."""
        self._failed: Handle | None = None
        """The first deferred push that has failed since the last `raise_deferred`."""
        self.before_leaving: Callable[[], None] | None = None
        """Makes the last requests of a worker that leaves in good order. It raises no KVStoreError."""
        self._at_exit = AtExit(self._close_at_exit)

    def begin(
        self,
        what: str,
        parts: int,
        longer: float = 0.0,
        finish: Callable[[], Any] = nothing,
        failed: Callable[[KVStoreError], None] = nothing,
    ) -> Operation:
        """Make an `Operation` of so many parts and with these callbacks, and the usual timeout.

        With `longer`, it has that many seconds more, for work on a server. Progress does not extend those.
        """
        now = time.monotonic()
        deadline = now + self._config.timeout + longer
        operation = Operation(what, deadline, parts, now, finish, failed, self._give_room, not longer)
        operation.handle.interrupted = partial(self._interrupt, operation)
        return operation

    def start(self, what: str, parts: Sequence[Part], longer: float = 0.0, **callbacks: Any) -> Handle:
        """Begin an operation and submit all its parts."""
        operation = self.begin(what, len(parts), longer, **callbacks)
        self._thread.submit(operation, parts)
        return operation.handle

    def check_room(self) -> None:
        """Wait until a push may begin: before anything is encoded, so that giving up changes nothing.

        Ctrl-C ends the wait, not the push, since the other ranks count its round.

        Raises:
            OperationTimeoutError: servers do not take what was pushed before.
        """
        if self._budget.full():
            late = self._wait_for(1, time.monotonic() + self._config.timeout, "nothing of this push was sent")
            if late is not None:
                raise late

    def feed(
        self, operation: Operation, batches: Iterable[Sequence[Part]], holds_lock: bool, may_linger: bool
    ) -> KVStoreError | None:
        """Submit batches as they are made, and wait while too many pushed bytes are not acknowledged yet.

        Once a call has begun, its rounds are counted and all of it has to be delivered. So after a timeout or Ctrl-C,
        the rest is submitted regardless of the budget.

        Args:
            holds_lock: whether this thread has the store's lock.
            may_linger: see `WorkerThread.submit`.

        Returns:
            The error of a wait that has timed out, for the caller to raise.
        """
        late: KVStoreError | None = None
        for batch in batches:
            ready: list[Part] = []
            for part in batch:
                if (size := pushed_bytes(part)) and not self._budget.try_take(size):
                    self._thread.submit(operation, ready)  # before waiting: only submitted parts can free room
                    ready = []
                    late = late or self._wait_for(
                        size, operation.deadline, "this push will still be delivered and applied", holds_lock
                    )
                    self._budget.add(size)
                ready.append(part)
            self._thread.submit(operation, ready, may_linger and sum(map(pushed_bytes, ready)) <= MAX_LINGERING_BYTES)
        return late

    def give_up(self, operation: Operation, error: KVStoreError) -> None:
        """End an operation that its caller does not wait for any more; return once its memory may change again."""
        self._thread.give_up(operation, error)
        operation.handle.join(GRACE)

    def _interrupt(self, operation: Operation) -> None:
        text = f"{operation.what} was interrupted; any values that it pushed are still delivered"
        self.give_up(operation, KVStoreError(text))

    def _wait_for(self, size: int, deadline: float, otherwise: str, holds_lock: bool = True) -> KVStoreError | None:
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
        while True:
            try:
                return self._budget.wait_for_room(deadline, size, otherwise)
            except OperationTimeoutError:
                deadline = self.extended_until()
                if deadline <= time.monotonic():
                    raise

    def extended_until(self) -> float:
        """Return when the timeout ends that began with the latest progress in the job."""
        return self._thread.extended_at + self._config.timeout

    @contextlib.contextmanager
    def showing(self, what: str, size: int) -> Iterator[None]:
        """Show the progress of the block's pulls and requests, whose sizes add up to `size`, if they take long."""
        worker = self._thread.state_machine
        before = worker.session.covered if worker.session else 0
        worker.announced = Transfer(f"{what} ({size / 1e6:,.0f} MB)", time.monotonic(), 0.0), before, size
        try:
            yield
        finally:
            worker.announced = None

    def run(self, what: str, requests: Sequence[Request], longer: float = 0.0) -> list[Answer]:
        """Send requests and return their answers. Waits `longer` seconds more than usual if need be.

        Raises what the operation ended with.
        """
        self.wait(self.start(what, requests, longer=longer), longer)
        return [request.answer for request in requests if request.answer is not None]

    def run_in_waves(self, what: str, requests: Iterable[Request]) -> list[Answer]:
        return list(self.in_waves(what, requests))

    def in_waves(self, what: str, requests: Iterable[Request]) -> Generator[Answer]:
        """Yield the answers to requests that are made one after another, so that not all of them take up memory.

        A wave is sent before the answers to the previous one are awaited, so a long link does not idle between them.
        """
        source = iter(requests)
        waves: deque[tuple[list[Request], Handle]] = deque()
        try:
            while True:
                while len(waves) < 2 and (wave := list(itertools.islice(source, WAVE))):
                    waves.append((wave, self.start(what, wave)))
                if not waves:
                    return
                self.wait(waves[0][1])
                yield from [request.answer for request in waves.popleft()[0] if request.answer is not None]
        finally:
            for _, handle in waves:
                handle.give_up()

    def wait(self, handle: Handle, longer: float = 0.0) -> Any:
        """Wait for an operation. The worker's thread ends it at its deadline; the limit here is for a stuck thread."""
        limit = self._config.timeout + longer + GRACE
        while True:
            try:
                return handle.wait(limit)
            except OperationTimeoutError:
                limit = self.extended_until() + GRACE - time.monotonic()
                if not handle.done() and limit <= 0:
                    text = f"{handle.what} did not complete: the store's thread hangs (KVSTORE_TIMEOUT sets the limit)"
                    raise OperationTimeoutError(text) from None
            if handle.done():
                return handle.wait()

    def leave_behind(self, handle: Handle, deferred: bool = True) -> None:
        """Remember a push that is in flight. Nobody waits for a `deferred` one, so a later call raises its error."""
        with self._guard:
            self._background[handle] = deferred
        handle.observe(self._on_settled)

    def _settle(self, handle: Handle) -> None:
        """Forget a push that has ended, except for an error that a later call has to raise."""
        with self._guard:
            if self._background.pop(handle, False) and not handle.succeeded():
                self._failed = self._failed or handle

    def raise_deferred(self) -> None:
        """Raise the error of the first deferred push that failed, once. As a rule the others have the same cause."""
        if self._failed is None:
            return
        with self._guard:
            failed = self._failed
            self._failed = None
        if failed is not None:
            failed.wait(0)

    def flush(self) -> None:
        """Wait until every push is done. Raises the first deferred error, or OperationTimeoutError."""
        with self._guard:
            waiting = list(self._background)
        for handle in waiting:
            while not handle.join(self._config.timeout + GRACE) and time.monotonic() < self.extended_until():
                pass
        for handle in waiting:
            if not handle.done():
                self.wait(handle)
            self._settle(handle)  # its callback may not have run yet
        self.raise_deferred()

    def close(self, leave: bool = True) -> None:
        """Leave the job in good order, or notify the others that this worker has failed."""
        self._close_thread(leave)
        self._at_exit.cancel()

    def _close_at_exit(self, failed: bool) -> None:
        """Leave if all went well, else notify the others at once. Nobody can catch an error any more: it is logged."""
        try:
            if not failed:
                self.flush()
        except KVStoreError as error:
            log.error("the program exited before this error was raised; close the store to have it raised: %s", error)
        self._close_thread(leave=not failed)

    def _close_thread(self, leave: bool) -> None:
        last_requests = self.before_leaving
        self.before_leaving = None
        try:
            if leave and last_requests is not None:
                last_requests()
        finally:
            self._thread.close(leave)
