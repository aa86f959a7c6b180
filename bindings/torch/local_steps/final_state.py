"""Gives all workers the same `state_dict` after the last round of `finish`.

That round has equalized the trained parameters, unless a worker edited them afterwards. Buffers follow each worker's
data, and so do some frozen parameters, such as an EMA teacher's.
"""

from __future__ import annotations

import torch
from kvstore.bindings.torch.broadcast import equalize_workers
from kvstore.bindings.torch.checkpoint.local_steps_per_process import shared_buffers
from kvstore.bindings.torch.edits import checksum
from kvstore.bindings.torch.local_steps.gathered import GatheredParameters
from kvstore.bindings.torch.parameters import Parameters, has_elements
from kvstore.errors import OperationTimeoutError
from kvstore.store import KVStore


class FinalState:
    """Remembers enough of the frozen parameters that `equalize` need not copy an unchanged base model to the host."""

    def __init__(self, store: KVStore, parameters: Parameters, round_deadline: float | None) -> None:
        self._store = store
        # Only a job that can continue without a worker also finishes without one that is late.
        self._deadline = round_deadline if store.checkpoints.workers_replaceable else None
        self._parameters = parameters
        self._frozen_checksums = self._checksum_frozen()
        """From the last time that the frozen parameters were equal on all workers."""

    def equalize(self) -> list[str]:
        """Return the names of the frozen parameters and buffers that may have been overwritten. All workers call it."""
        frozen, buffers = self._parameters.frozen, shared_buffers(self._parameters)
        modified: list[str] = []
        if self._store.num_workers > 1:
            modified = self._modified_on_any_worker()
            untrained = {**buffers, **{name: frozen[name] for name in modified}}
            tensors = {**self._parameters.tensors, **untrained}
            equalize_workers(self._store, tensors, "the final model", unknown_to_joiners=untrained)
        if modified:
            self._frozen_checksums = self._checksum_frozen()
        return [*modified, *(name for name in buffers if name in frozen)]

    def _modified_on_any_worker(self) -> list[str]:
        checksums = self._checksum_frozen()
        own = [name for name in checksums if checksums[name] != self._frozen_checksums.get(name)]
        try:
            # The first collective of `finish`. The later ones do not wait for a worker that misses its deadline.
            by_rank = self._store.group_at_round(self._deadline).all_gather(own, "the end of training", set[str])
        except OperationTimeoutError as error:
            raise OperationTimeoutError(
                f"{error}. Call finish() on every rank, after the same step", **error.facts
            ) from None
        modified = set[str]().union(*by_rank.values())
        return [name for name in checksums if name in modified]

    def _checksum_frozen(self) -> dict[str, int]:
        """A fingerprint is cheap, but its rounding depends on the device. So only this process compares it."""
        if self._store.num_workers == 1:
            return {}
        if isinstance(self._parameters, GatheredParameters):
            return self._parameters.frozen_checksums()
        checksums = {}
        for name, tensor in self._parameters.frozen.items():
            if isinstance(tensor, torch.nn.Parameter) and has_elements(tensor):
                checksums[name] = checksum(tensor)
        return checksums
