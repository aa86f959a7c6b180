"""`Handle`: the future that an asynchronous call returns, and that later holds its result or its error."""

from __future__ import annotations

import copy
import logging
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import InvalidStateError
from datetime import timedelta
from typing import Any

from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.runtime.interrupts import interruptible
from kvstore.validation import convert_timeout

log = logging.getLogger("kvstore")


class Handle:
    """A future for one asynchronous call. Stores create handles, and any thread may wait for one.

    A completed handle keeps only its result or a copy of its error. It is not part of a reference cycle, so the call's
    arrays are freed immediately, without the garbage collector.

    Args:
        what: The description of the call in messages, for example "pull of 'w'".

    Example:
        import numpy as np
        import kvstore

        kv = kvstore.create("local")
        kv.init("w", np.zeros(2))
        handle = kv.pushpull_async("w", np.ones(2))
        handle.add_done_callback(lambda done: print("succeeded:", done.succeeded()))
        print(handle.wait(timeout="5s"))  # [1. 1.]
    """

    # This is no `concurrent.futures.Future`, whose conditions cost a tenth of the time of a small key's push or pull.

    def __init__(self, what: str) -> None:
        """Create a pending handle with no callbacks, no hooks, and zeroed timings."""
        self.what = what
        self._guard = threading.RLock()
        self._is_done = False
        self._result: Any = None
        self._error: BaseException | None = None
        self._callbacks: tuple[Callable[[Handle], object], ...] = ()

        self.before_blocking: Callable[[], None] | None = None  # A thread calls it just before it blocks.
        self.interrupted: Callable[[], None] | None = None
        """Called when Ctrl-C or the like ends a wait. It must cancel the call, as the caller may reuse its arrays."""
        self.on_waited: Callable[[float], None] | None = None  # Each `wait` calls it with the seconds waited.
        self.before_result: Callable[[], None] | None = None  # `wait` calls it if the call has succeeded.

        self.idle_seconds = 0.0
        """For a pushpull, the time from the end of the push to the first result: mostly a wait for other workers."""
        self.push_seconds = 0.0
        """For a pushpull, the time from its start until the servers had all of the push."""

    def __repr__(self) -> str:
        """Return the call's description and its state: pending, done or failed."""
        state = "pending" if not self.done() else "done" if self.succeeded() else "failed"
        return f"<Handle {self.what}: {state}>"

    def done(self) -> bool:
        """Return whether the call has completed, successfully or not. Never blocks and never raises."""
        return self._is_done

    def succeeded(self) -> bool:
        """Return whether the call has completed without an error. Never blocks and never raises."""
        return self.done() and self._error is None

    def wait(self, timeout: float | str | timedelta | None = None) -> Any:
        """Wait for the call, and return its result or raise its error. May be called repeatedly.

        Output arrays on a device are written here, in the calling thread and on its current stream.

        Args:
            timeout: Seconds, or a duration such as '500ms'. Default: None, with which only the store's own timeout
                applies.

        Returns:
            The result that the blocking form of the call returns, such as the pulled arrays.

        Raises:
            OperationTimeoutError: `timeout` expired. The call keeps running, and you can wait for it again.
            KVStoreError: The call has failed.
        """
        timeout = convert_timeout(timeout, "wait")
        started = time.perf_counter()

        # If Ctrl-C ends the wait, abandon the call, since the caller may then reuse its arrays.
        if not self.done():
            try:
                with interruptible():
                    self.join(timeout)
            except BaseException:
                self.give_up()
                raise

        if self.on_waited is not None:
            self.on_waited(time.perf_counter() - started)
        if not self.done():
            raise OperationTimeoutError(
                f"{self.what} did not complete within {timeout} s; it is still running, and you can wait again "
                "(the argument `timeout` of wait sets the limit)"
            )
        return self._outcome()

    def _outcome(self) -> Any:
        """Raise a copy of the completed call's error, or run `before_result` and return its result."""
        if self._error is not None:
            raise without_frames(self._error)
        if self.before_result is not None:
            self.before_result()
        return self._result

    def give_up(self) -> None:
        """Abandon the call, and return once it can no longer write to the caller's arrays.

        This calls the `interrupted` hook that the store has set. It does nothing without one, as after `claim`.
        """
        if (interrupted := self.interrupted) is not None:
            interrupted()

    def claim(self) -> None:
        """Commit to waiting for this call: Ctrl-C ends only the wait, and no other call writes its device arrays.

        This clears the `interrupted` hook, so that `give_up` does nothing. It does not wait.
        """
        self.interrupted = None

    def join(self, timeout: float | None = None) -> bool:
        """Wait for the call to complete, successfully or not, without raising its error.

        Args:
            timeout: The maximum seconds to wait. Default: None, for no limit.

        Returns:
            Whether the call has completed.
        """
        if not self._is_done:
            # The gate is a lock that starts as held. The completion releases it, so a second `acquire` waits for that.
            gate = threading.Lock()
            gate.acquire()

            def open_gate(_: Handle) -> None:
                """Wake the thread that waits in `join`."""
                gate.release()

            # Subscribe ahead of the other callbacks, so that no slow callback delays this thread.
            if self._subscribe(open_gate, first=True):
                if self.before_blocking is not None:
                    self.before_blocking()

                # After a timeout, unsubscribe again. A timeout of -1 means no limit.
                if not gate.acquire(timeout=-1 if timeout is None else max(timeout, 0)):
                    with self._guard:
                        self._callbacks = tuple(other for other in self._callbacks if other is not open_gate)
        return self.done()

    def resolve(self, result: Any) -> None:
        """Complete the call with its result, and run the callbacks. Stores call this.

        If the call has already completed, it raises `concurrent.futures.InvalidStateError`.

        Args:
            result: The value that `wait` returns.
        """
        if not self._complete(result, None):
            raise InvalidStateError(f"{self.what} has already completed")

    def fail(self, error: BaseException) -> None:
        """Complete the call with an error, unless it has already completed. Stores call this.

        Args:
            error: The exception, of which `wait` raises a copy.
        """
        self._complete(None, without_frames(error))

    def _complete(self, result: Any, error: BaseException | None) -> bool:
        """Store the outcome, run the callbacks outside the lock, and return True.

        Return False, and do nothing, if the call is already complete.
        """
        with self._guard:
            if self._is_done:
                return False
            self._result = result
            self._error = error
            self._is_done = True
            callbacks = self._callbacks
            self._callbacks = ()

        for callback in callbacks:
            self._call(callback)
        return True

    def _subscribe(self, callback: Callable[[Handle], object], first: bool = False) -> bool:
        """Register `callback` for the completion, ahead of the others if `first`.

        Returns False, without registering or calling it, if the call has already completed.
        """
        with self._guard:
            if not self._is_done:
                self._callbacks = (callback, *self._callbacks) if first else (*self._callbacks, callback)
            return not self._is_done

    def _call(self, callback: Callable[[Handle], object]) -> None:
        """Call `callback` with this handle, and log its exception instead of raising it."""
        try:
            callback(self)
        except Exception:
            log.exception("a callback of the %s has failed", self.what)

    def add_done_callback(self, callback: Callable[[Handle], object]) -> None:
        """Call `callback(handle)` when the call completes, or immediately if it already has.

        Args:
            callback: A function that takes this handle. It runs in the store's background thread and blocks it, so it
                must be quick and must not wait for the store. Its exceptions are logged.
        """
        self.observe(callback)

    def observe(self, callback: Callable[[Handle], object]) -> None:
        """Call `callback(handle)` when the call completes, or immediately if it already has.

        Unlike with `add_done_callback`, if the output arrays are on a device, the callback runs only after a caller has
        written them.

        Args:
            callback: A function that takes this handle. It must be quick and must not wait for the store. Its
                exceptions are logged.
        """
        if not self._subscribe(callback):
            self._call(callback)


def without_frames(error: BaseException) -> BaseException:
    """Return a copy of an error that refers to no stack frame.

    Unless the error is a KVStoreError, its traceback becomes a note. Frames would keep their local variables alive: the
    arrays of the call, and the handle that holds the error.
    """
    if isinstance(error, KVStoreError):
        return error.fresh()

    try:
        bare_copy = copy.copy(error)
    except Exception:  # The constructor takes other arguments than the error's `args`.
        bare_copy = type(error).__new__(type(error))
        vars(bare_copy).update(vars(error))

    bare_copy.args = error.args
    if hasattr(error, "__notes__"):
        bare_copy.__notes__ = list(error.__notes__)
    if error.__traceback__ is not None:
        bare_copy.add_note("The asynchronous call failed here:\n" + "".join(traceback.format_exception(error)).rstrip())
    return bare_copy


def done_at_once(what: str, call: Callable[[], Any]) -> Handle:
    """Run `call` now, and return a completed handle, named `what`, with its result or with any exception it raised."""
    handle = Handle(what)
    try:
        handle.resolve(call())
    except Exception as error:  # Asynchronous calls raise their errors in `wait`.
        handle.fail(error)
    return handle
