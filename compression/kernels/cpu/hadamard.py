"""The Walsh-Hadamard transform in numba, with the bits of `reference.eden.transform`.

`transform` takes any width. The default codec's blocks, 4,096 elements at two bits, have `rotate`, `quantise` and
`unrotate`, which do the work before and after the transform while the elements are in registers. A block stays in the
L1 cache. Its planes have `WORDS` words: bit k of word j belongs to element k * WORDS + j.
"""

from __future__ import annotations

from operator import add, sub
from typing import Any, TypeVar

import numpy as np

from kvstore.compression.kernels.cpu.pointers import jit
from kvstore.compression.kernels.cpu.vectors import LANES, SIGN, Memory, Packed, Scalar, Vector, routine
from kvstore.compression.kernels.reference.eden import HIGH, LOW, UNIT
from kvstore.compression.kernels.reference.twobit import Floats, Words

V = TypeVar("V", Vector, Packed)

WIDTH = 4096
WORDS = WIDTH // 32
_RUN = 8 * LANES
"""The elements that the first six stages mix."""


def _within(vector: Vector) -> Vector:
    """The stages h = 1, 2, 4: lanes i and i + h become their sum and their difference."""
    for h in (1, 2, 4):
        signs = [-1.0 if i & h else 1.0 for i in range(LANES)]
        vector = vector.exact_product_plus(signs, vector.shuffled([i ^ h for i in range(LANES)]))
    return vector


def _across(vectors: list[V]) -> list[V]:
    """Three stages: of 8 vectors, k and k + h become their sum and their difference."""
    for h in (1, 2, 4):
        vectors = [vectors[k ^ h] - vectors[k] if k & h else vectors[k] + vectors[k + h] for k in range(8)]
    return vectors


def _store_six_stages(vectors: list[Vector], target: Memory) -> None:
    for k, vector in enumerate(_across([_within(vector) for vector in vectors])):
        target[k * LANES] = vector


@routine
def _six_stages(values: Memory, start: Scalar) -> None:
    run = values + start
    _store_six_stages([run[k * LANES] for k in range(8)], run)


@routine
def _three_stages(values: Memory, start: Scalar, stride: Scalar) -> None:
    places = [values + start]
    while len(places) < 8:
        places.append(places[-1] + stride)
    for place, vector in zip(places, _across([place[0] for place in places]), strict=True):
        place[0] = vector


@routine
def _prefetch_run(ahead: Memory, start: Scalar) -> None:
    (ahead + start).prefetch(_RUN)


@routine
def _signed_six_stages(
    x: Memory, y: Memory, start: Scalar, signs: Memory, word: Scalar, shift: Scalar, factor: Scalar
) -> None:
    """`shift` moves the bit of these elements to the top of their words."""
    source = x + start
    words = signs + word
    up = shift.in_all_lanes()
    factors = factor.in_all_lanes()
    vectors = [source[i] * (factors ^ (words[i] << up) & SIGN) for i in range(0, _RUN, LANES)]
    _store_six_stages(vectors, y + start)


def _transposed(rows: list[Vector]) -> list[Vector]:
    """Lane i of vector k becomes lane k of vector i."""
    for h in (1, 2, 4):
        first = [i ^ h | LANES if i & h else i for i in range(LANES)]
        second = [i | LANES if i & h else i | h for i in range(LANES)]
        rows = [rows[k & ~h].shuffled(second if k & h else first, rows[k | h]) for k in range(LANES)]
    return rows


@routine
def _integer_stages(planes: Memory, y: Memory, word: Scalar, ahead: Memory, start: Scalar) -> None:
    """Seven stages for the codes in LANES words: three across these words, four across the bits of each half word.

    A lane first has one bit of each byte, as four 8-bit integers. In the end y[k * WORDS + j] has the elements of bits
    k and k + 16 of word j, as two 16-bit integers.
    """
    (ahead + start).prefetch(_RUN * 2)
    words = planes + word
    target = y + word
    up = [7 - bit for bit in range(LANES)]
    levels = []
    for j in range(LANES):
        negative, large = ((words.in_all_lanes(plane + j) << up).packed(8) for plane in (0, WORDS))
        levels.append(negative.select(large.select(-HIGH, -LOW), large.select(HIGH, LOW)))
    pairs = [vector.packed(8).widened() for vector in _transposed([level.words() for level in _across(levels)])]
    for first, operation in ((0, add), (8, sub)):
        for k, vector in enumerate(_across([operation(*pair) for pair in pairs]), first):
            target[k * WORDS] = vector.words()


def _last_stages(adds: bool) -> Any:
    @routine
    def stages(
        y: Memory, out: Memory, start: Scalar, signs: Memory, shift: Scalar, scale: Scalar, ahead: Memory, at: Scalar
    ) -> None:
        """The other five stages for bits k and k + 16 of all words. `shift` moves bit k + 16 to the top."""
        source = y + start
        target = out + start
        up = shift.in_all_lanes()
        scales = scale.in_all_lanes()
        (ahead + at).prefetch(_RUN * 2)
        unit = UNIT / 2**16
        opposite = scales ^ SIGN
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
    """Sum the squares of each word's elements as doubles, for 2 * LANES words."""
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
    """Write both planes of LANES words, and their sums of all magnitudes and of those from `bound` on."""
    source = y + word
    bounds = bound.in_all_lanes()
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
    """The stages h, 2 h and 4 h."""
    for start in range(0, len(values), 8 * h):
        for i in range(start, start + h, LANES):
            _three_stages((values, i, h))


@jit
def transform(values: Floats) -> None:
    """Transform in place, stage by stage: h = 1, 2, 4, ... The width is a power of two, at least 64."""
    width = len(values)
    for i in range(0, width, _RUN):
        _six_stages((values, i))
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
    """As `dense.sums_of_squares`, for WIDTH elements in WORDS lanes."""
    for word in range(0, WORDS, 2 * LANES):
        _sum_squares((x, sums, word))


@jit
def rotate(x: Floats, signs: Words, factor: np.float32, y: Floats, ahead: Floats) -> None:
    """y = H D x * factor, where D negates the elements whose bit is set in `signs`.

    y may be x. `ahead` is prefetched.
    """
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
    """Write the two planes of y. `sums` gets each word's sum of all magnitudes, then that of the large ones."""
    for word in range(0, WORDS, LANES):
        _collect((y, planes, sums, word, bound))


@jit
def unrotate(planes: Words, signs: Words, scale: np.float32, y: Floats, adds: bool, out: Floats, ahead: Floats) -> None:
    """out = D H c * scale, or out += that, for whole levels c in two planes. `y` is scratch; `ahead` is prefetched.

    The levels are whole multiples of UNIT, so all sums are exact, and the order of the stages does not matter.
    """
    for word in range(0, WORDS, LANES):
        _integer_stages((planes, y, word, ahead, 16 * word))
    for k in range(16):
        if adds:
            _add_last_stages((y, out, k * WORDS, signs, 15 - k, scale, ahead, WIDTH // 2 + k * WORDS))
        else:
            _write_last_stages((y, out, k * WORDS, signs, 15 - k, scale, ahead, WIDTH // 2 + k * WORDS))
