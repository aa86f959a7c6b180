"""The kernels of `reference/eden` in numba: same names, same bits.

A plane holds one bit for each element of a block, in `lanes` words: bit k of word j belongs to element k * lanes + j.
A block stays in the L1 cache. The Walsh-Hadamard transform is written in explicit vectors of 8 floats, since the
compiler cannot vectorise its first three stages; all other loops it vectorises by itself.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.kernels.cpu.dense import sum_lanes, sums_of_squares
from kvstore.compression.kernels.cpu.philox import words
from kvstore.compression.kernels.cpu.pointers import float32, intrinsic, ir, jit, read, types, uint32, write
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.kernels.reference.eden import LEVELS, largest_scale, padded_size
from kvstore.compression.kernels.reference.twobit import Floats, Words
from kvstore.parameters import FLOAT32_MAX

_LANES = 8  # floats of a vector


def _butterflies(first_stages: bool) -> Any:
    """Return an intrinsic that transforms 8 vectors of 8 floats, which begin at `index`, `stride` elements apart.

    For h = 1, 2, 4, vectors k and k + h become their sum and difference. With `first_stages`, the same is first done to
    the floats within each vector.
    """

    @intrinsic
    def butterflies(typing: Any, array: Any, index: Any, stride: Any) -> Any:
        vector = ir.VectorType(ir.FloatType(), _LANES)

        def within(builder: Any, value: Any, h: int) -> Any:
            # lane i becomes lane i + lane (i + h), lane i + h becomes lane i - lane (i + h)
            order = ir.Constant(ir.VectorType(ir.IntType(32), _LANES), [i ^ h for i in range(_LANES)])
            other = builder.shuffle_vector(value, value, order)
            signs = ir.Constant(vector, [-1.0 if i & h else 1.0 for i in range(_LANES)])
            return builder.fadd(other, builder.fmul(value, signs))

        def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            start = context.make_array(signature.args[0])(context, builder, arguments[0]).data
            _, index, step = arguments
            places = [builder.add(index, builder.mul(step, ir.Constant(step.type, k))) for k in range(8)]
            places = [builder.bitcast(builder.gep(start, [place]), vector.as_pointer()) for place in places]
            values = [builder.load(place, align=4) for place in places]
            if first_stages:
                for h in (1, 2, 4):
                    values = [within(builder, value, h) for value in values]
            for h in (1, 2, 4):
                for k in range(8):
                    if not k & h:
                        a, b = values[k], values[k + h]
                        values[k], values[k + h] = builder.fadd(a, b), builder.fsub(a, b)
            for place, value in zip(places, values, strict=True):
                builder.store(value, place, align=4)
            return context.get_dummy_value()

        return types.void(array, types.intp, types.intp), generate

    return butterflies


_first_six_stages, _three_stages = _butterflies(True), _butterflies(False)


@jit
def _transform(values: Floats) -> None:
    """The Walsh-Hadamard transform in place, stage by stage: h = 1, 2, 4, ..."""
    width = len(values)
    for i in range(0, width, 64):
        _first_six_stages(values, i, _LANES)
    h = 64
    while 8 * h <= width:
        for start in range(0, width, 8 * h):
            for i in range(start, start + h, _LANES):
                _three_stages(values, i, h)
        h *= 8
    while h < width:
        for start in range(0, width, 2 * h):
            first, second = values[start : start + h], values[start + h : start + 2 * h]
            for i in range(h):
                a, b = first[i], second[i]
                first[i] = a + b
                second[i] = a - b
        h *= 2


@jit
def _collect_signs(y: Floats, plane: Words, sums: Floats) -> None:
    """Set the bits of negative elements in `plane`, and sum the magnitudes of each word's elements."""
    lanes, bits = len(plane), y.view(np.uint32)
    plane[:], sums[:] = 0, 0
    for k in range(32):
        values, group = y[k * lanes : (k + 1) * lanes], bits[k * lanes : (k + 1) * lanes]
        for j in range(lanes):
            plane[j] = uint32(uint32(plane[j] >> uint32(1)) | uint32(group[j] & uint32(0x80000000)))
            sums[j] += abs(values[j])


@jit
def _collect_large(y: Floats, bound: np.float32, plane: Any, sums: Floats) -> None:
    """Set the bits of magnitudes from `bound` on in `plane`, and sum these magnitudes for each word."""
    lanes = len(plane)
    plane[:], sums[:] = 0, 0
    for k in range(32):
        values, bit = y[k * lanes : (k + 1) * lanes], uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            magnitude = abs(values[j])
            plane[j] = uint32(plane[j] | (bit if magnitude >= bound else uint32(0)))
            sums[j] += magnitude if magnitude >= bound else float32(0)


@jit
def _flip(y: Words, plane: Words, mask: np.uint32) -> None:
    """Flip the bits of `mask` in the elements whose bit is set in the plane."""
    lanes = len(plane)
    for k in range(32):
        group, bit = y[k * lanes : (k + 1) * lanes], uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            group[j] = uint32(group[j] ^ (mask if uint32(plane[j] & bit) == bit else uint32(0)))


@jit
def _fill(y: Floats, plane: Words, value: np.float32) -> None:
    """Fill y with `value`, or with its negative where the plane's bit is set."""
    lanes = len(plane)
    for k in range(32):
        group, bit = y[k * lanes : (k + 1) * lanes], uint32(uint32(1) << uint32(k))
        for j in range(lanes):
            group[j] = -value if uint32(plane[j] & bit) == bit else value


@jit
def _multiply(x: Floats, plane: Words, factor: np.float32, y: Floats) -> None:
    """y = x * factor, or its negative where the plane's bit is set. x may be shorter: the rest is left."""
    lanes = len(plane)
    for k in range(32):
        source, target = x[k * lanes : (k + 1) * lanes], y[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(len(source)):
            target[j] = source[j] * (-factor if uint32(plane[j] & bit) == bit else factor)


@jit
def _multiply_add(y: Floats, plane: Words, factor: np.float32, out: Floats) -> None:
    """out += y * factor, or its negative where the plane's bit is set. `out` may be shorter."""
    lanes = len(plane)
    for k in range(32):
        source, target = y[k * lanes : (k + 1) * lanes], out[k * lanes : (k + 1) * lanes]
        bit = uint32(uint32(1) << uint32(k))
        for j in range(len(target)):
            target[j] += source[j] * (-factor if uint32(plane[j] & bit) == bit else factor)


@jit
def _count(plane: Words) -> int:
    """Count the bits that are set."""
    count = 0
    for j in range(len(plane)):
        x = uint32(plane[j] - uint32(uint32(plane[j] >> uint32(1)) & uint32(0x55555555)))
        x = uint32(uint32(x & uint32(0x33333333)) + uint32(uint32(x >> uint32(2)) & uint32(0x33333333)))
        x = uint32(uint32(x + uint32(x >> uint32(4))) & uint32(0x0F0F0F0F))
        count += int(uint32(x * uint32(0x01010101)) >> uint32(24))
    return count


@jit
def _encode(
    values: Floats, padded: int, key: np.uint64, chunk: int, block: int, level: Floats, bits: int, scaled: bool,
    most: float, scales: Floats, planes: Words,
) -> None:  # fmt: skip
    signs, y, lengths = words(key, chunk, padded // 32), np.empty(block, np.float32), np.empty(block // 32)
    sums, large = np.empty(block // 32, np.float32), np.empty(block // 32, np.uint32)
    for b in range(len(scales)):
        start = b * block
        width = min(block, padded - start)
        lanes, first = width // 32, start // 32
        piece, rotated = values[start : start + width], y[:width]
        block_planes = planes[first * bits : (first + lanes) * bits]
        sums_of_squares(piece, lengths[:lanes])
        length = sum_lanes(lengths[:lanes])  # the squared norm
        factor = float32(min(1 / np.sqrt(length), FLOAT32_MAX))
        rotated[len(piece) :] = 0
        _multiply(piece, signs[first : first + lanes], factor, rotated)
        _transform(rotated)
        _collect_signs(rotated, block_planes[:lanes], sums[:lanes])
        block_planes[lanes:] = 0
        step = np.float64(level[0])
        # Build up <y, c> and |c|^2 level by level, where y is the rotated block and c its rounded values.
        product, square = step * np.float64(sum_lanes(sums[:lanes])), step * step * width
        for i in range(1, len(level)):
            low, high = np.float64(level[i - 1]), np.float64(level[i])
            _collect_large(rotated, (level[i] + level[i - 1]) / float32(2), large[:lanes], sums[:lanes])
            product += (high - low) * np.float64(sum_lanes(sums[:lanes]))
            square += (high * high - low * low) * _count(large[:lanes])
            for plane in range(1, bits):
                if i % (1 << (plane - 1)) == 0:  # where the index passes i, this bit of it changes
                    for j in range(lanes):
                        block_planes[plane * lanes + j] ^= large[j]
        if product > 0:
            scale = product / np.float64(factor) / (width * square) if scaled else length * np.float64(factor) / product
            scales[b] = min(scale, most)
        else:
            scales[b] = 0


@jit
def _decode(
    scales: Floats, planes: Words, padded: int, key: np.uint64, chunk: int, block: int, mask: Words, bits: int,
    add: bool, target: Floats,
) -> None:  # fmt: skip
    signs, level = words(key, chunk, padded // 32), mask.view(np.float32)
    y, both = np.empty(block, np.float32), np.empty(block // 32, np.uint32)
    for b in range(len(scales)):
        start, scale = b * block, scales[b]
        width = min(block, padded - start)
        lanes, first = width // 32, start // 32
        piece, rotated = target[start : start + width], y[:width]
        block_planes = planes[first * bits : (first + lanes) * bits]
        _fill(rotated, block_planes[:lanes], level[0])
        for i in range(1, len(mask)):
            both[:lanes] = uint32(0xFFFFFFFF)
            for plane in range(1, bits):
                if i >> (plane - 1) & 1:
                    for j in range(lanes):
                        both[j] &= block_planes[plane * lanes + j]
            _flip(rotated.view(np.uint32), both[:lanes], mask[i])
        _transform(rotated)
        if not add:
            piece[:] = 0
        _multiply_add(rotated, signs[first : first + lanes], scale, piece)


def _masks(levels: Floats) -> Words:
    """Return masks for decoding without a lookup: level n is the XOR of all masks i for which n & i == i."""
    masks = levels.view(np.uint32).copy()
    h = 1
    while h < len(masks):
        pairs = masks.reshape(-1, 2, h)
        pairs[:, 1] ^= pairs[:, 0]
        h *= 2
    return masks


_MASKS = {bits: _masks(levels) for bits, levels in LEVELS.items()}


def encode(x: Floats, key: int, chunk: int, block: int, bits: int, scaled: bool, scales: Floats, codes: Words) -> None:
    padded = padded_size(x.size, block)
    x, scales = read(x, np.float32, x.size), write(scales, np.float32, blocks_of(x.size, block))
    rule, codes = (LEVELS[bits], bits, scaled, largest_scale(bits, block)), write(codes, np.uint32, padded // 32 * bits)
    _encode(x, padded, np.uint64(key), chunk, block, *rule, scales, codes)


def decode(scales: Floats, codes: Words, key: int, chunk: int, block: int, bits: int, add: bool, out: Floats) -> None:
    padded = padded_size(out.size, block)
    scales, codes = read(scales, np.float32, blocks_of(out.size, block)), read(codes, np.uint32, padded // 32 * bits)
    out = write(out, np.float32, out.size)
    _decode(scales, codes, padded, np.uint64(key), chunk, block, _MASKS[bits], bits, add, out)
