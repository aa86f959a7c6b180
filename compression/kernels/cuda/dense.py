"""Launches the CUDA kernels of `dense.cu`. They are bit-identical to their namesakes in `reference/dense.py`.

`launch` takes a kernel's name, the number of work items, and the kernel's arguments. `check` returns its array if the
dtype and the size are right. A block or bucket is a run of elements that share a scale.

`encode_signs` takes three launches, so that its sums have the reference's order. The first computes `LANES` partial
sums for each bucket and sign, the second adds them up to means, and the third writes the bits.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import empty_bytes, on_host
from kvstore.compression.kernels.cuda.device import check, launch
from kvstore.compression.kernels.reference.dense import LANES, FloatFormat, blocks_of


def max_abs(x: Array) -> float:
    """Return the largest magnitude in a flat float32 array, or NaN if an element is NaN. This waits for the device."""
    # The kernel takes the maximum of the magnitudes' bit patterns, which are ordered like the floats.
    largest = empty_bytes(4, x)
    largest.fill(0)
    launch("max_abs_bits", x.size, check(x, np.float32, x.size), x.size, largest.view(np.uint32))
    return float(on_host(largest).view(np.float32)[0])


def block_scales(x: Array, block: int, top: float, scales: Array) -> None:
    """Write each block's largest magnitude divided by `top`, the largest code, to the float32 array `scales`.

    A scale is rounded down if `scale * top` would overflow, and becomes 0 if it is subnormal.
    """
    n = x.size
    blocks = blocks_of(x.size, block)
    check(scales, np.float32, blocks).fill(0)
    launch("block_maxima", blocks * LANES, check(x, np.float32, n), n, block, scales)
    launch("block_scales", blocks, scales, blocks, np.float32(top))


def encode_floats(x: Array, scales: Array, block: int, kind: FloatFormat, codes: Array) -> None:
    """Write `x` divided by its blocks' `scales` to `codes`, rounded to the format `kind` and clamped to its range."""
    n = x.size
    arrays = check(x, np.float32, n), *_scaled(n, scales, block)
    launch("encode_floats", n, *arrays, *map(np.int32, kind), check(codes, kind.dtype.type, n))


def decode_floats_add(codes: Array, scales: Array, block: int, kind: FloatFormat, out: Array) -> None:
    """Decode the finite small floats `codes`, and add them times their blocks' `scales` to the float32 `out`."""
    n = out.size
    arrays = check(codes, kind.dtype.type, n), *_scaled(n, scales, block)
    # Decoding needs only the first three fields of the format: its bytes, mantissa bits and exponent bias.
    launch("decode_floats_add", n, *arrays, *map(np.int32, kind[:3]), check(out, np.float32, n))


def encode_ints(x: Array, scales: Array, block: int, codes: Array) -> None:
    """Write `x` divided by its blocks' `scales` to the int8 `codes`, rounded to nearest even within -127..127."""
    n = x.size
    launch("encode_ints", n, check(x, np.float32, n), *_scaled(n, scales, block), check(codes, np.int8, n))


def decode_ints_add(codes: Array, scales: Array, block: int, out: Array) -> None:
    """Add the int8 `codes` times their blocks' `scales` to the float32 array `out`."""
    n = out.size
    launch("decode_ints_add", n, check(codes, np.int8, n), *_scaled(n, scales, block), check(out, np.float32, n))


def encode_signs(x: Array, residual: Array, bucket: int, means: int, scales: Array, bits: Array) -> None:
    """Write the signs of `x + residual` to `bits` and the buckets' means to `scales`, and update `residual`.

    A bit is 1 for an element >= 0. With `means` 2, each bucket has the mean of those elements and then the mean
    magnitude of the others. With 1, it has one mean magnitude. `residual` is left with the compression error.
    """
    n = x.size
    buckets = blocks_of(x.size, bucket)
    check(x, np.float32, n)
    check(residual, np.float32, n)
    check(scales, np.float32, buckets * means)
    check(bits, np.uint8, blocks_of(n, 8))

    # Each lane has a float32 sum for either sign, and each bucket counts its elements that are not negative.
    lanes = empty_bytes(8 * LANES * buckets, x).view(np.float32)
    counts = empty_bytes(4 * buckets, x).view(np.uint32)
    counts.fill(0)
    launch("sign_lanes", buckets * LANES, x, residual, n, bucket, lanes, counts)
    launch("sign_means", buckets, lanes, counts, n, bucket, np.int32(means), scales)
    launch("sign_bits", bits.size, residual, n, bucket, np.int32(means), scales, bits)


def decode_signs_add(bits: Array, scales: Array, bucket: int, means: int, out: Array) -> None:
    """Decode one-bit codes and add them to the float32 `out`: a bucket's first scale for 1, minus its last for 0."""
    n = out.size
    check(bits, np.uint8, blocks_of(n, 8))
    scaled = _scaled(n, scales, bucket, means)
    launch("decode_signs_add", n, bits, *scaled, np.int32(means), check(out, np.float32, n))


def _scaled(n: int, scales: Array, block: int, means: int = 1) -> tuple[Any, ...]:
    """Return the kernel arguments `(n, scales, block)`.

    Raises ArrayError unless `scales` is a flat, contiguous float32 array with `means` scales for each block of the `n`
    elements.
    """
    return n, check(scales, np.float32, blocks_of(n, block) * means), block
