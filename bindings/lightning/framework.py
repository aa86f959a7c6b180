"""`LightningFramework`: Lightning's side of a run with local steps.

Lightning prepares its loader and restores a checkpoint before the callback can join the job. `Fit` records those
events, so that the run can undo what the job decides against.

Periodic checkpoints get Lightning's whole checkpoint, without the entries that the job saves itself.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.optim import Optimizer

from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.incomplete import first_checkpoint_loads
from kvstore.bindings.frameworks.local_run import Framework, LocalRun
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning import internals, shared_data
from kvstore.bindings.lightning.base import spec_of
from kvstore.bindings.lightning.progress import batch_steps, steps_per_epoch
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.local_steps.data.fixed_shards import count_shards, refuse_fixed_shards
from kvstore.errors import ConfigError, MismatchError
from kvstore.terminal import inform

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_OF_JOB = ("optimizer_states", "lr_schedulers", "loops")
"""The entries of Lightning's checkpoint that the job saves itself."""
_OF_SCRIPT = ("hyper_parameters", "hparams_type", "datamodule_hyper_parameters", "datamodule_hparams_type")
"""The entries of Lightning's checkpoint that come from the script's arguments, and so are not saved."""
_CALLBACK = "callback "
_WEIGHTS = "weights "
"""Prefixes of the parts that hold one callback's state, or the names of the model's own tensors in an entry."""


@dataclass
class Fit:
    """What the callback learns about one call of `fit` before training starts, and its patches until that call ends."""

    shares_data: bool | None
    """Whether the run divides its data among the workers, or None until the job has decided."""
    patches: Patches = field(default_factory=Patches)
    initial_state: OptimizerState | None = None
    """The optimizers' state from before Lightning restored a checkpoint, until the job has decided where to resume."""
    truncated: str | None = None
    """The path of the checkpoint that Lightning could not read. The job decides whether it can do without it."""


class LightningFramework(Framework):
    """Connects a run of local steps to one call of `Trainer.fit`.

    Attributes:
        is_at_jobs_step: After `resume`, whether Lightning's own count of steps agrees with the job's.
    """

    def __init__(self, trainer: Trainer, callback: object, fit: Fit, loaded: dict[str, Any] | None) -> None:
        """Describe the run. `callback` is gradkv's own, and `loaded` its entry in Lightning's checkpoint, if any."""
        self.spec = spec_of(trainer)
        self.is_at_jobs_step = False
        self._trainer = trainer
        self._callback = callback
        self._fit = fit
        self._loaded = loaded
        self._restored_state: OptimizerState | None = None
        """From `prepare` until `resume`, the optimizers' state that Lightning has restored."""

    def prepare(self, run: LocalRun) -> None:
        """Refuse settings that do not suit the job, and register the optimizers, the schedulers and the scaler."""
        trainer = self._trainer
        if run.local.group_spans_replicas:
            for name in run.uneven_settings:
                raise ConfigError(
                    f"{name} lets replicas take different numbers of steps, but Lightning's process group spans them, "
                    "and its collectives need all at the same step: remove it, or give each machine a process group "
                    "of its own with gradkv launch -- torchrun --standalone"
                )

        run.handle.add_hyperparameters({"gradient_clip_val": trainer.gradient_clip_val or 0})
        if run.has_separate_replicas and not self._fit.shares_data:
            # Lightning has begun its pass over the loader already, so `LocalSteps` would not see that.
            shards = count_shards(trainer.train_dataloader)
            run.handle.in_leader(lambda store: refuse_fixed_shards(shards, store, run.local.replica_size))
            _check_same_end(trainer, run)

        # Set aside the optimizer state that Lightning has restored, until the job has chosen a checkpoint.
        self._restored_state = OptimizerState(trainer)
        if self._fit.initial_state is not None:
            self._fit.initial_state.restore()
        run.register(_stateful_objects(trainer))

    def share_data(self, run: LocalRun) -> None:
        """Have Lightning train on the job's batches, if the job shares its data."""
        if self._fit.shares_data:
            with explain_default(run.settings.share_data is None):
                shared_data.share(run, self._trainer, self._fit.patches, batch_steps(self._trainer))

    def resume(self, run: LocalRun, saved_state: dict[str, Any]) -> None:
        """Continue from Lightning's checkpoint if the job resumes from it, and otherwise from the job's own state."""
        trainer = self._trainer
        checkpoint = None if self._loaded is None else str(trainer.ckpt_path)
        flaw = None
        if self._fit.truncated is not None:
            checkpoint = self._fit.truncated
            flaw = f"{checkpoint} is incomplete (it is truncated)"
            inform("%s", flaw)

        if run.resumes_from_framework(checkpoint) and first_checkpoint_loads(run, flaw):
            self._restore_checkpoint(run)
        else:
            if not self._fit.shares_data and (last_step := _last_step_of(trainer)) is not None:
                run.check_last_step(last_step)
            self.is_at_jobs_step = self._loaded is None and run.local.steps == 0
            internals.without_callback(self._callback, _load_state, trainer, saved_state)

        # Each of these may be larger than the model, and this object lives as long as the run.
        self._loaded = self._restored_state = None

    def optimizers(self) -> Sequence[object]:
        """Return the Trainer's current optimizers."""
        return list(self._trainer.optimizers)

    def replica_state(self) -> Sequence[object]:
        """Return the objects that differ between replicas: the optimizers, `ReduceLROnPlateau` and the scaler."""
        return _stateful_objects(self._trainer, per_replica=True)

    def save_state(self, run: LocalRun) -> dict[str, object]:
        """Return Lightning's checkpoint without gradkv's callback, whose state a periodic checkpoint has already."""
        return internals.without_callback(self._callback, _save_state, self._trainer)

    def _restore_checkpoint(self, run: LocalRun) -> None:
        """Resume from Lightning's checkpoint at the first replica's step, which need not be this machine's."""
        restored_state = self._restored_state
        assert restored_state is not None
        step = own_step = self._trainer.global_step // batch_steps(self._trainer)
        positions = restored_state.positions
        if not run.local.group_spans_replicas:
            step, positions = run.handle.first_replica_value([step, positions], "the checkpoint's step")

        self.is_at_jobs_step = step == own_step
        if self.is_at_jobs_step:
            restored_state.restore()

        # A checkpoint without our state restarts the count of rounds, unless the job's step is all that is shared.
        needs_step = self._fit.shares_data or run.has_separate_replicas
        run.restore_dict(None if self._loaded is None else self._loaded["state"], step if needs_step else 0)

        # The optimizers have the first replica's rates now, but the schedulers do not.
        if not self.is_at_jobs_step:
            (self._fit.initial_state or restored_state).restore_schedules()
            run.handle.adopt_schedules(positions)


def _stateful_objects(trainer: Trainer, per_replica: bool = False) -> list[object]:
    """Return the Trainer's optimizers, learning-rate schedulers and gradient scaler.

    With `per_replica`, only the `ReduceLROnPlateau` schedulers are included, so that the result has just the objects
    that differ between replicas. Lightning saves only rank 0's.
    """
    schedulers = [
        config.scheduler for config in trainer.lr_scheduler_configs if config.reduce_on_plateau or not per_replica
    ]
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return [*trainer.optimizers, *schedulers, *([] if scaler is None else [scaler])]


def _last_step_of(trainer: Trainer) -> int | None:
    """Return the step of the job at which `max_steps` or `max_epochs` stops this Trainer, or None if unknown.

    It is the earlier of `max_steps`, divided by the optimizer steps of a batch and rounded up, and `max_epochs` times
    the steps of an epoch.
    """
    limits = []
    if trainer.max_steps >= 0:
        limits.append(math.ceil(trainer.max_steps / batch_steps(trainer)))
    if trainer.max_epochs >= 0 and (length := steps_per_epoch(trainer)) is not None:
        limits.append(trainer.max_epochs * length)
    return min(limits, default=None)


def _check_same_end(trainer: Trainer, run: LocalRun) -> None:
    """Raise ConfigError unless all replicas, each of which counts its own epochs, have the same last step.

    This is a collective, which compares `_last_step_of`.
    """
    last_step = _last_step_of(trainer)
    try:
        run.handle.in_leader(lambda store: store.group.check_settings("Trainer", {"last step": last_step}))
    except MismatchError as error:
        raise ConfigError(
            f"this machine's Trainer would stop at step {last_step}, but another machine's at a different step. Epochs "
            "differ in length on machines of different sizes: pass share_data=True, or set the same max_steps on all "
            f"({error})"
        ) from error


class OptimizerState:
    """A snapshot of a Trainer's optimizers and schedulers. It refers to the optimizers' tensors without copying.

    It can undo Lightning's restoring of them from a checkpoint, which precedes the job's decision on where to resume.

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


def _save_state(trainer: Trainer) -> dict[str, object]:
    """Return the Trainer's state for a periodic checkpoint, as parts by name.

    The parts are the entries of Lightning's checkpoint, with one part for each callback. The model's own tensors, the
    optimizers, the schedulers, the loops and the hyperparameters are left out.
    """
    checkpoint = internals.dump_checkpoint(trainer)
    weights = trainer.lightning_module.state_dict()
    parts = {_CALLBACK + key: state for key, state in checkpoint.pop("callbacks", {}).items()}

    for name, entry in checkpoint.items():
        if name in (*_OF_JOB, *_OF_SCRIPT):
            continue

        # Of the model's own tensors, keep only the names. A hook may move the weights to another entry than
        # "state_dict", as `WeightAveraging` does.
        if isinstance(entry, dict) and (
            weight_keys := {key for key in entry if _is_same(entry[key], weights.get(key))}
        ):
            parts[_WEIGHTS + name] = weight_keys
            entry = {key: value for key, value in entry.items() if key not in weight_keys}
        parts[name] = entry

    return parts


def _load_state(trainer: Trainer, parts: Mapping[str, Any]) -> None:
    """Restore the parts of `_save_state`, by calling the hooks that a resume from `ckpt_path` would call.

    Entries that the parts lack come from the Trainer's present state. Without parts, it does nothing.
    """
    if not parts:
        return

    # Rebuild a whole checkpoint from the parts, with the model's present weights.
    module = trainer.lightning_module
    datamodule = trainer.datamodule
    checkpoint = internals.dump_checkpoint(trainer)
    weights = module.state_dict()
    checkpoint["callbacks"] = {}
    for name, part in parts.items():
        if name.startswith(_CALLBACK):
            checkpoint["callbacks"][name.removeprefix(_CALLBACK)] = part
        elif _WEIGHTS + name in parts:
            checkpoint[name] = part | {key: value for key, value in weights.items() if key in parts[_WEIGHTS + name]}
        elif not name.startswith(_WEIGHTS):
            checkpoint[name] = part

    # Call the hooks of the module, of its submodules' extra state, of the data module, and of the callbacks.
    module.on_load_checkpoint(checkpoint)
    for path, inner in module.named_modules():
        key = f"{path}._extra_state".removeprefix(".")
        if key in checkpoint.get("state_dict", ()):
            inner.set_extra_state(checkpoint["state_dict"][key])
    if datamodule is not None and type(datamodule).__qualname__ in parts:
        datamodule.load_state_dict(checkpoint[type(datamodule).__qualname__])

    for callback in trainer.callbacks:
        callback.on_load_checkpoint(trainer, module, checkpoint)
    for callback in trainer.callbacks:
        if state := checkpoint["callbacks"].get(callback.state_key):
            callback.load_state_dict(copy.deepcopy(state))


def _is_same(value: object, weight: object) -> bool:
    """Return whether `value` is the model's tensor `weight` and not a copy. A sparse tensor counts as the same."""
    if not (isinstance(value, Tensor) and isinstance(weight, Tensor)):
        return False
    return bool(value.is_sparse or value.data_ptr() == weight.data_ptr())
