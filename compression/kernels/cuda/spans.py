"""Launches the kernels of `spans.cu`, each of which processes many flat, contiguous arrays of one device at once.

Unlike CuPy's own kernels, they keep subnormal numbers, so their results equal NumPy's.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cuda.device import address_of, launch, tiled

KINDS = ("float16", "bfloat16", "float32", "float64")
"""The dtypes that `add` takes, in the order of the kernel's `Kind`."""


def copy(targets: Sequence[Array], sources: Sequence[Array]) -> None:
    """Copy the bytes of each source to its target of the same size, in one launch."""
    rows = [(t.nbytes, address_of(t), address_of(s)) for t, s in zip(targets, sources, strict=True)]
    launch("copy_spans", *tiled(targets[0], rows))


def sample(targets: Sequence[Array], sources: Sequence[Array], steps: Sequence[int]) -> None:
    """Write `source[::step]` to each target, in one launch. All arrays are float32."""
    rows = [(t.size, address_of(t), address_of(s), step) for t, s, step in zip(targets, sources, steps, strict=True)]
    launch("sample_spans", *tiled(targets[0], rows))


def add(targets: Sequence[Array], sources: Sequence[Sequence[Array]]) -> None:
    """Overwrite each target with the sum of its sources, in one launch.

    All targets share one dtype, all sources share one too, and each target has the same number of sources.
    """
    rows = [(t.size, address_of(t), *map(address_of, terms)) for t, terms in zip(targets, sources, strict=True)]
    kinds = (np.int32(KINDS.index(array.dtype.name)) for array in (sources[0][0], targets[0]))
    launch("add_spans", *tiled(targets[0], rows), np.int32(len(sources[0])), *kinds)
