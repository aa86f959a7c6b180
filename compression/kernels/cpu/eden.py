"""The kernels of EDEN and DRIVE in numba. They are bit-identical to `reference/eden`.

A *plane* holds one bit for each element of a block, in `lanes` words: bit k of word j belongs to element k * lanes + j.
A block stays in the L1 cache. Full blocks of the default size at two bits use the fused passes of `hadamard`; for
decoding, only if they have whole levels. The loops here serve all other blocks, and the compiler vectorises them.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.dense import sum_lanes, sums_of_squares
from kvstore.compression.kernels.cpu.hadamard import WIDTH, quantise, rotate, sum_squares, transform, unrotate
from kvstore.compression.kernels.cpu.philox import words
from kvstore.compression.kernels.cpu.pointers import float32, jit, read, uint32, write
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.kernels.reference.eden import LOW, UNIT, largest_scale, levels_of, padded_size
from kvstore.compression.kernels.reference.twobit import Floats, Words
from kvstore.validation import FLOAT32_MAX

type Doubles = NDArray[np.float64]


@jit
def _collect_signs(y: Floats, plane: Words, sums: Floats) -> None:
    """Write the sign bits of the block `y` to `plane`, and each word's sum of magnitudes to `sums`.

    Bit k of word j belongs to element `k * len(plane) + j`, and is 1 if that is negative. Both outputs are overwritten.
    """
    lanes = len(plane)
    bits = y.view(np.uint32)
    plane[:] = 0
    sums[:] = 0

    # Each pass shifts a sign in at the top, so the sign of pass k ends up in bit k.
    for k in range(32):
        values = y[k * lanes : (k + 1) * lanes]
        group = bits[k * lanes : (k + 1) * lanes]
        for j in range(lanes):
            plane[j] = uint32(uint32(plane[j] >> uint32(1)) | uint32(group[j] & uint32(0x80000000)))
            sums[j] += abs(values[j])


@jit
def _collect_large(y: Floats, bound: np.float32, plane: Any, sums: Floats) -> None:
    """Overwrite `plane` with a bit for each |y| >= `bound`, and `sums` with each word's sum of these magnitudes."""
    lanes = len(plane)
    plane[:] = 0
    sums[:] = 0
    for k in range(32):
        values = y[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            magnitude = abs(values[j])
            plane[j] = uint32(plane[j] | (bit if magnitude >= bound else uint32(0)))
            sums[j] += magnitude if magnitude >= bound else float32(0)


@jit
def _flip(y: Words, plane: Words, mask: np.uint32) -> None:
    """XOR `mask` in place into the elements of `y` whose bit is set in `plane`.

    Bit k of word j belongs to element `k * len(plane) + j`.
    """
    lanes = len(plane)
    for k in range(32):
        group = y[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            group[j] = uint32(group[j] ^ (mask if uint32(plane[j] & bit) == bit else uint32(0)))


@jit
def _fill(y: Floats, plane: Words, value: np.float32) -> None:
    """Fill `y` with `value`, or with its negative where the plane's bit is set.

    Bit k of word j belongs to element `k * len(plane) + j`.
    """
    lanes = len(plane)
    for k in range(32):
        group = y[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            group[j] = -value if uint32(plane[j] & bit) == bit else value


@jit
def _multiply(x: Floats, plane: Words, factor: np.float32, y: Floats) -> None:
    """Write `x * factor` to `y`, negated where the plane's bit is set.

    If `x` is shorter, the rest of `y` is unchanged.
    """
    lanes = len(plane)
    for k in range(32):
        source = x[k * lanes : (k + 1) * lanes]
        target = y[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(len(source)):
            target[j] = source[j] * (-factor if uint32(plane[j] & bit) == bit else factor)


@jit
def _multiply_add(y: Floats, plane: Words, factor: np.float32, out: Floats) -> None:
    """Add `y * factor` to `out`, negated where the plane's bit is set. `out` may be shorter than `y`."""
    lanes = len(plane)
    for k in range(32):
        source = y[k * lanes : (k + 1) * lanes]
        target = out[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(len(target)):
            target[j] += source[j] * (-factor if uint32(plane[j] & bit) == bit else factor)


@jit
def _count(plane: Words) -> int:
    """Return the number of set bits in a plane."""
    count = 0
    for j in range(len(plane)):
        # Sum the bits in pairs, nibbles and bytes. The multiplication then adds the four bytes into the top one.
        x = uint32(plane[j] - uint32(uint32(plane[j] >> uint32(1)) & uint32(0x55555555)))
        x = uint32(uint32(x & uint32(0x33333333)) + uint32(uint32(x >> uint32(2)) & uint32(0x33333333)))
        x = uint32(uint32(x + uint32(x >> uint32(4))) & uint32(0x0F0F0F0F))
        count += int(uint32(x * uint32(0x01010101)) >> uint32(24))
    return count


@jit
def _quantise_any(y: Floats, level: Floats, bits: int, planes: Words, sums: Floats) -> tuple[float, float]:
    """Round the rotated block `y` to the magnitudes `level`, and write its `bits` planes. Return <y, c> and |c|^2.

    c is the rounded block. The first plane has the signs, and the others the level's index, lowest bit first. `sums` is
    scratch space of one float per word of a plane.
    """
    lanes = len(sums)
    large = np.empty(lanes, np.uint32)
    _collect_signs(y, planes[:lanes], sums)
    planes[lanes:] = 0

    # Start with every element at the lowest level.
    step = np.float64(level[0])
    product = step * np.float64(sum_lanes(sums))
    square = step * step * len(y)

    # Each element at or above the midpoint of two levels moves up one level.
    for i in range(1, len(level)):
        low = np.float64(level[i - 1])
        high = np.float64(level[i])
        _collect_large(y, (level[i] + level[i - 1]) / float32(2), large, sums)
        product += (high - low) * np.float64(sum_lanes(sums))
        square += (high * high - low * low) * _count(large)
        for plane in range(1, bits):
            if i % (1 << (plane - 1)) == 0:  # This bit of the index changes from i - 1 to i.
                for j in range(lanes):
                    planes[plane * lanes + j] ^= large[j]
    return product, square


@jit
def _quantise_fused(y: Floats, level: Floats, planes: Words, sums: Floats) -> tuple[float, float]:
    """Round a rotated block of `WIDTH` elements to two bits, and write both planes. Return <y, c> and |c|^2.

    c is the rounded block. This is the fast path of `_quantise_any`, and `sums` is scratch space for two floats per
    word.
    """
    lanes = WIDTH // 32
    low = np.float64(level[0])
    high = np.float64(level[1])
    quantise(y, (level[1] + level[0]) / float32(2), planes, sums)
    product = low * np.float64(sum_lanes(sums[:lanes])) + (high - low) * np.float64(sum_lanes(sums[lanes : 2 * lanes]))
    return product, low * low * WIDTH + (high * high - low * low) * _count(planes[lanes:])


@jit
def encode_block(
    piece: Floats,
    signs: Words,
    level: Floats,
    bits: int,
    scaled: bool,
    planes: Words,
    y: Floats,
    scratch: Doubles,
    ahead: Floats,
) -> float:
    """Rotate and quantise one block, write its bit planes to `planes`, and return its scale, or 0 for zeros.

    The block is divided by its L2 norm, and rotated by the random signs and a Hadamard transform. The scale is not
    clamped.

    Args:
        piece: The block's float32 elements, without padding.
        signs: The plane of the rotation's random signs.
        level: The magnitudes to which rotated elements are rounded.
        scaled: Return the scale of least error instead of the unbiased one.
        y: Scratch space of the block's padded width. It may be the memory of `piece`.
        scratch: Scratch space of a 16th of that width.
        ahead: The memory that is read next, which may be prefetched.
    """
    width = len(y)
    lanes = len(y) // 32
    lane_squares = scratch[:lanes]
    sums = scratch[lanes : 2 * lanes].view(np.float32)
    fused = bits == 2 and len(piece) == width == WIDTH

    # Normalize the block by `factor`, so that its rotated elements are close to N(0, 1).
    if fused:
        sum_squares(piece, lane_squares)
    else:
        sums_of_squares(piece, lane_squares)
    squared_norm = sum_lanes(lane_squares)  # The squared norm.
    factor = float32(min(1 / np.sqrt(squared_norm), FLOAT32_MAX))

    if fused:
        rotate(piece, signs, factor, y, ahead)
        product, square = _quantise_fused(y, level, planes[: bits * lanes], sums)
    else:
        y[len(piece) :] = 0
        _multiply(piece, signs[:lanes], factor, y)
        transform(y)
        product, square = _quantise_any(y, level, bits, planes[: bits * lanes], sums[:lanes])

    # `product` is <y, c> for the rounded block c, and `square` is |c|^2. `codecs/eden.py` derives both scales.
    if not product > 0:
        return 0.0
    scale: float = (
        product / np.float64(factor) / (width * square) if scaled else squared_norm * np.float64(factor) / product
    )
    return scale


@jit
def decode_block(
    planes: Words,
    scale: np.float32,
    signs: Words,
    level: Floats,
    mask: Words,
    bits: int,
    y: Floats,
    add: bool,
    piece: Floats,
    ahead: Floats,
) -> None:
    """Decode one block from its bit planes and scale, and write it to `piece`, or add it with `add`.

    `signs` is the rotation's plane, and `level` and `mask` come from `levels_of` and `masks_of`. `y` is scratch space
    of the padded width, and `ahead` may be prefetched.
    """
    # A full block at two bits with whole levels takes the fused path.
    if bits == 2 and level[0] == LOW * UNIT and len(piece) == len(y) == WIDTH:
        unrotate(planes, signs, scale, y, add, piece, ahead)
        return

    # Start each element at the signed lowest level. XOR in mask i wherever the element's index has all bits of i.
    lanes = len(y) // 32
    has_bits = np.empty(lanes, np.uint32)
    _fill(y, planes[:lanes], level[0])
    for i in range(1, len(mask)):
        has_bits[:] = uint32(0xFFFFFFFF)
        for plane in range(1, bits):
            if i >> (plane - 1) & 1:
                for j in range(lanes):
                    has_bits[j] &= planes[plane * lanes + j]
        _flip(y.view(np.uint32), has_bits, mask[i])

    # Undo the rotation: apply the Hadamard transform, and then the random signs with the scale.
    transform(y)
    if not add:
        piece[:] = 0
    _multiply_add(y, signs[:lanes], scale, piece)


@jit
def _encode(
    values: Floats,
    padded: int,
    key: np.uint64,
    chunk: int,
    block: int,
    level: Floats,
    bits: int,
    scaled: bool,
    most: float,
    scales: Floats,
    planes: Words,
) -> None:
    """Encode `values` block by block, writing each block's scale, at most `most`, and its bit planes.

    `padded` is the total width of the blocks, and `key` and `chunk` select the Philox stream of the rotation.
    """
    signs = words(key, chunk, padded // 32)
    y = np.empty(block, np.float32)
    scratch = np.empty(block // 16)

    for b in range(len(scales)):
        start = b * block
        word = b * block // 32
        piece = values[start : start + block]
        rotated = y[: padded - start]
        codes = planes[word * bits :]
        ahead = values[start + block :]
        scale = encode_block(piece, signs[word:], level, bits, scaled, codes, rotated, scratch, ahead)
        scales[b] = min(scale, most)


@jit
def _decode(
    scales: Floats,
    planes: Words,
    padded: int,
    key: np.uint64,
    chunk: int,
    block: int,
    level: Floats,
    mask: Words,
    bits: int,
    add: bool,
    target: Floats,
) -> None:
    """Decode all blocks from their scales and bit planes, and write them to `target`, or add them with `add`.

    `padded` is the total width of the blocks, and `key` and `chunk` select the Philox stream of the rotation.
    """
    signs = words(key, chunk, padded // 32)
    y = np.empty(block, np.float32)

    for b in range(len(scales)):
        start = b * block
        word = b * block // 32
        piece = target[start : start + block]
        rotated = y[: padded - start]
        codes = planes[word * bits :]
        ahead = target[start + block :]
        decode_block(codes, scales[b], signs[word:], level, mask, bits, rotated, add, piece, ahead)


@cache
def masks_of(bits: int, whole: bool) -> Words:
    """Return the uint32 masks with which `decode_block` builds the levels' float32 bits without a table lookup.

    Level n is the XOR of all masks i for which `n & i == i`.
    """
    masks: Words = levels_of(bits, whole).view(np.uint32).copy()

    # Invert the relation in the docstring, for one bit of the index at a time.
    h = 1
    while h < len(masks):
        pairs = masks.reshape(-1, 2, h)
        pairs[:, 1] ^= pairs[:, 0]
        h *= 2
    return masks


def encode(
    x: Floats,
    key: int,
    chunk: int,
    block: int,
    bits: int,
    scaled: bool,
    scales: Floats,
    codes: Words,
    whole: bool = False,
) -> None:
    """Rotate each block of the finite float32 array `x`, round it to `bits` bits, and write `scales` and `codes`.

    `scales` gets a float32 for each block, and `codes` gets `bits * padded_size // 32` uint32 words. `key` and `chunk`
    select the rotation's Philox stream, `scaled` the scale of least error, and `whole` the integer levels of
    `levels_of`.
    """
    padded = padded_size(x.size, block)
    x, scales = read(x, np.float32, x.size), write(scales, np.float32, blocks_of(x.size, block))
    codes = write(codes, np.uint32, padded // 32 * bits)
    rule = levels_of(bits, whole), bits, scaled, largest_scale(bits, block)
    _encode(x, padded, np.uint64(key), chunk, block, *rule, scales, codes)


def decode(
    scales: Floats,
    codes: Words,
    key: int,
    chunk: int,
    block: int,
    bits: int,
    add: bool,
    out: Floats,
    whole: bool = False,
) -> None:
    """Decode the `scales` and `codes` of `encode` into the float32 array `out`, or add them to it with `add`."""
    padded = padded_size(out.size, block)
    scales = read(scales, np.float32, blocks_of(out.size, block))
    codes = read(codes, np.uint32, padded // 32 * bits)
    out = write(out, np.float32, out.size)
    rule = levels_of(bits, whole), masks_of(bits, whole), bits
    _decode(scales, codes, padded, np.uint64(key), chunk, block, *rule, add, out)
