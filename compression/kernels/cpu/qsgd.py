"""The QSGD operator in numba: same bits as `reference/qsgd`. Imported on first use only.

A bucket has `d` elements and the norm `nu`. Each element becomes a level from `-s` to `s`, rounded up or down at
random; `key` and `chunk` seed the random numbers. Buckets of norm 0 have no levels.

After a bucket's norm is known, it is worked through in blocks of 512 elements. A block's random numbers are drawn into
a buffer that stays in the L1 cache, and one loop without branches makes its levels.
"""

from __future__ import annotations

import numpy as np

from kvstore.compression.kernels.codings import Levels
from kvstore.compression.kernels.cpu.dense import max_bits, sum_lanes, sums_of_squares
from kvstore.compression.kernels.cpu.philox import GROUP, fill_dither
from kvstore.compression.kernels.cpu.pointers import AHEAD, float32, jit, prefetch, read, uint8, uint32, write
from kvstore.compression.kernels.reference.dense import LANES
from kvstore.compression.kernels.reference.twobit import Bytes, Floats
from kvstore.validation import FLOAT32_MAX

_BLOCK = 512
"""The number of elements that are processed at once, in scratch memory that stays in the L1 cache."""


@jit
def _quantise(
    x: Floats, d: int, s: int, l2: bool, key: np.uint64, chunk: np.uint32, norms: Floats, levels: Levels
) -> int:
    """Write each bucket's norm to `norms`, and its randomly rounded levels to `levels`. Return the number of levels.

    The norm is the L2 norm with `l2`, and otherwise the largest magnitude. Buckets of norm 0 get no levels.
    """
    bit_norms = norms.view(np.uint32)
    bit_x = x.view(np.uint32)
    key_low = uint32(key)
    key_high = uint32(key >> np.uint64(32))
    words = np.empty(_BLOCK // 2 + GROUP, np.uint32)
    random_numbers = words.view(np.uint16)
    lanes = np.empty(LANES)
    max_level = float32(s)
    dither_range = float32(65536)
    written = 0

    for bucket in range(len(norms)):
        first = bucket * d
        stop = min(bucket * d + d, len(x))
        if l2:
            sums_of_squares(x[first:stop], lanes)
            norms[bucket] = min(np.sqrt(sum_lanes(lanes)), FLOAT32_MAX)
        else:
            bit_norms[bucket] = max_bits(bit_x[first:stop])
        nu = norms[bucket]
        if nu == float32(0):
            continue

        for start in range(first, stop, _BLOCK):
            size = min(_BLOCK, stop - start)
            # Random numbers come in groups of eight, and a block may begin inside a group.
            skip = start & 7
            fill_dither(words, key_low, key_high, chunk, start >> 3, (size + skip + 7) >> 3)
            block = x[start : start + size]
            dither = random_numbers[skip : skip + size]
            target = levels[written : written + size]

            # Round up with the probability of the fractional part, by comparing it with a random 16-bit number.
            for i in range(size):
                scaled = min(abs(block[i]) / nu * max_level, max_level)
                below = np.int32(scaled)
                rounds_up = float32(dither[i]) < (scaled - float32(below)) * dither_range
                level = np.int32(below + np.int32(rounds_up))
                target[i] = -level if block[i] < float32(0) else level
            written += size
    return written


@jit
def _dequantise(levels: Levels, norms: Floats, d: int, s: int, out: Floats, add: bool) -> None:
    """Write `norm * level / s` of each element to `out`, or add it with `add`. Buckets of norm 0 decode to zeros."""
    max_level = float32(s)
    at = 0
    for bucket in range(len(norms)):
        target = out[bucket * d : bucket * d + d]
        nu = norms[bucket]
        if nu == float32(0):
            if not add:
                target[:] = float32(0)
            continue

        for line in range(0, min(d, _BLOCK), 16):
            prefetch(out, bucket * d + d + line)
        values = levels[at : at + len(target)]
        at += len(target)
        if add:
            for i in range(len(target)):
                target[i] += nu * (float32(values[i]) / max_level)
        else:
            for i in range(len(target)):
                target[i] = nu * (float32(values[i]) / max_level)


@jit
def _decode_fixed(data: Bytes, norms: Floats, d: int, bits: int, out: Floats, add: bool) -> None:
    """Decode sign-and-magnitude codes of 4 or 8 bits as `norm * level / s`, and write or add them to `out`.

    s is the largest magnitude of that width. Buckets of norm 0 have no codes, and decode to zeros.
    """
    # Compute level / s without a division, by splitting 1 / s into `coarse` + `rest`. The 16 bits of `coarse` times the
    # 7 bits of a level are exact, so the sum is rounded once.
    s = (1 << (bits - 1)) - 1
    scale = 1 << (18 if bits == 4 else 22)
    near = np.float64((2 * scale + s) // (2 * s)) / np.float64(scale)
    coarse = float32(near)
    rest = float32(1 / np.float64(s) - near)

    fours = np.empty(_BLOCK // 4, np.uint32)
    codes = fours.view(np.uint8)
    at = 0
    for bucket in range(len(norms)):
        first = bucket * d
        stop = min(bucket * d + d, len(out))
        nu = norms[bucket]
        if nu == float32(0):
            if not add:
                out[first:stop] = float32(0)
            continue
        for start in range(first, stop, _BLOCK):
            size = min(_BLOCK, stop - start)
            target = out[start : start + size]
            for line in range(start + AHEAD, start + size + AHEAD, 16):
                prefetch(out, line)

            # Unpack each code to the byte level + 128, because the compiler vectorises bytes to floats.
            if bits == 4:
                packed = data[at // 2 : at // 2 + (size + 1) // 2]
                for j in range(len(packed)):
                    high = uint32(packed[j] >> 4)
                    low = uint32(packed[j] & 15)

                    # A code is a sign bit and a magnitude, so from 8 on it is the level 8 - code.
                    codes[2 * j] = uint8(uint32(128) + high if high < uint32(8) else uint32(136) - high)
                    codes[2 * j + 1] = uint8(uint32(128) + low if low < uint32(8) else uint32(136) - low)
            else:
                byte_codes = data[at : at + size]
                for i in range(size):
                    code = uint32(byte_codes[i])
                    codes[i] = uint8(uint32(128) + code if code < uint32(128) else uint32(256) - code)

            if add:
                for i in range(size):
                    level = float32(codes[i]) - float32(128)
                    target[i] += nu * (level * coarse + level * rest)
            else:
                for i in range(size):
                    level = float32(codes[i]) - float32(128)
                    target[i] = nu * (level * coarse + level * rest)
            at += size


def quantise(x: Floats, d: int, s: int, l2: bool, key: int, chunk: int) -> tuple[Floats, Levels]:
    """Round each element of `x` at random to a level from -s to s of its bucket's norm. Return norms and levels.

    Buckets have `d` elements, and their float32 norm is the L2 norm with `l2`, or else the largest magnitude. The int16
    levels omit buckets of norm 0. `key` and `chunk` select the Philox stream.
    """
    norms = np.empty(-(-x.size // d), np.float32)
    levels = np.empty(x.size, np.int16)
    d = min(d, max(x.size, 1))
    num_levels = _quantise(read(x, np.float32, x.size), d, s, l2, np.uint64(key), np.uint32(chunk), norms, levels)
    return norms, levels[:num_levels]


def dequantise(levels: Levels, norms: Floats, d: int, s: int, out: Floats, add: bool) -> None:
    """Write `norm * level / s` for buckets of `d` elements to the float32 array `out`, or add it with `add`.

    Buckets of norm 0 have no levels, and decode to zeros.
    """
    _dequantise(levels, norms, d, s, write(out, np.float32, out.size), add)


def decode_fixed(data: Bytes, norms: Floats, d: int, bits: int, out: Floats, add: bool) -> None:
    """Dequantise the fixed coding of 4 or 8 `bits` directly into the float32 array `out`, or add to it with `add`.

    Every bit pattern must be a level, and with 4 bits the bucket size `d` must be even.
    """
    _decode_fixed(read(data, np.uint8, data.size), norms, d, bits, write(out, np.float32, out.size), add)
