"""The numba kernels for small floats, scaled blocks and one-bit codes. They are bit-identical to `reference/dense`.

Arrays are 1-d and contiguous, and values are float32. A block or bucket is a run of elements that share a scale; the
last one may be shorter.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.pointers import AHEAD, float32, jit, prefetch, read, uint8, uint32, uint64, write
from kvstore.compression.kernels.cpu.vectors import LANES as LANES_OF_VECTOR
from kvstore.compression.kernels.cpu.vectors import Memory, Scalar, routine
from kvstore.compression.kernels.reference.dense import LANES, LARGEST, SHRINK, SMALLEST, FloatFormat, blocks_of
from kvstore.compression.kernels.reference.twobit import Bytes, Floats, Words

_PIECE = 512
"""The number of elements that are processed at once, in scratch memory that stays in the L1 cache."""
_SHRINK = np.float32(SHRINK)
_GROW = np.float32(1 / SHRINK)

type Kind = tuple[int, int, int, int]
"""The fields of a `FloatFormat` as a plain tuple: bytes, mantissa bits, exponent bias, and largest finite code."""


@jit
def max_bits(bits: Words) -> Any:
    """Return the bit pattern of the largest magnitude among float32 values given as uint32. NaN is the largest."""
    # Compare as integers, because float comparisons with NaN would keep the loop from being vectorised.
    largest = uint32(0)
    for base in range(0, len(bits), _PIECE):
        block = bits[base : base + _PIECE]
        for line in range(base + 2 * AHEAD, base + len(block) + 2 * AHEAD, 16):
            prefetch(bits, line)
        for i in range(len(block)):
            largest = max(largest, uint32(block[i] & uint32(0x7FFFFFFF)))
    return largest


@jit
def _max_abs(x: Floats) -> Any:
    """Return the largest |x| as float32, or NaN if any element is NaN."""
    return np.uint32(max_bits(x.view(np.uint32))).view(np.float32)


@jit
def _block_scales(words: Words, block: int, top: np.float32, out: Floats) -> None:
    """Write each block's largest magnitude divided by `top` to `out`. `words` is the float32 input as uint32.

    A scale is lowered to the next float if `scale * top` would overflow. A subnormal scale becomes 0.
    """
    scratch = np.empty(1, np.float32)
    bits = scratch.view(np.uint32)
    for b in range(len(out)):
        bits[0] = max_bits(words[b * block : (b + 1) * block])
        scratch[0] = scratch[0] / top
        # The division may have rounded up, so that scale * top overflows; the next smaller float does not.
        if scratch[0] * top > LARGEST:
            bits[0] = uint32(bits[0] - uint32(1))
        out[b] = scratch[0] if scratch[0] >= SMALLEST else float32(0)


@jit
def _round_floats(
    values: Floats, scale: np.float32, kind: Kind, scaled: Floats, shifted: Floats, codes: NDArray[Any]
) -> None:
    """Write `values / scale` to `codes` in the small float format `kind`, rounded to nearest even and clamped.

    `scaled` and `shifted` are scratch arrays of `_PIECE` elements, which is the maximum length of `values`. Normal
    results are rounded on their bits. Subnormal ones are rounded by adding `magic`, whose last bit is worth the
    format's smallest step.
    """
    nbytes, mantissa, bias, top = kind
    scaled_bits = scaled.view(np.uint32)
    shifted_bits = shifted.view(np.uint32)
    n = len(values)

    # float32 has 23 bits of mantissa, and an exponent bias of 127. `least` is the format's smallest normal number, as
    # float32 bits.
    dropped_bits = uint32(23 - mantissa)
    half = uint32((1 << (22 - mantissa)) - 1)
    rebias = uint32((127 - bias) << mantissa)
    magic_bits = uint32((151 - bias - mantissa) << 23)
    least = uint32((128 - bias) << 23)
    max_code = uint32(top)
    sign_shift = uint32(32 - 8 * nbytes)
    shifted_bits[0] = magic_bits
    magic = shifted[0]

    # Divide by the scale, and round every element as if its result were subnormal.
    for i in range(n):
        scaled[i] = values[i] / scale
    for i in range(n):
        shifted[i] = abs(scaled[i]) + magic

    # Round it as a normal number too, choose the result that applies, and move the sign to the code's top bit.
    for i in range(n):
        magnitude = uint32(scaled_bits[i] & uint32(0x7FFFFFFF))
        odd = uint32(uint32(magnitude >> dropped_bits) & uint32(1))  # This makes ties round to even.
        normal = uint32(uint32(uint32(magnitude + uint32(half + odd)) >> dropped_bits) - rebias)
        normal = min(normal, max_code)
        subnormal = uint32(shifted_bits[i] - magic_bits)
        code = subnormal if magnitude < least else normal
        scaled_bits[i] = uint32(code | uint32(uint32(scaled_bits[i] & uint32(0x80000000)) >> sign_shift))
    for i in range(n):
        codes[i] = scaled_bits[i]


@jit
def _encode_floats(x: Floats, scales: Floats, block: int, kind: Kind, codes: NDArray[Any]) -> None:
    """Write each element divided by its block's scale to `codes`, as a small float. A scale of 0 gives zero codes."""
    scaled = np.empty(_PIECE, np.float32)
    shifted = np.empty(_PIECE, np.float32)

    for b in range(len(scales)):
        stop = min(len(x), (b + 1) * block)
        for base in range(b * block, stop, _PIECE):
            end = min(stop, base + _PIECE)
            for line in range(base + AHEAD, end + AHEAD, 16):
                prefetch(x, line)
            if scales[b] == 0:
                codes[base:end] = 0
            else:
                _round_floats(x[base:end], scales[b], kind, scaled, shifted, codes[base:end])


@jit
def _widen(codes: NDArray[Any], scale: np.float32, kind: Kind, f: Floats, target: Floats) -> None:
    """Decode the small floats `codes` of the format `kind`, and add them times `scale` to `target`.

    `f` is float32 scratch space, at least as long as `codes`.
    """
    nbytes, mantissa, bias, _ = kind
    w = f.view(np.uint32)
    shift = uint32(23 - mantissa)
    magnitude_mask = uint32((1 << (8 * nbytes - 1)) - 1)
    sign_bit = uint32(1 << (8 * nbytes - 1))

    # CPUs are slow with subnormal factors. So a subnormal code first gets the exponent of the smallest normal number.
    # `excess` is the amount that this adds, and is subtracted below.
    min_normal = uint32(1 << mantissa)
    rebias = uint32((127 - bias) << 23)
    unit = uint32(1 << 23)
    w[0] = uint32(rebias + unit)
    excess = f[0]

    # Build each magnitude's float32 bits, and then correct the subnormal ones and apply the sign.
    for i in range(len(codes)):
        code = uint32(uint32(codes[i]) & magnitude_mask)
        w[i] = uint32(uint32(code << shift) + uint32(rebias + (unit if code < min_normal else uint32(0))))
    for i in range(len(codes)):
        code = uint32(codes[i])
        value = f[i] - (excess if uint32(code & magnitude_mask) < min_normal else float32(0))
        target[i] += (-value if uint32(code & sign_bit) else value) * scale


@jit
def _decode_floats_add(codes: NDArray[Any], scales: Floats, block: int, kind: Kind, out: Floats) -> None:
    """Add each small float in `codes`, times its block's scale, to `out`."""
    scratch = np.empty(_PIECE, np.float32)
    for b in range(len(scales)):
        stop = min(len(out), (b + 1) * block)
        for base in range(b * block, stop, _PIECE):
            end = min(stop, base + _PIECE)
            _widen(codes[base:end], scales[b], kind, scratch, out[base:end])


@jit
def _encode_ints(x: Floats, scales: Floats, block: int, codes: NDArray[np.int8]) -> None:
    """Write each element divided by its block's scale to `codes`, rounded to nearest even within -127..127.

    A scale of 0 gives zero codes.
    """
    magic = float32(12582912)  # Adding 1.5 * 2^23 rounds to an integer, ties to even.
    rounded = np.empty(_PIECE, np.float32)
    for b in range(len(scales)):
        stop = min(len(x), (b + 1) * block)
        scale = scales[b]
        for base in range(b * block, stop, _PIECE):
            end = min(stop, base + _PIECE)
            piece = x[base:end]
            target = codes[base:end]
            if scale == 0:
                target[:] = 0
                continue

            for i in range(len(piece)):
                value = (piece[i] / scale + magic) - magic
                rounded[i] = min(max(value, float32(-127)), float32(127))
            for i in range(len(piece)):
                target[i] = np.int32(rounded[i])


@jit
def _decode_ints_add(codes: NDArray[np.int8], scales: Floats, block: int, out: Floats) -> None:
    """Add each int8 code, times its block's scale, to `out`."""
    for b in range(len(scales)):
        scale = scales[b]
        piece = out[b * block : (b + 1) * block]
        part = codes[b * block : (b + 1) * block]
        for i in range(len(piece)):
            piece[i] += float32(part[i]) * scale


@jit
def sums_of_squares(x: Floats, sums: NDArray[Any]) -> None:
    """Overwrite the float64 array `sums` with partial sums of squares: element e goes to lane `e % len(sums)`."""
    lanes = len(sums)
    sums[:] = 0
    full = len(x) // lanes * lanes
    for base in range(0, full, lanes):
        piece = x[base : base + lanes]
        for j in range(lanes):
            sums[j] += np.float64(piece[j]) * np.float64(piece[j])
    for i in range(full, len(x)):
        sums[i - full] += np.float64(x[i]) * np.float64(x[i])


@routine
def _add_lanes(lanes: Memory, start: Scalar, distance: Scalar) -> None:
    """Add the vector at `lanes[start + distance]` to the vector at `lanes[start]`, in place."""
    place = lanes + start
    place[0] = place[0] + (place + distance)[0]


@jit
def sum_lanes(lanes: NDArray[Any]) -> Any:
    """Return the sum of the lanes, by folding them in halves in the reference's order. This overwrites `lanes`.

    Their number must be a power of two.
    """
    half = len(lanes) // 2
    while half >= LANES_OF_VECTOR:
        for i in range(0, half, LANES_OF_VECTOR):
            _add_lanes((lanes, i, half))
        half //= 2
    while half:
        for i in range(half):
            lanes[i] = lanes[i] + lanes[i + half]
        half //= 2
    return lanes[0]


@jit
def _mean(total: np.float32, count: int) -> np.float32:
    """Return the mean of `count` magnitudes whose sum, scaled by `SHRINK`, is `total`.

    The scaling is undone, and the result is capped to stay finite. A `count` of 0 is treated as 1.
    """
    return min(total / float32(max(count, 1)) * _GROW, LARGEST)


@jit
def _encode_signs(x: Floats, residual: Floats, bucket: int, means: int, scales: Floats, bits: Bytes) -> None:
    """Encode `x + residual` with one bit per element, bucket by bucket, and leave the error in `residual`.

    `bits` gets a 1 for each element >= 0, the first in the top bit. `scales` gets `means` values per bucket: the mean
    magnitudes of the two sides of zero, or one for both.
    """
    n = len(x)
    codes = np.zeros((min(bucket, len(x)) + 63) // 64 * 64, np.uint8)
    words = codes.view(np.uint64)
    up = np.empty(LANES, np.float32)
    down = np.empty(LANES, np.float32)
    for b in range(len(scales) // means):
        start = b * bucket
        stop = min(n, (b + 1) * bucket)
        size = stop - start
        full = size // LANES * LANES
        gradients = x[start:stop]
        residuals = residual[start:stop]
        up[:] = 0
        down[:] = 0
        if size < len(codes):
            codes[:] = 0

        # Add the gradient to the residual, note each sign as a byte of `codes`, and sum each side's magnitudes in
        # lanes. They are scaled down so that the sums cannot overflow.
        for base in range(0, full, LANES):
            x_lanes = gradients[base : base + LANES]
            residual_lanes = residuals[base : base + LANES]
            code_lanes = codes[base : base + LANES]
            for line in range(start + base + 2 * AHEAD, start + base + LANES + 2 * AHEAD, 16):
                prefetch(x, line)
                prefetch(residual, line)
            for i in range(LANES):
                v = residual_lanes[i] + x_lanes[i]
                residual_lanes[i] = v
                code_lanes[i] = uint8(v >= 0)
            for i in range(LANES):
                small = residual_lanes[i] * _SHRINK
                up[i] += small if small >= 0 else float32(0)
                down[i] += float32(0) if small >= 0 else -small
        for i in range(full, size):
            v = residuals[i] + gradients[i]
            residuals[i] = v
            small = v * _SHRINK
            up[i - full] += small if small >= 0 else float32(0)
            down[i - full] += float32(0) if small >= 0 else -small
            codes[i] = uint8(v >= 0)

        # Pack the sign bytes into bits, and count the elements >= 0.
        count = uint64(0)
        packed = bits[start // 8 : (stop + 7) // 8]
        for base in range(0, len(packed), 128):
            part = packed[base : base + 128]
            eights = words[base : base + 128]
            sums = uint64(0)
            for j in range(len(part)):
                z = eights[j]
                sums = uint64(sums + z)  # Each byte counts to 128 at most.

                # The multiplication gathers the eight flags of a word in its top byte.
                part[j] = uint8(uint64(z * uint64(0x8040201008040201)) >> uint64(56))

            # Add the eight bytes of `sums` to `count`: first in pairs, then all four pairs by one multiplication.
            even = uint64(0x00FF00FF00FF00FF)
            pairs = uint64(uint64(sums & even) + uint64(uint64(sums >> uint64(8)) & even))
            count += uint64(uint64(pairs * uint64(0x0001000100010001)) >> uint64(48))

        # Compute the bucket's scales: the mean magnitude of each side of zero, or one for both.
        if means == 2:
            positive = _mean(sum_lanes(up), np.int64(count))
            negative = _mean(sum_lanes(down), size - np.int64(count))
            scales[2 * b] = positive
            scales[2 * b + 1] = negative
        else:
            positive = _mean(sum_lanes(up) + sum_lanes(down), size)
            negative = positive
            scales[b] = positive

        # Subtract the decoded values from the residual.
        for i in range(size):
            v = residuals[i]
            residuals[i] = v - (positive if v >= 0 else -negative)


@jit
def _decode_signs_add(bits: Bytes, scales: Floats, bucket: int, means: int, out: Floats) -> None:
    """Add each bucket's first scale to `out` where the bit is 1, and subtract its last scale where it is 0."""
    codes = np.empty(_PIECE, np.uint8)
    words = codes.view(np.uint64)

    for b in range(len(scales) // means):
        stop = min(len(out), (b + 1) * bucket)
        positive = scales[means * b]
        negative = -scales[means * b + means - 1]
        for base in range(b * bucket, stop, _PIECE):
            end = min(stop, base + _PIECE)
            piece = out[base:end]
            packed = bits[base // 8 : (end + 7) // 8]
            for ahead in range(base + AHEAD, end + AHEAD, 16):
                prefetch(out, ahead)
            for j in range(len(packed)):
                # Copy the byte into all eight bytes of a word, and let each keep its own bit, the first the top one.
                z = uint64(uint64(packed[j]) * uint64(0x0101010101010101))
                words[j] = uint64(z & uint64(0x0102040810204080))
            for i in range(len(piece)):
                piece[i] += positive if codes[i] != 0 else negative


def max_abs(x: Floats) -> float:
    """Return the largest magnitude in a flat float32 array: NaN if any element is NaN, and 0 if it is empty."""
    return float(_max_abs(read(x, np.float32, x.size)))


def block_scales(x: Floats, block: int, top: float, scales: Floats) -> None:
    """Write each block's largest magnitude divided by `top`, the largest code, to the float32 array `scales`.

    A scale is rounded down if `scale * top` would overflow, and becomes 0 if it is subnormal.
    """
    words = read(x, np.float32, x.size).view(np.uint32)
    _block_scales(words, block, np.float32(top), write(scales, np.float32, blocks_of(x.size, block)))


def encode_floats(x: Floats, scales: Floats, block: int, kind: FloatFormat, codes: NDArray[Any]) -> None:
    """Write `x` divided by its blocks' `scales` to `codes`, rounded to the format `kind` and clamped to its range."""
    x, scales = read(x, np.float32, x.size), read(scales, np.float32, blocks_of(x.size, block))
    _encode_floats(x, scales, block, tuple(kind), write(codes, kind.dtype, x.size))


def decode_floats_add(codes: NDArray[Any], scales: Floats, block: int, kind: FloatFormat, out: Floats) -> None:
    """Decode the finite small floats `codes`, and add them times their blocks' `scales` to the float32 `out`."""
    codes = read(codes, kind.dtype, out.size)
    scales = read(scales, np.float32, blocks_of(out.size, block))
    _decode_floats_add(codes, scales, block, tuple(kind), write(out, np.float32, out.size))


def encode_ints(x: Floats, scales: Floats, block: int, codes: NDArray[np.int8]) -> None:
    """Write `x` divided by its blocks' `scales` to the int8 `codes`, rounded to nearest even within -127..127."""
    x, scales = read(x, np.float32, x.size), read(scales, np.float32, blocks_of(x.size, block))
    _encode_ints(x, scales, block, write(codes, np.int8, x.size))


def decode_ints_add(codes: NDArray[np.int8], scales: Floats, block: int, out: Floats) -> None:
    """Add the int8 `codes` times their blocks' `scales` to the float32 array `out`."""
    codes = read(codes, np.int8, out.size)
    scales = read(scales, np.float32, blocks_of(out.size, block))
    _decode_ints_add(codes, scales, block, write(out, np.float32, out.size))


def encode_signs(x: Floats, residual: Floats, bucket: int, means: int, scales: Floats, bits: Bytes) -> None:
    """Write the signs of `x + residual` to `bits` and the buckets' means to `scales`, and update `residual`.

    A bit is 1 for an element >= 0. With `means` 2, each bucket has the mean of those elements and then the mean
    magnitude of the others. With 1, it has one mean magnitude. `residual` is left with the compression error.
    """
    x, residual = read(x, np.float32, x.size), write(residual, np.float32, x.size)
    scales = write(scales, np.float32, blocks_of(x.size, bucket) * means)
    _encode_signs(x, residual, bucket, means, scales, write(bits, np.uint8, blocks_of(x.size, 8)))


def decode_signs_add(bits: Bytes, scales: Floats, bucket: int, means: int, out: Floats) -> None:
    """Decode one-bit codes and add them to the float32 `out`: a bucket's first scale for 1, minus its last for 0."""
    bits = read(bits, np.uint8, blocks_of(out.size, 8))
    scales = read(scales, np.float32, blocks_of(out.size, bucket) * means)
    _decode_signs_add(bits, scales, bucket, means, write(out, np.float32, out.size))
