"""Computes pseudo-gradients: the weights at the start of a worker's local steps, minus the weights at their end."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from kvstore.local_steps.rounds.round import RoundInFlight
from kvstore.shared_types import Key
from kvstore.values.arrays import host_view
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import DType, NDArray, rounded

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights


def pseudo_gradients(
    round: RoundInFlight,
    origins: Mapping[Key, Any],
    global_weights: dict[Key, NDArray],
    device: DeviceWeights | None,
    on_device: Mapping[Key, Any],
    chunk_elements: int,
) -> dict[Key, PseudoGradient | DevicePseudoGradient]:
    """Return the pseudo-gradients `origins - round.sent` by key, in the order of `round.sent`.

    `device` computes those of the keys in `on_device`, and the host computes the others.
    """
    gradients: dict[Key, PseudoGradient | DevicePseudoGradient] = {}
    if device is not None and on_device:
        # Where the origin is the global weights, use the device's copy of them.
        from_global = {key: on_device[key] for key in on_device if origins[key] is global_weights[key]}
        origins = {**origins, **device.global_weights(global_weights, from_global)}
        gradients |= device.pseudo_gradients(origins, {key: round.sent[key] for key in on_device}, chunk_elements)

    for key, sent in round.sent.items():
        if key not in on_device:
            origin = host_view(origins[key], key)
            job_dtype = global_weights[key].dtype
            gradients[key] = _on_host(origin, sent, job_dtype, not round.borrowed, chunk_elements)

    # All workers must push in the same order.
    return {key: gradients[key] for key in round.sent}


def _on_host(
    origin: NDArray, weights: NDArray, job_dtype: DType, is_snapshot: bool, chunk_elements: int
) -> PseudoGradient:
    """Return the pseudo-gradient `origin - weights` of host arrays, in the job's dtype.

    If `weights` has another dtype, the difference is computed in that dtype and then rounded.
    """
    if weights.dtype == job_dtype:
        return PseudoGradient(origin, weights, is_snapshot, chunk_elements)

    # Rounding the weights first would lose steps below the job's precision, which the servers can add up.
    with np.errstate(all="ignore"):
        difference = rounded(np.asarray(rounded(origin, weights.dtype) - weights), job_dtype)

    # `PseudoGradient` subtracts its two arguments, so the finished difference is paired with zeros.
    return PseudoGradient(difference, np.zeros(weights.shape, job_dtype), is_snapshot, chunk_elements)
