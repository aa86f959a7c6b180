"""The matrix products of the spectral merge, in float32: the reference of `cpu/spectral`.

Sums are taken in a fixed order and without BLAS, so the bits are the same on every CPU, and no threads are started.
Blocks have the shape (count, height, width), where the height is a multiple of 8 up to `BLOCK` and the width is a
multiple of `BLOCK`. Square matrices are padded with zeros to (count, height, BLOCK).
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from kvstore.compression.codec import Array

BLOCK = 32
"""The maximum number of rows of a block. The work per element is proportional to it, and more rows gain little."""
PARTS = 16
"""The number of interleaved partial sums of a dot product, which are then folded in halves."""
STEPS = np.array([(1.8206, 1.6386), (1.7777, 1.4544), (1.6968, 1.1523), (1.5545, 0.7436), (1.3731, 0.3999)], np.float32)
"""The coefficients (a, b) of each Newton step.

With each pair, m (a - b m)^4 maps the current image of the interval [1e-4, 1] to the narrowest one that ends at 1.
"""


def gram_matrices(blocks: Array) -> Array:
    """Return X X^T for each block X, padded with zeros to the shape (count, height, `BLOCK`)."""
    count, height, _ = blocks.shape
    grams = np.zeros((count, height, BLOCK), np.float32)
    parts = blocks.reshape(count, height, -1, PARTS)
    for row in range(height):
        # NumPy adds in order here, because the axis is not the last one.
        sums = np.add.reduce(parts[:, row, None] * parts, axis=2, initial=0)

        # Fold the `PARTS` partial sums in halves.
        while half := sums.shape[2] // 2:
            sums = sums[..., :half] + sums[..., half:]
        grams[:, row, :height] = sums[..., 0]
    return grams


def _product(squares: Array, blocks: Array) -> Array:
    """Return S X for each square matrix S and its block X, as a new array, summing the terms in order."""
    total = np.zeros_like(blocks)
    for k in range(blocks.shape[1]):
        total += squares[:, :, k, None] * blocks[:, None, k]
    return total


def multiply(squares: Array, blocks: Array) -> None:
    """Replace each block X by S X in place, where S is its matrix in `squares`."""
    blocks[...] = _product(squares, blocks)


def inverse_fourth_roots(grams: Array, product: Callable[[Array, Array], Array] = _product) -> Array:
    """Return G^(-1/4) for symmetric matrices with eigenvalues from 0 to 1, by a coupled Newton iteration.

    It is accurate to 3 % for eigenvalues above 1e-4. For smaller ones it levels off at 12, which limits the gain of
    directions that hold only noise. `product` is the backend's matrix product.
    """
    identity = np.eye(*grams.shape[1:], dtype=np.float32)

    # After each step, `rest` is G times the fourth power of `roots`, and approaches the identity. The last step does
    # not need to update it.
    roots = rest = grams
    for number, (a, b) in enumerate(STEPS):
        step = a * identity - b * rest
        roots = product(step, roots) if number else step
        if number + 1 < len(STEPS):
            square = product(step, step)
            rest = product(square, product(rest, square))
    return roots
