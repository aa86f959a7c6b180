"""The pseudo-gradient: the weights that a worker's local steps began at, minus those that they ended at."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from kvstore.local_steps.rounds.round import Round
from kvstore.shared_types import Key
from kvstore.values.arrays import host_view
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import DType, NDArray, rounded

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights


def pseudo_gradients(
    round: Round,
    origins: Mapping[Key, Any],
    global_weights: dict[Key, NDArray],
    device: DeviceWeights | None,
    on_device: Mapping[Key, Any],
    chunk_elements: int,
) -> dict[Key, PseudoGradient | DevicePseudoGradient]:
    """Return `origins - round.sent` by key. The `device` computes those of the weights `on_device`."""
    gradients: dict[Key, PseudoGradient | DevicePseudoGradient] = {}
    if device is not None and on_device:
        from_global = {key: on_device[key] for key in on_device if origins[key] is global_weights[key]}
        origins = {**origins, **device.global_weights(global_weights, from_global)}
        gradients |= device.pseudo_gradients(origins, {key: round.sent[key] for key in on_device}, chunk_elements)
    for key, sent in round.sent.items():
        if key not in on_device:
            origin = host_view(origins[key], key)
            job_dtype = global_weights[key].dtype
            gradients[key] = _on_host(origin, sent, job_dtype, not round.borrowed, chunk_elements)
    return {key: gradients[key] for key in round.sent}  # all workers push in the same order


def _on_host(
    origin: NDArray, weights: NDArray, job_dtype: DType, is_snapshot: bool, chunk_elements: int
) -> PseudoGradient:
    """Return `origin - weights` in the job's dtype."""
    if weights.dtype == job_dtype:
        return PseudoGradient(origin, weights, is_snapshot, chunk_elements)
    # Rounding the weights first would lose steps below the job's precision, which the servers can add up.
    with np.errstate(all="ignore"):
        difference = rounded(np.asarray(rounded(origin, weights.dtype) - weights), job_dtype)
    return PseudoGradient(difference, np.zeros(weights.shape, job_dtype), is_snapshot, chunk_elements)
