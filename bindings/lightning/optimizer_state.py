"""`OptimizerState` can undo Lightning's restoring of the optimizers from a checkpoint.

Lightning restores them before the job has decided where to resume.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from torch.optim import Optimizer

from kvstore.bindings.torch.checkpoint.registered import is_schedule

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class OptimizerState:
    """A snapshot of a Trainer's optimizers and schedulers. It refers to the optimizers' tensors without copying.

    Attributes:
        positions: The `last_epoch` of each scheduler that follows the step.
    """

    def __init__(self, trainer: Trainer) -> None:
        """Take the snapshot: shallow copies of the optimizers' state and settings, and deep ones of schedulers."""
        self._states = {optimizer: dict(optimizer.state) for optimizer in trainer.optimizers}
        self._settings = {optimizer: list(map(_settings, optimizer.param_groups)) for optimizer in trainer.optimizers}
        self._schedulers = [
            (config.scheduler, copy.deepcopy(config.scheduler.state_dict())) for config in trainer.lr_scheduler_configs
        ]
        self.positions = [scheduler.last_epoch for scheduler, _ in self._schedulers if is_schedule(scheduler)]

    def restore(self) -> None:
        """Put the snapshot back into all optimizers, their parameter groups and the schedulers."""
        for optimizer, state in self._states.items():
            optimizer.state.clear()
            optimizer.state.update(state)
            self._restore_settings(optimizer)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)

    def restore_schedules(self) -> None:
        """Restore only the schedulers that follow the step, and the settings of their optimizers' groups.

        The learning rates are included because many schedulers compute a rate from the last one.
        """
        for scheduler, state in self._schedulers:
            if is_schedule(scheduler):
                scheduler.load_state_dict(state)
                self._restore_settings(scheduler.optimizer)

    def _restore_settings(self, optimizer: Optimizer) -> None:
        """Restore the learning rate and the other settings of each of the optimizer's saved groups."""
        saved = self._settings.get(optimizer, ())
        for group, settings in zip(optimizer.param_groups, saved, strict=False):  # Fine-tuning adds groups.
            group.update(settings)


def _settings(group: dict[str, object]) -> dict[str, object]:
    """Return a parameter group's entries other than its parameters."""
    return {name: value for name, value in group.items() if name != "params"}
