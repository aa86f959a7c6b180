"""The plain NumPy reference of the 2-bit kernels: the oracle of the tests, and the fallback without numba.

Arrays are 1-d and contiguous; data and results are the same, bit for bit, in all twins (`cpu/twobit`,
`cuda/twobit`). Work goes in blocks that stay in the cache.

2-bit bytes: element i of a chunk lies in byte i // 4 at shift 6 - 2 * (i % 4); 11 is +t, 10 is -t, 00 and 01
are nothing (01 is never written). The buffer is padded with 00 to a multiple of 4 bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Bytes = NDArray[np.uint8]
Words = NDArray[np.uint32]

MOST_SUMMED = 127
"""The most payloads that `decode2` sums at once: each adds 0, 1 or 2 to a counter of one byte."""

LINE = 16
"""The elements of a cache line. Samples are whole lines, since reading one element costs as much."""

_BLOCK = 16384
_SHIFTS = np.array([6, 4, 2, 0], np.uint8)
_VALUE = np.array([0, 0, -1, 1], np.int32)  # by code
_THRESHOLDS = 2.0 ** np.arange(-125, 128)  # half of each is the least magnitude with the exponent field 1, 2, ... 253


def packed_size(n: int) -> int:
    """Bytes that n two-bit codes take: 16 codes in each 4-byte word."""
    return 4 * -(-n // 16)


def quantise2(gradient: Floats, residual: Floats, threshold: float, least: float, out: Bytes) -> None:
    """With r the residual and t the threshold: r += gradient; send +t where r >= least, -t where r <= -least.

    What is sent is subtracted from r.
    """
    t = np.float32(threshold)
    low = np.float32(least)
    out[:] = 0
    for span in spans(gradient.size):
        r = residual[span]
        with np.errstate(over="ignore", invalid="ignore"):
            r += gradient[span]
            up = r >= low
            down = r <= -low
            np.subtract(r, t, out=r, where=up)
            np.add(r, t, out=r, where=down)
        codes = np.zeros(4 * -(-r.size // 4), np.uint8)
        codes[: r.size] = up * np.uint8(3) + down * np.uint8(2)
        packed = np.bitwise_or.reduce(codes.reshape(-1, 4) << _SHIFTS, axis=1)
        out[span.start // 4 : span.start // 4 + packed.size] = packed


def best_threshold(values: Floats) -> float:
    """Return the power of two t for which rounding to -t, 0 or t leaves the least error; 0 if nothing would be sent.

    An element v is sent if |v| >= t / 2, which reduces the squared error by t (2 |v| - t). Magnitudes are first summed
    per exponent. For thousands of elements these sums are exact, so the result does not depend on their order.
    t is at least 2**-125, so that t / 2 is a normal number.
    """
    magnitudes = np.abs(values)
    exponents = (magnitudes.view(np.uint32) >> np.uint32(23)).astype(np.intp)
    count, total = (np.bincount(exponents, weights, 256)[::-1].cumsum()[::-1] for weights in (None, magnitudes))
    gains = _THRESHOLDS * (2 * total[1:254] - _THRESHOLDS * count[1:254])
    best = int(gains.argmax())
    return float(_THRESHOLDS[best]) if gains[best] > 0 else 0.0


def decode2(data: Sequence[Bytes], threshold: float, out: Floats, add: bool) -> None:
    """out = (or +=) t * (the sum of the codes as integers): rounded once, whatever the order. 1 to 127 payloads."""
    for span in spans(out.size):
        count = np.sum([_values(payload, span) for payload in data], axis=0)
        with np.errstate(over="ignore", invalid="ignore"):
            out[span] = (out[span] if add else 0) + count.astype(np.float32) * np.float32(threshold)


def _values(data: Bytes, span: slice) -> NDArray[np.int32]:
    block = data[span.start // 4 : -(-span.stop // 4)]
    codes = (block[:, None] >> _SHIFTS) & 3
    values: NDArray[np.int32] = _VALUE[codes.reshape(-1)[: span.stop - span.start]]
    return values


def spans(n: int) -> Iterator[slice]:
    """n elements in blocks that stay in the cache."""
    return (slice(start, min(start + _BLOCK, n)) for start in range(0, n, _BLOCK))
