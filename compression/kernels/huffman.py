"""The huffman coding: a canonical code over bytes that hold two levels each (Huffman 1952; lengths at most 12).

A level z with |z| <= 7 is the nibble z + 7, any other is the nibble 15; the first of two levels is the high nibble.
Zeros fill the levels up to a multiple of 32. The stream holds:

1. 128 bytes: the length of each byte's codeword, 0 to 12, in a nibble
2. how many bytes each quarter of the pairs takes, as four numbers of 32 bits, little endian
3. the codewords of each quarter, in whole bytes, so that a decoder can read the four side by side
4. the levels of nibble 15, in order, in the fixed coding

Codewords are assigned in the order of (length, byte), from all zeros up. The code is complete: any bits decode.
"""

from __future__ import annotations

from types import ModuleType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

MOST_LENGTH = 12
MOST_SIZE = 7
"""The largest level that a nibble holds."""
HEADER = 128 + 16
"""Bytes of parts 1 and 2."""
_SHIFTS = np.tile(np.array([4, 0], np.uint8), 128)
# By length, how many 12-bit patterns begin with one codeword. In a complete code they add up to 2^12.
_SHARES = np.array([0, *(1 << MOST_LENGTH - length for length in range(1, MOST_LENGTH + 1))])
_ZEROS = 0x77  # the byte of two levels that are 0
_SIZES = np.abs(np.arange(16) - MOST_SIZE)
_LARGEST = np.maximum(_SIZES[:, None], _SIZES).reshape(-1)  # each byte's larger magnitude; nibble 15 counts as 8


class BrokenCodeError(ValueError):
    """Bits that no encoder writes; the codec adds the key and the rank."""


def code_lengths(counts: NDArray[np.int64]) -> NDArray[np.int64]:
    """Length of the codeword of each byte from how often it occurs; 0 where it does not.

    Two fixed bytes always get a codeword, since a complete code needs at least two. On ties, lower bytes are merged
    first, and leaves before inner nodes. If a length would exceed 12, all counts are halved, rounded up, and the tree
    is rebuilt. numba compiles this, too, and would take seconds for any assignment of one array to a part of another.
    """
    counts = counts.copy()
    counts[_ZEROS] += 1
    counts[_ZEROS + 1] += 1
    while True:
        order = np.sort(counts << 8 | np.arange(256)) & 255  # the bytes, sorted by count and then by value
        order = order[counts[order] > 0]
        used = len(order)
        weight = np.zeros(2 * used - 1, np.int64)
        parent = np.zeros(2 * used - 1, np.int64)
        for leaf in range(used):
            weight[leaf] = counts[order[leaf]]
        leaf, node = 0, used  # the fronts of two queues sorted by weight: leaves, and inner nodes
        for joined in range(used, 2 * used - 1):
            for _ in range(2):
                if leaf < used and (node == joined or weight[leaf] <= weight[node]):
                    child = leaf
                    leaf += 1
                else:
                    child = node
                    node += 1
                weight[joined] += weight[child]
                parent[child] = joined
        depth = np.zeros(2 * used - 1, np.int64)
        for child in range(2 * used - 3, -1, -1):
            depth[child] = depth[parent[child]] + 1
        if depth.max() <= MOST_LENGTH:
            lengths = np.zeros(256, np.int64)
            for leaf in range(used):
                lengths[order[leaf]] = depth[leaf]
            return lengths
        counts = (counts + 1) // 2


def canonical(lengths: NDArray[np.int64]) -> tuple[NDArray[np.uint64], NDArray[np.uint32]]:
    """Return the tables to encode (byte -> codeword << 8 | length) and decode (next 12 bits -> byte << 8 | length).

    numba compiles this, too.
    """
    words = np.zeros(256, np.uint64)
    heads = np.zeros(1 << MOST_LENGTH, np.uint32)
    at = 0
    for length in range(1, MOST_LENGTH + 1):
        for byte in range(256):
            if lengths[byte] == length:
                free = MOST_LENGTH - length
                words[byte] = at >> free << 8 | length
                heads[at : at + (1 << free)] = byte << 8 | length
                at += 1 << free
    return words, heads


class Pairs(NamedTuple):
    """Levels that are ready to be written: four quarters of bytes, their code, and the bytes that each will take."""

    quarters: NDArray[np.uint8]
    lengths: NDArray[np.int64]
    sizes: NDArray[np.int64]
    large: int
    """How many levels are beyond a nibble."""

    @property
    def nbytes(self) -> int:
        """Bytes of parts 1 to 3."""
        return HEADER + int(self.sizes.sum())


def most_bytes(m: int) -> int:
    """Return the most bytes that parts 1 to 3 of the stream take for m levels."""
    return HEADER + 4 + MOST_LENGTH * 2 * -(-m // 32) if m else 0  # 32 levels: 16 codewords; 4: the quarters' padding


def pairs_of(kernels: ModuleType, levels: NDArray[np.int16]) -> Pairs:
    """Find the code for these levels."""
    filled = np.zeros(-(-levels.size // 32) * 32, np.int16)
    filled[: levels.size] = levels
    quarters = kernels.pairs_of(filled).reshape(4, -1)
    counts = np.array([kernels.count(quarter, 256) for quarter in quarters])
    total = counts.sum(axis=0)
    lengths = kernels.code_lengths(total)
    square = total.reshape(16, 16)
    return Pairs(quarters, lengths, -(-counts @ lengths // 8), int(square[15].sum() + square[:, 15].sum()))


def write(kernels: ModuleType, pairs: Pairs) -> list[NDArray[np.uint8]]:
    """Return parts 1 to 3 of the stream."""
    lengths, (words, _) = pairs.lengths.astype(np.uint8), kernels.canonical(pairs.lengths)
    parts = [lengths[::2] << 4 | lengths[1::2], pairs.sizes.astype("<u4").view(np.uint8)]
    return parts + [kernels.write(quarter, words)[0] for quarter in pairs.quarters]


def read(kernels: ModuleType, data: NDArray[np.uint8], m: int, s: int) -> tuple[NDArray[np.int16], NDArray[np.uint8]]:
    """Return the m levels, with 8 for those beyond a nibble, and part 4. Raises BrokenCodeError for other bytes."""
    if data.size < HEADER:
        raise BrokenCodeError(f"a Huffman header must have {HEADER} bytes, got {data.size}")
    lengths = (np.repeat(data[:128], 2) >> _SHIFTS & 15).astype(np.int64)
    if lengths.max() > MOST_LENGTH or _SHARES[lengths].sum() != 1 << MOST_LENGTH:
        raise BrokenCodeError("the codeword lengths do not form a complete code")
    if _LARGEST[lengths > 0].max() > s:
        raise BrokenCodeError(f"a level is above {s}")
    ends = np.cumsum([HEADER, *data[128:HEADER].view("<u4").tolist()])
    if ends[-1] > data.size:
        raise BrokenCodeError("the declared lengths of the Huffman streams exceed the data")
    pairs = kernels.read_pairs(data, ends, lengths, -(-m // 32) * 16)
    return kernels.levels_of(pairs)[:m], data[ends[-1] :]
