"""`OptimizerStepCounter`: notices optimizer steps that no call of `LocalSteps.step` follows."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from kvstore.bindings.torch.edits.hooks import StepObserver
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.hooks import Action
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.errors import ConfigError
from torch import Tensor
from torch.optim import Optimizer

MIN_STEP_LIMIT = 1000
"""An optimizer may always take this many steps between two rounds, which is twice the round of the DiLoCo paper."""
MAX_STEPS_PER_CALL = 10
"""Beyond that, it may average this many steps for each call of `LocalSteps.step`. A GAN's critic often takes five."""


class OptimizerStepCounter(StepObserver):
    """Counts the steps in which one process's optimizers train the model, and refuses to go on for long without rounds.

    Attributes:
        has_uncounted: Whether an optimizer has stepped since the last `LocalSteps.step`, `finish` or load.
    """

    def __init__(self, link: WorkerLink, parameters: Parameters, optimizers: InnerOptimizers) -> None:
        """Start observing the optimizers. A job of one replica has nothing to merge, so it is not observed."""
        self.has_uncounted = False
        self._link = link
        self._parameters = parameters
        self._copies = optimizers.copies
        self._since_round: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        if link.placement.count > 1:
            optimizers.observe(Action.STEP_COUNT, self)

    def before_step(self, optimizer: Optimizer) -> None:
        """Count the step, and mark the worker as unmerged. Raise `ConfigError` if a round is long overdue."""
        trains_model = self._parameters.names_in(optimizer) or self._copies.masters_of(optimizer)
        if not trains_model or _has_zero_rates(optimizer):
            return

        # With `sync_every=1`, the script decides when rounds happen, as federated averaging does after each epoch.
        steps = self._since_round.get(optimizer, 0)
        sync_every = self._link.status.sync_every
        if sync_every > 1 and steps >= max(MIN_STEP_LIMIT, MAX_STEPS_PER_CALL * sync_every):
            raise ConfigError(
                f"{type(optimizer).__name__} has taken {steps} steps without a round, although sync_every is "
                f"{sync_every}, so the replicas train separate models: call local.step() after each optimizer step. "
                "To train a replica on its own, call local.finish() and local.close() first"
            )

        self._since_round[optimizer] = steps + 1
        self.has_uncounted = True
        if self._link.worker is not None:
            self._link.worker.kvstore.participation.is_unmerged = True

    def reset(self, is_round: bool) -> None:
        """Take the optimizers' steps so far as counted and, with `is_round`, as merged."""
        self.has_uncounted = False
        if is_round:
            self._since_round.clear()


def _has_zero_rates(optimizer: Optimizer) -> bool:
    """Return whether all learning rates are 0, as in the step by which PyTorch's checkpoints create missing state.

    A rate on a device counts as nonzero, because reading it would wait for that device.
    """
    rates = (group.get("lr") for group in optimizer.param_groups)
    return all((not isinstance(rate, Tensor) or rate.is_cpu) and rate == 0 for rate in rates)
