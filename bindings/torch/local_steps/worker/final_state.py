"""Gives all workers the same `state_dict` after the last round of `finish`.

That round has equalized the trained parameters, unless a worker edited them afterwards. Buffers follow each worker's
data, and so do some frozen parameters, such as an EMA teacher's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.checkpoint.per_process import shared_buffers
from kvstore.bindings.torch.model.parameters import Parameters, as_stored
from kvstore.store import KVStore
from kvstore.values.arrays import torch_tensor
from kvstore.values.dtypes import NDArray
from torch import nn


class FinalState:
    """Leaves out the frozen parameters that no worker has changed, so that a base model is not copied to the host."""

    def __init__(
        self, store: KVStore, parameters: Parameters, modified: ModifiedFrozen, round_deadline: float | None
    ) -> None:
        self._store = store
        # Only a job that can continue without a worker also finishes without one that is late.
        self._deadline = round_deadline if store.checkpoints.workers_replaceable else None
        self._parameters = parameters
        self._modified = modified
        self.note: Any = None
        """A value that fits JSON, which `equalize` sends to all workers."""
        self.notes: dict[int, Any] = {}
        """Those of the last `equalize`, by rank. All workers have the weights of the first."""

    def equalize(self, is_stale: bool, in_job_dtypes: Mapping[str, NDArray]) -> list[str]:
        """Return the names of the frozen parameters and buffers that may have been overwritten. All workers call it.

        `is_stale`: this worker's untrained state is not the job's; see `Handover`.
        `in_job_dtypes`: they stand in for trained parameters of other dtypes, so that rounding is no difference.
        """
        frozen = self._parameters.frozen
        buffers = shared_buffers(self._parameters)
        changed: list[str] = []
        if self._store.num_workers > 1:
            changed = self._changed_on_any_worker()
            untrained = {**buffers, **{name: frozen[name] for name in changed}}
            stand_ins = {name: nn.Parameter(torch_tensor(array)) for name, array in in_job_dtypes.items()}
            tensors = {**self._parameters.tensors, **stand_ins, **untrained}
            stale = untrained if is_stale else ()
            differed = equalize_workers(self._store, tensors, "the final model", untrained, stale, any_precision=True)
            for name in stand_ins.keys() & differed:
                as_stored(self._parameters.tensors[name]).copy_(stand_ins[name].detach())
        return [*changed, *(name for name in buffers if name in frozen)]

    def _changed_on_any_worker(self) -> list[str]:
        own = self._modified.find(exact=True)
        # The first collective after the last round. The later ones do not wait for a worker that misses its deadline.
        group = self._store.group_at_round(self._deadline)
        by_rank = group.all_gather((own, self.note), "the end of training", tuple[set[str], Any])
        self.notes = {rank: note for rank, (_, note) in by_rank.items()}
        changed = set[str]().union(*(names for names, _ in by_rank.values()))
        return [name for name in self._parameters.frozen if name in changed]
