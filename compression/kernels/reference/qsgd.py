"""The plain NumPy reference of the QSGD operator; `cpu/qsgd` and `cuda/qsgd.cu` give the same bits.

For each bucket of d elements (the last may be shorter) with the norm nu, in float32: a = min(|x| / nu * s, s) and l =
floor(a). The level is l, or l + 1 if a random 16-bit number is below (a - l) * 65536, with the sign of x. Buckets of
norm 0 have no levels. An element decodes to nu * (level / s).

The l2 norm is summed as float64 in a fixed order (see `dense.LANES`), and capped at the largest float32.
"""

from __future__ import annotations

import numpy as np

from kvstore.compression.kernels.codings import Levels
from kvstore.compression.kernels.philox import dither16
from kvstore.compression.kernels.reference.dense import LANES, blocks_of, lane_sums
from kvstore.compression.kernels.reference.twobit import Bytes, Floats
from kvstore.validation import FLOAT32_MAX


def quantise(x: Floats, d: int, s: int, l2: bool, key: int, chunk: int) -> tuple[Floats, Levels]:
    """Round each element of `x` at random to a level of its bucket's norm, and return the norms and the levels.

    The norms are float32. The levels are int16, and omit the buckets of norm 0.

    Args:
        x: Finite float32 values.
        d: The bucket size.
        s: The number of levels, 1 to 32767.
        l2: Use the L2 norm instead of the largest magnitude.
        key: With `chunk`, selects the Philox stream of the random numbers.
    """
    dither = dither16(key, chunk, x.size).astype(np.float32)
    norms = np.zeros(-(-x.size // d), np.float32)
    bucket_levels = []

    for bucket, start in enumerate(range(0, x.size, d)):
        magnitudes = np.abs(x[start : start + d])
        norms[bucket] = _l2(magnitudes) if l2 else magnitudes.max()
        if norms[bucket]:
            # Round up with a probability equal to the fractional part. `dither` is uniform in 0..65535.
            scaled = np.minimum(magnitudes / norms[bucket] * np.float32(s), np.float32(s))
            low = np.floor(scaled)
            rounds_up = dither[start : start + d] < (scaled - low) * np.float32(65536)
            level = low.astype(np.int32) + rounds_up
            bucket_levels.append(np.where(x[start : start + d] < 0, -level, level).astype(np.int16))
    return norms, np.concatenate(bucket_levels) if bucket_levels else np.zeros(0, np.int16)


def dequantise(levels: Levels, norms: Floats, d: int, s: int, out: Floats, add: bool) -> None:
    """Write `norm * level / s` for buckets of `d` elements to `out`, or add it with `add`.

    Buckets of norm 0 have no levels, and decode to zeros. All decoded values are finite.
    """
    next_level = 0
    for bucket, start in enumerate(range(0, out.size, d)):
        target = out[start : start + d]
        if not norms[bucket]:
            if not add:
                target[:] = 0
            continue

        values = norms[bucket] * (levels[next_level : next_level + target.size].astype(np.float32) / np.float32(s))
        next_level += target.size
        with np.errstate(over="ignore", invalid="ignore"):
            target[:] = target + values if add else values


def decode_fixed(data: Bytes, norms: Floats, d: int, bits: int, out: Floats, add: bool) -> None:
    """Dequantise the fixed coding of 4 or 8 `bits` directly into `out`, or add to it with `add`.

    Every bit pattern must be a level, and with 4 bits the bucket size `d` must be even.
    """
    # With 4 bits, the high half of a byte comes first. A code's top bit is its sign, and the other bits are its
    # magnitude, so the number of levels `s` is also their mask.
    codes = data if bits == 8 else np.stack([data >> 4, data & 15], axis=1).reshape(-1)
    s = (1 << (bits - 1)) - 1
    magnitudes = (codes & s).astype(np.int16)
    dequantise(np.where(codes > s, -magnitudes, magnitudes), norms, d, s, out, add)


def _l2(magnitudes: Floats) -> float:
    """Return the L2 norm of a bucket's magnitudes, summed in float64 in lanes, and capped at the largest float32."""
    padded = np.zeros(blocks_of(magnitudes.size, LANES) * LANES)
    padded[: magnitudes.size] = magnitudes
    return min(float(np.sqrt(lane_sums(padded[None] ** 2)[0])), FLOAT32_MAX)
