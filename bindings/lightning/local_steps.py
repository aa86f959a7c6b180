"""`LocalStepsCallback`: DiLoCo under Lightning, as a member of a job whose workers may come and go."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from torch import nn
from torch.optim import Optimizer

from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.life_cycle import warn_of_single_process
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.lightning import internals, shared_data
from kvstore.bindings.lightning.base import USE_DDP, CommunicationCallback
from kvstore.bindings.lightning.extension import LocalStepsExtension
from kvstore.bindings.lightning.framework import Fit, LightningFramework, OptimizerState
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.config import ENVIRONMENT
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.outer.optimizer import Merge
from kvstore.local_steps.settings import Delay, FixedSettings, Interface, Interval, settings_among

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_COMMUNICATING_OPTIMIZERS = ("ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "DistributedOptimizer")
"""The names of the optimizer classes that communicate among all ranks, and so are refused."""


class LocalStepsCallback(CommunicationCallback[LocalTraining, LocalStepsExtension], FixedSettings):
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

    _run: LocalRun | None = None
    """The current or last run. Unlike the extension, it stays until the next one starts."""

    def __init__(
        self,
        sync_every: Interval = 100,
        *,
        share_data: bool | None = None,
        divide_accumulation: bool | None = None,
        divide_batch: bool | None = None,
        replica_size: int | None = None,
        compression_params: Mapping[str, object] | str | None = AUTO,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        delay: Delay | None = None,
        fragments: int | None = None,
        **settings: object,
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
        return None if self._run is None else self._run.local

    @property
    def loader(self) -> SharedLoader | None:
        """With `share_data`, the loader of the current or last run, which has the job's epoch and last step."""
        return None if self._run is None else self._run.loader

    def _reset(self) -> None:
        """Forget the current call of `fit`, including its patches and the state of its checkpoint."""
        super()._reset()
        self._fit = Fit(self._cycle.settings.share_data)

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a copy, which has the settings but no run, patches or optimizer state."""
        return super().__getstate__() | {"_fit": None, "_run": None}

    def _trains_alone(self, trainer: Trainer) -> bool:
        """Return whether the Trainer has one process, and no launcher has given it a job."""
        return super()._trains_alone(trainer) and not _has_scheduler()

    def _own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that the setting `exclude` selects."""
        return self._cycle.own_tensors(module)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Check the Trainer, and before `fit` patch it for shared data and for resuming from the job's state."""
        self._fit.patches.close()  # Remove the patches of a `fit` that never began to train, as under the Tuner.
        super().setup(trainer, pl_module, stage)
        if stage != "fit" or self._trains_alone(trainer):
            return

        fit = self._fit
        if fit.shares_data:
            shared_data.check(trainer)
        if fit.shares_data or (fit.shares_data is None and _has_scheduler()):
            internals.keep_train_loader_whole(fit.patches, trainer, partial(self._decide_on_data, trainer))
        if _has_scheduler():
            join = partial(self._join_after_finished_checkpoint, trainer, pl_module)
            internals.if_nothing_to_train(fit.patches, trainer, join)
            internals.skip_truncated_checkpoint(fit.patches, trainer, partial(setattr, fit, "truncated"))

    def _decide_on_data(self, trainer: Trainer, loader: object) -> bool:
        """Return whether this run divides its data. Without a setting, the first call in a `fit` is a collective."""
        fit = self._fit
        if fit.shares_data is None:
            saved = None if self._loaded is None else self._loaded["state"]
            store = self._cycle.settings.kvstore
            fit.shares_data = _has_scheduler() and shared_data.is_default(store, trainer, loader, saved)
            if fit.shares_data:
                with explain_default(True):
                    shared_data.check(trainer)
        return fit.shares_data

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """If a checkpoint is being loaded, copy the optimizers' state before Lightning overwrites it."""
        fit = self._fit
        if self._loaded is not None:
            fit.initial_state = OptimizerState(trainer)

    def _join_after_finished_checkpoint(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the job although Lightning sees nothing left to train, and end the run if the job agrees.

        This machine's checkpoint is that of a finished run, but the job may be at another step.
        """
        if self._loaded is not None and self in trainer.callbacks:
            self.on_train_start(trainer, pl_module)
            if internals.has_nothing_to_train(trainer):
                self.on_train_end(trainer, pl_module)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Check the Trainer, join the job, and resume at its step. In a single process, only log a warning."""
        if self._extension is not None:  # `_join_after_finished_checkpoint` has started the run already.
            return
        if self._trains_alone(trainer):  # This can also happen under torchrun.
            warn_of_single_process(USE_DDP)
            self._reset()
            return

        _check(trainer)
        if self._decide_on_data(trainer, trainer.train_dataloader) and trainer.global_step and self._loaded is None:
            raise ConfigError(
                f"this Trainer is at step {trainer.global_step}, but with shared data only a checkpoint tells "
                "which samples are left: pass ckpt_path, or create a new Trainer"
            )

        TRAINING_UNFINISHED.clear()
        fit = self._fit
        framework = LightningFramework(trainer, self, fit, self._loaded)
        self._run = self._cycle.start(framework, partial(setattr, self, "_run"), run_name=str(trainer.default_root_dir))
        self._loaded = fit.initial_state = None
        if self._run is not None:
            self._extension = LocalStepsExtension(trainer, pl_module, self._run, fit, framework.is_at_jobs_step)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """During a run, restore the validation interval and let Lightning's estimates follow the job."""
        if self._extension is not None:
            self._extension.begin_epoch()

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        """During a run, add any optimizers that the Trainer has gained to `local`, before their first step."""
        # A callback may have replaced the optimizers, for example to unfreeze layers.
        if self._extension is not None:
            self._extension.run.update_optimizers()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: object, batch: object, batch_idx: int
    ) -> None:
        """Record the batch's loss. If the batch has taken an optimizer step, count it, and run a round if one is due.

        The replicas are merged if training ends with this batch. The metrics are logged if Lightning logs now.
        """
        if (extension := self._extension) is None:
            return
        if isinstance(outputs, Mapping):
            extension.run.record_loss(outputs.get("loss"))

        has_stepped = extension.has_stepped(trainer)
        if has_stepped:
            extension.run.handle.step()
            extension.after_step()
        extension.after_batch(batch_idx)
        extension.end_batch(trainer, has_stepped)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Merge the replicas if training is about to stop, so that the last validation sees the final model."""
        if self._extension is not None and trainer.state.fn == "fit":
            self._extension.finish_if_stopping()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Merge the replicas after the last epoch."""
        if self._extension is not None:
            self._extension.end_epoch()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Merge the replicas if that has not happened yet, and remove the patches."""
        if self._extension is not None:
            self._extension.finish()
        self._fit.patches.close()
        super().on_train_end(trainer, pl_module)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Remove the patches, and give all processes one model again after callbacks have averaged the weights."""
        self._fit.patches.close()
        if self._extension is not None:
            self._extension.equalize_averages(pl_module)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Mark the training as unfinished, report the exception to the job, and remove the patches."""
        super().on_exception(trainer, pl_module, exception)
        TRAINING_UNFINISHED.set()
        if self._run is not None:
            self._run.handle.note_exception()
        self._fit.patches.close()


def _has_scheduler() -> bool:
    """Return whether the variable for the scheduler's host (`root_uri`) is set, as under `gradkv launch` and `join`."""
    return bool(os.environ.get(ENVIRONMENT["root_uri"]))


def _check(trainer: Trainer) -> None:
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
