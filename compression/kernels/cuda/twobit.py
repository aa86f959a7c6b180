"""The kernels of `reference/twobit` on a CUDA device, launched from `cuda/twobit.cu`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.cuda.device import address_of, check, launch
from kvstore.compression.kernels.reference.twobit import packed_size


def quantise2(gradient: Array, residual: Array, threshold: float, least: float, out: Array) -> None:
    n = gradient.size
    arrays = check(gradient, np.float32, n), check(residual, np.float32, n)
    check(out, np.uint8, packed_size(n))
    launch("quantise2", out.size, *arrays, n, np.float32(threshold), np.float32(least), out)


def best_threshold(values: Array) -> float:
    """Choose the threshold on the host, since there are only a few thousand values."""
    host = on_host(values)
    threshold: float = kernels_for("twobit", host).best_threshold(host)
    return threshold


def decode2(data: Sequence[Array], threshold: float, out: Array, add: bool) -> None:
    n = out.size
    addresses = [address_of(check(payload, np.uint8, packed_size(n))) for payload in data]
    array = moved_to(out, np.array(addresses, np.uint64))
    arguments = np.int32(len(data)), n, np.float32(threshold), np.int32(add), check(out, np.float32, n)
    launch("decode2", data[0].size, array, *arguments)
