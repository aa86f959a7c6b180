"""`ReusedMemory` hands out memory again only when nothing refers to it."""

import weakref

import numpy as np
import pytest

from kvstore.checkpoint.memory import ReusedMemory


@pytest.mark.parametrize("keep", [lambda x: x, lambda x: x[8:].view(np.float32)[1:], lambda x: x[8:].data])
def test_memory_is_reused_after_its_last_view_is_gone(keep):
    memory = ReusedMemory()
    first = memory.take(64)
    buffer, kept = first.base.obj, keep(first)
    del first
    second = memory.take(64)
    assert not np.shares_memory(second, buffer)
    del kept
    assert np.shares_memory(memory.take(80), buffer)


def test_only_buffers_that_are_too_small_are_freed():
    memory = ReusedMemory()
    buffers = [weakref.ref(taken.base.obj) for taken in [memory.take(size) for size in (0, 10_000, 10_000)]]
    assert memory.take(10_000).shape == (10_000,)
    assert [buffer() is not None for buffer in buffers] == [False, True, True]
