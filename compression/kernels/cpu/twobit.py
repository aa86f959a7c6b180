"""The 2-bit kernels in numba, bit-identical to `reference/twobit`. Imported on first use only.

Each block takes two loops. One, without branches, works on one code per byte, in a buffer that stays in the L1 cache.
The other packs or unpacks four codes at a time. Beware: numba's own cache check misses changes to functions in other
files (see `pointers.Cache`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.pointers import (
    AHEAD,
    bytes_at,
    carray,
    float32,
    jit,
    prefetch,
    read,
    uint8,
    uint32,
    write,
)
from kvstore.compression.kernels.reference.twobit import Bytes, Floats, packed_size

_BLOCK = 512
"""The number of elements that are processed at once. The scratch buffer of codes has as many bytes."""


@jit
def _quantise2(gradient: Floats, residual: Floats, threshold: float, cutoff: float, out: Bytes) -> None:
    """Add `gradient` to `residual`, write the packed 2-bit codes to `out`, and subtract the sent values.

    Its code is 0b11 for plus, 0b10 for minus and 0 otherwise. A byte holds four codes, the first in its top bits.

    An element sends plus or minus `threshold` if its magnitude is at least `cutoff`.
    """
    # Convert here, because NumPy's scalars are slow to create and to pass.
    t = float32(threshold)
    least = float32(cutoff)
    n = len(gradient)
    codes = np.empty(_BLOCK, np.uint8)
    words = codes.view(np.uint32)

    for base in range(0, n, _BLOCK):
        size = min(_BLOCK, n - base)
        g = gradient[base : base + size]
        r = residual[base : base + size]

        # The packed codes fill whole 4-byte words, of 16 codes each.
        packed = out[base // 4 : (base + size + 15) // 16 * 4]
        if size < _BLOCK:
            codes[:] = 0
        for line in range(base + AHEAD, base + size + AHEAD, 16):
            prefetch(gradient, line)
            prefetch(residual, line)

        # The code is 0b11 for +t, 0b10 for -t, and 0 otherwise.
        for i in range(size):
            v = r[i] + g[i]
            up = v >= least
            down = v <= -least
            codes[i] = uint8(up) + (uint8(up | down) << uint8(1))
            lowered = v - t if up else v
            r[i] = v + t if down else lowered

        for j in range(len(packed)):
            # The multiplication gathers four codes, one from each byte, in the top byte, the first in its top two bits.
            packed[j] = uint8(uint32(words[j] * uint32(0x40100401)) >> uint32(24))


@jit
def _best_threshold(x: Floats) -> float:
    """Return the power of two t for which rounding `x` to -t, 0 or t leaves the least error, or 0 if none helps.

    The error is the squared error, computed from a histogram of the exponents. On ties, the smaller threshold wins.
    """
    # Count and sum the magnitudes by their float32 exponent.
    bits = x.view(np.uint32)
    counts = np.zeros(256, np.int64)
    sums = np.zeros(256, np.float64)
    for i in range(len(x)):
        exponent = uint32(bits[i] >> uint32(23)) & uint32(255)
        counts[exponent] += 1
        sums[exponent] += abs(x[i])

    # Try the thresholds from the largest down. `count` and `total` cover the magnitudes >= threshold / 2, and `gain` is
    # the squared error that sending them removes.
    best = 0.0
    best_gain = 0.0
    count = counts[255]
    total = sums[255]
    count = count + counts[254]
    total = total + sums[254]
    threshold = 2.0**127
    for exponent in range(253, 0, -1):
        count = count + counts[exponent]
        total = total + sums[exponent]
        gain = threshold * (2 * total - threshold * count)
        if gain > 0 and gain >= best_gain:
            best = threshold
            best_gain = gain
        threshold /= 2
    return best


@jit
def spread(byte: np.uint8) -> Any:
    """Unpack a byte's four codes into the four bytes of a word, as value + 1: 10 gives 0, 11 gives 2, others 1.

    The words of several payloads can then be added, without a carry between their bytes.
    """
    # Move each two-bit code into a byte of its own, the first into the lowest.
    x = uint32(byte)
    y = uint32(
        uint32(x >> uint32(6))
        | uint32(uint32(x << uint32(4)) & uint32(0x300))
        | uint32(uint32(x << uint32(14)) & uint32(0x30000))
        | uint32(uint32(x << uint32(24)) & uint32(0x3000000))
    )

    # In each byte, compute 1 - (high bit) + 2 * (high bit and low bit).
    high = uint32(uint32(y >> uint32(1)) & uint32(0x01010101))
    low = uint32(y & high)
    return uint32(uint32(uint32(0x01010101) - high) + uint32(low << uint32(1)))


@jit
def _decode2(data: NDArray[np.int64], threshold: float, out: Floats, add: bool) -> None:
    """Write `threshold` times the sum of the 2-bit payloads to `out`, or add it with `add`.

    `data` has the addresses of 1 to `MAX_SUMMED_PAYLOADS` payloads.
    """
    t = float32(threshold)
    zero = float32(len(data))  # Each payload adds its value + 1, so this count means 0.
    words = np.empty(_BLOCK // 4, np.uint32)
    counts = words.view(np.uint8)

    for base in range(0, len(out), _BLOCK):
        target = out[base : base + _BLOCK]
        size = len(target)
        for line in range(base + AHEAD, base + size + AHEAD, 16):
            prefetch(out, line)

        # Sum the payloads as integers, with a counter of one byte per element.
        block = carray(bytes_at(data[0] + base // 4), (size + 3) // 4)
        for j in range(len(block)):
            words[j] = spread(block[j])
        for sender in range(1, len(data)):
            block = carray(bytes_at(data[sender] + base // 4), (size + 3) // 4)
            for j in range(len(block)):
                words[j] = uint32(words[j] + spread(block[j]))

        if add:
            for i in range(size):
                target[i] += (float32(counts[i]) - zero) * t
        else:
            for i in range(size):
                target[i] = (float32(counts[i]) - zero) * t


@jit
def _address(payload: Bytes) -> int:
    """Return the address of an array's first element, in a fifth of the time that `address_of` takes."""
    return np.int64(payload.ctypes.data)  # type: ignore[return-value]


def quantise2(gradient: Floats, residual: Floats, threshold: float, least: float, out: Bytes) -> None:
    """Quantise `gradient + residual` to 2-bit codes in `out`, and leave the remainder in `residual`.

    An element sends plus or minus `threshold` if its magnitude is at least `least`. The inputs are flat float32 arrays,
    and `out` has `packed_size` bytes.
    """
    n = gradient.size
    gradient = read(gradient, np.float32, n)
    residual = write(residual, np.float32, n)
    _quantise2(gradient, residual, float(threshold), float(least), write(out, np.uint8, packed_size(n)))


def best_threshold(values: Floats) -> float:
    """Return the power of two t for which rounding to -t, 0 or t leaves the least error, or 0 if nothing is sent."""
    return float(_best_threshold(read(values, np.float32, values.size)))


def decode2(data: Sequence[Bytes], threshold: float, out: Floats, add: bool) -> None:
    """Write `threshold` times the sum of 1 to 127 two-bit payloads to the float32 `out`, or add it with `add`."""
    n = out.size
    packed = [read(payload, np.uint8, packed_size(n)) for payload in data]  # This keeps the addresses valid.
    addresses = np.array(list(map(_address, packed)), np.int64)
    _decode2(addresses, float(threshold), write(out, np.float32, n), add)
