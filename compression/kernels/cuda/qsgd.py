"""The QSGD operator on a CUDA device: same names and bits as `reference/qsgd`.

Norms and levels are computed on the device; levels are coded and decoded on the host (see `reference/codings`), two
bytes per element crossing the bus. Needs a device to run: the tests run the text of `cuda/qsgd.cu` on the CPU.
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
    """The results lie on the host."""
    n = x.size
    count = -(-x.size // d)
    check(x, np.float32, n)
    norms = empty_bytes(4 * count, x).view(np.float32)
    levels = empty_bytes(2 * x.size, x).view(np.int16)
    launch("qsgd_norms", count, x, n, d, np.int32(l2), norms)
    launch("qsgd_levels", -(-n // 8), x, n, d, np.int32(s), norms, np.uint64(key), np.uint32(chunk), levels)
    host_norms = on_host(norms)
    all_levels = on_host(levels)
    return host_norms, all_levels[_held(host_norms, d, x.size)]


def dequantise(levels: Levels, norms: Floats, d: int, s: int, out: Array, add: bool) -> None:
    """Levels and norms lie on the host."""
    n = out.size
    all_levels = np.zeros(n, np.int16)
    all_levels[_held(norms, d, n)] = levels
    arrays = moved_to(out, all_levels), moved_to(out, norms)
    launch("qsgd_dequantise", n, *arrays, n, d, np.int32(s), np.int32(add), check(out, np.float32, n))


def decode_fixed(data: Bytes, norms: Floats, d: int, bits: int, out: Array, add: bool) -> None:
    s = (1 << (bits - 1)) - 1
    m = int(_held(norms, d, out.size).sum())
    dequantise(decode(Coding.FIXED, data, bits * m, m, s), norms, d, s, out, add)


def _held(norms: Floats, d: int, n: int) -> Any:
    """Which elements lie in buckets whose norm is not 0."""
    return np.repeat(norms != 0, d)[:n]
