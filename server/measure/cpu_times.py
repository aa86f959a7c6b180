"""Measures the CPU times on which `gradkv plan` bases its predictions: codecs, copies, the outer step and PowerSGD."""

from __future__ import annotations

import math
import mmap
import time
import timeit
from functools import cache

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.server.measure.codecs import measure, parse_codec
from kvstore.server.measure.coding import UNCOMPRESSED, CodecCost
from kvstore.server.measure.every_step import POWERSGD_RANK

_LARGE_SHAPE = (16384, 1024)
"""The shape of a float32 array of 64 MiB, which exceeds most caches."""


def measure_codec(text: str, workers: int) -> tuple[CodecCost, CodecCost]:
    """Measure a codec setting such as 'qsgd,bits=8', and return the costs of its pushes and of its pulls.

    It is measured as `bench-codec` does, on two million normal numbers. Without a `pull` codec, the second result is
    `UNCOMPRESSED`.

    Raises:
        ParameterError, UnknownNameError: A store with this number of `workers` would refuse the setting.
    """
    policy = CompressionPolicy.parse(text)
    policy.check_workers(workers)
    warm_up(policy, announce=True)

    sample = np.random.default_rng(0).standard_normal((2048, 1024), np.float32)
    figure = measure([sample], parse_codec(text))
    return figure.coding(), UNCOMPRESSED if figure.pull is None else figure.pull.coding()


@cache
def measure_merge() -> float:
    """Time the default outer step's merge on this CPU, and return the seconds per byte of a model. Cached.

    It is the best of three calls of `scaled_merge` on a random chunk of 1 MiB.
    """
    chunk = np.random.default_rng(0).standard_normal((256, 1024), np.float32)
    seconds = timeit.repeat(lambda: scaled_merge(chunk.reshape(-1), chunk.shape, 0, 2, ()), number=1, repeat=3)
    return min(seconds) / chunk.nbytes


def measure_copy() -> float:
    """Time a copy between arrays that exceed most caches, and return the seconds per byte.

    It is the best of three copies of 64 MiB, and is measured again on each call.
    """
    source, target = np.ones((2, *_LARGE_SHAPE), np.float32)
    return min(timeit.repeat(lambda: np.copyto(target, source), number=1, repeat=3)) / source.nbytes


@cache
def measure_powersgd() -> float:
    """Time the steps of PyTorch's PowerSGD hook, imitated in NumPy, and return the seconds per gradient byte.

    The hook passes over all gradients in each of these steps, and allocates two new arrays of their size. The result is
    cached.
    """
    rng = np.random.default_rng(0)
    gradient = rng.random(_LARGE_SHAPE, np.float32)
    factor = rng.standard_normal((_LARGE_SHAPE[1], POWERSGD_RANK), np.float32)
    error = np.zeros_like(gradient)

    # Each pass adds the error feedback, keeps the exact gradient, approximates it at low rank, and stores the new
    # error.
    seconds = []
    for _ in range(3):
        start = time.perf_counter()
        gradient += error
        exact = _allocate_as_pytorch()
        exact[:] = gradient
        basis = np.linalg.qr(gradient @ factor)[0]
        np.matmul(basis, (gradient.T @ basis).T, out=gradient)
        error = np.subtract(exact, gradient, out=_allocate_as_pytorch())
        seconds.append(time.perf_counter() - start)
    return min(seconds) / gradient.nbytes


def _allocate_as_pytorch() -> NDArray[np.float32]:
    """Return a float32 array of `_LARGE_SHAPE` in newly mapped memory, whose pages fault on their first write.

    As in PyTorch, these faults can take several times as long as the writing. NumPy's own arrays avoid them by asking
    for huge pages.
    """
    memory = mmap.mmap(-1, 4 * math.prod(_LARGE_SHAPE), access=mmap.ACCESS_COPY)
    return np.frombuffer(memory, np.float32).reshape(_LARGE_SHAPE)
