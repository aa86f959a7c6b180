"""`TrainedModel`: the script's objects that one process trains with, before any job is involved."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.replica.exclusion import check_left_alone, parameters_of
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.replica.wrappers import UnknownWrapperCheck, reshard
from kvstore.bindings.torch.model.outside import OutsideParameters
from kvstore.bindings.torch.model.parameters import Change, Exclude, Source
from kvstore.bindings.torch.model.rank_allocation import RankAllocation
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.bindings.torch.weight_copies.named import Names
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer


class TrainedModel:
    """One process's parameters, with the DDP wrappers around them and the optimizers that train them.

    Attributes:
        parameters: The trained, frozen and excluded tensors by name.
        wrappers: The known DDP wrappers.
        wrapper_check: Refuses the forward pass of any other wrapper, while it is started.
        copies: The optimizers' own copies of the weights.
        optimizers: The inner optimizers.
        rank_allocation: Refuses adapters whose ranks each replica would choose on its own.
    """

    def __init__(
        self,
        source: Source,
        optimizers: Sequence[Optimizer],
        ddp: nn.Module | Iterable[nn.Module] | None,
        exclude: Exclude,
        weight_copies: Names,
    ) -> None:
        """Collect the objects from these arguments of `LocalSteps`. This does not communicate."""
        reshard(source)
        self._outside = OutsideParameters(map(unwrap, optimizers))
        self.parameters, self.wrappers = parameters_of(source, exclude, ddp, self._outside)
        self.wrapper_check = UnknownWrapperCheck(self.parameters, self.wrappers, enabled=ddp is None)
        self.rank_allocation = RankAllocation(source)

        # An optimizer's master weights would otherwise count as parameters outside of the model.
        self.copies = WeightCopies(self.parameters, weight_copies)
        if named_copies := self.copies.named.tensors:
            self._outside.ignore(named_copies.values())
            self.parameters.refresh()
        self.optimizers = InnerOptimizers(optimizers, self.copies)

    @property
    def ddps(self) -> list[DistributedDataParallel]:
        """The live DDP wrappers that all-reduce some of the trained parameters."""
        return self.wrappers.of(self.parameters)

    def add_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Add optimizers, with their weight copies and any parameters that they train outside of the model."""
        if self.optimizers.add(optimizers):
            self.copies.align()
        self._outside.add(map(unwrap, optimizers))

    def refresh(self, source: Source | None) -> Change | None:
        """Read the model's structure again, or switch to another `source`. Return the change, if there is one."""
        reshard(self.parameters.source if source is None else source)
        return self.parameters.refresh(source)

    def narrow_new_wrappers(self, layout: Layout) -> None:
        """Narrow each DDP that has wrapped the model since the last call, if the job narrows wrappers.

        Every process must call this. Raises `ConfigError` if the model would still communicate between replicas.
        """
        narrowing = layout.narrowing
        narrowing.check_hooks()
        if narrowing.groups and (new_ddps := self.wrappers.of(self.parameters, narrowing.seen)):
            layout.narrow(new_ddps)
            check_left_alone(self.parameters, self.ddps)
