"""The kernels of `reference/eden` on a CUDA device, launched from `cuda/eden.cu`."""

from __future__ import annotations

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.cuda.device import check, launch
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.kernels.reference.eden import LEVELS, largest_scale, levels_of, padded_size
from kvstore.validation import FLOAT32_MAX


def encode(
    x: Array,
    key: int,
    chunk: int,
    block: int,
    bits: int,
    scaled: bool,
    scales: Array,
    codes: Array,
    whole: bool = False,
) -> None:
    """Rotate each block of the finite float32 array `x`, round it to `bits` bits, and write `scales` and `codes`.

    `scales` gets a float32 for each block, and `codes` gets `bits * padded_size // 32` uint32 words. `key` and `chunk`
    select the rotation's Philox stream, `scaled` the scale of least error, and `whole` the integer levels of
    `levels_of`.
    """
    n = x.size
    blocks = blocks_of(x.size, block)
    padded = padded_size(x.size, block)
    words = padded // 32
    check(x, np.float32, n)
    check(scales, np.float32, blocks)
    check(codes, np.uint32, words * bits)

    levels = moved_to(x, levels_of(bits, whole)), np.int32(bits)
    squares, squared_norms = (np.empty_like(x, np.float64, shape=(size,)) for size in (words, blocks))
    factors, y, sums = (np.empty_like(x, shape=(size,)) for size in (blocks, padded, words * LEVELS[bits].size))
    counts = np.empty_like(sums, np.uint32)

    # Normalize each block, apply the random signs, and transform it.
    launch("eden_squares", words, x, n, padded, block, squares)
    launch("eden_factors", blocks, squares, padded, block, np.float64(FLOAT32_MAX), squared_norms, factors)
    launch("eden_turn", words, x, n, padded, block, np.uint64(key), np.uint32(chunk), factors, y)
    _transform(y, block)

    # Round to the levels, and compute the scales from the sums that the rounding collects.
    launch("eden_round", words, y, padded, block, *levels, codes, sums, counts)
    scale_arguments = np.int32(scaled), np.float64(largest_scale(bits, block))
    launch(
        "eden_scales", blocks, sums, counts, padded, block, *levels, *scale_arguments, squared_norms, factors, scales
    )


def decode(
    scales: Array, codes: Array, key: int, chunk: int, block: int, bits: int, add: bool, out: Array, whole: bool = False
) -> None:
    """Decode the `scales` and `codes` of `encode` into the float32 array `out`, or add them to it with `add`."""
    n = out.size
    padded = padded_size(out.size, block)
    words = padded // 32
    check(out, np.float32, n)
    check(scales, np.float32, blocks_of(n, block))
    check(codes, np.uint32, words * bits)

    # Look up the levels, transform them, and apply the random signs and the scales.
    y = np.empty_like(out, shape=(padded,))
    launch("eden_levels", words, codes, padded, block, moved_to(out, levels_of(bits, whole)), np.int32(bits), y)
    _transform(y, block)
    stream = np.uint64(key), np.uint32(chunk), np.int32(add)
    launch("eden_add", words, y, scales, n, padded, block, *stream, out)


def _transform(y: Array, block: int) -> None:
    """Apply the unnormalized Walsh-Hadamard transform to every block in place, with one launch for each stage."""
    h = 1
    while h < min(block, y.size):
        launch("eden_stage", y.size // 2, y, y.size, block, h)
        h *= 2
