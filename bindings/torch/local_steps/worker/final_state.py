"""Gives all workers the same `state_dict` after the last round of `finish`.

That round has equalized the trained parameters, unless a worker edited them afterwards. Buffers follow each worker's
data, and so do some frozen parameters, such as an EMA teacher's. BatchNorm's statistics are pooled, and the rest is
taken from one worker.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.bindings.torch.checkpoint.registered import shared_buffers
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.worker.batch_norm import pool_on_root, running_statistics
from kvstore.bindings.torch.model.parameters import Parameters, as_stored
from kvstore.store import KVStore
from kvstore.values.arrays import torch_tensor
from kvstore.values.dtypes import NDArray
from torch import nn


class FinalState:
    """Makes the workers' models equal at the end of training, and exchanges their final notes.

    It leaves out the frozen parameters that no worker has changed, so that a base model is not copied to the host.
    """

    def __init__(
        self, store: KVStore, parameters: Parameters, modified: ModifiedFrozen, round_deadline: float | None
    ) -> None:
        """Start without notes. `round_deadline` is kept only if the job's workers are replaceable."""
        self._store = store
        # Only a job that can continue without a worker also finishes without one that is late.
        self._deadline = round_deadline if store.checkpoints.workers_replaceable else None
        self._parameters = parameters
        self._modified = modified
        self.note: object = None
        """A value, serializable as JSON, that `equalize` sends to all workers."""
        self.notes: dict[int, object] = {}
        """The notes of the last `equalize`, by rank. All workers have the weights of the first of those ranks."""

    def equalize(self, is_stale: bool, has_trained: bool, in_job_dtypes: Mapping[str, NDArray]) -> list[str]:
        """Give all workers the same trained parameters, buffers and modified frozen parameters. All must call this.

        Args:
            is_stale: Whether this worker's untrained state is not the job's; see `Handover`.
            has_trained: Whether its weights come from training. Loaded weights keep the statistics that came with them.
            in_job_dtypes: Copies that replace trained parameters of other dtypes, so that rounding is not a difference.

        Returns:
            The names of the frozen parameters and buffers that may have been overwritten.
        """
        frozen = self._parameters.frozen
        buffers = shared_buffers(self._parameters)
        changed: list[str] = []

        if self._store.num_slots > 1:
            changed = self._changed_on_any_worker()
            changed_frozen = {name: frozen[name] for name in changed}
            untrained = {**buffers, **changed_frozen}

            # A parameter whose dtype differs from the job's is compared through a stand-in of the job's dtype.
            stand_ins = {name: nn.Parameter(torch_tensor(array)) for name, array in in_job_dtypes.items()}
            tensors = {**self._parameters.tensors, **stand_ins, **untrained}

            # Pooled statistics are good even on a stale root, which then has to be their source.
            layers = running_statistics(self._parameters)
            is_pooled = pool_on_root(
                self._store.group_at_round(), layers, has_trained and not is_stale, not has_trained
            )
            moments = [tensor for layer in layers.values() for tensor in (layer.running_mean, layer.running_var)]
            pooled_ids = set(map(id, moments)) if is_pooled else set()
            stale = [name for name, tensor in untrained.items() if is_stale and id(tensor) not in pooled_ids]
            differed = equalize_workers(self._store, tensors, "the final model", untrained, stale, any_precision=True)

            # Copy the stand-ins that differed between the workers back into the model.
            for name in stand_ins.keys() & differed:
                as_stored(self._parameters.tensors[name]).copy_(stand_ins[name].detach())

        return [*changed, *(name for name in buffers if name in frozen)]

    def _changed_on_any_worker(self) -> list[str]:
        """Return the names of the frozen parameters that any worker has modified, and gather the workers' `notes`.

        This is an all-gather of all workers, within the round deadline if there is one. The names are in the model's
        order.
        """
        modified_here = self._modified.find(exact=True)

        # This is the first collective after the last round. Later ones do not wait for a worker that misses its
        # deadline.
        group = self._store.group_at_round(self._deadline)
        by_rank = group.all_gather((modified_here, self.note), "the end of training", tuple[set[str], object])
        self.notes = {rank: note for rank, (_, note) in by_rank.items()}
        changed = set[str]().union(*(names for names, _ in by_rank.values()))
        return [name for name in self._parameters.frozen if name in changed]
