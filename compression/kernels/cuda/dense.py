"""Launches the CUDA kernels of `dense.cu`. Each function computes what its namesake in `reference/dense.py` describes.

`launch` takes a kernel's name, the number of pieces of work, and the kernel's arguments. `check` returns its array if
type and size are right. A block or bucket is a stretch of elements that are scaled together.

`encode_signs` takes three launches, so that its sums have the order of the reference's. The first makes `LANES` partial
sums for each bucket and sign, the second adds them up to means, and the third writes the bits.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import empty_bytes, on_host
from kvstore.compression.kernels.cuda.device import check, launch
from kvstore.compression.kernels.reference.dense import LANES, Format, blocks_of


def max_abs(x: Array) -> float:
    """Return the largest magnitude, for which the host has to wait for the device."""
    largest = empty_bytes(4, x)
    largest.fill(0)
    launch("max_abs_bits", x.size, check(x, np.float32, x.size), x.size, largest.view(np.uint32))
    return float(on_host(largest).view(np.float32)[0])


def block_scales(x: Array, block: int, top: float, scales: Array) -> None:
    n = x.size
    blocks = blocks_of(x.size, block)
    check(scales, np.float32, blocks).fill(0)
    launch("block_maxima", blocks * LANES, check(x, np.float32, n), n, block, scales)
    launch("block_scales", blocks, scales, blocks, np.float32(top))


def encode_floats(x: Array, scales: Array, block: int, kind: Format, codes: Array) -> None:
    n = x.size
    arrays = check(x, np.float32, n), *_scaled(n, scales, block)
    launch("encode_floats", n, *arrays, *map(np.int32, kind), check(codes, kind.dtype.type, n))


def decode_floats_add(codes: Array, scales: Array, block: int, kind: Format, out: Array) -> None:
    n = out.size
    arrays = check(codes, kind.dtype.type, n), *_scaled(n, scales, block)
    # Decoding needs only the first three fields of the format: its bytes, mantissa bits and exponent bias.
    launch("decode_floats_add", n, *arrays, *map(np.int32, kind[:3]), check(out, np.float32, n))


def encode_ints(x: Array, scales: Array, block: int, codes: Array) -> None:
    n = x.size
    launch("encode_ints", n, check(x, np.float32, n), *_scaled(n, scales, block), check(codes, np.int8, n))


def decode_ints_add(codes: Array, scales: Array, block: int, out: Array) -> None:
    n = out.size
    launch("decode_ints_add", n, check(codes, np.int8, n), *_scaled(n, scales, block), check(out, np.float32, n))


def encode_signs(x: Array, residual: Array, bucket: int, means: int, scales: Array, bits: Array) -> None:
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
    n = out.size
    check(bits, np.uint8, blocks_of(n, 8))
    scaled = _scaled(n, scales, bucket, means)
    launch("decode_signs_add", n, bits, *scaled, np.int32(means), check(out, np.float32, n))


def _scaled(n: int, scales: Array, block: int, means: int = 1) -> tuple[Any, ...]:
    """The arguments by which a kernel finds an element's scale: n, the scales, elements per scale."""
    return n, check(scales, np.float32, blocks_of(n, block) * means), block
