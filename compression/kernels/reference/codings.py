"""The loops of `kernels/codings`, on strings of '0' and '1': the tests' oracle, and the fallback without numba."""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.codings import Bytes, Code, Counts, Levels, Words, codeword
from kvstore.compression.kernels.huffman import MAX_NIBBLE_LEVEL, BrokenCodeError, canonical, code_lengths
from kvstore.compression.kernels.reference.sparse import gaps_of

__all__ = [
    "canonical",
    "code_lengths",
    "count",
    "levels_of",
    "pairs_of",
    "read",
    "read_pairs",
    "sparse",
    "write",
]


def count(symbols: NDArray[Any], size: int) -> Counts:
    """Return how often each symbol 0 .. size - 1 occurs."""
    return np.bincount(symbols, minlength=size)


def pairs_of(levels: Levels) -> Bytes:
    """Pack an even number of levels two to a byte, for the `huffman` coding.

    A level z becomes the nibble z + 7, or 15 if |z| > 7. The first of two is the high nibble.
    """
    nibbles = np.where(np.abs(levels.astype(np.int32)) <= MAX_NIBBLE_LEVEL, levels + MAX_NIBBLE_LEVEL, 15).astype(
        np.uint8
    )
    return nibbles[::2] << np.uint8(4) | nibbles[1::2]


def levels_of(pairs: Bytes) -> Levels:
    """Unpack the bytes of `pairs_of` into int16 levels. Levels that did not fit a nibble become 8."""
    return np.stack([pairs >> 4, pairs & 15], axis=1).reshape(-1).astype(np.int16) - np.int16(MAX_NIBBLE_LEVEL)


def sparse(symbols: NDArray[np.uint16], zero: int, largest: int) -> tuple[NDArray[np.uint16], NDArray[np.uint16]]:
    """Return the gaps between the symbols other than `zero`, and these symbols.

    `largest` is the escape code for long gaps; see `gaps_of`.
    """
    places = np.flatnonzero(symbols != zero)
    return gaps_of(places, largest).astype(np.uint16), symbols[places]


def write(symbols: NDArray[Any], words: Words) -> tuple[Bytes, int]:
    """Return the symbols' codewords from the table `words` as bytes, and their exact number of bits."""
    texts = {symbol: _text(int(words[symbol])) for symbol in np.unique(symbols).tolist()}
    text = "".join(texts[symbol] for symbol in symbols.tolist())
    return np.packbits(np.frombuffer(text.encode(), np.uint8) - 48), len(text)  # 48 is ord("0").


def read(coding: Code, data: Bytes, bits: int, s: int, levels: Levels) -> None:
    """Decode a stream with one codeword per level into `levels`.

    Raises BrokenCodeError unless the `bits` bits of `data` are exactly `len(levels)` valid codewords.
    """
    decoded, end = _read(_digits(data)[:bits], _symbols(coding, s), levels.size)
    if end != bits:
        raise BrokenCodeError(f"{bits - end} bits are left over")
    levels[:] = decoded


def read_pairs(data: Bytes, ends: Counts, lengths: Counts, count: int) -> Bytes:
    """Decode and return `count` Huffman-coded bytes. Quarter i of them is in `data[ends[i] : ends[i + 1]]`.

    `lengths` has each byte's codeword length. Raises BrokenCodeError if a quarter does not fill its range.
    """
    symbols = {_text(word): symbol for symbol, word in enumerate(canonical(lengths)[0].tolist()) if word}
    pairs = []
    for start, stop in pairwise(ends):
        decoded, end = _read(_digits(data[start:stop]), symbols, count // 4)

        # Only the padding of the last byte may be left over.
        if end <= 8 * (stop - start) - 8:
            raise BrokenCodeError("a Huffman stream ends before the next one starts")
        pairs += decoded
    return np.array(pairs, np.uint8)


def _read(text: str, symbols: dict[str, int], count: int) -> tuple[list[int], int]:
    """Decode the first `count` codewords of a string of zeros and ones. Return their symbols and their end position.

    `symbols` maps codewords to symbols. Raises BrokenCodeError if no codeword matches.
    """
    decoded = []
    start = 0
    for _ in range(count):
        # Try ever longer prefixes, up to 32 bits. In a prefix code, at most one of them is a codeword.
        stops = range(start + 1, min(start + 32, len(text)) + 1)
        stop = next((stop for stop in stops if text[start:stop] in symbols), None)
        if stop is None:
            raise BrokenCodeError("invalid codeword")
        decoded.append(symbols[text[start:stop]])
        start = stop
    return decoded, start


def _digits(data: Bytes) -> str:
    """Return the bits of `data` as a string of zeros and ones, most significant first."""
    return (np.unpackbits(data) + 48).tobytes().decode()  # 48 is ord("0").


def _text(word: int) -> str:
    """Return the codeword of a table entry `codeword << 8 | length` as a string of zeros and ones."""
    return f"{word >> 8:0{word & 255}b}"


@lru_cache(maxsize=16)
def _symbols(coding: Code, s: int) -> dict[str, int]:
    """Return a cached map from each codeword of a coding, as a string, to its level from -s to s."""
    return {codeword(coding, z, s): z for z in range(-s, s + 1)}
