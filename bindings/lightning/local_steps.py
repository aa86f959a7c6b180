"""`LocalStepsCallback`: DiLoCo under Lightning, as a member of a job whose workers may come and go."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import Any

from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.incomplete import first_checkpoint_loads
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec, warn_of_single_process
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning import internals, shared_data
from kvstore.bindings.lightning.base import CommunicationCallback, stateful_objects
from kvstore.bindings.lightning.optimizer_state import OptimizerState
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.lightning.progress import JobProgress, batch_steps
from kvstore.bindings.lightning.state import load_state, save_state
from kvstore.bindings.lightning.stopping import check_same_end, last_step_of
from kvstore.bindings.torch.checkpoint.gather import equalize
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.data.fixed_shards import count_shards, refuse_fixed_shards
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.config import ENVIRONMENT
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.outer.optimizer import Merge
from kvstore.local_steps.settings import Delay, FixedSettings, Interface, Interval, settings_among
from kvstore.terminal import inform

_COMMUNICATING_OPTIMIZERS = ("ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "DistributedOptimizer")
"""The names of the optimizer classes that communicate among all ranks, and so are refused."""
_AVERAGING_CALLBACKS = ("StochasticWeightAveraging", "WeightAveraging")
"""The names of Lightning's callbacks that replace the weights by their average when training ends."""


class LocalStepsCallback(CommunicationCallback[LocalTraining], FixedSettings):
    """A Lightning callback that trains replicas independently, and synchronizes them every `sync_every` steps.

    This is DiLoCo. DDP keeps averaging gradients within a replica. When training ends between two rounds, a last,
    shorter round gives all ranks the same model, before the last validation and checkpoint.

    Args:
        sync_every: The number of optimizer steps between rounds, or "auto" for the shortest round whose communication
            can overlap with training. With manual optimization, each batch counts as one step. Default: 100.
        share_data: True divides the train loader's data among the workers that are present. `max_epochs` or `max_steps`
            then ends the whole job, and the schedulers follow its progress. Pass False if the script gives each machine
            its own data. Default: None, which means True if the job has several workers with a Trainer each, as under
            `gradkv launch`.
        divide_accumulation: True lets the machines divide `accumulate_grad_batches` among them. It needs
            `share_data=True`. `max_steps` then stands for the samples that the first machine alone would read in that
            many steps, so the job may take fewer. With False, every machine takes whole steps. Default: None, which
            divides them if the job has shared data and `auto_scale`, but takes all `max_steps`.
        divide_batch: True states that the loss is a sum or a mean over a batch's samples, so that the machines may also
            take smaller batches. It implies `divide_accumulation=True`. Default: None, which keeps whole batches.
        replica_size: The number of processes in a replica. Default: None, which makes each machine a replica, or each
            process if the job has a single machine.
        compression_params: The codec for the rounds: its name, or a mapping with its `type` and parameters. None sends
            full precision. Default: `{"type": "auto"}`, which sends two bits per element, or four for a small model.
        outer_lr: The learning rate of the outer optimizer, SGD with Nesterov momentum. Default: None, which means 1.
            With a merge other than "scaled", it means DiLoCo's 0.7 if `outer_momentum` is given and is not 0.
        outer_momentum: The momentum of the outer optimizer. Default: None, which leaves it to `auto_scale` if that is
            on, and otherwise means 0. There are two exceptions with a merge other than "scaled", a fixed `sync_every`
            and no error feedback. With `outer_lr`, it is 0.9 in rounds of at least 50 steps. Without `outer_lr`, it
            warms up to 0.5 over 16 rounds, if they have at least 30 steps.
        outer_merge: How the servers merge the pseudo-gradients: "scaled", "spectral" or "mean". Default: None, which
            means "scaled", or "mean" if `outer_lr` or `outer_momentum` is given or the codec uses error feedback.
        delay: The number of steps that overlap with a round, less than `sync_every`, or "auto" to follow the measured
            duration of the rounds. Default: None, which means 0, or "auto" with `sync_every="auto"`.
        fragments: The number of groups of parameters that synchronize in turn. Default: None, which means 1, or 3 if
            `delay="auto"` needs them.
        **settings: Further settings, which `kvstore.bindings.torch.LocalSteps` describes: `auto_scale`, `balance`,
            `round_deadline`, `outlier_factor`, `cpu_offload`, `run_name`, `auto_resume`, `exclude`, `weight_copies`,
            `sync_frozen` and `detect_edits`. Here `run_name` defaults to the Trainer's `default_root_dir`. The
            optimizers and the DDP wrapper come from the Trainer.

    Raises:
        ParameterError: A setting is unknown or invalid. The codec is checked only in `fit`.
        NotSupportedError: (from `fit`) The strategy is not DDP, or an optimizer communicates in every step.
        ConfigError: (from `fit`) DDP has a communication hook, `sync_batchnorm` is set, an option of the Trainer
            conflicts with `share_data`, or `balance` or `round_deadline` is set in a process group that spans the
            replicas.
        MismatchError: (from `fit`) The settings or the model differ from those of the other workers, or of the job's
            checkpoint.

    Example:
        import lightning.pytorch as pl
        import torch
        from kvstore.bindings.lightning import LocalStepsCallback

        class Model(pl.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = torch.nn.Linear(8, 1)

            def training_step(self, inputs):
                return self.net(inputs).square().mean()

            def configure_optimizers(self):
                return torch.optim.AdamW(self.parameters())

        trainer = pl.Trainer(accelerator="cpu", devices=2, max_epochs=1, callbacks=[LocalStepsCallback(10)])
        trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(320, 8), batch_size=8))
    """

    def __init__(
        self,
        sync_every: Interval = 100,
        *,
        share_data: bool | None = None,
        divide_accumulation: bool | None = None,
        divide_batch: bool | None = None,
        replica_size: int | None = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        delay: Delay | None = None,
        fragments: int | None = None,
        **settings: Any,
    ) -> None:
        """Validate the settings, and refuse `kvstore`. The job is joined only when training starts."""
        if "kvstore" in settings:
            raise refused("kvstore", repr(settings["kvstore"]), "no value under Lightning: the callback joins the job")
        super().__init__(LocalTraining(settings_among(locals()) | settings, Interface.LIGHTNING))

    @property
    def state_key(self) -> str:
        """The name of this callback's entry in Lightning's checkpoints: always 'gradkv.LocalStepsCallback'."""
        return "gradkv.LocalStepsCallback"

    @property
    def local(self) -> LocalSteps | None:
        """The `LocalSteps` of the current or last run. None before `on_train_start`, and in a single process."""
        return getattr(self._cycle, "local", None)

    @property
    def loader(self) -> SharedLoader | None:
        """With `share_data`, the loader of the current or last run, which has the job's epoch and last step."""
        return self._cycle.loader

    def _reset(self) -> None:
        """Forget the current run, including its patches, its progress and the state of its checkpoint."""
        super()._reset()
        self._patches = Patches()
        self._shares_data = self._cycle.settings.share_data
        """Whether this run divides its data among the workers, or None until the job has decided."""
        self._progress: JobProgress | None = None
        self._initial_state: OptimizerState | None = None
        """The optimizers' state from before Lightning restored a checkpoint.

        It is kept until the job has decided where to resume.
        """
        self._truncated: str | None = None
        """The path of the checkpoint that Lightning could not read. The job decides whether it can do without it."""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has the settings but no patches, progress or optimizer state."""
        of_run = {"_patches": Patches(), "_progress": None, "_initial_state": None}
        return super().__getstate__() | of_run

    def _trains_alone(self, trainer: Any) -> bool:
        """Return whether the Trainer has one process, and no launcher has given it a job."""
        return super()._trains_alone(trainer) and not _has_scheduler()

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Check the Trainer, and before `fit` patch it for shared data and for resuming from the job's state."""
        self._patches.close()  # Remove the patches of a `fit` that never began to train, as under the Tuner.
        super().setup(trainer, pl_module, stage)
        if stage != "fit" or self._trains_alone(trainer):
            return

        if self._shares_data:
            shared_data.check(trainer)
        if self._shares_data or (self._shares_data is None and _has_scheduler()):
            internals.keep_train_loader_whole(self._patches, trainer, partial(self._decide_on_data, trainer))
        if _has_scheduler():
            internals.if_nothing_to_train(
                self._patches, trainer, lambda: self._join_after_finished_checkpoint(trainer, pl_module)
            )
            internals.skip_truncated_checkpoint(self._patches, trainer, partial(setattr, self, "_truncated"))

    def _decide_on_data(self, trainer: Any, loader: Any) -> bool:
        """Return whether this run divides its data. Without a setting, the first call in a `fit` is a collective."""
        if self._shares_data is None:
            saved = None if self._loaded is None else self._loaded["state"]
            self._shares_data = _has_scheduler() and shared_data.is_default(self._cycle, trainer, loader, saved)
            if self._shares_data:
                with explain_default(True):
                    shared_data.check(trainer)
        return self._shares_data

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """If a checkpoint is being loaded, copy the optimizers' state before Lightning overwrites it."""
        if self._loaded is not None:
            self._initial_state = OptimizerState(trainer)

    def _join_after_finished_checkpoint(self, trainer: Any, pl_module: Any) -> None:
        """Join the job although Lightning sees nothing left to train, and end the run if the job agrees.

        This machine's checkpoint is that of a finished run, but the job may be at another step.
        """
        if self._loaded is not None and self in trainer.callbacks:
            self.on_train_start(trainer, pl_module)
            if internals.has_nothing_to_train(trainer):
                self.on_train_end(trainer, pl_module)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Start the run, unless `_join_after_finished_checkpoint` has already started it."""
        if self._module is None:
            super().on_train_start(trainer, pl_module)

    def _start(self, trainer: Any, training: TrainingRunSpec) -> bool:
        """Check the Trainer, join the job, resume at its step, and patch Lightning's saving and its SIGTERM broadcast.

        Returns False, with a warning, in a single process.
        """
        cycle = self._cycle
        if self._trains_alone(trainer):  # This can also happen under torchrun.
            warn_of_single_process(training.remedy)
            return False

        _check(trainer)
        if self._decide_on_data(trainer, trainer.train_dataloader) and trainer.global_step and self._loaded is None:
            raise ConfigError(
                f"this Trainer is at step {trainer.global_step}, but with shared data only a checkpoint tells "
                "which samples are left: pass ckpt_path, or create a new Trainer"
            )

        TRAINING_UNFINISHED.clear()
        cycle.start(training, run_name=str(trainer.default_root_dir))
        if cycle.local.group_spans_replicas:
            for name in cycle.uneven_settings:
                raise ConfigError(
                    f"{name} lets replicas take different numbers of steps, but Lightning's process group spans them, "
                    "and its collectives need all at the same step: remove it, or give each machine a process group "
                    "of its own with gradkv launch -- torchrun --standalone"
                )

        cycle.handle.add_hyperparameters({"gradient_clip_val": trainer.gradient_clip_val or 0})
        if self._has_separate_replicas and not self._shares_data:
            # Lightning has begun its pass over the loader already, so `LocalSteps` would not see that.
            size = cycle.local.replica_size
            shards = count_shards(trainer.train_dataloader)
            cycle.handle.in_leader(lambda store: refuse_fixed_shards(shards, store, size))
            check_same_end(trainer, cycle)

        self._enter_job(trainer)
        # No hook of ours runs between EarlyStopping and ModelCheckpoint.
        internals.before_collective_save(self._patches, trainer, lambda: self._finish_if_stopping(trainer))
        internals.broadcast_sigterm_only_if(
            self._patches, trainer, lambda: cycle.local.steps + 1 == cycle.local.next_round
        )
        return True

    @property
    def _has_separate_replicas(self) -> bool:
        """Whether the job has room for replicas that Lightning's process group does not reach."""
        return self._cycle.local.num_slots > 1 and not self._cycle.local.group_spans_replicas

    def _enter_job(self, trainer: Any) -> None:
        """Register the Trainer's state, share its data if asked, and continue at the job's step.

        Lightning has already restored this machine's checkpoint, if it has found one. That state is used only if the
        job resumes from it.
        """
        cycle = self._cycle
        local = self._cycle.local
        loaded = self._loaded
        self._loaded = None

        # Set aside the optimizer state that Lightning has restored, until the job has chosen a checkpoint.
        restored_state = OptimizerState(trainer)
        positions = [stateful.last_epoch for stateful in filter(is_schedule, stateful_objects(trainer))]
        initial_state = self._initial_state or restored_state
        self._initial_state = None
        if initial_state is not restored_state:
            initial_state.restore()

        cycle.register(stateful_objects(trainer))
        if self._shares_data:
            with explain_default(cycle.settings.share_data is None):
                shared_data.share(cycle, trainer, self._patches, batch_steps(trainer))

        # A periodic checkpoint has this callback's state already.
        saved_state = cycle.include_framework_state(partial(internals.without_callback, self, save_state, trainer))
        checkpoint = None if loaded is None else str(trainer.ckpt_path)
        flaw = None
        if self._truncated is not None:
            checkpoint = self._truncated
            flaw = f"{checkpoint} is incomplete (it is truncated)"
            inform("%s", flaw)

        # Resume from Lightning's checkpoint, at the first replica's step, or else from the job's own state.
        if cycle.resumes_from_framework(checkpoint) and first_checkpoint_loads(cycle, flaw):
            step = own_step = trainer.global_step // batch_steps(trainer)
            if not local.group_spans_replicas:
                step, positions = cycle.handle.first_replica_value([step, positions], "the checkpoint's step")
            is_at_jobs_step = step == own_step
            if is_at_jobs_step:
                restored_state.restore()
            # A checkpoint without our state restarts the count of rounds, unless the job's step is all that is shared.
            needs_step = bool(self._shares_data) or self._has_separate_replicas
            cycle.restore_dict(None if loaded is None else loaded["state"], step if needs_step else 0)

            # The optimizers have the first replica's rates now, but the schedulers do not.
            if not is_at_jobs_step:
                initial_state.restore_schedules()
                cycle.handle.adopt_schedules(positions)
        else:
            if not self._shares_data and (last_step := last_step_of(trainer)) is not None:
                cycle.check_last_step(last_step)
            is_at_jobs_step = loaded is None and local.steps == 0
            internals.without_callback(self, load_state, trainer, saved_state)

        # The job's count drives Lightning, unless both agree and the data is not shared.
        self._progress = JobProgress(trainer, local, cycle.loader, self._patches)
        if self._shares_data or not is_at_jobs_step:
            self._progress.begin_at_jobs_count()
            cycle.unfinished = True  # A worker that joins at the very end gets the final model from `finish`.
        else:
            self._progress.keep_lightnings_count()
            if cycle.uneven_settings:
                self._progress.take_over()

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        """Apply a newly loaded checkpoint, as the base class does, then begin the step.

        During a run, it calls the life cycle's `begin_step`, which updates the state for periodic checkpoints and seeds
        the generators.
        """
        super().on_train_batch_start(trainer, pl_module, batch, batch_idx)
        if self._module is not None:
            self._cycle.begin_step()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Record the batch's loss, and then count the step.

        The loss is `outputs["loss"]`, if `outputs` is a mapping and a run is active. The base class's hook does the
        counting.
        """
        if self._module is not None and isinstance(outputs, Mapping):
            self._cycle.record_loss(outputs.get("loss"))
        super().on_train_batch_end(trainer, pl_module, outputs, batch, batch_idx)

    def _apply_loaded(self, trainer: Any) -> None:
        """Apply the state of a checkpoint that Lightning has read, if any, and update the `JobProgress` after it."""
        has_loaded = self._loaded is not None
        super()._apply_loaded(trainer)
        if has_loaded and self._progress is not None:
            self._progress.after_restore()

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """During a run, restore the validation interval and let Lightning's estimates follow the job."""
        if self._progress is not None:
            self._progress.before_epoch()

    def _step(self) -> None:
        """Count a step, which may run a round, and then update Lightning's counters from the job's."""
        super()._step()
        if self._progress is not None:
            self._progress.after_step()

    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        """During a run, add any optimizers that the Trainer has gained to `local`, before their first step."""
        # A callback may have replaced the optimizers, for example to unfreeze layers.
        if self._module is not None:
            self._cycle.update_optimizers()

    def _after_batch(self, trainer: Any, batch_idx: int) -> None:
        """Follow another machine's stop, and merge the replicas if this batch is the last of the training.

        It marks the run as unfinished, and sets `trainer.should_stop` if the job asks for a stop. It also merges if the
        Trainer is about to stop.
        """
        self._cycle.unfinished = True  # Buffers change without an optimizer step too.
        trainer.should_stop |= self._cycle.local.should_stop

        # With shared data, the number of batches is only an estimate.
        has_own_length = self.loader is None
        last_batch = trainer.is_last_batch or (has_own_length and batch_idx + 1 == trainer.num_training_batches)
        if 0 <= trainer.max_steps <= trainer.global_step or (last_batch and _is_last_epoch(trainer)):
            self._finish()
        self._finish_if_stopping(trainer)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        """Merge the replicas if training is about to stop, so that the last validation sees the final model."""
        if trainer.state.fn == "fit":
            self._finish_if_stopping(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Merge the replicas after the last epoch."""
        # Some iterators do not know in advance which batch is their last.
        if _is_last_epoch(trainer):
            self._finish()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Merge the replicas if that has not happened yet, and remove the patches."""
        self._finish()
        self._patches.close()
        super().on_train_end(trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Remove the patches, and give all processes one model again after callbacks have averaged the weights.

        The processes of the Trainer's group are always equalized. Separate replicas run one more round only if an
        averaging callback is present.
        """
        self._patches.close()
        self._progress = None
        if self._module is None:
            return
        # Callbacks for SWA and EMA have just given each replica its own average.
        local = self._cycle.local
        if trainer.world_size > 1:
            equalize(pl_module, trainer.strategy.root_device, local.excluded.values())

        has_averaging = any(is_instance(callback, *_AVERAGING_CALLBACKS) for callback in trainer.callbacks)
        if has_averaging and self._has_separate_replicas:
            device = pl_module.device
            pl_module.to(trainer.strategy.root_device)  # Lightning has moved it to the CPU.
            local.set_weights()
            local.finish()
            pl_module.to(device)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Mark the training as unfinished, report the exception to the job, and remove the patches."""
        super().on_exception(trainer, pl_module, exception)
        TRAINING_UNFINISHED.set()
        if self.local is not None:
            self._cycle.handle.note_exception()
        self._patches.close()

    def _finish_if_stopping(self, trainer: Any) -> None:
        """Merge the replicas if `trainer.should_stop` is set, and `min_epochs` and `min_steps` allow the stop."""
        has_min_epochs = trainer.current_epoch >= (trainer.min_epochs or 0)
        may_stop = has_min_epochs and trainer.global_step >= (trainer.min_steps or 0)
        if trainer.should_stop and may_stop:
            self._finish()

    def _finish(self) -> None:
        """Run the last round, if a run is active and the replicas have trained since they were merged."""
        if self._module is not None and self._cycle.unfinished:
            self._cycle.finish()
            if self._progress is not None:
                self._progress.after_finish()


def _has_scheduler() -> bool:
    """Return whether the variable for the scheduler's host (`root_uri`) is set, as under `gradkv launch` and `join`."""
    return bool(os.environ.get(ENVIRONMENT["root_uri"]))


def _is_last_epoch(trainer: Any) -> bool:
    """Return whether the current epoch is the last of `max_epochs`. Without such a limit, it is False."""
    return trainer.max_epochs is not None and bool(0 <= trainer.max_epochs <= trainer.current_epoch + 1)


def _check(trainer: Any) -> None:
    """Refuse `sync_batchnorm` and communicating optimizers, which would make replicas communicate in every step."""
    if internals.syncs_batchnorm(trainer):
        raise ConfigError(
            "Trainer(sync_batchnorm=True) exchanges statistics among all ranks in every step, which defeats local "
            "steps: remove it, or use CompressionCallback"
        )

    for optimizer in trainer.optimizers:
        if is_instance(optimizer, *_COMMUNICATING_OPTIMIZERS):
            raise NotSupportedError(
                f"{type(optimizer).__name__} communicates among all ranks, but LocalStepsCallback needs an "
                f"independent optimizer for each replica: return a plain optimizer from configure_optimizers"
            )
