"""The plain NumPy reference of the 2-bit kernels: the oracle of the tests, and the fallback without numba.

Arrays are 1-d and contiguous. The other backends (`cpu/twobit`, `cuda/twobit`) give bit-identical results. Elements are
processed in blocks that stay in the cache.

2-bit bytes: element i of a chunk lies in byte i // 4 at shift 6 - 2 * (i % 4); 11 is +t, 10 is -t, 00 and 01 are zero
(01 is never written). The buffer is padded with 00 to a multiple of 4 bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Bytes = NDArray[np.uint8]
Words = NDArray[np.uint32]

MAX_SUMMED_PAYLOADS = 127
"""The maximum number of payloads that `decode2` sums at once: each adds 0, 1 or 2 to a counter of one byte."""

LINE = 16
"""The number of float32 elements in a cache line. Samples are whole lines, since one element costs as much to read."""

_BLOCK = 16384
_SHIFTS = np.array([6, 4, 2, 0], np.uint8)
_VALUE = np.array([0, 0, -1, 1], np.int32)
"""The multiple of the threshold that each code decodes to."""
_THRESHOLDS = 2.0 ** np.arange(-125, 128)
"""The candidate thresholds. Half of each is the smallest magnitude with the exponent field 1, 2, ... 253."""


def packed_size(n: int) -> int:
    """Return the bytes of `n` two-bit codes, padded to whole 4-byte words of 16 codes."""
    return 4 * -(-n // 16)


def quantise2(gradient: Floats, residual: Floats, threshold: float, least: float, out: Bytes) -> None:
    """Quantise `gradient + residual` to 2-bit codes in `out`, and leave the remainder in `residual`.

    With r the residual and t the threshold: r += gradient; send +t where r >= least, and -t where r <= -least; then
    subtract the sent values from r. `out` has `packed_size` bytes.
    """
    t = np.float32(threshold)
    send_from = np.float32(least)
    out[:] = 0

    for span in spans(gradient.size):
        r = residual[span]
        with np.errstate(over="ignore", invalid="ignore"):
            r += gradient[span]
            up = r >= send_from
            down = r <= -send_from
            np.subtract(r, t, out=r, where=up)
            np.add(r, t, out=r, where=down)

        # Pack four codes into each byte: 3 (0b11) for +t and 2 (0b10) for -t. A partial byte is padded with zeros.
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

    # The exponent field lies above the 23 mantissa bits of a float32.
    exponents = (magnitudes.view(np.uint32) >> np.uint32(23)).astype(np.intp)

    # For each exponent, count and sum the magnitudes with that exponent or a higher one.
    count, total = (np.bincount(exponents, weights, 256)[::-1].cumsum()[::-1] for weights in (None, magnitudes))

    # A candidate's gain is its reduction of the squared error. Candidate i sends the exponent fields from i + 1 on.
    gains = _THRESHOLDS * (2 * total[1:254] - _THRESHOLDS * count[1:254])
    best = int(gains.argmax())
    return float(_THRESHOLDS[best]) if gains[best] > 0 else 0.0


def decode2(data: Sequence[Bytes], threshold: float, out: Floats, add: bool) -> None:
    """Write `threshold` times the sum of 1 to 127 two-bit payloads to `out`, or add it with `add`.

    The codes are summed as integers and multiplied once, so the order of the payloads does not matter.
    """
    for span in spans(out.size):
        multiples = np.sum([_values(payload, span) for payload in data], axis=0)
        with np.errstate(over="ignore", invalid="ignore"):
            out[span] = (out[span] if add else 0) + multiples.astype(np.float32) * np.float32(threshold)


def _values(data: Bytes, span: slice) -> NDArray[np.int32]:
    """Decode the 2-bit codes of the elements in `span` to -1, 0 or 1, as int32. The span starts at a whole byte."""
    block = data[span.start // 4 : -(-span.stop // 4)]
    codes = (block[:, None] >> _SHIFTS) & 3
    values: NDArray[np.int32] = _VALUE[codes.reshape(-1)[: span.stop - span.start]]
    return values


def spans(n: int) -> Iterator[slice]:
    """Return an iterator of slices that divide `n` elements into blocks of 16,384, which stay in the cache.

    The last block may be shorter.
    """
    return (slice(start, min(start + _BLOCK, n)) for start in range(0, n, _BLOCK))
