"""Refuses a job whose script divides the data itself, if that would drop samples or train them twice."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.edits.hooks import StepHooks, StepObserver
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.data.fixed_shards import refuse_fixed_shards
from kvstore.bindings.torch.local_steps.data.loader_internals import observe_passes, stop_observing_passes
from kvstore.errors import ConfigError
from kvstore.group.fingerprints import DISTINCT, as_fingerprint, block_sums
from kvstore.group.identical_batches import describe_identical, may_refuse, push_name
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import Tensor
from torch.optim import Optimizer

log = logging.getLogger("kvstore")

_STEPS = 2
"""The number of steps whose gradients are compared. They follow the first step, whose batch may be a dummy."""
_NUMBERS = 4
"""The numbers that a row holds for each of those steps. Every round carries the table, so it is kept small."""
_TENSORS = 8
_ELEMENTS = 1024
"""A step's fingerprint covers about `_TENSORS` gradients, and about `_ELEMENTS` elements of each."""


class OwnDataChecks(Piggyback, StepObserver):
    """One worker's checks of a script that does not share its data.

    Until the first step, it notes the script's loaders, so that an elastic job can refuse fixed shards. It then takes
    fingerprints of the next gradients, and sends them with the following round as its row of this piggyback. So all
    workers learn in the same round if two of them train on the same batches, also if that round is the only one.
    """

    def __init__(self, store: KVStore) -> None:
        """Create an empty table. In an elastic job, begin to note the loaders that this process iterates over."""
        super().__init__("first gradients", (store.num_slots, _STEPS * _NUMBERS), np.int32)
        self._store = store
        self._sources: dict[int, Any] = {}
        """The loaders and samplers that have begun a pass before the first step, by `id`."""
        self._hooks: StepHooks | None = None
        self._samples: list[Tensor] = []
        """Some elements of each observed step's gradients. They stay on the device until a round."""

        if store.checkpoints.elastic:
            observe_passes(self._note_source)

    def at_first_step(self, optimizers: Iterable[Optimizer], replica_size: int, is_shared: bool) -> None:
        """Unless the data `is_shared`, raise ConfigError for fixed shards, and begin to observe the gradients."""
        store = self._store
        stop_observing_passes(self._note_source)
        sources, self._sources = self._sources, {}
        if is_shared:
            return

        for source in sources.values():
            refuse_fixed_shards(source, store, replica_size)

        # A slice such as `data[rank::num_workers]` cannot be told from a machine's own data.
        has_vacant_slots = store.checkpoints.elastic and len(store.workers) < store.num_slots
        if has_vacant_slots and store.rank == store.workers[0] and not store.replaces:
            log.warning(
                "this elastic job does not share its data. That is right if each worker has its own data or seed. But "
                "num_workers counts all %d slots, so if the script shards by it, data stays unread: use share_data",
                store.num_slots,
            )

        if store.num_slots > 1 and may_refuse() and not getattr(store, "expects_identical_pushes", False):
            self._hooks = StepHooks(self)
            for optimizer in list(optimizers)[:1]:
                self._hooks.add(optimizer)

    def before_step(self, optimizer: Optimizer) -> None:
        """Do nothing, since a step with a closure has no gradients yet."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Copy some elements of the gradients that `optimizer` has just applied, without waiting for the device."""
        if len(self._samples) == _STEPS:
            return

        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        gradients = [local_part(parameter.grad) for parameter in parameters if parameter.grad is not None]
        dense = [gradient for gradient in gradients if gradient.layout == torch.strided and not gradient.is_complex()]
        flats = [gradient.detach().flatten() for gradient in dense[:: max(len(dense) // _TENSORS, 1)]]
        parts = [flat[:: max(len(flat) // _ELEMENTS, 1)].to(flats[0].device, torch.float32) for flat in flats]
        if sum(map(len, parts)) >= DISTINCT:
            self._samples.append(torch.cat(parts))

    def before_round(self) -> NDArray:
        """Return the table to push. This worker's row is filled once, in the first round after the observed steps."""
        self.own = np.zeros_like(self.own)
        if self._hooks is None or len(self._samples) < _STEPS:
            return self.own

        self._hooks.close()
        self._hooks = None
        fingerprints = [as_fingerprint(block_sums(sample.cpu().numpy(), np)) for sample in self._samples]
        if all(fingerprints):
            numbers = [sum(sums[start::_NUMBERS]) for sums in filter(None, fingerprints) for start in range(_NUMBERS)]
            self.own[self._store.rank] = np.array(numbers, np.float32).view(np.int32)
        return self.own

    def check_round(self) -> None:
        """Raise ConfigError if the last round's table shows workers that train on the same batches."""
        fingerprints = {}
        for rank in np.flatnonzero(self.result.any(axis=1)).tolist():
            steps = self.result[rank].view(np.float32).reshape(_STEPS, _NUMBERS).tolist()
            fingerprints[rank] = {push_name("gradients", step): numbers for step, numbers in enumerate(steps)}

        if text := describe_identical(fingerprints, is_refusal=True):
            raise ConfigError(text)

    def _note_source(self, source: Any) -> None:
        self._sources[id(source)] = source
