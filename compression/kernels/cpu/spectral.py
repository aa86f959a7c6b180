"""The matrix products of the spectral merge in numba, bit-identical to `reference/spectral`.

Blocks are float32, with the shape (count, height, width). Square matrices are padded with zeros to (count, height,
`BLOCK`). The compiler vectorizes the innermost loops, which keeps the order of the additions.
"""

from __future__ import annotations

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu.pointers import jit, read
from kvstore.compression.kernels.reference import spectral as reference
from kvstore.compression.kernels.reference.spectral import BLOCK, PARTS
from kvstore.errors import ArrayError


@jit
def _gram_matrices(blocks: Array, grams: Array) -> None:
    """Write X X^T of each block X to `grams`. Each dot product is summed in `PARTS` lanes, then folded in halves."""
    sums = np.empty(PARTS, np.float32)
    for block, i in np.ndindex(blocks.shape[:2]):
        for j in range(i + 1):
            left = blocks[block, i]
            right = blocks[block, j]
            sums[:] = 0
            for start in range(len(left) // PARTS):
                for part in range(PARTS):
                    sums[part] += left[start * PARTS + part] * right[start * PARTS + part]

            # Fold the lanes in halves. The matrix is symmetric, so each sum fills two entries.
            half = PARTS
            while half := half // 2:
                for part in range(half):
                    sums[part] += sums[half + part]
            grams[block, i, j] = grams[block, j, i] = sums[0]


@jit
def _products(squares: Array, blocks: Array, out: Array) -> None:
    """Add S X to `out` for each square matrix S and its block X, summing the terms in order."""
    for block, i in np.ndindex(blocks.shape[:2]):
        total = out[block, i]
        factors = squares[block, i]
        for k in range(0, blocks.shape[1], 4):  # Four terms for each pass over the row.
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
    """Return a read-only view of float32 blocks for a kernel, or raise ArrayError.

    They must be contiguous, with a height that is a multiple of 8 up to `BLOCK`, and a width that is a multiple of
    `BLOCK`.
    """
    if blocks.shape[1] not in range(8, BLOCK + 1, 8) or blocks.shape[2] % BLOCK or not blocks.flags.c_contiguous:
        raise ArrayError(f"kernel input must be contiguous blocks of whole tiles, got shape {blocks.shape}")
    return read(blocks.reshape(-1), np.float32, blocks.size).reshape(blocks.shape)


def _product(squares: Array, blocks: Array) -> Array:
    """Return S X for each square matrix S and its block X, as a new float32 array."""
    total = np.zeros(blocks.shape, np.float32)
    _products(_checked(squares.reshape(*blocks.shape[:2], BLOCK)), _checked(blocks), total)
    return total


def gram_matrices(blocks: Array) -> Array:
    """Return X X^T for each block X, padded with zeros to the shape (count, height, `BLOCK`)."""
    grams = np.zeros((*blocks.shape[:2], BLOCK), np.float32)
    _gram_matrices(_checked(blocks), grams)
    return grams


def multiply(squares: Array, blocks: Array) -> None:
    """Replace each block X by S X in place, where S is its matrix in `squares`."""
    blocks[...] = _product(squares, blocks)


def inverse_fourth_roots(grams: Array) -> Array:
    """Return approximately G^(-1/4) for each symmetric matrix G with eigenvalues from 0 to 1.

    This runs the reference's Newton iteration with the compiled matrix product.
    """
    return reference.inverse_fourth_roots(grams, _product)
