"""`LocalStepsCallback`: translates the Trainer's events into the calls of `LocalTraining`."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from kvstore.bindings.accelerate import checks
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.frameworks.replica_state import ReplicaState
from kvstore.bindings.frameworks.wrappers import ddp_around, unwrapped
from kvstore.bindings.huggingface import entry_points
from kvstore.bindings.huggingface.argument_checks import check_common_steps
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.collectives import DeferredCollectives
from kvstore.bindings.huggingface.final_files import follow_trainer
from kvstore.bindings.huggingface.final_report import FinalReport
from kvstore.bindings.huggingface.internals import (
    TrainerRun,
    TrainingLoop,
    around_event,
    begin_with_bars_last,
    optimizers_of,
)
from kvstore.bindings.huggingface.moving_copies import refuse_moving_copies
from kvstore.bindings.huggingface.own_data import continue_data_at
from kvstore.bindings.huggingface.prompts import compares_completions
from kvstore.bindings.huggingface.publishing import configured_output_dir
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.huggingface.state import load_state, save_state
from kvstore.bindings.huggingface.step_flow import StepFlow
from kvstore.bindings.torch.checkpoint.registered import persistent_buffers
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.model.parameters import named_tensors
from kvstore.errors import ClosedError, NonFiniteError, OperationTimeoutError, PeerLeftError, PeerLostError
from kvstore.group.description import LAST_STEP
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.settings import FixedSettings, Interface, Interval, settings_among

log = logging.getLogger("kvstore")

_HYPERPARAMETERS = ("lr_scheduler_type", "max_grad_norm", "label_smoothing_factor")
"""The fields of `TrainingArguments` that are compared between machines. A difference is refused."""
_OPTIMIZER_ARGUMENTS = ("learning_rate", "weight_decay", "adam_beta1", "adam_beta2")
"""The optimizer's fields of `TrainingArguments`, which are compared too.

Comparing the optimizers is not enough, since they may already have the values of the Trainer's checkpoint.
"""


class LocalStepsCallback(CommunicationCallback[LocalTraining], FixedSettings):
    """A Trainer callback that lets replicas train independently, and synchronizes them every `sync_every` steps.

    Add it with `attach`, or like any other callback. Only trainable parameters are sent, such as LoRA adapters.
    Training always ends with one model on all processes. In a single process the callback only logs a warning.

    Under `torchrun` or `accelerate launch`, a replica is one machine, or one process if the job has a single machine.
    Under `gradkv launch`, it is one worker with its own Trainer, of one process or several. Frozen parameters are not
    sent then, so a worker with other frozen parameters is refused.

    Args:
        sync_every: The number of optimizer steps between rounds, or "auto" for the shortest round whose communication
            can overlap with training. Default: None, which means 100.
        share_data: True divides the training data among the processes that are present, and ends the job and its
            schedule when they have seen it `num_train_epochs` times, or at `max_steps`. Give every Trainer the whole
            dataset. With False, the Trainer shards the data over its own process group only. Default: None, which
            means True if the job has several workers with a Trainer each, as under `gradkv launch`.
        divide_accumulation: True lets the machines divide `gradient_accumulation_steps` among them. It needs
            `share_data=True`. `max_steps` then stands for the samples that the first machine alone would read in that
            many steps, so the job may take fewer. With False, every machine takes whole steps. Default: None, which
            divides them if the job has shared data and `auto_scale`, but takes all `max_steps`.
        divide_batch: True states that the loss is a sum or a mean over a batch's samples, so that the machines may also
            take smaller batches. False keeps whole batches. Default: None, which splits batches for the language
            modelling and classification losses of transformers and TRL, with those libraries' collators, if the job
            divides the accumulation.
        gather_within_replica: True limits all of the accelerator's collectives within a training step to the replica.
            That is wrong for code that needs the values of all ranks, for example to index them by its rank. Default:
            False, which limits only the methods of TRL's SFT, DPO, KTO and reward trainers.
        **settings: Further settings, which `kvstore.bindings.torch.LocalSteps` describes: `delay`, `fragments`,
            `outer_lr`, `outer_momentum`, `outer_merge`, `auto_scale`, `compression_params`, `balance`,
            `round_deadline`, `outlier_factor`, `cpu_offload`, `run_name`, `kvstore`, `replica_size`, `auto_resume`,
            `exclude`, `weight_copies`, `sync_frozen` and `detect_edits`. Here `sync_frozen` defaults to None, and
            `run_name` to the Trainer's `output_dir`. The optimizer and the DDP wrapper come from the Trainer.

    Raises:
        ParameterError: A setting is unknown or invalid. The codec, and settings that depend on the codec or the model,
            are checked only in `train`.
        NotSupportedError: (from `train`) DeepSpeed, FSDP1 or model parallelism is enabled. Or this version of
            transformers lacks something that the callback needs.
        ConfigError: (from `train`) FSDP2 has no replicas, or a subclass's `train` does not run the Trainer's loop. Or
            the replicas would each move a copy of the weights of their own, as with TRL's `sync_ref_model`.
        MismatchError: (from `train`) The settings or the model differ from those of the other workers, or of the job's
            checkpoint.

    Example:
        # gradkv launch -n 2 -- python example.py
        from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        from kvstore.bindings.huggingface import LocalStepsCallback

        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=16, n_positions=8))
        data = [{"input_ids": [i, i + 1, i + 2], "labels": [i, i + 1, i + 2]} for i in range(160)]
        args = TrainingArguments("output", num_train_epochs=1, use_cpu=True, save_strategy="no", report_to="none")

        trainer = Trainer(model, args, train_dataset=data)
        LocalStepsCallback(sync_every=5, share_data=True).attach(trainer)
        trainer.train()
    """

    def __init__(
        self,
        sync_every: Interval | None = None,
        *,
        share_data: bool | None = None,
        divide_accumulation: bool | None = None,
        divide_batch: bool | None = None,
        gather_within_replica: bool = False,
        **settings: Any,
    ) -> None:
        """Validate the settings, and patch the `Trainer` class once per process. The job is joined only in `train`."""
        super().__init__(LocalTraining(settings_among(locals()) | settings, Interface.TRAINER))
        entry_points.install()

        self._data: SharedData | None = None
        self._started = False
        """Whether the current or last `train` has begun local steps. It stays False in a single process."""

        # `_is_in_step` holds from `on_step_begin` to `on_step_end`, and `_is_epoch_empty` from `on_epoch_begin` to the
        # epoch's first step.
        self._is_in_step = self._is_epoch_empty = False
        self._collectives: DeferredCollectives | None = None
        self._flow: StepFlow | None = None
        self._report: FinalReport | None = None
        self._before_finish: int | None = None
        """The step at which the replicas' state was staged before they were merged."""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has the settings but takes no part in the current run."""
        return (
            super().__getstate__() | {"_started": False} | dict.fromkeys(["_collectives", "_data", "_flow", "_report"])
        )

    @property
    def local(self) -> LocalSteps | None:
        """The `LocalSteps` of the current or last call of `train`. None before that, and in a single process."""
        if not self._started:
            return None
        return self._cycle.local

    @property
    def loader(self) -> SharedLoader | None:
        """With `share_data`, the job's data and progress in the current or last call of `train`."""
        return self._cycle.loader

    @contextlib.contextmanager
    def _training(self, loop: TrainingLoop) -> Iterator[None]:
        """Enclose a training loop: install this run's first patches, and report an exception to the job.

        It wraps `on_train_begin`. With shared data, it also creates the `SharedData`, which wraps `on_step_end` and is
        closed at the end. It patches nothing in a single process.
        """
        trainer = loop.trainer
        settings = self._cycle.settings
        with super()._training(loop), Patches() as patches:
            if self._cycle.has_store:
                is_default = settings.share_data is None
                if settings.share_data or (is_default and entry_points.shares_data_by_default(loop, self._cycle)):
                    with explain_default(is_default):
                        data = SharedData(trainer, patches, settings.divide_accumulation)
                    self._data = patches.enter_context(contextlib.closing(data))
                    around_event(patches, trainer, "on_step_end", self._data.end_step)
                around_event(patches, trainer, "on_train_begin", partial(self._begin_training, trainer))

            try:
                yield
            except BaseException as error:
                if self._started and isinstance(error, NonFiniteError) and loop.arguments.get("trial") is not None:
                    # A trial has diverged on all workers, and the search continues with the next.
                    self._cycle.abandon()
                    self._close()
                    TRAINING_UNFINISHED.clear()
                elif self._started:
                    # The process may outlive the exception, as a notebook's kernel does.
                    self._cycle.handle.note_exception()
                raise
            finally:
                self._data = None

    def _begin_training(self, trainer: Any, event: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wrap the `on_train_begin` event: prepare the shared data, then run `event` with the progress bars last."""
        if self._data is not None:
            self._data.before_callbacks()
        return begin_with_bars_last(trainer, partial(event, *args, **kwargs))

    def _prepare(self, trainer: Any) -> None:
        """Patch the Trainer's initial broadcast and publishing as the base class does, and choose FSDP2's mesh.

        The mesh is for replicas of `replica_size` processes.
        """
        super()._prepare(trainer)
        choose_mesh(trainer.accelerator, self._cycle.settings.replica_size)

    def _own_tensors(self, module: torch.nn.Module) -> set[int]:
        """Return the `id` of each tensor that the initial broadcast skips.

        These are the excluded tensors, and with `sync_frozen=False` also the frozen parameters and the buffers.
        """
        tensor_ids = super()._own_tensors(module)
        if self._cycle.settings.sync_frozen is False:
            tensor_ids |= {id(tensor) for _, tensor in named_tensors(module) if not tensor.requires_grad}
        return tensor_ids

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None, **others: Any) -> None:
        """Join the job, load this replica's state if the Trainer resumes, and patch the Trainer for this run.

        In a single process, local steps do not start, and the Trainer is not patched.

        The class's docstring lists the errors.
        """
        # Forget the previous run.
        self._close()
        self._started = False
        self._collectives = None
        self._before_finish = None
        self._flow = self._report = None

        run = self._new_run(state)
        checks.check_data_parallel(run.trainer.accelerator, model, "local steps", self._cycle.settings.replica_size)
        training = TrainingRunSpec(
            model,
            args.device,
            checks.LAUNCH,
            replica_state=partial(_replica_state, run.trainer),
            cleanup=run,
            optimizers=partial(optimizers_of, run.trainer),
            ddp=ddp_around(run.trainer.model_wrapped),
        )
        self._started = self._cycle.start(training, sync_frozen=None, run_name=configured_output_dir(args))
        if not self._started:
            return

        # Keep the run now, so that the next run closes it if restoring fails.
        local = self._cycle.local
        self._run = run
        if args.world_size > 1:
            TRAINING_UNFINISHED.set()  # The Trainer has no event for an exception.
        if local.num_slots > 1:
            refuse_moving_copies(run.trainer)

        # Either one Trainer spans all replicas, or each replica has a Trainer of its own.
        if local.group_spans_replicas:
            check_common_steps(args, state, self._cycle.settings)
        else:
            self._register_buffers(args, model)

        # The machines compare these values, and refuse differences.
        self._cycle.handle.add_hyperparameters({name: getattr(args, name, None) for name in _HYPERPARAMETERS})
        self._cycle.handle.add_hyperparameters(
            {f"args.{name}": getattr(args, name, None) for name in _OPTIMIZER_ARGUMENTS}
        )
        self._resume(run, state, others.get("optimizer"), others.get("lr_scheduler"))

        # Patch the Trainer for the duration of this run.
        follow_trainer(self._cycle.handle.final_model, run.trainer)
        self._flow = StepFlow(run, self._cycle, self._data, self)
        if local.num_slots > 1 and not local.group_spans_replicas:
            self._report = FinalReport(run, self._cycle)
        self._extend(run)

        if self._data is None:
            self._cycle.handle.add_hyperparameters({LAST_STEP: state.max_steps})

        around_event(run, run.trainer, "on_step_begin", self._begin_step)
        if self._data is not None and not compares_completions(args):  # GRPO's loss need not fall.
            run.around_training_step(self._record_loss)
        run.save_first_replica()

        if local.group_spans_replicas:
            loader = others.get("train_dataloader")
            replica = self._cycle.handle.replica_group
            self._collectives = DeferredCollectives(run, loader, replica, self._cycle.settings.gather_within_replica)

    def _register_buffers(self, args: Any, model: Any) -> None:
        """Include the model's buffers in periodic checkpoints, as `sync_frozen=True` would.

        It does nothing if the user has set `sync_frozen`, or in a single-process Trainer without shared data.
        """
        if "sync_frozen" in self._cycle.given or not persistent_buffers(model):
            return

        # The entries of a checkpoint are numbered. Released versions wrote no entry for the buffers of a single-process
        # Trainer, and their checkpoints must still load.
        if self._data is not None or args.world_size > 1:
            self._cycle.register([unwrapped(model)])

    def _resume(self, run: TrainerRun, state: Any, optimizer: Any, scheduler: Any) -> None:
        """Register the optimizer and the scheduler, restore their state, and move the Trainer to the job's step.

        The state comes from the Trainer's checkpoint or from the job's periodic one. With shared data, this starts that
        data and its schedule, and otherwise it makes the Trainer's own loader skip to the job's step.

        The job's step need not be that of the checkpoint which this Trainer has loaded.
        """
        cycle = self._cycle
        cycle.register(filter(None, [optimizer]))
        if self._data is None:
            cycle.register(filter(None, [scheduler]))
        else:
            self._data.start(cycle)

        # The state comes either from the Trainer's checkpoint or from the job's periodic checkpoint.
        checkpoint = None if run.resumed_from is None else str(run.resumed_from)
        saved_state = cycle.include_framework_state(partial(self._save_state, run.trainer))
        if cycle.resumes_from_framework(checkpoint):
            cycle.restore(run.resumed_from, state.global_step, strict=True, epoch=state.epoch)
        else:
            cycle.check_last_step(state.max_steps)
            load_state(run.trainer, saved_state)

        # Without shared data, the Trainer's own loader has to skip to the job's step too.
        if self._data is None and cycle.local.steps != state.global_step:
            continue_data_at(run, cycle.local.steps)
        run.skip_to(cycle.local.steps)

        if self._data is not None:
            self._data.start_schedule(cycle)

    def _save_state(self, trainer: Any) -> dict[str, Any]:
        """Return `save_state` of the Trainer for a periodic checkpoint, without writing anything.

        The amounts that the `FinalReport` has added for other workers are passed on, so that the counters cover only
        this worker.
        """
        return save_state(trainer, None if self._report is None else self._report.added)

    def _begin_step(self, event: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wrap the `on_step_begin` event: begin the step in the life cycle and the `StepFlow`, then run `event`."""
        self._cycle.begin_step()
        self._is_in_step = True
        self._is_epoch_empty = False
        if self._flow is not None:
            self._flow.before_step()
        return event(*args, **kwargs)

    def _record_loss(self, training_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the Trainer's `training_step`, record its loss for the job's check, and return the loss."""
        loss = training_step(*args, **kwargs)
        self._cycle.record_loss(loss)
        return loss

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Note that the epoch has had no batch yet, because the Trainer stops itself after an empty epoch."""
        self._is_epoch_empty = True

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Add the Trainer's current optimizers to `LocalSteps`, since another callback may have replaced them."""
        if self._started:
            self._cycle.update_optimizers()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step, also one that the gradient scaler skipped, and run a round if one is due.

        It also flushes the deferred collectives before a log or at a round of fixed length, and merges the replicas if
        training stops here.

        A round may wait for the other replicas. If another machine has stopped training, this Trainer is stopped too.
        """
        self._is_in_step = False
        if self._started:
            self._cycle.step()
            if self._cycle.local.should_stop:
                control.should_training_stop = True

        if self._report is not None:
            self._report.after_step()

        if self._run is not None and self._flow is not None:
            self._flow.after_step(control)
            # Automatic rounds may be only a few steps apart, and a collective in each would make the replicas wait.
            if control.should_log or (self._cycle.is_at_round and self._cycle.settings.sync_every != "auto"):
                self._flush()
            if control.should_training_stop:
                self._finish_resumably(self._run)

    def on_evaluate(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Let the `FinalReport`, if this run has one, note whether the evaluation has seen the final model."""
        if self._report is not None:
            self._report.after_evaluation()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Merge the replicas after the last epoch, before the Trainer evaluates and saves.

        It also merges them if training is stopping. If a log is due, the deferred collectives are flushed first.
        """
        if control.should_log:
            self._flush()
        is_last_epoch = self._data is None and math.ceil(state.epoch) >= state.num_train_epochs
        if self._run is not None and (control.should_training_stop or is_last_epoch):
            self._finish_resumably(self._run)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Make sure that all processes have one model, and undo the callback's changes to the Trainer.

        If the job has ended or a peer is gone after the last round, it only logs a warning, and this machine keeps its
        own model. It does nothing in a single process.
        """
        if self._run is None:
            return

        is_merged = self._cycle.handle.final_model.is_finished
        try:
            self._agree_on_final_model(args)
        except (ClosedError, OperationTimeoutError, PeerLeftError, PeerLostError) as error:
            if not is_merged:
                raise
            # The last round is over, so the script can still save a trained model.
            log.warning("the job has ended after its last round, so this machine keeps its own final model: %s", error)

        TRAINING_UNFINISHED.clear()
        self._close()

    def _agree_on_final_model(self, args: Any) -> None:
        """Give all processes the first process's model, which may be its best checkpoint, and export that model.

        It finishes the local steps first. The model is then broadcast only if a replica has `load_best_model_at_end`
        and the job admits no joiners. This is a collective.
        """
        # The export has to be the last collective: if the link fails during it, a later one would raise.
        ends_with_finish = self._admits_joiners()
        if ends_with_finish:
            self._cycle.handle.final_model.is_deferred = False
        (self._report or self._cycle).finish(self._is_stop_asked())

        # `restart` broadcasts the first worker's model. Only then may the deferred export be sent.
        if not ends_with_finish:
            if self._needs_best_model_broadcast(args):
                self._cycle.local.restart(self._cycle.local.steps)
            self._cycle.handle.final_model.is_deferred = False
            self._cycle.handle.final_model.send()
        if self._report is not None:
            self._report.adopt_best()

    def _admits_joiners(self) -> bool:
        """Return the store's `workers_replaceable`: whether workers may join, who take no part in broadcasts."""
        store = self._cycle.local.kvstore
        return (store if isinstance(store, StoreView) else store.checkpoints).workers_replaceable

    def _needs_best_model_broadcast(self, args: Any) -> bool:
        """Return whether any replica has `load_best_model_at_end`, so that the models may differ again.

        Each process may have loaded another checkpoint as the best. Separate Trainers may differ in the setting, so
        among them this is a collective.
        """
        has_loaded = bool(args.load_best_model_at_end)
        if self._cycle.local.group_spans_replicas:
            return has_loaded
        return self._cycle.handle.in_leader(
            lambda store: any(store.group.all_gather(has_loaded, "load_best_model_at_end", bool).values())
        )

    def _finish_resumably(self, run: TrainerRun) -> None:
        """Merge the replicas, after staging their separate states if the Trainer may save at this step.

        A checkpoint of this step gets the merged model, but resumes from the separate ones. So training that was
        stopped and resumed equals training that was never stopped.
        """
        args = run.trainer.args
        step = run.trainer.state.global_step
        may_save = (args.save_strategy != "no" or run.trainer.control.should_save) and not args.save_only_model

        # Several events may call this at one step. Only the first call still has the separate states.
        if may_save and self._before_finish != step:
            try:
                self._stage(run)
            except Exception:
                self._finish()  # A full disk on this machine must not cost the job its last round.
                raise
            self._before_finish = step

        self._finish()

    def _finish(self) -> None:
        """Flush the deferred collectives, and run the last round if the replicas have trained since they were merged.

        Finishing is a collective, and separate Trainers reach it by different numbers of events, so it must happen only
        once per step.
        """
        self._flush()
        if self._cycle.unfinished:
            (self._report or self._cycle).finish(self._is_stop_asked())

    def _is_stop_asked(self) -> bool:
        """Return whether a callback or the script has stopped the training.

        The Trainer also sets `should_training_stop` itself, at its last step and if its data has run out. Those cases
        do not count.
        """
        assert self._run is not None
        state = self._run.trainer.state
        control = self._run.trainer.control
        is_at_own_end = self._data is None and state.global_step >= state.max_steps
        return bool(control.should_training_stop and not (is_at_own_end or self._is_epoch_empty))

    def _before_save(self) -> None:
        """Write the state of local steps into the Trainer's checkpoint, after merging the replicas if training stops.

        If a peer is lost meanwhile, it only logs a warning, so that the Trainer still saves this machine's model.
        """
        run = self._run
        assert run is not None
        self._flush()

        try:
            # An evaluation, or a callback after ours, may have asked for the stop. Within a step, its end will finish.
            if run.trainer.control.should_training_stop and not self._is_in_step:
                self._finish_resumably(run)
            super()._before_save()
            if self._report is not None:
                self._report.after_save()
        except PeerLostError as error:
            # This machine may have been pre-empted. `enable_jit_checkpoint` has created the directory by now, and
            # the next start would fail on it if it had no model.
            self._saved = run.checkpoint_dir
            log.warning("%s gets only this machine's model, without the state of local steps: %s", self._saved, error)

    def _stage_checkpoint(self, run: TrainerRun) -> None:
        """Stage this process's files, unless `_finish_resumably` has staged them at this step.

        In a process group that spans the replicas, it then waits for all of them.
        """
        if self._before_finish == run.trainer.state.global_step:
            return
        self._stage(run)
        if self._cycle.local.group_spans_replicas:
            self._cycle.local.kvstore.barrier()  # Unlike the process group's barrier, it survives a slow download.

    def _add_metrics(self, interval: IntervalMetrics, logs: dict[str, Any]) -> None:
        """Add the communication metrics to `logs`. For the final summary, finish first and correct its figures."""
        if "train_loss" in logs:  # The final summary includes the last round.
            self._finish()
            if self._data is not None:
                self._data.correct_summary(logs)
            if self._report is not None:
                self._report.complete_summary(logs)
        super()._add_metrics(interval, logs)

    def _flush(self) -> None:
        """Run the collectives that `DeferredCollectives` has postponed, if any."""
        if self._collectives is not None:
            self._collectives.flush()


def _replica_state(trainer: Any) -> list[ReplicaState]:
    """Return the Trainer's state that differs between replicas: its optimizer, scheduler and scaler."""
    return [ReplicaState([trainer.optimizer], [trainer.lr_scheduler], trainer.accelerator.scaler)]
