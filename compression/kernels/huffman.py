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

MAX_CODEWORD_BITS = 12
"""The maximum length of a codeword, in bits."""
MAX_NIBBLE_LEVEL = 7
"""The largest magnitude of a level that a nibble holds."""
HEADER = 128 + 16
"""The size of parts 1 and 2 of the stream, in bytes."""
_SHIFTS = np.tile(np.array([4, 0], np.uint8), 128)
"""The shifts that extract the 256 nibbles of part 1, high nibble first."""

# By codeword length, the number of 12-bit patterns that begin with one codeword. In a complete code they add up to
# 2^12.
_SHARES = np.array([0, *(1 << MAX_CODEWORD_BITS - length for length in range(1, MAX_CODEWORD_BITS + 1))])
_ZEROS = 0x77  # The byte of two levels that are 0.
_SIZES = np.abs(np.arange(16) - MAX_NIBBLE_LEVEL)
_LARGEST = np.maximum(_SIZES[:, None], _SIZES).reshape(-1)  # Each byte's larger magnitude. Nibble 15 counts as 8.


class BrokenCodeError(ValueError):
    """Raised for a bit stream that no encoder would write. The codec adds the key and the rank to the message."""


def code_lengths(counts: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the Huffman codeword length of each of the 256 bytes, given their counts. Unused bytes get 0.

    Two fixed bytes always get a codeword, since a complete code needs at least two. On ties, lower bytes are merged
    first, and leaves before inner nodes. If a length would exceed 12, all counts are halved, rounded up, and the tree
    is rebuilt. numba compiles this function too. It avoids slice assignments, each of which would take seconds to
    compile.
    """
    counts = counts.copy()
    counts[_ZEROS] += 1
    counts[_ZEROS + 1] += 1

    while True:
        order = np.sort(counts << 8 | np.arange(256)) & 255  # The bytes, sorted by count and then by value.
        order = order[counts[order] > 0]
        used = len(order)
        weight = np.zeros(2 * used - 1, np.int64)
        parent = np.zeros(2 * used - 1, np.int64)
        for leaf in range(used):
            weight[leaf] = counts[order[leaf]]

        # Merge the two lightest nodes, again and again. `leaf` and `node` are the fronts of two queues that are sorted
        # by weight: the leaves, and the inner nodes.
        leaf = 0
        node = used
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

        # A leaf's depth is its codeword length. Parents come after their children, and the root is last.
        depth = np.zeros(2 * used - 1, np.int64)
        for child in range(2 * used - 3, -1, -1):
            depth[child] = depth[parent[child]] + 1
        if depth.max() <= MAX_CODEWORD_BITS:
            lengths = np.zeros(256, np.int64)
            for leaf in range(used):
                lengths[order[leaf]] = depth[leaf]
            return lengths
        counts = (counts + 1) // 2


def canonical(lengths: NDArray[np.int64]) -> tuple[NDArray[np.uint64], NDArray[np.uint32]]:
    """Build the canonical Huffman code for 256 codeword lengths, and return its encoding and decoding tables.

    The first maps a byte to `codeword << 8 | length`. The second maps the next 12 bits of a stream to
    `byte << 8 | length`. numba compiles this function too.
    """
    words = np.zeros(256, np.uint64)
    heads = np.zeros(1 << MAX_CODEWORD_BITS, np.uint32)

    # `at` is the first unassigned 12-bit pattern. A codeword owns all patterns that begin with it.
    at = 0
    for length in range(1, MAX_CODEWORD_BITS + 1):
        for byte in range(256):
            if lengths[byte] == length:
                spare_bits = MAX_CODEWORD_BITS - length
                words[byte] = at >> spare_bits << 8 | length
                heads[at : at + (1 << spare_bits)] = byte << 8 | length
                at += 1 << spare_bits
    return words, heads


class Pairs(NamedTuple):
    """Levels packed two to a byte, with their Huffman code, ready to be written.

    Attributes:
        quarters: The packed bytes, with the shape (4, pairs / 4).
        lengths: The codeword length of each of the 256 byte values.
        sizes: The encoded size of each quarter, in bytes.
    """

    quarters: NDArray[np.uint8]
    lengths: NDArray[np.int64]
    sizes: NDArray[np.int64]
    large: int
    """The number of levels that do not fit a nibble, and so go into part 4."""

    @property
    def nbytes(self) -> int:
        """The size of parts 1 to 3 of the stream, in bytes."""
        return HEADER + int(self.sizes.sum())


def max_huffman_bytes(m: int) -> int:
    """Return the maximum size in bytes of parts 1 to 3 of the stream for `m` levels."""
    # Each 32 levels take 16 codewords, and each of the 4 quarters may have a byte of padding.
    return HEADER + 4 + MAX_CODEWORD_BITS * 2 * -(-m // 32) if m else 0


def pairs_of(kernels: ModuleType, levels: NDArray[np.int16]) -> Pairs:
    """Pad the levels to a multiple of 32, pack them two to a byte, and compute the Huffman code of these bytes.

    `kernels` is the `codings` module of a backend.
    """
    padded = np.zeros(-(-levels.size // 32) * 32, np.int16)
    padded[: levels.size] = levels
    quarters = kernels.pairs_of(padded).reshape(4, -1)

    counts = np.array([kernels.count(quarter, 256) for quarter in quarters])
    total = counts.sum(axis=0)
    lengths = kernels.code_lengths(total)

    # By high and low nibble, row 15 and column 15 count the levels that do not fit.
    by_nibbles = total.reshape(16, 16)
    sizes = -(-counts @ lengths // 8)
    return Pairs(quarters, lengths, sizes, int(by_nibbles[15].sum() + by_nibbles[:, 15].sum()))


def write(kernels: ModuleType, pairs: Pairs) -> list[NDArray[np.uint8]]:
    """Return parts 1 to 3 of the stream as byte arrays: the codeword lengths, the quarters' sizes, and each quarter."""
    lengths = pairs.lengths.astype(np.uint8)
    (words, _) = kernels.canonical(pairs.lengths)
    parts = [lengths[::2] << 4 | lengths[1::2], pairs.sizes.astype("<u4").view(np.uint8)]
    return parts + [kernels.write(quarter, words)[0] for quarter in pairs.quarters]


def read(kernels: ModuleType, data: NDArray[np.uint8], m: int, s: int) -> tuple[NDArray[np.int16], NDArray[np.uint8]]:
    """Decode a Huffman stream, and return its `m` levels and the remaining bytes, which are part 4.

    Levels that do not fit a nibble are returned as 8. Raises BrokenCodeError if the code is incomplete, has a codeword
    for a level above `s`, or does not match the data.
    """
    if data.size < HEADER:
        raise BrokenCodeError(f"a Huffman header must have {HEADER} bytes, got {data.size}")

    # Unpack the 256 nibbles of part 1. The code is complete if its codewords cover all 12-bit patterns exactly once.
    lengths = (np.repeat(data[:128], 2) >> _SHIFTS & 15).astype(np.int64)
    if lengths.max() > MAX_CODEWORD_BITS or _SHARES[lengths].sum() != 1 << MAX_CODEWORD_BITS:
        raise BrokenCodeError("the codeword lengths do not form a complete code")
    if _LARGEST[lengths > 0].max() > s:
        raise BrokenCodeError(f"a level is above {s}")

    # `ends` has the offset of the first quarter, and then the end of each.
    ends = np.cumsum([HEADER, *data[128:HEADER].view("<u4").tolist()])
    if ends[-1] > data.size:
        raise BrokenCodeError("the declared lengths of the Huffman streams exceed the data")
    num_pairs = -(-m // 32) * 16
    pairs = kernels.read_pairs(data, ends, lengths, num_pairs)
    return kernels.levels_of(pairs)[:m], data[ends[-1] :]
