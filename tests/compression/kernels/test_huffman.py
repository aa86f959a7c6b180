"""The Huffman code: optimal, canonical, limited to 12 bits, the same when it is compiled."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.compression.kernels.codings import Coding, decode, encode
from kvstore.compression.kernels.cpu import codings as cpu
from kvstore.compression.kernels.huffman import HEADER, MAX_CODEWORD_BITS, BrokenCodeError, canonical, code_lengths
from kvstore.compression.kernels.reference import codings as reference


def test_known_code() -> None:
    counts = np.zeros(256, np.int64)
    counts[[1, 2, 0x77, 0x78]] = 8, 4, 2, 2
    lengths = code_lengths(counts)
    assert {byte: length for byte, length in enumerate(lengths.tolist()) if length} == {1: 1, 2: 2, 0x77: 3, 0x78: 3}
    words, _ = canonical(lengths)
    assert {f"{word >> 8:0{word & 255}b}" for word in words.tolist() if word} == {"0", "10", "110", "111"}


def test_a_single_byte_has_a_complete_code() -> None:
    counts = np.zeros(256, np.int64)
    counts[0x77] = 5
    assert code_lengths(counts)[0x77:0x79].tolist() == [1, 1]


@pytest.mark.parametrize("kind", ["uniform", "normal", "fibonacci", "equal", "two"])
def test_code_is_optimal_and_the_same_when_compiled(kind: str, rng: np.random.Generator) -> None:
    counts = np.zeros(256, np.int64)
    if kind == "uniform":
        counts[:] = rng.integers(0, 1000, 256)
    elif kind == "normal":
        counts += np.bincount(np.clip(rng.normal(128, 9, 100_000), 0, 255).astype(int), minlength=256)
    elif kind == "fibonacci":  # the deepest tree there is
        counts[:60] = [round(1.618**i) for i in range(60)]
    elif kind == "equal":
        counts[::3] = 7
    else:
        counts[[3, 200]] = 1, 10**9
    lengths = code_lengths(counts)
    assert cpu.code_lengths(counts).tolist() == lengths.tolist()
    assert lengths.max() <= MAX_CODEWORD_BITS
    assert [table.tolist() for table in cpu.canonical(lengths)] == [table.tolist() for table in canonical(lengths)]
    if kind != "fibonacci":  # within a bit of the entropy, and never below it
        p = counts[counts > 0] / counts.sum()
        mean = float(counts @ lengths) / counts.sum()
        assert -(p * np.log2(p)).sum() <= mean + 1e-9 <= -(p * np.log2(p)).sum() + 1


def test_pairs() -> None:
    levels = np.array([1, -1, 8, -7, 0, -300], np.int16)
    for twin in (reference, cpu):
        pairs = twin.pairs_of(levels)
        assert pairs.tolist() == [0x86, 0xF0, 0x7F]
        assert twin.levels_of(pairs).tolist() == [1, -1, 8, -7, 0, 8]


@pytest.mark.parametrize("m", [1, 31, 32, 33, 5000])
def test_broken_codes_are_refused(m: int, rng: np.random.Generator) -> None:
    """No complete code, a quarter that ends elsewhere, levels beyond 7 that are missing."""
    levels = rng.integers(-9, 10, m).astype(np.int16)
    _, data, bits = encode(Coding.HUFFMAN, levels, 9)
    assert decode(Coding.HUFFMAN, data, bits, m, 9).tobytes() == levels.tobytes()
    for place, flip in ((0x77 // 2, 0x01), (128, 1), (HEADER - 4, 1)):
        damaged = data.copy()
        damaged[place] ^= flip
        with pytest.raises(BrokenCodeError):
            decode(Coding.HUFFMAN, damaged, bits, m, 9)
    with pytest.raises(BrokenCodeError):
        decode(Coding.HUFFMAN, data[:-1], bits - 8, m, 9)
