"""Pulls into arrays on a device: the store's thread receives into host memory, and a caller's thread copies it.

The current device and stream belong to a thread, and Apple's MPS allows only one. A copy in the store's thread would
race with the caller's kernels, and would overwrite a gradient at a moment that differs between ranks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from kvstore.errors import KVStoreError
from kvstore.runtime.handle import Handle
from kvstore.runtime.interrupts import defer_interrupts


class PendingDeviceWrites:
    """The pulls of one store whose device arrays are not written yet, oldest first. It is thread-safe.

    A program need not wait for a handle, because its later calls of the store write the values that have arrived by
    then.
    """

    def __init__(self) -> None:
        """Create the reentrant lock, and start with no pending pulls."""
        self.lock = threading.RLock()
        self.pending: dict[DeviceWriteHandle, threading.Thread] = {}
        """The unwritten pulls in the order of their start, each with the thread that started it."""

    def add(self, arrival: Handle, write: Callable[[], Any]) -> DeviceWriteHandle:
        """Register a pull, and return a handle that calls `write` for its result once `arrival` has succeeded."""
        delivery = DeviceWriteHandle(arrival, write, self)
        with self.lock:
            self.pending[delivery] = threading.current_thread()
        return delivery

    def write_arrived(self) -> None:
        """Write the arrays of the arrived pulls that were started by this thread, or by a thread that has ended.

        This does not wait for pulls that have not arrived. An error of a write fails that pull's handle, and is not
        raised.
        """
        if not self.pending:
            return
        with self.lock:
            for delivery, thread in list(self.pending.items()):
                if thread is threading.current_thread() or not thread.is_alive():
                    delivery.write()

    def write_through(self, last: DeviceWriteHandle) -> None:
        """Write the arrays of all older pulls that have arrived, and then those of `last`.

        In this order, an older pull cannot overwrite the values of `last` later.
        """
        with self.lock:
            in_order = list(self.pending)

            # A `last` that is no longer pending, because it was claimed or written, has no older pulls to write.
            for delivery in (*(in_order[: in_order.index(last)] if last in self.pending else ()), last):
                delivery.write()


class DeviceWriteHandle(Handle):
    """The handle of a pull into device arrays, which are written by the first thread that finds the pull done.

    The copy runs on that thread's stream. `arrival` is the handle of the transfer into host memory.
    """

    def __init__(self, arrival: Handle, write: Callable[[], Any], deliveries: PendingDeviceWrites) -> None:
        """Create a pending handle named like `arrival`. `write` is not called, and nothing is registered here."""
        super().__init__(arrival.what)
        self._arrival = arrival
        self._deliveries = deliveries
        self._write: Callable[[], Any] | None = write

    def done(self) -> bool:
        """Write the arrays if the values have arrived, and return whether the call is done.

        The arrays of older pulls that have arrived are written first. This does not wait for the transfer.
        """
        if self._write is not None and self._arrival.done():
            self._deliveries.write_through(self)
        return super().done()

    def join(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for the values, write the arrays, and return whether the call is done."""
        self._arrival.join(timeout)
        return self.done()

    def wait(self, timeout: float | str | timedelta | None = None) -> Any:
        """Wait for the values, write the arrays in this thread, and return the result or raise the call's error."""
        try:
            self._arrival.wait(timeout)
        except KVStoreError:
            if not self.done():  # Only `timeout` has passed.
                raise

        # `done` writes the arrays and completes this handle, so that the last wait returns or raises at once.
        self.done()
        return super().wait(0)

    def give_up(self) -> None:
        """Abandon the transfer, drop the pending write, and fail this handle as interrupted."""
        self._arrival.give_up()
        with self._deliveries.lock:
            self._forget()
            self.fail(KVStoreError(f"{self.what} was interrupted; any values that it pushed are still delivered"))

    def claim(self) -> None:
        """Claim the transfer, and stop the store's later calls from writing the arrays. Only this handle then does."""
        self._arrival.claim()
        with self._deliveries.lock:
            self._deliveries.pending.pop(self, None)

    def add_done_callback(self, callback: Callable[[Handle], object]) -> None:
        """Call `callback` once the arrays are written, which the store's thread does unless a caller comes first.

        The callback may read the arrays, so the write cannot be left to a later call.
        """
        self.observe(callback)
        self._arrival.add_done_callback(lambda _: self.done())

    def write(self) -> None:
        """If the values have arrived, write the arrays and resolve or fail this handle. The caller holds the lock."""
        if self._write is None or not self._arrival.done():
            return
        with defer_interrupts():
            write = self._write
            self._forget()
            try:
                # `_outcome` raises the transfer's error, if it has one.
                self._arrival._outcome()
                result = write()
            except Exception as error:  # `wait` raises it.
                self.fail(error)
            else:
                self.resolve(result)

    def _forget(self) -> None:
        """Drop the write function, and remove this pull from the pending ones."""
        self._write = None
        self._deliveries.pending.pop(self, None)
