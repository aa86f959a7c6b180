"""Times on this CPU what the predictions of `gradkv plan` depend on: codecs, copies, the outer step, and PowerSGD."""

from __future__ import annotations

import math
import mmap
import time
from functools import cache

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.server.measure.codecs import measure, parse_codec
from kvstore.server.measure.coding import UNCOMPRESSED, Coding
from kvstore.server.measure.every_step import POWERSGD_RANK

_LARGE_SHAPE = (16384, 1024)
"""That of 64 MiB of float32, which exceed most caches."""


def measure_codec(text: str, workers: int) -> tuple[Coding, Coding]:
    """Measure pushes and pulls of a codec such as 'qsgd,bits=8' as `bench-codec` does, on two million normal numbers.

    Without a `pull` codec, the second result is `UNCOMPRESSED`.

    Raises ParameterError, UnknownNameError: a store of so many workers would refuse it.
    """
    policy = CompressionPolicy.parse(text)
    policy.check_workers(workers)
    warm_up(policy, announce=True)

    sample = np.random.default_rng(0).standard_normal((2048, 1024), np.float32)
    figure = measure([sample], parse_codec(text))
    return figure.coding(), UNCOMPRESSED if figure.pull is None else figure.pull.coding()


@cache
def measure_merge() -> float:
    """Return the seconds per byte of a model that the default outer step takes here."""
    chunk = np.random.default_rng(0).standard_normal((256, 1024), np.float32)
    seconds = []
    for _ in range(3):
        start = time.perf_counter()
        scaled_merge(chunk.reshape(-1), chunk.shape, 0, 2, ())
        seconds.append(time.perf_counter() - start)
    return min(seconds) / chunk.nbytes


def measure_copy() -> float:
    """Return the seconds that copying a byte takes here, in arrays that exceed most caches."""
    source, target = np.ones((2, *_LARGE_SHAPE), np.float32)
    seconds = []
    for _ in range(3):
        start = time.perf_counter()
        target[:] = source
        seconds.append(time.perf_counter() - start)
    return min(seconds) / source.nbytes


@cache
def measure_powersgd() -> float:
    """Return the seconds per byte of a gradient that the steps of PyTorch's PowerSGD hook take here, done in NumPy.

    The hook passes over all gradients in each of these steps, and allocates two new arrays of their size.
    """
    rng = np.random.default_rng(0)
    gradient = rng.random(_LARGE_SHAPE, np.float32)
    factor = rng.standard_normal((_LARGE_SHAPE[1], POWERSGD_RANK), np.float32)
    error = np.zeros_like(gradient)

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
    """Return a large array in new memory, of which each page faults when it is first written.

    These faults can take several times as long as the writing. NumPy's own arrays avoid them by asking for huge pages.
    """
    memory = mmap.mmap(-1, 4 * math.prod(_LARGE_SHAPE), access=mmap.ACCESS_COPY)
    return np.frombuffer(memory, np.float32).reshape(_LARGE_SHAPE)
