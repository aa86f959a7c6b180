"""The loops of the codings in numba, bit-identical to `reference/codings`. Imported on first use only.

An encoder shifts codewords into a 64-bit register, and writes its whole bytes. A decoder loads 8 bytes at once, and
looks up codewords in a table until those bits are used up. Its input is copied into a padded buffer, and the position
is checked before each load, so that no load reads outside the buffer. Parameters `data` and `out` of type int are
memory addresses.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.codings import Bytes, Code, Coding, Counts, Levels, Words, fixed_bits, words_of
from kvstore.compression.kernels.cpu.pointers import address_of, carray, jit, longs_at, uint32
from kvstore.compression.kernels.huffman import MAX_CODEWORD_BITS, MAX_NIBBLE_LEVEL, BrokenCodeError
from kvstore.compression.kernels.huffman import canonical as canonical_python
from kvstore.compression.kernels.huffman import code_lengths as code_lengths_python

canonical = jit(canonical_python)
code_lengths = jit(code_lengths_python)

_PAD = 16
"""The number of bytes after a buffer's last byte that the kernels may read or write."""
_SURE = 57
"""The number of valid bits that `_load` guarantees, wherever in a byte it starts."""


@jit
def _swapped(x: np.uint64) -> np.uint64:
    """Return `x` with its 8 bytes in reverse order, since streams are big-endian."""
    byte_mask = np.uint64(0x00FF00FF00FF00FF)
    pair_mask = np.uint64(0x0000FFFF0000FFFF)
    half = np.uint64(32)

    # Swap neighbouring bytes, then neighbouring pairs of bytes, then the two halves.
    x = ((x >> np.uint64(8)) & byte_mask) | ((x & byte_mask) << np.uint64(8))
    x = ((x >> np.uint64(16)) & pair_mask) | ((x & pair_mask) << np.uint64(16))
    return (x >> half) | (x << half)


@jit
def _load(data: int, place: int | np.int64) -> Any:
    """Return the 64 bits from bit `place` of the stream at the address `data`, the first as the highest.

    Up to 7 of the lowest bits may be zeros instead of data.
    """
    return _swapped(carray(longs_at(data + (place >> 3)), 1)[0]) << np.uint64(place & 7)


@jit
def _put(out: int, at: int, word: np.uint64, count: int | np.int64, code: np.uint64, length: np.uint64) -> Any:
    """Append the `length` bits (1 to 56) of `code` to the stream at the address `out`, and return the new state.

    The state is `(at, word, count)`: the index of the unfinished byte, and its `count` (< 8) bits, which are the lowest
    of `word`. Eight bytes from `at` on are overwritten.
    """
    word = (word << length) | code
    count += np.int64(length)
    carray(longs_at(out + at), 1)[0] = _swapped(word << np.uint64(64 - count))
    return at + (count >> 3), word, count & 7


@jit
def _count(symbols: NDArray[Any], counts: NDArray[np.int32]) -> None:
    """Add the occurrences of each symbol to `counts`, of shape (4, symbols), whose rows the caller must sum.

    With four counters per symbol, increments for equal neighbours do not wait for each other.
    """
    first, second, third, fourth = counts
    full = len(symbols) // 4 * 4
    for i in range(0, full, 4):
        first[symbols[i]] += 1
        second[symbols[i + 1]] += 1
        third[symbols[i + 2]] += 1
        fourth[symbols[i + 3]] += 1
    for i in range(full, len(symbols)):
        first[symbols[i]] += 1


@jit
def _pairs(twos: NDArray[np.uint32], pairs: NDArray[np.uint8]) -> None:
    """Pack each two int16 levels into one byte of `pairs`: the nibble z + 7, or 15 if |z| > 7, the first on top.

    Each word of `twos` holds two levels, the first in its lower half.
    """
    for i in range(len(pairs)):
        # Modulo 2^16, a level below -7 wraps to a large number, so one `min` handles both ends of the range.
        first = uint32(uint32(twos[i] + uint32(MAX_NIBBLE_LEVEL)) & uint32(0xFFFF))
        second = uint32(uint32(uint32(twos[i] >> uint32(16)) + uint32(MAX_NIBBLE_LEVEL)) & uint32(0xFFFF))
        pairs[i] = uint32(min(first, uint32(15)) << uint32(4)) | min(second, uint32(15))


@jit
def _levels(pairs: NDArray[np.uint8], twos: NDArray[np.uint32]) -> None:
    """Unpack each byte of `pairs` into two int16 levels (nibble - 7), and write them as one word of `twos`.

    The high nibble goes to the word's lower half.
    """
    for i in range(len(pairs)):
        pair = uint32(pairs[i])
        first = uint32(uint32(pair >> uint32(4)) - uint32(MAX_NIBBLE_LEVEL))
        second = uint32(uint32(pair & uint32(15)) - uint32(MAX_NIBBLE_LEVEL))
        twos[i] = uint32(uint32(first & uint32(0xFFFF)) | uint32(second << uint32(16)))


@jit
def _sparse(symbols: NDArray[Any], zero: int, largest: int, gaps: NDArray[Any], sent: NDArray[Any]) -> Any:
    """Write the symbols other than `zero` to `sent`, and the gaps before them to `gaps`. Return both counts.

    A gap of `largest` or more is split with the escape code `largest`. The result is (gaps written, symbols sent).
    """
    num_gaps = 0
    num_sent = 0
    last_sent = -1

    # To avoid an unpredictable branch, always write, but advance only if the symbol is sent.
    for i in range(len(symbols)):
        gap = i - last_sent - 1
        is_sent = symbols[i] != zero

        # This one condition is rarely true, whereas `is_sent` alone cannot be predicted.
        while gap * is_sent >= largest:
            gaps[num_gaps] = largest
            num_gaps = num_gaps + 1
            gap = gap - largest
        gaps[num_gaps] = gap
        sent[num_sent] = symbols[i]
        num_gaps = num_gaps + is_sent
        num_sent = num_sent + is_sent
        last_sent += (i - last_sent) * is_sent
    return num_gaps, num_sent


@jit
def _write(symbols: NDArray[Any], words: NDArray[np.uint64], at_once: int, out: int) -> Any:
    """Write the symbols' codewords from the table `words` to the address `out`, and return the number of bits.

    `at_once` (1, 2 or 4) codewords are joined for each store, and must fit into 56 bits together.
    """
    length_mask = np.uint64(255)
    eight = np.uint64(8)
    full = len(symbols) // 4 * 4
    at = 0
    word = np.uint64(0)
    count = np.int64(0)

    # A table entry is `codeword << 8 | length`.
    for i in range(0, full, 4):
        a = words[symbols[i]]
        b = words[symbols[i + 1]]
        c = words[symbols[i + 2]]
        d = words[symbols[i + 3]]

        # Join the codewords in pairs, each with its total length, and then both pairs if they fit.
        if at_once > 1:
            first = (a >> eight) << (b & length_mask) | b >> eight
            first_bits = (a & length_mask) + (b & length_mask)
            second = (c >> eight) << (d & length_mask) | d >> eight
            second_bits = (c & length_mask) + (d & length_mask)
            if at_once > 2:
                at, word, count = _put(out, at, word, count, first << second_bits | second, first_bits + second_bits)
            else:
                at, word, count = _put(out, at, word, count, first, first_bits)
                at, word, count = _put(out, at, word, count, second, second_bits)
        else:
            for entry in (a, b, c, d):
                at, word, count = _put(out, at, word, count, entry >> eight, entry & length_mask)

    # Write the up to three remaining symbols one by one.
    for i in range(full, len(symbols)):
        entry = words[symbols[i]]
        at, word, count = _put(out, at, word, count, entry >> eight, entry & length_mask)
    return 8 * at + count


@jit
def _read(
    data: int,
    bits: int,
    head: int,
    heads: NDArray[np.uint32],
    starts: NDArray[np.uint64],
    order: NDArray[np.uint32],
    s: int,
    levels: NDArray[np.int16],
) -> Any:
    """Decode codewords from the address `data` into `levels`, and return whether they took exactly `bits` bits.

    An invalid codeword also gives False. `head`, `heads`, `starts` and `order` are the tables of `_lookup`.
    """
    place = np.int64(0)
    i = 0
    m = len(levels)
    head_shift = np.uint64(64 - head)

    while i < m:
        if place > bits:
            return False
        word = _load(data, place)
        stop = min(m, i + _SURE // head)
        entry = heads[word >> head_shift]
        if entry == 0:  # It is longer than `head` bits, or invalid: search all codewords.
            at = np.searchsorted(starts, word, side="right") - 1
            entry = order[at]
            if at < 0 or (word ^ starts[at]) >> np.uint64(64 - (entry & uint32(255))):
                return False
            stop = i + 1

        # Decode as many short codewords as this load is sure to contain.
        while i < stop and entry != 0:
            used = np.int64(entry & uint32(255))
            levels[i] = np.int64(entry >> uint32(8)) - s
            place += used
            word <<= np.uint64(used)
            entry = heads[word >> head_shift]
            i += 1
    return place == bits


@jit
def _four(data: int, place: int | np.int64, heads: NDArray[np.uint32]) -> Any:
    """Decode four Huffman codewords from bit `place`. Return the next position, and their bytes as one uint32."""
    length_mask = np.uint32(255)
    head_shift = np.uint64(64 - MAX_CODEWORD_BITS)
    decoded = uint32(0)
    word = _load(data, place)
    for i in range(4):
        entry = heads[word >> head_shift]
        word <<= np.uint64(entry & length_mask)
        place += np.int64(entry & length_mask)
        decoded = uint32(decoded | uint32(uint32(entry >> uint32(8)) << uint32(8 * i)))
    return place, decoded


@jit
def _read_pairs(data: int, ends: NDArray[np.int64], heads: NDArray[np.uint32], fours: NDArray[np.uint32]) -> Any:
    """Decode the four quarters of a `huffman` stream into the rows of `fours`, and return whether they are valid.

    Quarter i must fill exactly the bytes from `ends[i]` to `ends[i + 1]`. The quarters are interleaved, so that the CPU
    can overlap their lookups.
    """
    p0 = 8 * ends[0]
    p1 = 8 * ends[1]
    p2 = 8 * ends[2]
    p3 = 8 * ends[3]
    last = 8 * ends[4]

    for i in range(fours.shape[1]):
        if max(max(p0, p1), max(p2, p3)) > last:
            return False
        p0, fours[0, i] = _four(data, p0, heads)
        p1, fours[1, i] = _four(data, p1, heads)
        p2, fours[2, i] = _four(data, p2, heads)
        p3, fours[3, i] = _four(data, p3, heads)

    # Each position, rounded up to whole bytes, must be the end of its quarter.
    return (
        (p0 + 7) >> 3 == ends[1] and (p1 + 7) >> 3 == ends[2] and (p2 + 7) >> 3 == ends[3] and (p3 + 7) >> 3 == ends[4]
    )


def count(symbols: NDArray[Any], size: int) -> Counts:
    """Return how often each symbol 0 .. size - 1 occurs, as int64."""
    counts = np.zeros((4, size), np.int32)
    _count(symbols, counts)
    total: Counts = counts.sum(axis=0, dtype=np.int64)
    return total


def pairs_of(levels: Levels) -> Bytes:
    """Pack an even number of int16 levels two to a byte, as the nibbles of the `huffman` coding."""
    pairs = np.empty(levels.size // 2, np.uint8)
    _pairs(levels.view(np.uint32), pairs)
    return pairs


def levels_of(pairs: Bytes) -> Levels:
    """Unpack the bytes of `pairs_of` into int16 levels. Levels that did not fit a nibble become 8."""
    levels = np.empty(2 * pairs.size, np.int16)
    _levels(pairs, levels.view(np.uint32))
    return levels


def sparse(symbols: NDArray[np.uint16], zero: int, largest: int) -> tuple[NDArray[np.uint16], NDArray[np.uint16]]:
    """Return the gaps between the symbols other than `zero`, with the escape code `largest`, and these symbols.

    A gap is the number of `zero` symbols before a sent one. Each `largest` of them become an entry of their own, and
    trailing ones are dropped.
    """
    gaps = np.empty(symbols.size + symbols.size // largest + 1, np.uint16)
    sent = np.empty_like(symbols)
    size, count = _sparse(symbols, zero, largest, gaps, sent)
    return gaps[:size], sent[:count]


def write(symbols: NDArray[Any], words: Words) -> tuple[Bytes, int]:
    """Return the symbols' codewords from the table `words` as bytes, and their exact number of bits."""
    longest = int((words & np.uint64(255)).max())
    out = np.empty(symbols.size * longest // 8 + _PAD, np.uint8)

    # A store takes up to 56 bits: four codewords of 14 bits, or two of 28.
    bits = int(_write(symbols, words, 4 if longest <= 14 else 2 if longest <= 28 else 1, address_of(out)))
    return out[: -(-bits // 8)].copy(), bits


@lru_cache(maxsize=64)
def _lookup(coding: Code, s: int) -> tuple[int, NDArray[np.uint32], NDArray[np.uint64], NDArray[np.uint32]]:
    """Return the cached decoding tables `head, heads, starts, order` of a coding. An entry is `symbol << 8 | length`.

    `heads` maps the next `head` bits to an entry, or to 0 if the codeword is longer or invalid. For those cases
    `starts` has all codewords, left-aligned in 64 bits and sorted, and `order` has their entries.
    """
    words = words_of(coding, s)
    symbols = np.flatnonzero(words)
    lengths = words[symbols] & np.uint64(255)
    starts = (words[symbols] >> np.uint64(8)) << (np.uint64(64) - lengths)
    order = np.argsort(starts)
    starts = starts[order]
    entries = (symbols.astype(np.uint64) << np.uint64(8) | lengths)[order]

    # For each pattern of `head` bits, find the last codeword at or below it, and check that it is a prefix.
    head = fixed_bits(s) if coding == Coding.FIXED else MAX_CODEWORD_BITS
    patterns = np.arange(1 << head, dtype=np.uint64) << np.uint64(64 - head)
    nearest = np.maximum(np.searchsorted(starts, patterns, side="right") - 1, 0)
    size = entries[nearest] & np.uint64(255)
    is_prefix = (size <= head) & ((starts[nearest] ^ patterns) >> (np.uint64(64) - size) == 0)
    return head, np.where(is_prefix, entries[nearest], 0).astype(np.uint32), starts, entries.astype(np.uint32)


def read(coding: Code, data: Bytes, bits: int, s: int, levels: Levels) -> None:
    """Decode a stream with one codeword per level into `levels`.

    Raises BrokenCodeError unless the `bits` bits of `data` are exactly `len(levels)` valid codewords.
    """
    padded = _padded(data)
    _check(_read(address_of(padded), bits, *_lookup(coding, s), s, levels))


def read_pairs(data: Bytes, ends: Counts, lengths: Counts, count: int) -> Bytes:
    """Decode and return `count` Huffman-coded bytes. Quarter i of them is in `data[ends[i] : ends[i + 1]]`.

    `lengths` has each byte's codeword length. Raises BrokenCodeError if a quarter does not fill its range.
    """
    pairs = np.empty(count, np.uint8)
    padded = _padded(data)
    _check(_read_pairs(address_of(padded), ends, canonical(lengths)[1], pairs.view(np.uint32).reshape(4, -1)))
    return pairs


def _padded(data: Bytes) -> Bytes:
    """Return a copy of `data` followed by `_PAD` uninitialized bytes, so that 8-byte loads stay in bounds."""
    padded = np.empty(data.size + _PAD, np.uint8)
    padded[: data.size] = data
    return padded


def _check(full: bool) -> None:
    """Raise BrokenCodeError unless `full`, a decoding kernel's report that the stream was valid and fully read."""
    if not full:
        raise BrokenCodeError("the number of bits does not match the number of levels")
