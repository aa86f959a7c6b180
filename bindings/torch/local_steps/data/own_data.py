"""Refuses a job whose script divides the data itself, if that would drop samples or train them twice."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from kvstore.bindings.torch.edits.hooks import StepObserver
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.data.fixed_shards import count_shards, refuse_fixed_shards
from kvstore.bindings.torch.local_steps.data.loader_internals import observe_passes, stop_observing_passes
from kvstore.bindings.torch.local_steps.optim.hooks import Action, OptimizerHooks
from kvstore.group.fingerprints import DISTINCT
from kvstore.local_steps.checks.same_batches import SameBatchCheck, some_arrays, some_elements
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch.optim import Optimizer


class OwnDataChecks(SameBatchCheck, StepObserver):
    """One worker's checks of a script that does not share its data.

    Until the first step, it notes the script's loaders, so that an elastic job can refuse fixed shards. It then samples
    the next gradients for `SameBatchCheck`. The samples stay on the device until a round.
    """

    def __init__(self, store: KVStore, hooks: OptimizerHooks) -> None:
        """Create an empty table. In an elastic job, begin to note the loaders that this process iterates over."""
        super().__init__(store)
        self._shards = 1
        """The most fixed shards in any loader or sampler that has begun a pass before the first step."""
        self._hooks = hooks

        if store.checkpoints.elastic:
            observe_passes(self._note_source)

    def at_first_step(self, optimizers: Iterable[Optimizer], replica_size: int, is_shared: bool) -> None:
        """Unless the data `is_shared`, raise ConfigError for fixed shards, and begin to observe the gradients."""
        stop_observing_passes(self._note_source)
        if is_shared:
            return

        refuse_fixed_shards(self._shards, self._store, replica_size)

        if self.wants_sample:
            for optimizer in list(optimizers)[:1]:
                self._hooks.observe(Action.GRADIENTS, self, optimizer)

    def before_step(self, optimizer: Optimizer) -> None:
        """Do nothing, since a step with a closure has no gradients yet."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Copy some elements of the gradients that `optimizer` has just applied, without waiting for the device."""
        if not self.wants_sample:
            return

        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        gradients = [local_part(parameter.grad) for parameter in parameters if parameter.grad is not None]
        dense = [gradient for gradient in gradients if gradient.layout == torch.strided and not gradient.is_complex()]
        flats = [gradient.detach().flatten() for gradient in some_arrays(dense)]
        parts = [some_elements(flat).to(flats[0].device, torch.float32) for flat in flats]
        if sum(map(len, parts)) >= DISTINCT:
            self._samples.append(torch.cat(parts))

    def _host_samples(self) -> Iterable[NDArray]:
        """Stop observing the optimizer, and copy the samples to the host."""
        self._hooks.stop(Action.GRADIENTS)
        return [sample.cpu().numpy() for sample in self._samples]

    def _note_source(self, source: object) -> None:
        """Note the shards of a loader or sampler, but not the object, which could keep another model in memory."""
        self._shards = max(self._shards, count_shards(source))
