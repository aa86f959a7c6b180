"""The QSGD operator on a CUDA device, bit-identical to `reference/qsgd`.

Norms and levels are computed on the device. Levels are coded and decoded on the host (see `reference/codings`), so two
bytes per element cross the bus. This module needs a device; the tests run the source of `cuda/qsgd.cu` on the CPU.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import empty_bytes, moved_to, on_host
from kvstore.compression.kernels.codings import Coding, Levels, decode
from kvstore.compression.kernels.cuda.device import check, launch
from kvstore.compression.kernels.reference.twobit import Bytes, Floats


def quantise(x: Array, d: int, s: int, l2: bool, key: int, chunk: int) -> tuple[Floats, Levels]:
    """Round each element of `x` at random to a level from -s to s of its bucket's norm. Return norms and levels.

    Both results are NumPy arrays on the host. Buckets have `d` elements, and their norm is the L2 norm with `l2`, or
    else the largest magnitude. The int16 levels omit buckets of norm 0. `key` and `chunk` select the Philox stream.
    """
    n = x.size
    num_buckets = -(-x.size // d)
    check(x, np.float32, n)
    norms = empty_bytes(4 * num_buckets, x).view(np.float32)
    levels = empty_bytes(2 * x.size, x).view(np.int16)

    # A thread of `qsgd_levels` rounds eight elements.
    launch("qsgd_norms", num_buckets, x, n, d, np.int32(l2), norms)
    launch("qsgd_levels", -(-n // 8), x, n, d, np.int32(s), norms, np.uint64(key), np.uint32(chunk), levels)

    host_norms = on_host(norms)
    all_levels = on_host(levels)
    return host_norms, all_levels[_held(host_norms, d, x.size)]


def dequantise(levels: Levels, norms: Floats, d: int, s: int, out: Array, add: bool) -> None:
    """Upload the host arrays `levels` and `norms`, and write `norm * level / s` to `out`, or add it with `add`.

    Buckets have `d` elements. Those of norm 0 have no levels, and decode to zeros.
    """
    n = out.size
    all_levels = np.zeros(n, np.int16)
    all_levels[_held(norms, d, n)] = levels
    arrays = moved_to(out, all_levels), moved_to(out, norms)
    launch("qsgd_dequantise", n, *arrays, n, d, np.int32(s), np.int32(add), check(out, np.float32, n))


def decode_fixed(data: Bytes, norms: Floats, d: int, bits: int, out: Array, add: bool) -> None:
    """Decode the fixed coding of `bits` bits on the host, and dequantise the levels into `out` on its device."""
    s = (1 << (bits - 1)) - 1
    num_levels = int(_held(norms, d, out.size).sum())
    dequantise(decode(Coding.FIXED, data, bits * num_levels, num_levels, s), norms, d, s, out, add)


def _held(norms: Floats, d: int, n: int) -> Any:
    """Return a mask of the `n` elements that is True in the buckets of `d` elements whose norm is not 0."""
    return np.repeat(norms != 0, d)[:n]
