"""Workers whose weights have another floating-point dtype than the job's, which is that of its first worker. Pure.

The global weights and all traffic have the job's dtype. A worker continues from the global weights rounded to its own
dtype, and measures every change from those rounded values. So the rounding itself is never sent.
"""

from __future__ import annotations

import numpy as np

from kvstore.values.dtypes import DType, NDArray, rounded


def in_job_dtype(weights: NDArray, global_weights: NDArray) -> NDArray:
    """Convert a worker's weights. Elements that it has not changed keep the full precision of the global weights."""
    if weights.dtype == global_weights.dtype:
        return weights
    is_unchanged = weights == rounded(global_weights, weights.dtype)
    return np.where(is_unchanged, global_weights, rounded(weights, global_weights.dtype))


def with_same_progress(weights: NDArray, global_weights: NDArray, dtype: DType) -> NDArray:
    """Convert a worker's weights to another dtype of its own, so that its next pseudo-gradient stays the same."""
    progress = weights.astype(np.float64) - rounded(global_weights, weights.dtype).astype(np.float64)
    return rounded(np.asarray(rounded(global_weights, dtype).astype(np.float64) + progress), dtype)
