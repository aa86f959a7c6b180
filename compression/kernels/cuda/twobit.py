"""The kernels of `reference/twobit` on a CUDA device, launched from `cuda/twobit.cu`.

Each kernel takes many chunks of one device at once. The functions of the reference pass it one.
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
from kvstore.compression.kernels.reference.twobit import LINE, MOST_SUMMED, packed_size


class Chunk(NamedTuple):
    """The arguments of `quantise2`. `sent` is None, or one uint32 to which the number of nonzero codes is added."""

    gradient: Array
    residual: Array
    threshold: float
    least: float
    out: Array
    sent: Array | None = None


def quantise2(gradient: Array, residual: Array, threshold: float, least: float, out: Array) -> None:
    n = gradient.size
    arrays = check(gradient, np.float32, n), check(residual, np.float32, n)
    quantise_all([Chunk(*arrays, threshold, least, check(out, np.uint8, packed_size(n)))])


def quantise_all(chunks: Sequence[Chunk]) -> None:
    """Each `out` must begin at a multiple of four bytes."""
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
    """Write the largest |gradient + residual| of each pair to `out`, float32 zeros. It is not finite if one is not."""
    rows = [(gradient.size, address_of(gradient), address_of(residual)) for gradient, residual in pairs]
    launch("largest_sums", *tiled(out, rows), out)


def best_thresholds(pairs: Sequence[tuple[Array, Array]], lines: Sequence[range | None], out: Array) -> None:
    """Write to `out` the `best_threshold` of each gradient + residual: of some `lines`, or with None of all."""
    rows = []
    for (gradient, residual), some in zip(pairs, lines, strict=True):
        count, skipped, step = (len(some) * LINE, 4 * LINE * some.start, some.step) if some else (gradient.size, 0, 1)
        rows.append((count, address_of(gradient) + skipped, address_of(residual) + skipped, step))
    bins = zeros(256 * len(rows), np.uint64, out.device.id)
    launch("count_exponents", *tiled(out, rows), bins)
    launch("best_thresholds", len(rows), bins, len(rows), out)


def best_threshold(values: Array) -> float:
    """Choose the threshold on the host, since there are only a few thousand values."""
    host = on_host(values)
    threshold: float = kernels_for("twobit", host).best_threshold(host)
    return threshold


def decode2(data: Sequence[Array], threshold: float, out: Array, add: bool) -> None:
    payloads = [(check(payload, np.uint8, packed_size(out.size)), threshold) for payload in data]
    decode_all([check(out, np.float32, out.size)], [payloads], add)


def decode_all(outs: Sequence[Array], payloads: Sequence[Sequence[tuple[Array, float]]], add: bool) -> None:
    """Each of `outs` gets the sum of equally many payloads, as codes and threshold, by ascending threshold."""
    rows = []
    for out, own in zip(outs, payloads, strict=True):
        row = [out.size, address_of(out)]
        for codes, threshold in sorted(own, key=lambda payload: payload[1]):
            row += address_of(codes), _bits(threshold)
        rows.append(row)
    launch("decode2", *tiled(outs[0], rows), *map(np.int32, (len(payloads[0]), MOST_SUMMED, add)))


def _bits(number: float) -> int:
    return int.from_bytes(struct.pack("<f", number), "little")
