"""`RoundInFlight`: the state that a worker keeps between the push of a round and the application of its result.

A round sends *pseudo-gradients*: the weights at the start of a worker's local steps, minus the weights at their end.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from kvstore.compression.copies import copy_past_caches
from kvstore.errors import KVStoreError
from kvstore.local_steps.arrays import read
from kvstore.local_steps.timing.source import Stopwatch
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from kvstore.store import Array
from kvstore.values.arrays import host_view
from kvstore.values.contribution import Contribution, DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import DType, NDArray, rounded
from kvstore.values.magnitude import reason_for

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights


@dataclass
class RoundInFlight:
    """A round that this worker has pushed, and whose result it has not applied yet."""

    sent: dict[Key, Array]
    """The worker's weights at the time of the push: host arrays, or tensors where the round runs on a device."""
    borrowed: bool = False
    """Whether `sent` is the worker's own memory, which is valid until training continues."""
    is_reusable: bool = False
    """Whether `sent` is a snapshot that nothing else refers to."""
    handle: Handle | None = None
    """The handle of the exchange, which writes the global weights. None once it has been waited for."""
    external_updates: dict[Key, NDArray] = field(default_factory=dict)
    """The values that replace the global weights in this round."""
    fallback: RoundInFlight | None = None
    """The preceding round, if its result was never applied. It is pending again if this one is aborted."""
    contribution: Contribution | None = None
    """The data by which the servers judge this worker's push, if they may leave it out."""
    steps: int = 0
    """The local steps that the push contains. It is 0 for a round from a checkpoint."""
    has_read_tables: bool = False
    """Whether the piggybacks have had their `after_round`."""
    stopwatch: Stopwatch = field(default_factory=Stopwatch)
    """Times the exchange with the servers."""

    @property
    def left_out(self) -> str | None:
        """The reason why the servers left this worker out of the round, or None.

        The text comes from `reason_for`, which chooses it by the norm of this worker's pseudo-gradient.

        It is valid once the round has completed.
        """
        if self.contribution is None or not self.contribution.left_out:
            return None
        return reason_for(self.contribution.magnitude.norm)

    def join(self) -> KVStoreError | None:
        """Block until the exchange no longer writes the global weights, and return its error or None.

        After a successful exchange, this also calls `discard_if_left_out`.
        """
        try:
            if self.handle is not None:
                self.handle.wait()
        except KVStoreError as error:
            return error
        self.discard_if_left_out()
        return None

    def discard_if_left_out(self) -> None:
        """Call `discard` on this worker's contribution if the servers have left it out of the round."""
        if self.contribution is not None and self.contribution.left_out:
            self.contribution.discard()

    def take_snapshot(self, spare: dict[Key, NDArray]) -> None:
        """Replace the sent weights with copies, so that the round no longer borrows the worker's memory.

        The round is then marked `is_reusable`.

        Host copies reuse the arrays of the same keys in `spare`, which are removed from it. Device tensors are cloned.
        """
        for key, array in self.sent.items():
            if not isinstance(array, np.ndarray):
                self.sent[key] = array.clone()
                continue
            snapshot = spare.pop(key, None)
            if snapshot is None or snapshot.dtype != array.dtype:
                snapshot = np.empty_like(array)
            copy_past_caches(array, snapshot)
            self.sent[key] = snapshot

        self.borrowed = False
        self.is_reusable = True

    def move_to_host(self) -> None:
        """Replace the device tensors in `sent` with host arrays."""
        self.sent.update(dict(read(self.sent)))

    def copy_borrowed(self) -> None:
        """Replace borrowed sent weights with copies on the host, before training changes them.

        The copies are not marked as reusable. A round that already has a snapshot is left as it is.
        """
        if self.borrowed:
            self.move_to_host()  # Without a delay, the device may have no room for a snapshot.
            self.take_snapshot({})
            self.is_reusable = False  # A job without a delay has no use for the memory.


def pseudo_gradients(
    round: RoundInFlight,
    origins: Mapping[Key, Array],
    global_weights: dict[Key, NDArray],
    device: DeviceWeights | None,
    on_device: Mapping[Key, Array],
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
