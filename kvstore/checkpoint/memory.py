"""Reuses the memory of state that is copied again and again: new pages cost more than the copying does."""

from __future__ import annotations

import weakref

import numpy as np

from kvstore.values.dtypes import NDArray

_SPARE_BYTES = 4096
"""The header of serialized state varies in length."""


class ReusedMemory:
    """Provides the memory for the copies of one object. A copy that is in reserve or being written stays intact."""

    def __init__(self) -> None:
        self._buffers: list[tuple[NDArray, weakref.ref[NDArray]]] = []
        """Each with the array that `take` has returned for it."""

    def take(self, size: int) -> NDArray:
        """Return uninitialized bytes. They are reused once nothing refers to the result, or to a view of it."""
        # Spare buffers stay, since each checkpoint that is being written needs one again.
        fitting = [(buffer, user) for buffer, user in self._buffers if len(buffer) >= size]
        buffer = next((buffer for buffer, user in fitting if user() is None), None)
        self._buffers = [(other, user) for other, user in fitting if other is not buffer]
        if buffer is None:
            buffer = np.empty(size + _SPARE_BYTES, np.uint8)
        # Through a memoryview, so that the `base` of the result's views is the result, and not the buffer.
        taken = np.asarray(buffer.data[:size])
        self._buffers.append((buffer, weakref.ref(taken)))
        return taken
