"""The random numbers of all codecs: Philox4x32-10, a counter-based generator.

Salmon, Moraes, Dror, Shaw: "Parallel random numbers: as easy as 1, 2, 3", SC 2011. A number is a pure function of a
64-bit key and a 128-bit counter, so all threads, devices and backends draw the same numbers without coordination.

The *stream key* is a hash of (seed, purpose, rank, the name of the store's key, round); the counter is (block, chunk,
0, 0). Block b gives 8 numbers of 16 bits, the low then the high half of each of its 4 words, for the elements 8 b .. 8
b + 7 of the chunk. Stochastic rounding (dither) rounds up where the number is below fraction * 65536.

This file is the plain NumPy reference; `cpu/philox` and `cuda/common.cu` draw the same bits.
"""

from __future__ import annotations

import hashlib
import struct
from enum import IntEnum
from functools import lru_cache
from typing import cast

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Context
from kvstore.compression.kernels.choose import host_backend, load

# The constants of Philox4x32-10, from the paper.
MULTIPLIER_0 = 0xD2511F53
MULTIPLIER_1 = 0xCD9E8D57
WEYL_0 = 0x9E3779B9
WEYL_1 = 0xBB67AE85
ROUNDS = 10

_WORD = 2**32 - 1  # The mask of 32 bits.
_LONG = 2**64 - 1  # The mask of 64 bits.


class StreamPurpose(IntEnum):
    """The use of a random stream. It is part of the stream key, so different uses get independent numbers."""

    DITHER = 1  # Stochastic rounding, which differs between workers.
    MASK = 2  # The choice of elements to send, which workers share.
    ROTATION = 3  # The signs of a random rotation.
    START = 5  # The initial guess of an iteration.


def splitmix64(x: int) -> int:
    """Return SplitMix64's output (Steele, Lea, Flood 2014) for the state `x`: a bijection of 64-bit integers."""
    x = (x + 0x9E3779B97F4A7C15) & _LONG
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _LONG
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _LONG
    return x ^ (x >> 31)


def key_hash(key: str | int) -> int:
    """Return a 64-bit hash of a store's key that is the same in every process.

    It is the 8-byte blake2b digest, little endian, of b's' + UTF-8 for a string, or b'i' + little-endian int64 for an
    integer.
    """
    text = b"s" + key.encode("utf-8", "surrogatepass") if isinstance(key, str) else b"i" + struct.pack("<q", key)
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little")


def stream_key(seed: int, purpose: StreamPurpose, rank: int, key: str | int, round: int) -> int:
    """Return the 64-bit Philox key for one seed, purpose, rank, store key and round.

    It is `h = splitmix64(h ^ word)` over these five words, starting from h = 0.
    """
    return splitmix64(_hash_before_round(seed, purpose, rank, key) ^ (round & _LONG))


@lru_cache(maxsize=65536, typed=True)
def _hash_before_round(seed: int, purpose: StreamPurpose, rank: int, key: str | int) -> int:
    """Return the hash of a stream key's first four words, which are the same in every round."""
    h = 0
    for word in (seed, int(purpose), rank, key_hash(key)):
        h = splitmix64(h ^ (word & _LONG))
    return h


def dither_key(ctx: Context) -> int:
    """Return the stream key for one worker's stochastic rounding in one push.

    It depends on the context's seed, rank and key, and on the round `ctx.earlier + ctx.round`, but not on the chunk.
    """
    return stream_key(ctx.seed, StreamPurpose.DITHER, ctx.rank, ctx.key, ctx.earlier + ctx.round)


def philox4x32(key: int, counter: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Apply Philox4x32-10 to uint32 counters of shape (..., 4), and return random words of the same shape.

    `key` has 64 bits, whose low half is the first word of Philox's key.
    """
    c = [counter[..., i].astype(np.uint64) for i in range(4)]
    k0 = key & _WORD
    k1 = key >> 32

    # A round multiplies two words into 64 bits, and mixes the high halves with the other words and the key.
    for _ in range(ROUNDS):
        p0 = c[0] * np.uint64(MULTIPLIER_0)
        p1 = c[2] * np.uint64(MULTIPLIER_1)
        high0 = p0 >> np.uint64(32)
        low0 = p0 & np.uint64(_WORD)
        high1 = p1 >> np.uint64(32)
        low1 = p1 & np.uint64(_WORD)
        c = [high1 ^ c[1] ^ np.uint64(k0), low1, high0 ^ c[3] ^ np.uint64(k1), low0]
        k0 = (k0 + WEYL_0) & _WORD
        k1 = (k1 + WEYL_1) & _WORD
    return np.stack(c, axis=-1).astype(np.uint32)


def words_numpy(key: int, chunk: int, n: int) -> NDArray[np.uint32]:
    """Return the first `n` random uint32 words of a chunk in the stream `key`, computed with NumPy."""
    # Each counter gives four words.
    counter = np.zeros((-(-n // 4), 4), np.uint32)
    counter[:, 0] = np.arange(len(counter))
    counter[:, 1] = chunk
    return philox4x32(key, counter).reshape(-1)[:n]


def words(key: int, chunk: int, n: int) -> NDArray[np.uint32]:
    """Return the first `n` random uint32 words of a chunk in the stream `key`, using numba if that is the backend."""
    if host_backend() != "cpu":
        return words_numpy(key, chunk, n)
    return cast("NDArray[np.uint32]", load("cpu", "philox").words(np.uint64(key), chunk, n))


def dither16(key: int, chunk: int, n: int) -> NDArray[np.uint16]:
    """Return a random uint16 for each of the first `n` elements of a chunk, for stochastic rounding.

    They are the low and then the high half of each of the chunk's Philox `words` in the stream `key`.
    """
    return words(key, chunk, -(-n // 2)).view(np.uint16)[:n]
