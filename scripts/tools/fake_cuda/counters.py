"""What this process has asked of the fake CUDA runtime, in all its threads::

before = counters.read()
step()
print(counters.read().since(before).launches)
"""

from __future__ import annotations

import ctypes
import sys
from functools import cache
from typing import NamedTuple

_SYMBOL = "fake_cuda_counters"


class Counts(NamedTuple):
    launches: int
    """Kernels and copies within a device. An operator of cuBLAS counts as one."""
    waits: int
    """Calls that block the host until a stream, an event or the device is done."""
    bytes_to_host: int
    bytes_to_device: int
    pageable_bytes: int
    """The part of those two whose host memory is not pinned."""
    nccl_calls: int
    nccl_bytes: int
    """Sent to other ranks."""
    pinned_bytes: int
    """Allocated now, including PyTorch's cache."""

    def since(self, earlier: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, earlier, strict=True)))


def is_active() -> bool:
    """Whether this process runs on the fake runtime."""
    return sys.platform == "linux" and hasattr(ctypes.CDLL(None), _SYMBOL)


def read() -> Counts:
    """Raises ValueError unless `is_active`."""
    return Counts(*_fields())


@cache
def _fields() -> ctypes.Array[ctypes.c_long]:
    """A view of the runtime's own counters."""
    return (ctypes.c_long * len(Counts._fields)).in_dll(ctypes.CDLL(None), _SYMBOL)
