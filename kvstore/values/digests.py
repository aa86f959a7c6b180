"""Digests of chunks, by which processes find that they hold the same bytes and need not send them."""

from __future__ import annotations

import hashlib

import numpy as np

from kvstore.values.dtypes import NDArray, as_bytes_view

ZEROS = "zeros"
"""The digest of a chunk of any size whose bytes are all zero."""


def is_zero(chunk: NDArray) -> bool:
    """Return whether all bytes of a flat, contiguous array are zero. The bytes of -0.0 are not."""
    data = chunk.view(np.uint8)

    # Most nonzero arrays show it in their first bytes, which saves reading the rest.
    return not (data[:64].any() or data.max(initial=0))


def digest_of(chunk: NDArray) -> str:
    """Return the hex SHA-256 of a flat, contiguous array's bytes, or `ZEROS` if they are all zero."""
    return ZEROS if is_zero(chunk) else hashlib.sha256(as_bytes_view(chunk)).hexdigest()


def combined(digests: list[str]) -> str:
    """Return the digest of a whole key: the hex SHA-256 of its chunks' digests, joined by spaces.

    The result is never `ZEROS`, even if all chunks are zero.
    """
    return hashlib.sha256(" ".join(digests).encode()).hexdigest()
