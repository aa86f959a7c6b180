"""Lets tests make CuPy's fake devices short of memory. The settings hold for all devices and threads of the process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

_largest_allocations: list[int] = []
_free_bytes: list[int] = []


@contextmanager
def failing_allocations(above: int = 0) -> Iterator[None]:
    """Make `cudaMalloc` fail for more than `above` bytes, so that CuPy raises OutOfMemoryError.

    Meanwhile the memory pool is an empty one, or else it could serve a request from the blocks of earlier tests.
    """
    import cupy

    allocator = cupy.cuda.get_allocator()
    cupy.cuda.set_allocator(cupy.cuda.MemoryPool().malloc)
    _largest_allocations.append(above)
    try:
        yield
    finally:
        _largest_allocations.remove(above)
        cupy.cuda.set_allocator(allocator)


@contextmanager
def free_memory(size: int) -> Iterator[None]:
    """Make `cudaMemGetInfo` report `size` free bytes. Allocations are not limited by that."""
    _free_bytes.append(size)
    try:
        yield
    finally:
        _free_bytes.pop()


def refuses(size: int) -> bool:
    """For the adapter: whether an allocation must fail."""
    return any(size > largest for largest in _largest_allocations)


def reported_free(actual: int) -> int:
    """For the adapter: the free bytes to report."""
    return (actual, *_free_bytes)[-1]
