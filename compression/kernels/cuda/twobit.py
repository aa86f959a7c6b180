"""The kernels of `reference/twobit` on a CUDA device, launched from `cuda/twobit.cu`.

Each kernel processes many chunks of one device at once. The functions that mirror the reference pass it a single chunk.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.cuda.device import address_of, check, launch, tiled, zeros
from kvstore.compression.kernels.reference.twobit import LINE, MAX_SUMMED_PAYLOADS, packed_size


class Chunk(NamedTuple):
    """One chunk's arguments for `quantise_all`, which are those of `quantise2`.

    `sent` is None, or a single uint32 to which the kernel adds the number of non-zero codes.
    """

    gradient: Array
    residual: Array
    threshold: float
    least: float
    out: Array
    sent: Array | None = None


def quantise2(gradient: Array, residual: Array, threshold: float, least: float, out: Array) -> None:
    """Quantise `gradient + residual` to 2-bit codes in `out`, and leave the remainder in `residual`.

    An element sends plus or minus `threshold` if its magnitude is at least `least`. The inputs are flat float32 arrays,
    and `out` has `packed_size` bytes.
    """
    n = gradient.size
    arrays = check(gradient, np.float32, n), check(residual, np.float32, n)
    quantise_all([Chunk(*arrays, threshold, least, check(out, np.uint8, packed_size(n)))])


def quantise_all(chunks: Sequence[Chunk]) -> None:
    """Quantise many chunks to 2 bits in one launch, writing each `out` and updating each `residual` in place.

    Each `out` must begin at a multiple of four bytes. The arrays are not validated.
    """
    rows = [
        (
            chunk.gradient.size,
            *map(address_of, (chunk.gradient, chunk.residual, chunk.out)),
            _bits(chunk.threshold),
            _bits(chunk.least),
            0 if chunk.sent is None else address_of(chunk.sent),
        )
        for chunk in chunks
    ]
    launch("quantise2", *tiled(chunks[0].gradient, rows))


def largest_sums(pairs: Sequence[tuple[Array, Array]], out: Array) -> None:
    """Write the largest |gradient + residual| of each pair to `out`, which must hold float32 zeros.

    A result is NaN or infinite if any element of its pair's sum is.
    """
    rows = [(gradient.size, address_of(gradient), address_of(residual)) for gradient, residual in pairs]
    launch("largest_sums", *tiled(out, rows), out)


def best_thresholds(pairs: Sequence[tuple[Array, Array]], lines: Sequence[range | None], out: Array) -> None:
    """Write the automatic 2-bit threshold of each pair's `gradient + residual` to the float32 array `out`.

    Each pair is sampled at its cache `lines`, or read completely if these are None. The rule is that of
    `best_threshold`.
    """
    rows = []
    for (gradient, residual), sampled in zip(pairs, lines, strict=True):
        # A row has the number of sampled elements, the addresses of the first sampled line, and the step between lines.
        count, skip_bytes, step = (
            (len(sampled) * LINE, 4 * LINE * sampled.start, sampled.step) if sampled else (gradient.size, 0, 1)
        )
        rows.append((count, address_of(gradient) + skip_bytes, address_of(residual) + skip_bytes, step))

    # The first kernel builds a histogram of exponents for each pair, and the second picks the thresholds.
    bins = zeros(256 * len(rows), np.uint64, out.device.id)
    launch("count_exponents", *tiled(out, rows), bins)
    launch("best_thresholds", len(rows), bins, len(rows), out)


def best_threshold(values: Array) -> float:
    """Return the power of two t for which rounding to -t, 0 or t leaves the least error, or 0 if nothing is sent.

    The values are copied to the host and passed to its kernel, since there are only a few thousand.
    """
    host = on_host(values)
    threshold: float = kernels_for("twobit", host).best_threshold(host)
    return threshold


def decode2(data: Sequence[Array], threshold: float, out: Array, add: bool) -> None:
    """Write `threshold` times the sum of the 2-bit payloads to the float32 array `out`, or add it with `add`."""
    payloads = [(check(payload, np.uint8, packed_size(out.size)), threshold) for payload in data]
    decode_all([check(out, np.float32, out.size)], [payloads], add)


def decode_all(outs: Sequence[Array], payloads: Sequence[Sequence[tuple[Array, float]]], add: bool) -> None:
    """Write the sum of its 2-bit payloads to each of `outs`, or add it with `add`, in one launch.

    A payload is a pair of codes and threshold. Each output has equally many, which are summed in ascending order of
    threshold.
    """
    rows = []
    for out, terms in zip(outs, payloads, strict=True):
        row = [out.size, address_of(out)]
        for codes, threshold in sorted(terms, key=lambda payload: payload[1]):
            row += address_of(codes), _bits(threshold)
        rows.append(row)
    launch("decode2", *tiled(outs[0], rows), *map(np.int32, (len(payloads[0]), MAX_SUMMED_PAYLOADS, add)))


def _bits(number: float) -> int:
    """Return the bit pattern of a number as float32, so that it fits an integer table."""
    return int.from_bytes(struct.pack("<f", number), "little")
