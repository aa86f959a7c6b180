"""The plain NumPy reference of the kernels that touch every element: small floats, scaled blocks, one bit.

The backends `cpu/dense` and `cuda/dense` give the same bits. Arrays are 1-d and contiguous. Blocks (buckets) start at
multiples of `block`; the last may be shorter.

A block's scale is its largest magnitude divided by the largest code. If that is below the smallest normal float32, as
for a block of zeros, the scale is 0: the block decodes to exact zeros, and nothing is divided by zero.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.reference.twobit import Bytes, Floats, spans

LANES = 64
"""The number of partial sums that fix the order of additions in all backends.

Element i is added to lane `i % LANES`, and the lanes are then folded in halves.
"""

SHRINK = 2.0**-16
"""The factor applied to magnitudes before they are summed, so that 65,536 of the largest float32 do not overflow."""

LARGEST = np.float32(np.finfo(np.float32).max)
SMALLEST = np.float32(np.finfo(np.float32).tiny)


class FloatFormat(NamedTuple):
    """A floating-point format of one or two bytes.

    Attributes:
        nbytes: The size of a code.
        mantissa: The number of mantissa bits.
        bias: The exponent bias.
        top: The code of the largest finite value.
    """

    nbytes: int
    mantissa: int
    bias: int
    top: int

    @property
    def dtype(self) -> np.dtype[Any]:
        """The NumPy dtype of the codes: uint8 for one byte, and otherwise little-endian uint16."""
        return np.dtype(np.uint8 if self.nbytes == 1 else "<u2")

    @property
    def magnitude(self) -> int:
        """The mask of all bits of a code except the sign."""
        return (1 << (8 * self.nbytes - 1)) - 1

    @property
    def largest(self) -> float:
        """The largest finite value."""
        exponent, fraction = divmod(self.top, 1 << self.mantissa)
        return float((1 + fraction / (1 << self.mantissa)) * 2.0 ** (exponent - self.bias))


FP16 = FloatFormat(2, 10, 15, 0x7BFF)
BF16 = FloatFormat(2, 7, 127, 0x7F7F)
E4M3 = FloatFormat(1, 3, 7, 0x7E)  # It has no infinity, and one NaN.
E5M2 = FloatFormat(1, 2, 15, 0x7B)
TYPES = {FP16: np.float16, BF16: ml_dtypes.bfloat16, E4M3: ml_dtypes.float8_e4m3fn, E5M2: ml_dtypes.float8_e5m2}


def blocks_of(n: int, block: int) -> int:
    """Return the number of blocks that `n` elements fill: `n / block`, rounded up."""
    return -(-n // block)


def max_abs(x: Floats) -> float:
    """Return the largest |x|, including subnormal numbers: NaN if any element is NaN, and 0 if `x` is empty."""
    largest = [np.abs(x[span]).max() for span in spans(x.size)]
    return float(np.max(largest)) if largest else 0.0


def block_scales(x: Floats, block: int, top: float, scales: Floats) -> None:
    """Write each block's largest magnitude divided by `top`, the largest code, to the float32 array `scales`.

    A scale is rounded down if `scale * top` would overflow, and becomes 0 if it is subnormal.
    """
    largest = np.abs(_rows(x, block)).max(axis=1, initial=0)
    with np.errstate(over="ignore", under="ignore"):
        scale = largest / np.float32(top)

        # The division may have rounded up, so that the largest code would decode to infinity.
        overflows = np.isinf(scale * np.float32(top))
    scale = np.where(overflows, np.nextafter(scale, np.float32(0)), scale)
    scales[:] = np.where(scale < SMALLEST, np.float32(0), scale)


def encode_floats(x: Floats, scales: Floats, block: int, kind: FloatFormat, codes: NDArray[Any]) -> None:
    """Write `x` divided by its blocks' `scales` to `codes`, in the small float format `kind`.

    Values are rounded to nearest, ties to even, and clamped to the largest finite value. A scale of 0 gives zeros.
    """
    scale = _spread(scales, block, x.size)
    values = np.divide(x, scale, out=np.zeros_like(x), where=scale > 0)
    codes[:] = values.clip(-kind.largest, kind.largest).astype(TYPES[kind]).view(kind.dtype)


def decode_floats_add(codes: NDArray[Any], scales: Floats, block: int, kind: FloatFormat, out: Floats) -> None:
    """Decode the finite small floats `codes`, and add them times their blocks' `scales` to `out`."""
    with np.errstate(over="ignore", invalid="ignore"):
        out += codes.view(TYPES[kind]).astype(np.float32) * _spread(scales, block, out.size)


def encode_ints(x: Floats, scales: Floats, block: int, codes: NDArray[np.int8]) -> None:
    """Write `x` divided by its blocks' `scales` to the int8 `codes`, rounded to nearest even within -127..127."""
    scale = _spread(scales, block, x.size)
    value = np.divide(x, scale, out=np.zeros_like(x), where=scale > 0)
    codes[:] = np.clip(np.rint(value), -127, 127).astype(np.int8)


def decode_ints_add(codes: NDArray[np.int8], scales: Floats, block: int, out: Floats) -> None:
    """Add the int8 `codes` times their blocks' `scales` to `out`."""
    with np.errstate(over="ignore", invalid="ignore"):
        out += codes.astype(np.float32) * _spread(scales, block, out.size)


def encode_signs(x: Floats, residual: Floats, bucket: int, means: int, scales: Floats, bits: Bytes) -> None:
    """Encode `x + residual` with one bit per element, and leave the compression error in `residual`.

    Args:
        bucket: The number of elements that share scales, a multiple of `LANES` up to 65,536.
        means: The number of scales per bucket. With 2, they are the mean of the elements >= 0, then the mean magnitude
            of the others. With 1, both sides share one mean magnitude.
        scales: Receives the buckets' scales.
        bits: Receives a 1 for each element >= 0, the first element in the top bit of the first byte.
    """
    n = x.size
    with np.errstate(over="ignore", invalid="ignore"):
        residual += x
    nonnegative = residual >= 0

    # Compute each bucket's means from the sums and counts of its two sides.
    shrunk = np.abs(residual) * np.float32(SHRINK)
    zero = np.float32(0)
    side_sums = [lane_sums(_rows(np.where(side, shrunk, zero), bucket)) for side in (nonnegative, ~nonnegative)]
    bucket_sizes = np.minimum(n - np.arange(blocks_of(n, bucket)) * bucket, bucket)
    nonnegative_counts = _rows(nonnegative.astype(np.int64), bucket).sum(axis=1)
    if means == 2:
        side_means = np.stack(
            [_mean(side_sums[0], nonnegative_counts), _mean(side_sums[1], bucket_sizes - nonnegative_counts)], axis=1
        )
    else:
        side_means = np.repeat(_mean(side_sums[0] + side_sums[1], bucket_sizes)[:, None], 2, axis=1)

    # `side_means` has two columns even if both sides share a mean. Each element is sent as its side's mean.
    scales[:] = side_means[:, :means].reshape(-1)
    residual -= np.where(nonnegative, _spread(side_means[:, 0], bucket, n), -_spread(side_means[:, 1], bucket, n))
    bits[:] = np.packbits(nonnegative)


def decode_signs_add(bits: Bytes, scales: Floats, bucket: int, means: int, out: Floats) -> None:
    """Decode one-bit codes and add them to `out`: a bucket's first scale for a 1, minus its last scale for a 0."""
    nonnegative = np.unpackbits(bits, count=out.size).astype(bool)
    bucket_scales = scales.reshape(-1, means)
    values = np.where(
        nonnegative, _spread(bucket_scales[:, 0], bucket, out.size), -_spread(bucket_scales[:, -1], bucket, out.size)
    )
    with np.errstate(over="ignore", invalid="ignore"):
        out += values


def lane_sums(rows: NDArray[Any], count: int = LANES) -> NDArray[Any]:
    """Return the sum of each row of a 2-d array, added in the fixed order that all backends use.

    Element i is added to lane `i % count`, and the lanes are then folded in halves. `count` is a power of two that
    divides the row length.
    """
    lanes = rows.reshape(rows.shape[0], rows.shape[1] // count, count)
    total = lanes[:, 0].copy()
    for step in range(1, lanes.shape[1]):
        total += lanes[:, step]

    # Fold the lanes in halves, until one sum per row remains.
    while total.shape[1] > 1:
        half = total.shape[1] // 2
        total = total[:, :half] + total[:, half:]
    return total[:, 0]


def _mean(total: Floats, count: NDArray[np.int64]) -> Floats:
    """Return the means of `count` magnitudes whose sums, scaled by `SHRINK`, are `total`.

    The scaling is undone, and the results are capped to stay finite. A count of 0 is treated as 1.
    """
    mean = total / np.maximum(count, 1).astype(np.float32)
    with np.errstate(over="ignore"):
        return np.minimum(mean * np.float32(1 / SHRINK), LARGEST)


def _rows(x: NDArray[Any], block: int) -> NDArray[Any]:
    """Return a copy of `x` with the shape (blocks, `block`), the last row padded with zeros."""
    padded = np.zeros(blocks_of(x.size, block) * block, x.dtype)
    padded[: x.size] = x
    return padded.reshape(-1, block)


def _spread(scales: Floats, block: int, n: int) -> Floats:
    """Return the scale of each of `n` elements, by repeating each block's scale."""
    return np.repeat(scales, block)[:n] if scales.size > 1 else np.full(n, scales[0] if n else 0, np.float32)
