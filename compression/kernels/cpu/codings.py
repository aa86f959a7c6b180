"""The loops of the codings in numba: same names and same bits as `reference/codings`. Imported on first use only.

Codewords are shifted into a 64-bit register, of which whole bytes are written. A decoder loads 8 bytes at once, and
looks up codewords in a table until those bits are used up. Its input is copied into a padded buffer, and the position
is checked before each load, so that no load reads outside the buffer. `data` and `out` of type int are addresses.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.codings import Bytes, Code, Coding, Counts, Levels, Words, fixed_bits, words_of
from kvstore.compression.kernels.cpu.pointers import address_of, carray, jit, longs_at, uint32
from kvstore.compression.kernels.huffman import MOST_LENGTH, MOST_SIZE, BrokenCodeError
from kvstore.compression.kernels.huffman import canonical as canonical_python
from kvstore.compression.kernels.huffman import code_lengths as code_lengths_python

canonical = jit(canonical_python)
code_lengths = jit(code_lengths_python)

_PAD = 16  # bytes that may be read or written behind the last
_SURE = 57  # a load yields at least this many valid bits, wherever in a byte it starts


@jit
def _swapped(x: np.uint64) -> np.uint64:
    """The 8 bytes in reverse order."""
    a = np.uint64(0x00FF00FF00FF00FF)
    b = np.uint64(0x0000FFFF0000FFFF)
    c = np.uint64(32)
    x = ((x >> np.uint64(8)) & a) | ((x & a) << np.uint64(8))
    x = ((x >> np.uint64(16)) & b) | ((x & b) << np.uint64(16))
    return (x >> c) | (x << c)


@jit
def _load(data: int, place: int | np.int64) -> Any:
    """64 bits from bit `place` on, the first being the highest; the last 7 may be missing."""
    return _swapped(carray(longs_at(data + (place >> 3)), 1)[0]) << np.uint64(place & 7)


@jit
def _put(out: int, at: int, word: np.uint64, count: int | np.int64, code: np.uint64, length: np.uint64) -> Any:
    """Append `length` (1 to 56) bits at byte `at`. The low `count` (< 8) bits of `word` are its unfinished byte."""
    word = (word << length) | code
    count += np.int64(length)
    carray(longs_at(out + at), 1)[0] = _swapped(word << np.uint64(64 - count))
    return at + (count >> 3), word, count & 7


@jit
def _count(symbols: NDArray[Any], counts: NDArray[np.int32]) -> None:
    """Count the symbols. Each has four counters, so that equal neighbours do not wait for each other."""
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
    """Pack levels into nibbles. Each word of `twos` holds two levels, the first in its lower half."""
    for i in range(len(pairs)):
        first = uint32(uint32(twos[i] + uint32(MOST_SIZE)) & uint32(0xFFFF))
        second = uint32(uint32(uint32(twos[i] >> uint32(16)) + uint32(MOST_SIZE)) & uint32(0xFFFF))
        pairs[i] = uint32(min(first, uint32(15)) << uint32(4)) | min(second, uint32(15))


@jit
def _levels(pairs: NDArray[np.uint8], twos: NDArray[np.uint32]) -> None:
    for i in range(len(pairs)):
        pair = uint32(pairs[i])
        first = uint32(uint32(pair >> uint32(4)) - uint32(MOST_SIZE))
        second = uint32(uint32(pair & uint32(15)) - uint32(MOST_SIZE))
        twos[i] = uint32(uint32(first & uint32(0xFFFF)) | uint32(second << uint32(16)))


@jit
def _sparse(symbols: NDArray[Any], zero: int, largest: int, gaps: NDArray[Any], sent: NDArray[Any]) -> Any:
    size = 0
    count = 0
    last = -1
    for i in range(len(symbols)):  # to avoid a branch, always write, but advance only if the symbol is sent
        gap = i - last - 1
        is_sent = symbols[i] != zero
        while gap * is_sent >= largest:  # one condition that is rarely true; `is_sent` alone cannot be predicted
            gaps[size] = largest
            size = size + 1
            gap = gap - largest
        gaps[size] = gap
        sent[count] = symbols[i]
        size = size + is_sent
        count = count + is_sent
        last += (i - last) * is_sent
    return size, count


@jit
def _write(symbols: NDArray[Any], words: NDArray[np.uint64], at_once: int, out: int) -> Any:
    """Write the codewords and return the number of bits. `at_once` (1, 2 or 4) of them must fit into 56 bits."""
    low = np.uint64(255)
    eight = np.uint64(8)
    full = len(symbols) // 4 * 4
    at = 0
    word = np.uint64(0)
    count = np.int64(0)
    for i in range(0, full, 4):
        a = words[symbols[i]]
        b = words[symbols[i + 1]]
        c = words[symbols[i + 2]]
        d = words[symbols[i + 3]]
        if at_once > 1:
            first = (a >> eight) << (b & low) | b >> eight
            m = (a & low) + (b & low)
            second = (c >> eight) << (d & low) | d >> eight
            n = (c & low) + (d & low)
            if at_once > 2:
                at, word, count = _put(out, at, word, count, first << n | second, m + n)
            else:
                at, word, count = _put(out, at, word, count, first, m)
                at, word, count = _put(out, at, word, count, second, n)
        else:
            for entry in (a, b, c, d):
                at, word, count = _put(out, at, word, count, entry >> eight, entry & low)
    for i in range(full, len(symbols)):
        entry = words[symbols[i]]
        at, word, count = _put(out, at, word, count, entry >> eight, entry & low)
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
    """Fill in the levels, and return whether they took exactly `bits` bits. The tables are those of `_lookup`."""
    place = np.int64(0)
    i = 0
    m = len(levels)
    rest = np.uint64(64 - head)
    while i < m:
        if place > bits:
            return False
        word = _load(data, place)
        stop = min(m, i + _SURE // head)
        entry = heads[word >> rest]
        if entry == 0:  # longer than `head` bits, or invalid: search all codewords
            at = np.searchsorted(starts, word, side="right") - 1
            entry = order[at]
            if at < 0 or (word ^ starts[at]) >> np.uint64(64 - (entry & uint32(255))):
                return False
            stop = i + 1
        while i < stop and entry != 0:
            used = np.int64(entry & uint32(255))
            levels[i] = np.int64(entry >> uint32(8)) - s
            place += used
            word <<= np.uint64(used)
            entry = heads[word >> rest]
            i += 1
    return place == bits


@jit
def _four(data: int, place: int | np.int64, heads: NDArray[np.uint32]) -> Any:
    """Read four codewords, and return the position behind them and their four bytes."""
    low = np.uint32(255)
    top = np.uint64(64 - MOST_LENGTH)
    found = uint32(0)
    word = _load(data, place)
    for i in range(4):
        entry = heads[word >> top]
        word <<= np.uint64(entry & low)
        place += np.int64(entry & low)
        found = uint32(found | uint32(uint32(entry >> uint32(8)) << uint32(8 * i)))
    return place, found


@jit
def _read_pairs(data: int, ends: NDArray[np.int64], heads: NDArray[np.uint32], fours: NDArray[np.uint32]) -> Any:
    """Read the four quarters of a `huffman` stream into the rows of `fours`, interleaved for the CPU to overlap."""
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
    return (
        (p0 + 7) >> 3 == ends[1] and (p1 + 7) >> 3 == ends[2] and (p2 + 7) >> 3 == ends[3] and (p3 + 7) >> 3 == ends[4]
    )


def count(symbols: NDArray[Any], size: int) -> Counts:
    counts = np.zeros((4, size), np.int32)
    _count(symbols, counts)
    total: Counts = counts.sum(axis=0, dtype=np.int64)
    return total


def pairs_of(levels: Levels) -> Bytes:
    pairs = np.empty(levels.size // 2, np.uint8)
    _pairs(levels.view(np.uint32), pairs)
    return pairs


def levels_of(pairs: Bytes) -> Levels:
    levels = np.empty(2 * pairs.size, np.int16)
    _levels(pairs, levels.view(np.uint32))
    return levels


def sparse(symbols: NDArray[np.uint16], zero: int, largest: int) -> tuple[NDArray[np.uint16], NDArray[np.uint16]]:
    gaps = np.empty(symbols.size + symbols.size // largest + 1, np.uint16)
    sent = np.empty_like(symbols)
    size, count = _sparse(symbols, zero, largest, gaps, sent)
    return gaps[:size], sent[:count]


def write(symbols: NDArray[Any], words: Words) -> tuple[Bytes, int]:
    longest = int((words & np.uint64(255)).max())
    out = np.empty(symbols.size * longest // 8 + _PAD, np.uint8)
    bits = int(_write(symbols, words, 4 if longest <= 14 else 2 if longest <= 28 else 1, address_of(out)))
    return out[: -(-bits // 8)].copy(), bits


@lru_cache(maxsize=64)
def _lookup(coding: Code, s: int) -> tuple[int, NDArray[np.uint32], NDArray[np.uint64], NDArray[np.uint32]]:
    """Return the decoding tables `head, heads, starts, order`. An entry is symbol << 8 | length.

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
    head = fixed_bits(s) if coding == Coding.FIXED else MOST_LENGTH
    nexts = np.arange(1 << head, dtype=np.uint64) << np.uint64(64 - head)
    found = np.maximum(np.searchsorted(starts, nexts, side="right") - 1, 0)
    size = entries[found] & np.uint64(255)
    known = (size <= head) & ((starts[found] ^ nexts) >> (np.uint64(64) - size) == 0)
    return head, np.where(known, entries[found], 0).astype(np.uint32), starts, entries.astype(np.uint32)


def read(coding: Code, data: Bytes, bits: int, s: int, levels: Levels) -> None:
    padded = _padded(data)
    _check(_read(address_of(padded), bits, *_lookup(coding, s), s, levels))


def read_pairs(data: Bytes, ends: Counts, lengths: Counts, count: int) -> Bytes:
    pairs = np.empty(count, np.uint8)
    padded = _padded(data)
    _check(_read_pairs(address_of(padded), ends, canonical(lengths)[1], pairs.view(np.uint32).reshape(4, -1)))
    return pairs


def _padded(data: Bytes) -> Bytes:
    padded = np.empty(data.size + _PAD, np.uint8)
    padded[: data.size] = data
    return padded


def _check(full: bool) -> None:
    if not full:
        raise BrokenCodeError("the number of bits does not match the number of levels")
