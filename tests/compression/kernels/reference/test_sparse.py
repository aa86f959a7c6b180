"""The largest elements, one of every stratum, and gaps: twins agree, hostile gaps are refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codecs.sparse import scatter_add
from kvstore.compression.kernels.reference import sparse as reference

LENGTHS = (1, 2, 10, 1000, 8191, 8192, 20_000, 300_000)
Load = Callable[[str], Any]


def arrays(rng: np.random.Generator, n: int) -> list[Any]:
    """Data that thresholds from a sample trip over: constant, few values, mostly zeros, periodic."""
    normal, sampled = rng.standard_normal(n), np.arange(n) % 64 == 0
    kinds = [normal, np.ones(n), np.zeros(n), rng.integers(-2, 3, n), normal * (rng.random(n) < 0.001)]
    kinds += [np.where(sampled, 100, normal), np.where(sampled, 0, normal), normal * 1e-42, np.sort(normal)]
    return [kind.astype(np.float32) for kind in kinds]


@pytest.mark.slow
def test_selection_is_exact_and_ties_go_to_the_lowest_index(twin_of: Load, rng: np.random.Generator) -> None:
    twin = twin_of("sparse")
    for n in LENGTHS:
        for x in arrays(rng, n):
            for k in {0, 1, n // 100, n // 2, n}:
                order = np.lexsort((np.arange(n), -np.abs(x.astype(np.float64))))[:k]
                expected = np.sort(order[x[order] != 0])
                for select in (reference.select_largest, twin.select_largest):
                    selected = select(x, k)
                    assert selected.dtype == np.int64
                    assert np.array_equal(selected, expected), (n, k)


def test_scattered_values_are_added() -> None:
    indices, out = np.array([0, 70_000, 99_999]), np.ones(100_000, np.float32)
    scatter_add(np.array([1, 2, 3], np.float32), indices, out)
    assert out[indices].tolist() == [2, 3, 4]
    assert out.sum() == 100_006
