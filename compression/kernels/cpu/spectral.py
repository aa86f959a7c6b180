"""The kernels of `reference/spectral` in numba. The compiler vectorizes the innermost loops, which keep the order."""

from __future__ import annotations

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu.pointers import jit, read
from kvstore.compression.kernels.reference import spectral as reference
from kvstore.compression.kernels.reference.spectral import BLOCK, PARTS
from kvstore.errors import ArrayError


@jit
def _gram_matrices(blocks: Array, grams: Array) -> None:
    sums = np.empty(PARTS, np.float32)
    for block, i in np.ndindex(blocks.shape[:2]):
        for j in range(i + 1):
            left = blocks[block, i]
            right = blocks[block, j]
            sums[:] = 0
            for start in range(len(left) // PARTS):
                for part in range(PARTS):
                    sums[part] += left[start * PARTS + part] * right[start * PARTS + part]
            half = PARTS
            while half := half // 2:
                for part in range(half):
                    sums[part] += sums[half + part]
            grams[block, i, j] = grams[block, j, i] = sums[0]


@jit
def _products(squares: Array, blocks: Array, out: Array) -> None:
    for block, i in np.ndindex(blocks.shape[:2]):
        total = out[block, i]
        factors = squares[block, i]
        for k in range(0, blocks.shape[1], 4):  # four terms for each pass over the row
            a = blocks[block, k]
            b = blocks[block, k + 1]
            c = blocks[block, k + 2]
            d = blocks[block, k + 3]
            p = factors[k]
            q = factors[k + 1]
            r = factors[k + 2]
            s = factors[k + 3]
            for j in range(len(total)):
                total[j] = total[j] + p * a[j] + q * b[j] + r * c[j] + s * d[j]


def _checked(blocks: Array) -> Array:
    if blocks.shape[1] not in range(8, BLOCK + 1, 8) or blocks.shape[2] % BLOCK or not blocks.flags.c_contiguous:
        raise ArrayError(f"kernel input must be contiguous blocks of whole tiles, got shape {blocks.shape}")
    return read(blocks.reshape(-1), np.float32, blocks.size).reshape(blocks.shape)


def _product(squares: Array, blocks: Array) -> Array:
    total = np.zeros(blocks.shape, np.float32)
    _products(_checked(squares.reshape(*blocks.shape[:2], BLOCK)), _checked(blocks), total)
    return total


def gram_matrices(blocks: Array) -> Array:
    grams = np.zeros((*blocks.shape[:2], BLOCK), np.float32)
    _gram_matrices(_checked(blocks), grams)
    return grams


def multiply(squares: Array, blocks: Array) -> None:
    blocks[...] = _product(squares, blocks)


def inverse_fourth_roots(grams: Array) -> Array:
    return reference.inverse_fourth_roots(grams, _product)
