"""The kernels of EDEN and DRIVE, written with array functions that NumPy and CuPy share: the reference of `cpu/eden`.

A block has `width` elements, a power of two. Signs and codes are stored in planes. A *plane* holds one bit per element,
in width // 32 words: bit k of word j belongs to element k * (width // 32) + j. Neighbouring elements thus use the same
bit of neighbouring words, which suits vector instructions. `codecs/eden.py` has the formulas.

The order of all additions is fixed, so that every CPU and device computes the same bits. The servers and the workers
add decoded payloads to copies of the same values, which must always stay equal.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, lru_cache

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.philox import words
from kvstore.compression.kernels.reference.dense import lane_sums
from kvstore.validation import FLOAT32_MAX

MIN_BLOCK_WIDTH = 64
"""The minimum width of a block, in elements."""

_MAGNITUDES = {
    1: [0.7978846],
    2: [0.45278, 1.5104176],
    3: [0.2450942, 0.7560053, 1.3439093, 2.1519457],
    4: [0.128395, 0.3880483, 0.6567591, 0.9423405, 1.2562312, 1.6180464, 2.0690172, 2.7325896],
}
LEVELS = {bits: np.array(magnitudes, np.float32) for bits, magnitudes in _MAGNITUDES.items()}
"""By number of bits, the optimal magnitudes for quantising N(0, 1) (Max 1960). Each is used with both signs."""

# The *whole levels* for two bits are `LOW * UNIT` and `HIGH * UNIT`; see `levels_of`.
UNIT = 309 / 2048
LOW = 3
HIGH = 10
_WHOLE_LEVELS = np.array([LOW * UNIT, HIGH * UNIT], np.float32)


def levels_of(bits: int, whole: bool) -> Array:
    """Return the ascending float32 magnitudes to which elements are rounded with `bits` bits.

    The array is a shared constant: the optimal magnitudes for N(0, 1) from `LEVELS`, unless `whole` applies.

    With `whole`, those of two bits are integer multiples of `UNIT`, up to 0.11 % below the optimal ones. Any sum of
    4,096 such levels is exact in float32, so a decoder may transform them as small integers.
    """
    return _WHOLE_LEVELS if whole and bits == 2 else LEVELS[bits]


def bounds_of(levels: Array) -> Array:
    """Return the midpoints between neighbouring levels, from which a magnitude rounds to the higher one."""
    return (levels[1:] + levels[:-1]) / np.float32(2)


@cache
def largest_scale(bits: int, block: int) -> float:
    """Return the largest scale with which no decoded value can overflow float32.

    It is just under `FLOAT32_MAX / (block * the largest level)`.
    """
    return float(np.float32(0.99999 * FLOAT32_MAX / (block * float(LEVELS[bits][-1]))))


def last_width(n: int, block: int) -> int:
    """Return the padded width of the last block of `n` elements: the next power of two, at least `MIN_BLOCK_WIDTH`."""
    last_size = n - (n - 1) // block * block
    return max(MIN_BLOCK_WIDTH, 1 << (last_size - 1).bit_length())


@lru_cache(maxsize=1024)
def padded_size(n: int, block: int) -> int:
    """Return the total width of the blocks of `n` elements, including the padding of the last block."""
    return (n - 1) // block * block + last_width(n, block) if n else 0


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
    """Rotate each block of `x` at random, round it to the levels, and write the blocks' `scales` and `codes`.

    Args:
        x: Finite float32 values, which are not modified.
        key: With `chunk`, selects the Philox stream whose words are the signs of the rotation.
        block: The number of elements that are rotated together, a power of two of at least `MIN_BLOCK_WIDTH`.
        scaled: Use the scale of least error instead of the unbiased one.
        scales: Receives one float32 for each block.
        codes: Receives `bits * padded_size // 32` uint32 words. Each block has a plane of signs, then the planes of the
            level's index, lowest bit first.
        whole: Use integer levels; see `levels_of`.
    """
    levels = levels_of(bits, whole).astype(np.float64)
    bounds = bounds_of(levels_of(bits, whole))

    # A *plane* has one bit per element, in 32-bit words, so each block is viewed as (bit of the word, word).
    for blocks, elements, padded, width in _groups(x.size, block):
        rows = np.zeros_like(x, shape=(padded.stop - padded.start,))
        rows[: elements.stop - elements.start] = x[elements]
        rows = rows.reshape(-1, 32, width // 32)

        # Normalize each block, so that its rotated elements `y` are close to N(0, 1).
        squared_norms = _sum(np.square(rows, dtype=np.float64))
        with np.errstate(divide="ignore"):
            factors = np.minimum(1 / np.sqrt(squared_norms), FLOAT32_MAX).astype(np.float32)

        # Rotate: negate random elements, then apply the Walsh-Hadamard transform.
        signs = _signs(x, key, chunk, padded, width)
        y = transform(_negated(rows * factors[:, None, None], signs).reshape(-1, width)).reshape(rows.shape)
        magnitudes = np.abs(y)
        index = np.zeros_like(y, np.uint32)

        # Build up <y, c> and |c|^2 level by level, where c is y rounded to the levels.
        products = levels[0] * _sum(magnitudes)
        squares = np.full_like(squared_norms, levels[0] * levels[0] * width)
        for i, bound in enumerate(bounds, 1):
            reaches_level = magnitudes >= bound
            index += reaches_level
            products += (levels[i] - levels[i - 1]) * _sum(np.where(reaches_level, magnitudes, np.float32(0)))
            squares += (levels[i] * levels[i] - levels[i - 1] * levels[i - 1]) * reaches_level.sum(axis=(1, 2))

        # Choose the scale of least error or the unbiased one. A block of zeros gets the scale 0.
        with np.errstate(divide="ignore", invalid="ignore"):
            raw_scales = products / factors / (width * squares) if scaled else squared_norms * factors / products
        scales[blocks] = np.where(products > 0, np.minimum(raw_scales, largest_scale(bits, block)), 0)

        # Write the plane of signs, then one plane for each bit of the level's index.
        planes = [np.signbit(y), *(index >> bit & 1 for bit in range(bits - 1))]
        codes[_words(padded, bits)] = np.stack([_packed(plane) for plane in planes], axis=1).reshape(-1)


def decode(
    scales: Array, codes: Array, key: int, chunk: int, block: int, bits: int, add: bool, out: Array, whole: bool = False
) -> None:
    """Decode the `scales` and `codes` of `encode` into the float32 array `out`, or add them to it with `add`.

    The other arguments are those of `encode`. The caller has validated the scales.
    """
    levels = moved_to(out, levels_of(bits, whole))
    for blocks, elements, padded, width in _groups(out.size, block):
        # A block's codes are *planes* of one bit per element: the signs, then the bits of the level's index.
        planes = codes[_words(padded, bits)].reshape(-1, bits, width // 32)
        index = np.zeros_like(planes, shape=(planes.shape[0], 32, width // 32))
        for bit in range(bits - 1):
            index += _unpacked(planes[:, bit + 1]) << np.uint32(bit)

        # Transform the signed levels, undo the rotation's signs, and apply the scales.
        rows = transform(_negated(levels[index], planes[:, 0]).reshape(-1, width))
        rows = _negated(rows.reshape(index.shape), _signs(out, key, chunk, padded, width))
        values = (rows * scales[blocks][:, None, None]).reshape(-1)[: elements.stop - elements.start]
        out[elements] = (out[elements] if add else np.float32(0)) + values


def transform(rows: Array) -> Array:
    """Return the unnormalized Walsh-Hadamard transform of each row, as a new array.

    `rows` has the shape (m, width), where width is a power of two. In each stage h = 1, 2, 4, ..., elements i and i + h
    of each run of 2 h become their sum and their difference.
    """
    m, width = rows.shape
    h = 1
    while h < width:
        pairs = rows.reshape(m, width // (2 * h), 2, h)
        first = pairs[:, :, 0]
        second = pairs[:, :, 1]
        rows = np.stack([first + second, first - second], axis=2).reshape(m, width)
        h *= 2
    return rows


def _groups(n: int, block: int) -> Iterator[tuple[slice, slice, slice, int]]:
    """Yield up to two groups of equally wide blocks of `n` elements: all blocks but the last, then the last.

    A group is `(block numbers, elements, padded elements, width)`, of which the first three are slices.
    """
    last_block = (n - 1) // block if n else 0
    if last_block:
        yield slice(0, last_block), slice(0, last_block * block), slice(0, last_block * block), block
    if n:
        yield (
            slice(last_block, last_block + 1),
            slice(last_block * block, n),
            slice(last_block * block, padded_size(n, block)),
            last_width(n, block),
        )


def _words(padded: slice, planes: int) -> slice:
    """Return the range of 32-bit words that holds the `padded` range of elements, at `planes` bits each."""
    return slice(padded.start // 32 * planes, padded.stop // 32 * planes)


def _signs(like: Array, key: int, chunk: int, padded: slice, width: int) -> Array:
    """Return the rotation's random signs for the `padded` range, packed in words on the device of `like`.

    `key` and `chunk` select the Philox stream. The shape is (blocks, width // 32). A set bit negates its element.
    """
    drawn = words(key, chunk, padded.stop // 32)[padded.start // 32 :]
    return moved_to(like, drawn).reshape(-1, width // 32)


def _unpacked(plane: Array) -> Array:
    """Unpack words of shape (m, words) into bits of shape (m, 32, words)."""
    shifts = moved_to(plane, np.arange(32, dtype=np.uint32))
    return plane[:, None] >> shifts[:, None] & np.uint32(1)


def _packed(bits: Array) -> Array:
    """Pack bits of shape (m, 32, words) into words of shape (m, words)."""
    shifts = moved_to(bits, np.arange(32, dtype=np.uint32))
    return (bits.astype(np.uint32) << shifts[:, None]).sum(axis=1, dtype=np.uint32)


def _negated(rows: Array, plane: Array) -> Array:
    """Return a copy of `rows`, of shape (m, 32, words), negated where the packed words `plane` have a set bit."""
    return np.where(_unpacked(plane) == 1, -rows, rows)


def _sum(rows: Array) -> Array:
    """Sum each block of an array of shape (m, 32, words), and return m float64 values.

    The order is fixed: the 32 elements of each word one after another, then the words folded in halves.
    """
    return lane_sums(rows.reshape(len(rows), -1), rows.shape[2]).astype(np.float64)
