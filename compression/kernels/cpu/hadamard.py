"""The Walsh-Hadamard transform in numba, bit-identical to `reference.eden.transform`.

The transform has *stages* h = 1, 2, 4, ..., in each of which elements i and i + h become their sum and their
difference. `transform` takes any width. The default codec's blocks, 4,096 elements at two bits, have `rotate`,
`quantise` and `unrotate`, which do the work before and after the transform while the elements are in registers. A block
stays in the L1 cache. Its planes have `WORDS` words: bit k of word j belongs to element k * WORDS + j.

The functions on `Vector` and `Memory` run at compile time, and emit vector instructions (see `vectors`).
"""

from __future__ import annotations

from operator import add, sub
from typing import Any

import numpy as np

from kvstore.compression.kernels.cpu.pointers import jit
from kvstore.compression.kernels.cpu.vectors import LANES, SIGN, Memory, Packed, Scalar, Vector, routine
from kvstore.compression.kernels.reference.eden import HIGH, LOW, UNIT
from kvstore.compression.kernels.reference.twobit import Floats, Words

WIDTH = 4096
"""The number of elements in a block of the fused kernels."""
WORDS = WIDTH // 32
"""The number of uint32 words in one bit plane of such a block."""
_RUN = 8 * LANES
"""The number of consecutive elements that the first six stages mix."""


def _within(vector: Vector) -> Vector:
    """Apply the stages h = 1, 2, 4 within one vector: lanes i and i + h become their sum and their difference."""
    # In lane i, the partner is lane i ^ h. The upper lane of each pair is negated before the two are added.
    for h in (1, 2, 4):
        signs = [-1.0 if i & h else 1.0 for i in range(LANES)]
        vector = vector.exact_product_plus(signs, vector.shuffled([i ^ h for i in range(LANES)]))
    return vector


def _across[V: (Vector, Packed)](vectors: list[V]) -> list[V]:
    """Apply three stages across 8 vectors: for h = 1, 2, 4, vectors k and k + h become their sum and difference."""
    for h in (1, 2, 4):
        vectors = [vectors[k ^ h] - vectors[k] if k & h else vectors[k] + vectors[k + h] for k in range(8)]
    return vectors


def _store_six_stages(vectors: list[Vector], target: Memory) -> None:
    """Apply the first six stages to the `_RUN` elements in 8 vectors, and store the result at `target`."""
    for k, vector in enumerate(_across([_within(vector) for vector in vectors])):
        target[k * LANES] = vector


@routine
def _six_stages(values: Memory, start: Scalar) -> None:
    """Apply the first six stages to the `_RUN` elements from `values[start]` on, in place."""
    run = values + start
    _store_six_stages([run[k * LANES] for k in range(8)], run)


@routine
def _three_stages(values: Memory, start: Scalar, stride: Scalar) -> None:
    """Apply three stages in place to the 8 vectors that begin at `values[start]` and lie `stride` elements apart."""
    places = [values + start]
    while len(places) < 8:
        places.append(places[-1] + stride)
    for place, vector in zip(places, _across([place[0] for place in places]), strict=True):
        place[0] = vector


@routine
def _prefetch_run(ahead: Memory, start: Scalar) -> None:
    """Prefetch the `_RUN` elements from `ahead[start]` on."""
    (ahead + start).prefetch(_RUN)


@routine
def _signed_six_stages(
    x: Memory, y: Memory, start: Scalar, signs: Memory, word: Scalar, shift: Scalar, factor: Scalar
) -> None:
    """Multiply `_RUN` elements of `x` by plus or minus `factor`, apply the first six stages, and store them in `y`.

    The elements begin at `start`, and their sign words at `signs[word]`. `shift` moves these elements' bit to the top
    of each word, where it flips the sign of `factor`.
    """
    source = x + start
    words = signs + word
    shifts = shift.in_all_lanes()
    factors = factor.in_all_lanes()
    vectors = [source[i] * (factors ^ (words[i] << shifts) & SIGN) for i in range(0, _RUN, LANES)]
    _store_six_stages(vectors, y + start)


def _transposed(rows: list[Vector]) -> list[Vector]:
    """Return the transpose of `LANES` vectors: lane i of vector k becomes lane k of vector i."""
    # Each step swaps bit h of the lane's index with bit h of the vector's, by shuffling pairs of vectors.
    for h in (1, 2, 4):
        first = [i ^ h | LANES if i & h else i for i in range(LANES)]
        second = [i | LANES if i & h else i | h for i in range(LANES)]
        rows = [rows[k & ~h].shuffled(second if k & h else first, rows[k | h]) for k in range(LANES)]
    return rows


@routine
def _integer_stages(planes: Memory, y: Memory, word: Scalar, ahead: Memory, start: Scalar) -> None:
    """Decode the two-bit codes of `LANES` words as small integers, apply seven stages, and store them in `y`.

    Three stages run across these words, and four across the bits of each half word. At first, a lane has one bit of
    each byte, as four 8-bit integers. In the end, `y[k * WORDS + j]` has the elements of bits k and k + 16 of word j,
    as two 16-bit integers. `ahead` is prefetched from `start` on.
    """
    (ahead + start).prefetch(_RUN * 2)
    words = planes + word
    target = y + word

    # Lane b shifts bit b of each byte to the byte's top, where it selects the sign and the level.
    shifts = [7 - bit for bit in range(LANES)]
    levels = []
    for j in range(LANES):
        negative, large = ((words.in_all_lanes(plane + j) << shifts).packed(8) for plane in (0, WORDS))
        levels.append(negative.select(large.select(-HIGH, -LOW), large.select(HIGH, LOW)))

    # Widen to 16 bits after three stages, before the sums can overflow a byte.
    pairs = [vector.packed(8).widened() for vector in _transposed([level.words() for level in _across(levels)])]
    for first, operation in ((0, add), (8, sub)):
        for k, vector in enumerate(_across([operation(*pair) for pair in pairs]), first):
            target[k * WORDS] = vector.words()


def _last_stages(adds: bool) -> Any:
    """Build the routine that finishes `unrotate`. It adds to its output with `adds`, and otherwise overwrites it."""

    @routine
    def stages(
        y: Memory, out: Memory, start: Scalar, signs: Memory, shift: Scalar, scale: Scalar, ahead: Memory, at: Scalar
    ) -> None:
        """Apply the last five stages for bits k and k + 16 of all words, and store the signed, scaled floats in `out`.

        `y` has the results of `_integer_stages`, and `start` is `k * WORDS`. `shift` moves bit k + 16 of the words of
        `signs` to the top. `ahead` is prefetched from `at` on.
        """
        source = y + start
        target = out + start
        up = shift.in_all_lanes()
        scales = scale.in_all_lanes()
        (ahead + at).prefetch(_RUN * 2)
        unit = UNIT / 2**16
        opposite = scales ^ SIGN

        # Four stages run on 16-bit integers. The last one combines the two halves of each word as floats, which are
        # 2^16 times too large; `unit` corrects that.
        for first, operation in ((0, add), (_RUN, sub)):
            pairs = [(source[j].packed(16), source[_RUN + j].packed(16)) for j in range(0, _RUN, LANES)]
            for number, vector in enumerate(_across([operation(*pair) for pair in pairs])):
                j = first + number * LANES
                low = (vector.words() << 16).floats() * unit
                high = (vector.words() & 0xFFFF0000).floats()
                bits = signs[j] << up
                for place, factor, negative in ((j, unit, bits << 16), (WIDTH // 2 + j, -unit, bits)):
                    value = high.exact_product_plus(factor, low) * negative.select(opposite, scales)
                    target[place] = value + (target[place] if adds else 0.0)

    return stages


_write_last_stages = _last_stages(adds=False)
_add_last_stages = _last_stages(adds=True)


@routine
def _sum_squares(x: Memory, sums: Memory, word: Scalar) -> None:
    """For `2 * LANES` words from `word` on, write the float64 sum of squares of each word's 32 elements to `sums`."""
    source = x + word
    target = sums + word
    for first in (0, LANES):
        values = [source[first + k * WORDS].doubles() for k in range(32)]
        total = values[0] * values[0]
        for value in values[1:]:
            total = value.exact_product_plus(value, total)
        target[first] = total


@routine
def _collect(y: Memory, planes: Memory, sums: Memory, word: Scalar, bound: Scalar) -> None:
    """Quantise the elements of `LANES` words from `word` on, and write their sign plane and their magnitude plane.

    The second plane marks the magnitudes at or above `bound`. `sums` gets each word's sum of all magnitudes, and
    `WORDS` entries later its sum of the large ones.
    """
    source = y + word
    bounds = bound.in_all_lanes()

    # Each pass shifts one bit into both planes at the top, so the bit of pass k ends up at position k.
    # `bounds ^ bounds` is a vector of zeros.
    signs = large = total = large_total = bounds ^ bounds
    for k in range(32):
        value = source[k * WORDS]
        magnitude = value & (SIGN - 1)
        is_large = magnitude >= bounds
        signs = signs >> 1 | value & SIGN
        large = large >> 1 | is_large & SIGN
        total = total + magnitude
        large_total = large_total + (magnitude & is_large)

    words = planes + word
    totals = sums + word
    words[0] = signs
    words[WORDS] = large
    totals[0] = total
    totals[WORDS] = large_total


@jit
def _stages_from(values: Floats, h: int) -> None:
    """Apply the stages h, 2 h and 4 h to all of `values`, in place."""
    for start in range(0, len(values), 8 * h):
        for i in range(start, start + h, LANES):
            _three_stages((values, i, h))


@jit
def transform(values: Floats) -> None:
    """Apply the unnormalized Walsh-Hadamard transform to `values` in place.

    Its length is a power of two, at least 64.
    """
    width = len(values)
    for i in range(0, width, _RUN):
        _six_stages((values, i))

    # After the first six stages, do three in each pass while that many remain, and the rest one by one.
    h = _RUN
    while 8 * h <= width:
        _stages_from(values, h)
        h *= 8
    while h < width:
        for start in range(0, width, 2 * h):
            first = values[start : start + h]
            second = values[start + h : start + 2 * h]
            for i in range(h):
                a = first[i]
                b = second[i]
                first[i] = a + b
                second[i] = a - b
        h *= 2


@jit
def sum_squares(x: Floats, sums: Any) -> None:
    """Overwrite the `WORDS` float64 `sums` with the squares of `WIDTH` elements: element e goes to lane `e % WORDS`."""
    for word in range(0, WORDS, 2 * LANES):
        _sum_squares((x, sums, word))


@jit
def rotate(x: Floats, signs: Words, factor: np.float32, y: Floats, ahead: Floats) -> None:
    """Write `H D x * factor` to `y` for one block of `WIDTH` elements, where H is the Hadamard transform.

    D negates the elements whose bit is set in the plane `signs`. `y` may be `x`. `ahead` is prefetched.
    """
    # A block has twelve stages. The first six run with the signs, and the others in two passes of three.
    for i in range(0, WIDTH, _RUN):
        _prefetch_run((ahead, i))
        _signed_six_stages((x, y, i, signs, i % WORDS, 31 - i // WORDS, factor))
    for start in range(0, WIDTH, 8 * _RUN):
        for i in range(start, start + _RUN, LANES):
            _three_stages((y, i, _RUN))
    for i in range(0, WIDTH // 8, LANES):
        _three_stages((y, i, WIDTH // 8))


@jit
def quantise(y: Floats, bound: np.float32, planes: Words, sums: Floats) -> None:
    """Write the two bit planes of a rotated block of `WIDTH` elements: the signs, then whether |y| >= `bound`.

    `sums` gets each word's sum of all magnitudes, followed by each word's sum of the large ones.
    """
    for word in range(0, WORDS, LANES):
        _collect((y, planes, sums, word, bound))


@jit
def unrotate(planes: Words, signs: Words, scale: np.float32, y: Floats, adds: bool, out: Floats, ahead: Floats) -> None:
    """Decode a two-bit block of `WIDTH` elements: write `D H c * scale` to `out`, or add it with `adds`.

    c are the whole levels in the two `planes`, H is the Hadamard transform, and D applies the plane `signs`. `y` is
    scratch space, and `ahead` is prefetched. The levels are whole multiples of `UNIT`, so all sums are exact, and the
    order of the stages does not matter.
    """
    # Seven stages run on integers, and the last five for each pair of bits k and k + 16.
    for word in range(0, WORDS, LANES):
        _integer_stages((planes, y, word, ahead, 16 * word))
    for k in range(16):
        if adds:
            _add_last_stages((y, out, k * WORDS, signs, 15 - k, scale, ahead, WIDTH // 2 + k * WORDS))
        else:
            _write_last_stages((y, out, k * WORDS, signs, 15 - k, scale, ahead, WIDTH // 2 + k * WORDS))
