"""A seeded permutation that takes no memory: a Feistel network with cycle walking (Black and Rogaway, CT-RSA 2002).

Checkpoints store positions in it, so it must never change.
"""

from __future__ import annotations

import hashlib
import struct
from functools import lru_cache

_MASK = 2**64 - 1


def shuffled(position: int, size: int, seed: int, epoch: int) -> int:
    """Return the index at `position` in the permutation of `range(size)` for this seed and epoch."""
    half_bits = ((size - 1).bit_length() + 1) // 2
    low_mask = (1 << half_bits) - 1

    # The network permutes a range of 2 * `half_bits` bits. Repeat it until the result is below `size`.
    while True:
        left = position >> half_bits
        right = position & low_mask
        for key in _round_keys(seed, epoch):
            # The round function hashes the right half by two 64-bit multiplications, with constants from SplitMix64.
            mixed = (right ^ key) * 0x9E3779B97F4A7C15 & _MASK
            mixed = (mixed ^ mixed >> 32) * 0xBF58476D1CE4E5B9 & _MASK
            left, right = right, left ^ (mixed >> 32 & low_mask)
        position = left << half_bits | right
        if position < size:
            return position


@lru_cache(maxsize=64)
def _round_keys(seed: int, epoch: int) -> tuple[int, ...]:
    """Return the four 64-bit keys of the Feistel rounds, from a SHA-256 hash of the seed and the epoch."""
    return struct.unpack("<4Q", hashlib.sha256(f"{seed} {epoch}".encode()).digest())
