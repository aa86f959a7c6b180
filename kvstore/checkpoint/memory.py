"""Reuses the buffers for state that is copied repeatedly, because new pages cost more than the copying does."""

from __future__ import annotations

import weakref

import numpy as np

from kvstore.values.dtypes import NDArray

_SPARE_BYTES = 4096
"""The extra bytes in each new buffer, so that it can be reused although the state's header varies in length."""


class ReusedMemory:
    """A pool of buffers for the successive copies of one object's state.

    A buffer is not reused while its copy is in reserve or being written.
    """

    def __init__(self) -> None:
        self._buffers: list[tuple[NDArray, weakref.ref[NDArray]]] = []
        """The buffers, each with a weak reference to the array that `take` last returned for it."""

    def take(self, size: int) -> NDArray:
        """Return an uninitialized array of `size` bytes, from an unused buffer if one is large enough.

        Otherwise a new buffer is allocated, with `_SPARE_BYTES` to spare, and joins the pool. The call never waits.

        The buffer is reused once nothing refers to the result, or to a view of it. Buffers that are too small leave the
        pool.
        """
        # Spare buffers stay, since each checkpoint that is being written needs one again.
        fitting = [(buffer, last_use) for buffer, last_use in self._buffers if len(buffer) >= size]
        buffer = next((buffer for buffer, last_use in fitting if last_use() is None), None)
        self._buffers = [(other, last_use) for other, last_use in fitting if other is not buffer]
        if buffer is None:
            buffer = np.empty(size + _SPARE_BYTES, np.uint8)

        # Slice through a memoryview, so that the `base` of the result's views is the result, and not the buffer.
        taken = np.asarray(buffer.data[:size])
        self._buffers.append((buffer, weakref.ref(taken)))
        return taken
