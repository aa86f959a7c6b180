"""`OptimizerState` undoes Lightning's restoring of optimizers, which precedes the job's decision where to resume."""

from __future__ import annotations

import copy
from typing import Any

from kvstore.bindings.torch.checkpoint.registered import is_schedule


class OptimizerState:
    """The present state of a Trainer's optimizers and schedulers. It refers to the optimizers' tensors."""

    def __init__(self, trainer: Any) -> None:
        self._states = {optimizer: dict(optimizer.state) for optimizer in trainer.optimizers}
        self._settings = {optimizer: list(map(_settings, optimizer.param_groups)) for optimizer in trainer.optimizers}
        self._schedulers = [
            (config.scheduler, copy.deepcopy(config.scheduler.state_dict())) for config in trainer.lr_scheduler_configs
        ]

    def restore(self) -> None:
        for optimizer, state in self._states.items():
            optimizer.state.clear()
            optimizer.state.update(state)
            self._restore_settings(optimizer)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)

    def restore_schedules(self) -> None:
        """Restore only the schedulers that follow the step, and their rates: many compute a rate from the last one."""
        for scheduler, state in self._schedulers:
            if is_schedule(scheduler):
                scheduler.load_state_dict(state)
                self._restore_settings(scheduler.optimizer)

    def _restore_settings(self, optimizer: Any) -> None:
        saved = self._settings.get(optimizer, ())
        for group, settings in zip(optimizer.param_groups, saved, strict=False):  # fine-tuning adds groups
            group.update(settings)


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name != "params"}
