"""The spectral merge: flattens the singular values of a mean pseudo-gradient, and keeps its norm.

A few directions dominate a mean pseudo-gradient. IsoLoCo (arXiv 2607.03011) therefore replaces all singular values of
each matrix by their mean, and tunes a larger outer learning rate. Square roots flatten the spectrum less, which suits
fine-tuning too, and with the Frobenius norm restored the learning rate needs no tuning.

The unit is the chunk, so a server needs no other server's data and scratch memory is a few chunks.
"""

from __future__ import annotations

import math

from kvstore.compression.codec import chunk_length
from kvstore.compression.codecs.balanced import columns_of
from kvstore.compression.kernels import spectral
from kvstore.compression.kernels.threads import yielding
from kvstore.optimizer.spec import Array


def flatten_spectra(grad: Array, shape: tuple[int, ...], offset: int) -> None:
    """Apply the merge in place to the flat elements of a key from `offset` on: one chunk, or the whole key.

    A whole key is cut as the servers' chunks are by default, so that all stores compute the same bits. Vectors, and
    rows that a chunk holds only in part, are unchanged.
    """
    if sum(size > 1 for size in shape) < 2:
        return
    columns, length = columns_of(shape), chunk_length(math.prod(shape))
    for start in range(0, grad.size, length):
        chunk = grad[start : start + length][-(offset + start) % columns :]
        if (rows := chunk.size // columns) > 1 and columns > 1:
            yielding(spectral).flatten_spectrum(chunk[: rows * columns].reshape(rows, columns))
