"""Conversions for workers whose weights have another floating-point dtype than the job's, that of its first worker.

The global weights and all traffic have the job's dtype. A worker continues from the global weights rounded to its own
dtype, and measures every change from those rounded values. So the rounding itself is never sent.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import numpy as np

from kvstore.values.dtypes import DType, NDArray, rounded


def in_job_dtype(weights: NDArray, global_weights: NDArray) -> NDArray:
    """Return a worker's `weights` in the dtype of `global_weights`, or `weights` itself if it has that dtype.

    Elements that the worker has not changed keep the full precision of the global weights.
    """
    if weights.dtype == global_weights.dtype:
        return weights
    is_unchanged = weights == rounded(global_weights, weights.dtype)
    return np.where(is_unchanged, global_weights, rounded(weights, global_weights.dtype))


def with_same_progress(weights: NDArray, global_weights: NDArray, dtype: DType) -> NDArray:
    """Return a worker's `weights` converted to `dtype`, so that its next pseudo-gradient stays the same.

    The difference from the global weights, rounded to the old dtype, is added to the global weights rounded to `dtype`.
    """
    progress = weights.astype(np.float64) - rounded(global_weights, weights.dtype).astype(np.float64)
    return rounded(np.asarray(rounded(global_weights, dtype).astype(np.float64) + progress), dtype)
