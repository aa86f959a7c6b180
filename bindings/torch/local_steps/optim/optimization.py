"""`InnerOptimization`: everything that keeps one process's optimizers and schedulers in line with the job."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvstore.bindings.torch.description.optimizer import Hyperparameters
from kvstore.bindings.torch.local_steps.checkpoint.registry import StateRegistry
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.model import TrainedModel
from kvstore.bindings.torch.local_steps.optim.inner_scaling import InnerScaling, is_adam
from kvstore.bindings.torch.local_steps.optim.optimizer_settings import OptimizerSettings
from kvstore.bindings.torch.local_steps.optim.schedules import Schedules
from kvstore.bindings.torch.local_steps.optim.step_counter import OptimizerStepCounter
from kvstore.local_steps.auto_scale.rule import Scaling
from torch.optim import Optimizer


class InnerOptimization:
    """Gives each optimizer and each registered object to the components that follow it, in the order that they need.

    Every process of a replica has one, and they all make the same calls.

    Attributes:
        schedules: Keeps the learning-rate schedulers at the job's step.
        hyperparameters: The script's settings, which the first step compares with the job's.
        settings: Gives the optimizers the settings of the job's checkpoint.
        step_counter: Notices optimizer steps that no `LocalSteps.step` follows.
        scaling: Applies the factors of `auto_scale` during each update.
    """

    def __init__(
        self, link: WorkerLink, model: TrainedModel, states: StateRegistry, given: Sequence[Optimizer]
    ) -> None:
        """Hook the `given` optimizers, include them in checkpoints, and load their state if the job has resumed."""
        self._link = link
        self._model = model
        self._states = states

        hooks = model.optimizers.hooks
        self.schedules = Schedules(link, hooks)
        self.hyperparameters = Hyperparameters()
        self.settings = OptimizerSettings(link, self.schedules)
        self.step_counter = OptimizerStepCounter(link, model.parameters, model.optimizers)
        self.scaling = InnerScaling(lambda: link.status.scaling or Scaling(), hooks)

        self._note_script_settings(list(model.optimizers.given))
        self._scale_optimizers()
        self._save_optimizers(given)

    def add_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Do for further optimizers what the constructor does. Raises `ParameterError` for any other object."""
        self._link.check_open()
        self._model.add_optimizers(optimizers)
        self._note_script_settings(optimizers)
        self._scale_optimizers()
        self._save_optimizers(optimizers)

    def register(self, stateful_objects: Sequence[object]) -> None:
        """Include the script's objects in checkpoints, load their state from the job's, and follow the schedulers."""
        copies = self._model.copies
        self._model.optimizers.follow_copies(stateful_objects)
        self._note_script_settings(stateful_objects)

        with self.schedules.registering(stateful_objects), copies.loading():
            self._states.register(stateful_objects)

        # Registering may have loaded a checkpoint into these objects.
        self.settings.update_schedules()
        copies.align()
        self._scale_optimizers()

    def note_obstacle(self) -> None:
        """Tell the worker's engine why `auto_scale` cannot be applied to the optimizers known so far, or that it can.

        This does nothing in a follower, and involves no communication.
        """
        if self._link.worker is not None:
            self._link.worker.engine.note_obstacle(self.scaling.obstacle)

    def after_optimizer_step(self) -> None:
        """Give the optimizers back their own settings, also after a step that raised, and prepare their next step."""
        self.scaling.restore()
        self._model.optimizers.hooks.keep_innermost()
        self.note_obstacle()

    def check_schedulers(self) -> None:
        """Raise `ConfigError` if periodic checkpoints would lack a scheduler of one of the optimizers."""
        known = [*self._model.optimizers.given, *self._states.optimizers, *self._states.registered]
        optimizers = [optimizer for optimizer in known if isinstance(optimizer, Optimizer)]
        self._link.run(lambda worker: worker.checkpoints.registered.check_schedulers(optimizers))

    def _note_script_settings(self, stateful_objects: Sequence[object]) -> None:
        """Record the settings of the optimizers and schedulers among these objects, before a checkpoint is loaded."""
        self.hyperparameters.add(stateful_objects)
        self.settings.add(stateful_objects)

    def _scale_optimizers(self) -> None:
        """Hook the given optimizers so that they apply the factors of `auto_scale`, unless that is off."""
        if self._link.status.scaling is not None:
            given = self._model.optimizers.given
            self.scaling.add(given)
            for optimizer in filter(is_adam, given):
                self.schedules.observe(optimizer)

    def _save_optimizers(self, optimizers: Iterable[Optimizer]) -> None:
        """Include the optimizers in checkpoints unless they are there already, and load their state from the job's."""
        if unsaved := self._states.unsaved(optimizers):
            with self._model.copies.loading():
                self._states.add_optimizers(unsaved)
            self._model.copies.align()
