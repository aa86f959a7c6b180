"""The generator gives the published numbers, all twins the same ones, and streams that have nothing in common."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.kernels import philox
from kvstore.compression.kernels.cpu import philox as philox_numba
from kvstore.compression.kernels.philox import (
    StreamPurpose,
    dither16,
    dither_key,
    philox4x32,
    splitmix64,
    stream_key,
)

# Random123 1.14, tests/kat_vectors, philox4x32 10: counter, key, result
KNOWN = [
    ("00000000 00000000 00000000 00000000", "00000000 00000000", "6627e8d5 e169c58d bc57ac4c 9b00dbd8"),
    ("ffffffff ffffffff ffffffff ffffffff", "ffffffff ffffffff", "408f276d 41c83b0e a20bc7c6 6d5451fd"),
    ("243f6a88 85a308d3 13198a2e 03707344", "a4093822 299f31d0", "d16cfe09 94fdcceb 5001e420 24126ea1"),
]
KEY = 0x299F31D0A4093822
DITHER = [33659, 13682, 12480, 3656, 10659, 29677, 59453, 7088, 42238, 22950]  # the published vector of this project


def words_of(text: str) -> list[int]:
    return [int(word, 16) for word in text.split()]


@pytest.mark.parametrize(("counter", "key", "expected"), KNOWN)
def test_published_vectors(counter: str, key: str, expected: str) -> None:
    low, high = words_of(key)
    result = philox4x32(high << 32 | low, np.array(words_of(counter), np.uint32))
    assert result.tolist() == words_of(expected)


def test_splitmix64_published_values() -> None:
    # the first outputs of the reference program from state 0
    gamma = 0x9E3779B97F4A7C15
    assert [splitmix64(i * gamma % 2**64) for i in range(3)] == [
        0xE220A8397B1DCDAF,
        0x6E789E6AA1B965F4,
        0x06C45D188009454F,
    ]


def test_published_dither() -> None:
    assert dither16(KEY, 3, 10).tolist() == DITHER


@pytest.mark.parametrize("n", [0, 1, 7, 8, 9, 100, 5000])
def test_twins_draw_the_same(n: int) -> None:
    expected = philox.words_numpy(KEY, 5, n)
    assert philox_numba.words(KEY, 5, n).tolist() == philox.words(KEY, 5, n).tolist() == expected.tolist()


def test_streams_are_uncorrelated() -> None:
    """Workers, rounds, keys, purposes and seeds that differ in high bits only: 5 sigma, over all pairs."""
    n = 1 << 15
    contexts = [Context("w", 1, rank=1), Context("w", 1, rank=2), Context("w", 1, round=2), Context("v", 1)]
    contexts += [Context("w", 1, seed=1), Context("w", 1, seed=1 << 40), Context("w", 1, seed=1 << 62), Context(0, 1)]
    keys = [dither_key(ctx) for ctx in contexts] + [stream_key(0, purpose, 0, "w", 1) for purpose in StreamPurpose]
    assert len(set(keys)) == len(keys)
    streams = [dither16(key, 0, n) / 65536 - 0.5 for key in keys]
    streams += [dither16(keys[0], chunk, n) / 65536 - 0.5 for chunk in (1, 2, 256)]
    for a, b in itertools.combinations(streams, 2):
        assert abs(np.mean(a * b)) < 5 / 12 / np.sqrt(n)
    for a in streams:
        assert abs(a.mean()) < 5 / np.sqrt(12 * n)
