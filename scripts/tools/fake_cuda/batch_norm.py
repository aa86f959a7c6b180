"""The operators of `SyncBatchNorm` on CPU tensors, with the signatures of `torch.ops.aten`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor


def _rows(tensor: Tensor) -> Tensor:
    """Return one row for each channel."""
    return tensor.transpose(0, 1).flatten(1).float()


def _like(rows: Tensor, tensor: Tensor) -> Tensor:
    """The inverse of `_rows`."""
    return rows.reshape(tensor.transpose(0, 1).shape).transpose(0, 1).to(tensor.dtype)


def _scale(inverse_std: Tensor, weight: Tensor | None) -> Tensor:
    if weight is not None:
        inverse_std = inverse_std * weight
    return inverse_std[:, None]


def statistics(values: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    rows = _rows(values)
    return rows.mean(1), (rows.var(1, correction=0) + eps).rsqrt()


def combine_statistics(
    values: Tensor,
    means: Tensor,
    inverse_stds: Tensor,
    running_mean: Tensor | None,
    running_variance: Tensor | None,
    momentum: float,
    eps: float,
    counts: Tensor,
) -> tuple[Tensor, Tensor]:
    total = counts.sum()
    weights = counts.float() / total
    mean = weights @ means
    variance = weights @ (inverse_stds.pow(-2) - eps + (means - mean).square())
    if running_mean is not None and running_variance is not None:
        running_mean.lerp_(mean.to(running_mean), momentum)
        running_variance.lerp_((variance * total / (total - 1)).to(running_variance), momentum)
    return mean, (variance + eps).rsqrt()


def normalize(
    values: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, inverse_std: Tensor, eps: float
) -> Tensor:
    rows = (_rows(values) - mean[:, None]) * _scale(inverse_std, weight)
    if bias is not None:
        rows += bias[:, None]
    return _like(rows, values)


def gradient_sums(gradient: Tensor, values: Tensor, mean: Tensor, inverse_std: Tensor, *_: Any) -> tuple[Tensor, ...]:
    total = _rows(gradient).sum(1)
    centered_total = (_rows(gradient) * (_rows(values) - mean[:, None])).sum(1)
    return total, centered_total, centered_total * inverse_std, total


def input_gradient(
    gradient: Tensor,
    values: Tensor,
    mean: Tensor,
    inverse_std: Tensor,
    weight: Tensor | None,
    total: Tensor,
    centered_total: Tensor,
    counts: Tensor,
) -> Tensor:
    slope = centered_total * inverse_std.square() / counts.sum()
    explained = (total / counts.sum())[:, None] + (_rows(values) - mean[:, None]) * slope[:, None]
    return _like((_rows(gradient) - explained) * _scale(inverse_std, weight), values)


OPERATORS: dict[str, Callable[..., Any]] = {
    "batch_norm_stats": statistics,
    "batch_norm_gather_stats_with_counts": combine_statistics,
    "batch_norm_elemt": normalize,
    "batch_norm_backward_reduce": gradient_sums,
    "batch_norm_backward_elemt": input_gradient,
}
