"""Encodes signed levels as bits: at a fixed width, in Elias' omega code, in unary, or in a Huffman code over pairs.

Alistarh et al., "QSGD", NIPS 2017, appendix A: Elias' recursive (omega) code, dense and sparse. Bits are written most
significant first; the last byte is padded with zeros. A level is an integer z with |z| <= s, and m is the number of
levels:

- fixed: the sign (1 is negative), then |z| in bit_length(s) bits
- elias_dense: the sign, then omega(|z| + 1)
- elias_dense_nz: omega(|z| + 1), then the sign where z is not 0
- elias_sparse: omega(gap + 1) of the gaps between the levels that are not 0 (see `gaps_of`); then, from the next byte
  on, the sign of each and omega(|z|) unless s is 1. A header precedes them: the number of gaps and the number of bits
  they take, as two little-endian uint32
- unary: |z| ones, a zero, then the sign where z is not 0; s at most 30
- huffman: see `huffman`

The loops over levels and codewords are in `reference/codings` and `cpu/codings`; this file has their shared logic.
Codewords must be read sequentially, so there is no CUDA backend: levels from a device are coded on the host.
"""

from __future__ import annotations

from enum import StrEnum
from functools import lru_cache
from types import ModuleType
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels import huffman
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.huffman import BrokenCodeError
from kvstore.compression.kernels.reference.sparse import indices_of

Levels = NDArray[np.int16]
Counts = NDArray[np.int64]
Bytes = NDArray[np.uint8]
Words = NDArray[np.uint64]
"""A prefix code, indexed by symbol. Each entry is codeword << 8 | its length in bits, or 0 if there is no codeword."""

MAX_LEVEL = 32767
"""The maximum of s, so that a level fits an int16."""
MAX_UNARY_LEVEL = 30
"""The maximum of s for the unary coding, so that a codeword fits 32 bits."""
_GAP_ESCAPE = 32767
"""The escape code for longer gaps in `elias_sparse`; see `gaps_of`."""
_HEADER = 64
"""The size of the header of an `elias_sparse` stream, in bits."""


class Coding(StrEnum):
    """A way to write QSGD's levels as bits. `auto` picks the shortest for each chunk, by their exact lengths."""

    FIXED = "fixed"
    ELIAS_DENSE = "elias_dense"
    ELIAS_DENSE_NZ = "elias_dense_nz"
    ELIAS_SPARSE = "elias_sparse"
    UNARY = "unary"
    HUFFMAN = "huffman"
    AUTO = "auto"


type Code = Coding | Literal["gap"]
"""A coding with a codeword per level, or "gap", the code of the gaps in `elias_sparse`."""

BY_LEVEL = tuple(coding for coding in Coding if coding not in (Coding.HUFFMAN, Coding.AUTO))
"""The codings that have a codeword for each level."""


def omega(k: int) -> str:
    """Return Elias' omega codeword of `k >= 1`, as a string of zeros and ones."""
    # Each group of bits is preceded by the code of its length minus one. The final 0 ends the codeword.
    code = "0"
    while k > 1:
        text = f"{k:b}"
        code = text + code
        k = len(text) - 1
    return code


def codeword(coding: Code, z: int, s: int) -> str:
    """Return the codeword of the level `z` as a string of zeros and ones, or '' if it has none.

    `s` is the largest magnitude. For the code "gap", `z` is a gap. Raises ValueError for `huffman` and `auto`.
    """
    magnitude = abs(z)
    sign = "1" if z < 0 else "0"
    match coding:
        case "gap":
            return omega(z + 1) if z >= 0 else ""
        case Coding.FIXED:
            return sign + f"{magnitude:0{s.bit_length()}b}"
        case Coding.ELIAS_DENSE:
            return sign + omega(magnitude + 1)
        case Coding.ELIAS_DENSE_NZ:
            return omega(magnitude + 1) + (sign if z else "")
        case Coding.UNARY:
            return "1" * magnitude + "0" + (sign if z else "")
        case Coding.ELIAS_SPARSE:
            return sign + (omega(magnitude) if s > 1 else "") if z else ""
    raise ValueError(f"{coding} has no codeword per level")


@lru_cache(maxsize=64)
def words_of(coding: Code, s: int) -> Words:
    """Return the table of the codewords of the levels -s .. s. Entry z + s is `codeword << 8 | length`."""
    texts = [codeword(coding, z, s) for z in range(-s, s + 1)]
    return np.array([int(text or "0", 2) << 8 | len(text) for text in texts], np.uint64)


@lru_cache(maxsize=64)
def lengths_of(coding: Coding, s: int) -> Counts:
    """Return the codeword length in bits of each level -s .. s, at the index z + s."""
    return (words_of(coding, s) & np.uint64(255)).astype(np.int64)


def max_stream_bits(coding: Coding, m: int, s: int) -> int:
    """Return an upper bound on the bits of a stream of `m` levels with magnitudes up to `s`."""
    if coding == Coding.HUFFMAN:
        return 8 * huffman.max_huffman_bytes(m) + m * fixed_bits(s)
    codeword_bits = m * int(lengths_of(coding, s).max())

    # A sparse stream adds its header, up to 7 bits of padding, and at worst one bit of gaps for each level.
    return _HEADER + 7 + m + codeword_bits if coding == Coding.ELIAS_SPARSE else codeword_bits


def fixed_bits(s: int) -> int:
    """Return the width of a level in the fixed coding: a sign bit, and the bits of a magnitude up to `s`."""
    return 1 + s.bit_length()


def encode(coding: Coding, levels: Levels, s: int) -> tuple[Coding, Bytes, int]:
    """Encode int16 levels with magnitudes up to `s`, and return the coding, the bytes and the exact number of bits.

    The levels' range is not validated.

    For `auto`, the shortest coding is used and returned. An empty array gives the fixed coding and no bytes.
    """
    if not levels.size:
        return Coding.FIXED, np.zeros(0, np.uint8), 0
    if coding == Coding.FIXED and fixed_bits(s) in (4, 8):
        return coding, _write_aligned(levels, fixed_bits(s)), levels.size * fixed_bits(s)

    # A level's symbol is z + s, its index in the tables of codewords.
    kernels = kernels_for("codings", levels)
    symbols = levels.view(np.uint16) + np.uint16(s)
    sparse = _write_sparse(kernels, symbols, s) if coding == Coding.ELIAS_SPARSE else None
    pairs = huffman.pairs_of(kernels, levels) if coding in (Coding.HUFFMAN, Coding.AUTO) else None

    # For `auto`, compute each coding's length from the symbol counts. The sparse coding starts with a lower bound of
    # one bit per gap, and is written out for its exact length only if it might win.
    if pairs and coding == Coding.AUTO:
        counts = kernels.count(symbols, 2 * s + 1)
        candidates = [choice for choice in BY_LEVEL if choice != Coding.UNARY or s <= MAX_UNARY_LEVEL]
        bits: dict[Coding, int] = {choice: int(counts @ lengths_of(choice, s)) for choice in candidates}
        bits[Coding.HUFFMAN] = 8 * (pairs.nbytes + -(-pairs.large * fixed_bits(s) // 8))
        bits[Coding.ELIAS_SPARSE] += _HEADER + levels.size - int(counts[s])
        if bits[Coding.ELIAS_SPARSE] <= min(bits.values()):
            sparse = _write_sparse(kernels, symbols, s)
            bits[Coding.ELIAS_SPARSE] = sparse[1]
        coding = min(bits, key=lambda choice: bits[choice])

    # Reuse the sparse stream or the Huffman code if it was built above.
    if sparse and coding == Coding.ELIAS_SPARSE:
        return coding, *sparse
    if pairs and coding == Coding.HUFFMAN:
        large = symbols[np.abs(levels) > huffman.MAX_NIBBLE_LEVEL] if pairs.large else symbols[:0]
        data = np.concatenate([*huffman.write(kernels, pairs), kernels.write(large, words_of(Coding.FIXED, s))[0]])
        return coding, data, 8 * data.size
    data, bit_count = kernels.write(symbols, words_of(coding, s))
    return coding, data, bit_count


def decode(coding: Coding, data: Bytes, bits: int, m: int, s: int) -> Levels:
    """Decode a stream of `bits` bits in `data`, and return its `m` levels as int16.

    Raises BrokenCodeError unless the stream holds exactly `m` levels with magnitudes up to `s`.
    """
    kernels = kernels_for("codings", data)
    levels = np.zeros(m, np.int16)

    if coding not in (Coding.HUFFMAN, Coding.ELIAS_SPARSE) or not m:
        kernels.read(Coding.FIXED if not m else coding, data, bits, s, levels)  # Without levels, any bits are refused.
    elif coding == Coding.ELIAS_SPARSE:
        _read_sparse(kernels, data, bits, s, levels)
    else:
        # Levels that do not fit a nibble follow the Huffman codewords, in the fixed coding.
        levels, rest = huffman.read(kernels, data, m, s)
        large = (
            np.flatnonzero(levels > huffman.MAX_NIBBLE_LEVEL) if s > huffman.MAX_NIBBLE_LEVEL else np.zeros(0, np.int64)
        )
        if rest.size != -(-large.size * fixed_bits(s) // 8):
            raise BrokenCodeError(f"invalid length for {large.size} large levels: {rest.size} bytes")
        levels[large] = decode(Coding.FIXED, rest, large.size * fixed_bits(s), large.size, s)
    return levels


def _write_aligned(levels: Levels, width: int) -> Bytes:
    """Return the fixed coding of the levels at a width of 4 or 8 bits.

    This is a fast path, since no codeword spans two bytes.
    """
    # In two's complement, a negative level has the top bit of its `width` bits set, which serves as the sign.
    signed = levels.astype(np.int8)
    codes = np.abs(signed).view(np.uint8) | signed.view(np.uint8) & np.uint8(1 << (width - 1))
    if width == 8:
        return codes

    # Read two codes as one uint16. Multiplying by 0x1001 puts both into the upper byte, the first in its high nibble.
    code_pairs = (np.append(codes, np.uint8(0)) if codes.size % 2 else codes).view("<u2")
    packed: Bytes = (code_pairs * np.uint16(0x1001) >> 8).astype(np.uint8)
    return packed


def _write_sparse(kernels: ModuleType, symbols: NDArray[np.uint16], s: int) -> tuple[Bytes, int]:
    """Return the `elias_sparse` stream of the symbols (levels + `s`), and its exact number of bits.

    The stream has the header, the gaps between the non-zero levels, and then these levels.
    """
    gaps, nonzero = kernels.sparse(symbols, s, _GAP_ESCAPE)

    # Cut the table off after the largest gap that occurs: `write` is faster if all its codewords are short.
    words = words_of("gap", _GAP_ESCAPE)[: _GAP_ESCAPE + int(gaps.max(initial=0)) + 1]
    gap_bytes, gap_bits = kernels.write(gaps + np.uint16(_GAP_ESCAPE), words)

    level_bytes, bits = kernels.write(nonzero, words_of(Coding.ELIAS_SPARSE, s))
    data = np.concatenate([np.array([gaps.size, gap_bits], "<u4").view(np.uint8), gap_bytes, level_bytes])
    return data, 8 * (data.size - level_bytes.size) + bits


def _read_sparse(kernels: ModuleType, data: Bytes, bits: int, s: int, levels: Levels) -> None:
    """Decode an `elias_sparse` stream of `bits` bits into `levels`, which must be all zeros.

    Raises BrokenCodeError if the header, the gaps or the levels are invalid.
    """
    # The header has the number of gaps and their length in bits. The levels begin at the next whole byte after the
    # gaps.
    count, gap_bits = data[:8].view("<u4").tolist() if bits >= _HEADER else (0, 0)
    levels_start = _HEADER // 8 + -(-gap_bits // 8)
    if not count <= gap_bits or 8 * levels_start > bits:  # Each gap takes at least one bit.
        raise BrokenCodeError(f"the {bits} bits do not start with {count} gaps encoded in {gap_bits} bits")

    gaps = np.zeros(count, np.int16)
    kernels.read("gap", data[8:levels_start], gap_bits, _GAP_ESCAPE, gaps)
    indices = indices_of(gaps, _GAP_ESCAPE)
    if indices is None or (indices[-1:] >= levels.size).any():
        raise BrokenCodeError(f"the gaps point to positions outside the {levels.size} levels")

    nonzero = np.zeros(indices.size, np.int16)
    kernels.read(Coding.ELIAS_SPARSE, data[levels_start:], bits - 8 * levels_start, s, nonzero)
    levels[indices] = nonzero
