"""The kernels of EDEN and DRIVE by array functions that NumPy and CuPy share: the reference of `cpu/eden`.

A block has `width` elements, a power of two. Signs and codes are stored in planes. A plane holds one bit per element,
in width // 32 words: bit k of word j belongs to element k * (width // 32) + j. Neighbouring elements thus use the same
bit of neighbouring words, which suits vector instructions. `codecs/eden.py` has the formulas.

The order of all additions is fixed, so that every processor and device computes the same bits: the servers and the
workers add decoded payloads to copies of the same values, which must stay equal for ever.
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

LEAST_WIDTH = 64
"""Elements of the smallest block."""

_MAGNITUDES = {
    1: [0.7978846],
    2: [0.45278, 1.5104176],
    3: [0.2450942, 0.7560053, 1.3439093, 2.1519457],
    4: [0.128395, 0.3880483, 0.6567591, 0.9423405, 1.2562312, 1.6180464, 2.0690172, 2.7325896],
}
LEVELS = {bits: np.array(magnitudes, np.float32) for bits, magnitudes in _MAGNITUDES.items()}
"""By number of bits, the magnitudes that are best for N(0, 1) (Max 1960); each stands for both signs."""
UNIT = 309 / 2048
LOW = 3
HIGH = 10
_WHOLE_LEVELS = np.array([LOW * UNIT, HIGH * UNIT], np.float32)


def levels_of(bits: int, whole: bool) -> Array:
    """Return the magnitudes. With `whole`, those of two bits are whole multiples of UNIT, up to 0.11 % below the best.

    Any sum of 4,096 such levels is exact in float32, so a decoder may transform them as small integers.
    """
    return _WHOLE_LEVELS if whole and bits == 2 else LEVELS[bits]


def bounds_of(levels: Array) -> Array:
    """Return the least magnitude that each level but the first stands for."""
    return (levels[1:] + levels[:-1]) / np.float32(2)


@cache
def largest_scale(bits: int, block: int) -> float:
    """Return the largest scale with which no decoded value can overflow float32."""
    return float(np.float32(0.99999 * FLOAT32_MAX / (block * float(LEVELS[bits][-1]))))


def last_width(n: int, block: int) -> int:
    """The width of the last of the blocks of n elements: its elements and zeros up to a power of two."""
    rest = n - (n - 1) // block * block
    return max(LEAST_WIDTH, 1 << (rest - 1).bit_length())


@lru_cache(maxsize=1024)
def padded_size(n: int, block: int) -> int:
    """The widths of all blocks together."""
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
    """Rotate each block, and round it to the levels.

    Args:
        x: float32, finite; not changed.
        key, chunk: of the Philox stream whose words are the signs of the rotation.
        block: elements rotated together, a power of two, at least LEAST_WIDTH.
        scaled: the scale of least error instead of the unbiased one.
        scales: float32, one for each block; written.
        codes: uint32, bits * padded_size // 32 words: of each block a plane of signs, then those of the level's index,
            lowest bit first; written.
        whole: see `levels_of`.
    """
    levels = levels_of(bits, whole).astype(np.float64)
    bounds = bounds_of(levels_of(bits, whole))
    for which, part, padded, width in _groups(x.size, block):
        rows = np.zeros_like(x, shape=(padded.stop - padded.start,))
        rows[: part.stop - part.start] = x[part]
        rows = rows.reshape(-1, 32, width // 32)
        squared_norms = _sum(np.square(rows, dtype=np.float64))
        with np.errstate(divide="ignore"):
            factors = np.minimum(1 / np.sqrt(squared_norms), FLOAT32_MAX).astype(np.float32)
        signs = _signs(x, key, chunk, padded, width)
        y = transform(_negated(rows * factors[:, None, None], signs).reshape(-1, width)).reshape(rows.shape)
        magnitudes = np.abs(y)
        index = np.zeros_like(y, np.uint32)
        # Build up <y, c> and |c|^2 level by level, where c is y rounded to the levels.
        products = levels[0] * _sum(magnitudes)
        squares = np.full_like(squared_norms, levels[0] * levels[0] * width)
        for i, bound in enumerate(bounds, 1):
            large = magnitudes >= bound
            index += large
            products += (levels[i] - levels[i - 1]) * _sum(np.where(large, magnitudes, np.float32(0)))
            squares += (levels[i] * levels[i] - levels[i - 1] * levels[i - 1]) * large.sum(axis=(1, 2))
        with np.errstate(divide="ignore", invalid="ignore"):
            found = products / factors / (width * squares) if scaled else squared_norms * factors / products
        scales[which] = np.where(products > 0, np.minimum(found, largest_scale(bits, block)), 0)
        planes = [np.signbit(y), *(index >> bit & 1 for bit in range(bits - 1))]
        codes[_words(padded, bits)] = np.stack([_packed(plane) for plane in planes], axis=1).reshape(-1)


def decode(
    scales: Array, codes: Array, key: int, chunk: int, block: int, bits: int, add: bool, out: Array, whole: bool = False
) -> None:
    """out = the decoded values, or out += them; float32. The rest as with `encode`; the scales were checked."""
    levels = moved_to(out, levels_of(bits, whole))
    for which, part, padded, width in _groups(out.size, block):
        planes = codes[_words(padded, bits)].reshape(-1, bits, width // 32)
        index = np.zeros_like(planes, shape=(planes.shape[0], 32, width // 32))
        for bit in range(bits - 1):
            index += _unpacked(planes[:, bit + 1]) << np.uint32(bit)
        rows = transform(_negated(levels[index], planes[:, 0]).reshape(-1, width))
        rows = _negated(rows.reshape(index.shape), _signs(out, key, chunk, padded, width))
        values = (rows * scales[which][:, None, None]).reshape(-1)[: part.stop - part.start]
        out[part] = (out[part] if add else np.float32(0)) + values


def transform(rows: Array) -> Array:
    """The Walsh-Hadamard transform of each row, not normalised: a new array. `rows`: (m, width), a power of two.

    Stage by stage, h = 1, 2, 4, ...: elements i and i + h of each run of 2 h become their sum and their difference.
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
    """Yield block numbers, elements, padded elements and width: first of all blocks but the last, then of the last."""
    last = (n - 1) // block if n else 0
    if last:
        yield slice(0, last), slice(0, last * block), slice(0, last * block), block
    if n:
        yield (
            slice(last, last + 1),
            slice(last * block, n),
            slice(last * block, padded_size(n, block)),
            last_width(n, block),
        )


def _words(padded: slice, planes: int) -> slice:
    """Return the range of words that holds this range of elements, at `planes` bits each."""
    return slice(padded.start // 32 * planes, padded.stop // 32 * planes)


def _signs(like: Array, key: int, chunk: int, padded: slice, width: int) -> Array:
    """Words whose bits say which elements the rotation negates, one row for each block, where `like` lies."""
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
    """Negate the elements of `rows`, of shape (m, 32, words), whose bit is set in the plane."""
    return np.where(_unpacked(plane) == 1, -rows, rows)


def _sum(rows: Array) -> Array:
    """(m, 32, words) to (m,) float64: the elements of each word one after another, then the words by halves."""
    return lane_sums(rows.reshape(len(rows), -1), rows.shape[2]).astype(np.float64)
