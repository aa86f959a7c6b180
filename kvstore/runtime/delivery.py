"""Pulls into arrays on a device: the store's thread receives into host memory, and a caller's thread copies from there.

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
from kvstore.runtime.interrupts import held


class Deliveries:
    """The pulls of one store whose arrays are not written yet, oldest first. Thread-safe.

    A program need not wait for a handle: its later calls of the store write what has arrived by then.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.pending: dict[Delivery, threading.Thread] = {}

    def add(self, arrival: Handle, write: Callable[[], Any]) -> Delivery:
        """Return the handle of a call whose result is `write()`, once `arrival` has succeeded."""
        delivery = Delivery(arrival, write, self)
        with self.lock:
            self.pending[delivery] = threading.current_thread()
        return delivery

    def write_arrived(self) -> None:
        """Write what has arrived for this thread, or for one that has ended."""
        if not self.pending:
            return
        with self.lock:
            for delivery, thread in list(self.pending.items()):
                if thread is threading.current_thread() or not thread.is_alive():
                    delivery.write()

    def write_through(self, last: Delivery) -> None:
        """Write `last`, and first what has arrived of older pulls, which must not overwrite its values later."""
        with self.lock:
            pending = list(self.pending)
            for delivery in (*(pending[: pending.index(last)] if last in self.pending else ()), last):
                delivery.write()


class Delivery(Handle):
    """A handle whose arrays are written by the first thread that finds the call done, on that thread's stream."""

    def __init__(self, arrival: Handle, write: Callable[[], Any], deliveries: Deliveries) -> None:
        super().__init__(arrival.what)
        self._arrival = arrival
        self._deliveries = deliveries
        self._write: Callable[[], Any] | None = write

    def done(self) -> bool:
        if self._write is not None and self._arrival.done():
            self._deliveries.write_through(self)
        return super().done()

    def join(self, timeout: float | None = None) -> bool:
        self._arrival.join(timeout)
        return self.done()

    def wait(self, timeout: float | str | timedelta | None = None) -> Any:
        try:
            self._arrival.wait(timeout)
        except KVStoreError:
            if not self.done():  # `timeout` has passed
                raise
        self.done()
        return super().wait(0)

    def give_up(self) -> None:
        self._arrival.give_up()
        with self._deliveries.lock:
            self._forget()
            self.fail(KVStoreError(f"{self.what} was interrupted; any values that it pushed are still delivered"))

    def claim(self) -> None:
        self._arrival.claim()
        with self._deliveries.lock:
            self._deliveries.pending.pop(self, None)

    def add_done_callback(self, callback: Callable[[Handle], object]) -> None:
        """The callback may read the arrays, so the store's thread writes them, unless a caller comes first."""
        self.observe(callback)
        self._arrival.add_done_callback(lambda _: self.done())

    def write(self) -> None:
        """If the values have arrived, write them and end the call. The caller holds the lock."""
        if self._write is None or not self._arrival.done():
            return
        with held():
            write = self._write
            self._forget()
            try:
                self._arrival._outcome()
                result = write()
            except Exception as error:  # it surfaces in `wait`
                self.fail(error)
            else:
                self.resolve(result)

    def _forget(self) -> None:
        self._write = None
        self._deliveries.pending.pop(self, None)
