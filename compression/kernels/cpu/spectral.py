"""The kernels of `reference/spectral` in numba. Each product is made of tiles whose sums stay in registers."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu.pointers import float32, ir, jit, read, write
from kvstore.compression.kernels.cpu.vectors import Memory, Scalar, Vector, routine
from kvstore.compression.kernels.reference.spectral import BLOCK, PARTS, STEPS, aligned_empty
from kvstore.compression.kernels.reference.twobit import Floats
from kvstore.errors import ArrayError

_cgutils: Any = importlib.import_module("numba.core.cgutils")
_WIDE = ir.VectorType(ir.FloatType(), PARTS)  # twice `LANES`: arithmetic limits these kernels, not memory
_ROWS = 4  # of a tile
_TILE = [(row, column) for row in range(_ROWS) for column in range(2)]


def _place(memory: Memory, *terms: tuple[Any, int]) -> Any:
    """Return the address of an element. Its index is a sum of run-time integers, or None for 1, times constants."""
    builder, pointer = memory.builder, memory.pointer
    for value, factor in terms:
        constant = ir.IntType(64)(factor)
        pointer = builder.gep(pointer, [constant if value is None else builder.mul(value, constant)])
    return pointer


def _load(memory: Memory, *terms: tuple[Any, int]) -> Vector:
    place = memory.builder.bitcast(_place(memory, *terms), _WIDE.as_pointer())
    return Vector(memory.builder, memory.builder.load(place, align=4))


def _picked(builder: Any, vector: Any, lanes: list[int]) -> Any:
    return builder.shuffle_vector(vector, vector, ir.Constant(ir.VectorType(ir.IntType(32), len(lanes)), lanes))


def _tile_sums(count: Scalar, term: Callable[[Any, int, int], Vector]) -> list[Any]:
    """Emit a loop over k that sums term(k, row, column) for each place of a tile."""
    builder = count.builder
    sums = [_cgutils.alloca_once_value(builder, ir.Constant(_WIDE, None)) for _ in _TILE]
    with _cgutils.for_range(builder, count.value) as loop:
        for total, place in zip(sums, _TILE, strict=True):
            builder.store(builder.fadd(builder.load(total), term(loop.index, *place).value), total)
    return [builder.load(total) for total in sums]


@routine
def _gram_tile(
    blocks: Memory, first: Scalar, second: Scalar, width: Scalar, parts: Scalar, out: Memory, at: Scalar
) -> None:
    """Write the dot products of four rows from element `first` on with two rows from `second` on."""

    def term(k: Any, row: int, column: int) -> Vector:
        left = _load(blocks + first, (width.value, row), (k, PARTS))
        return left * _load(blocks + second, (width.value, column), (k, PARTS))

    builder = out.builder
    for total, (row, column) in zip(_tile_sums(parts, term), _TILE, strict=True):
        while half := total.type.count // 2:
            total = builder.fadd(*(_picked(builder, total, list(range(i, i + half))) for i in (0, half)))
        builder.store(builder.extract_element(total, ir.IntType(32)(0)), _place(out + at, (None, row * BLOCK + column)))


@routine
def _product_tile(square: Memory, top: Scalar, strip: Memory, height: Scalar, out: Memory, width: Scalar) -> None:
    """Write four rows, from `top` on, of the product of a square matrix and a strip of `BLOCK` columns."""
    builder = out.builder

    def term(k: Any, row: int, column: int) -> Vector:
        factor = builder.load(_place(square, (top.value, BLOCK), (None, row * BLOCK), (k, 1)))
        first = builder.insert_element(ir.Constant(_WIDE, None), factor, ir.IntType(32)(0))
        return Vector(builder, _picked(builder, first, [0] * PARTS)) * _load(strip, (k, BLOCK), (None, column * PARTS))

    for total, (row, column) in zip(_tile_sums(height, term), _TILE, strict=True):
        place = _place(out, (builder.mul(top.plus(row).value, width.value), 1), (None, column * PARTS))
        builder.store(total, builder.bitcast(place, _WIDE.as_pointer()), align=4)


@routine
def _copy_row(source: Memory, start: Scalar, strip: Memory, at: Scalar) -> None:
    for i in range(0, BLOCK, PARTS):
        (strip + at)[i] = _load(source + start, (None, i))


@jit
def _product(square: Floats, strip: Floats, height: int, out: Floats, width: int) -> None:
    for top in range(0, height, _ROWS):
        _product_tile((square, top, strip, height, out, width))


@jit
def _gram_matrices(blocks: Floats, count: int, height: int, width: int, grams: Floats) -> None:
    for top in range(0, count * height, height):
        for i in range(0, height, _ROWS):
            for j in range(0, i + _ROWS, 2):
                first, second = (top + i) * width, (top + j) * width
                _gram_tile((blocks, first, second, width, width // PARTS, grams, (top + i) * BLOCK + j))
        for i in range(height):
            for j in range(i):
                grams[(top + j) * BLOCK + i] = grams[(top + i) * BLOCK + j]


@jit
def _multiply(squares: Floats, count: int, height: int, width: int, blocks: Floats, strip: Floats) -> None:
    for top in range(0, count * height, height):
        for start in range(top * width, (top + 1) * width, BLOCK):
            for row in range(height):
                _copy_row((blocks, start + row * width, strip, row * BLOCK))
            _product(squares[top * BLOCK :], strip, height, blocks[start:], width)


@jit
def _inverse_fourth_roots(grams: Floats, height: int, out: Floats, scratch: Floats) -> None:
    n = height * BLOCK
    rest, step, square, roots, other = scratch[:n], scratch[n:], scratch[2 * n :], scratch[3 * n :], scratch[4 * n :]
    for start in range(0, len(grams), n):
        source, target = grams[start:], out[start:]
        for i in range(n):
            rest[i] = source[i]
        for number in range(len(STEPS)):
            a, b, into = STEPS[number, 0], STEPS[number, 1], step if number else roots
            for i in range(n):
                into[i] = float32(0) - b * rest[i]
            for i in range(height):
                into[i * BLOCK + i] += a
            if number:
                _product(step, roots, height, other, BLOCK)
                roots, other = other, roots
            if number + 1 < len(STEPS):
                _product(into, into, height, square, BLOCK)
                _product(rest, square, height, other, BLOCK)
                _product(square, other, height, rest, BLOCK)
        for i in range(n):
            target[i] = roots[i]


def _shape_of(blocks: Array) -> tuple[int, ...]:
    if blocks.shape[1] not in range(8, BLOCK + 1, 8) or blocks.shape[2] % BLOCK or not blocks.flags.c_contiguous:
        raise ArrayError(f"kernel input must be contiguous blocks of whole tiles, got shape {blocks.shape}")
    return tuple(blocks.shape)


def gram_matrices(blocks: Array) -> Array:
    count, height, width = _shape_of(blocks)
    grams = np.zeros((count, height, BLOCK), np.float32)
    _gram_matrices(read(blocks.reshape(-1), np.float32, blocks.size), count, height, width, grams.reshape(-1))
    return grams


def multiply(squares: Array, blocks: Array) -> None:
    count, height, width = _shape_of(blocks)
    flat = read(squares.reshape(-1), np.float32, count * height * BLOCK)
    _multiply(flat, count, height, width, write(blocks.reshape(-1), np.float32, blocks.size), aligned_empty(BLOCK**2))


def inverse_fourth_roots(grams: Array) -> Array:
    roots, flat = np.empty_like(grams), read(grams.reshape(-1), np.float32, grams.size)
    _inverse_fourth_roots(flat, _shape_of(grams)[1], roots.reshape(-1), aligned_empty(5 * BLOCK**2))
    return roots
