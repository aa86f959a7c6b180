"""The two callbacks, which translate the Trainer's events into calls of a life cycle."""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar
from weakref import WeakSet

import torch

from kvstore.bindings.accelerate import checks
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.internals import skip_initial_broadcast
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import LifeCycle, Training
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.frameworks.replica_state import ReplicaState
from kvstore.bindings.frameworks.wrappers import ddp_around, unwrapped
from kvstore.bindings.huggingface.collectives import DeferredCollectives
from kvstore.bindings.huggingface.internals import AttachedTrainer, TrainerRun, callbacks_of, optimizers_of
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.huggingface.stopping import vote_on_early_stop
from kvstore.bindings.torch.checkpoint.registered import persistent_buffers
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job import find_job
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.shared_loader import SharedLoader
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.parameters import refused
from kvstore.bindings.torch.store import Compression
from kvstore.compat import trainer_search
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.launchers.startup import TRAINING_UNFINISHED

try:
    from transformers import DefaultFlowCallback, TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install transformers accelerate",
        name="transformers",
    ) from error

log = logging.getLogger("kvstore")

Cycle = TypeVar("Cycle", bound=LifeCycle)

_SHARDING_TRAINERS: WeakSet[Any] = WeakSet()
"""The Trainers whose loader comes from `_loader_of_job`."""


class _Callback(TrainerCallback, Generic[Cycle]):  # type: ignore[misc]  # transformers is not read by mypy
    """Adds the state of a life cycle to the Trainer's checkpoints, and its metrics to the logs."""

    def __init__(self, cycle: Cycle) -> None:
        self._cycle = cycle
        self._attached: AttachedTrainer | None = None
        self._run: TrainerRun | None = None
        self._saved: Path | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_attached": None, "_run": None}

    def attach(self, trainer: Any) -> None:
        """Add this callback to a Trainer, unless it is there already. Call it on every process, before `train`.

        Under FSDP2 it has the model sharded within each machine, unless the Trainer has a `parallelism_config`.
        A callback serves one Trainer at a time, and a copy of it is not attached.

        Raises:
            ParameterError: `trainer` is not a Trainer of transformers.
            ConfigError: the Trainer has another callback of this class.
            NotSupportedError: this version of transformers lacks something that the callback needs.
        """
        if not hasattr(type(trainer), "add_callback"):
            raise refused("trainer", type(trainer).__name__, "an instance of transformers.Trainer")
        present = callbacks_of(trainer, type(self))
        if any(callback is not self for callback in present):
            raise ConfigError(f"this Trainer already has another {type(self).__name__}: keep only one")
        self._close()
        if self._attached is not None:
            self._attached.close()
        self._attached = AttachedTrainer(trainer)
        self._prepare(trainer)
        if not present:
            trainer.add_callback(self)

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Prepare a Trainer that got this callback in its constructor, as `attach` does."""
        trainer = trainer_search.find_trainer(state)
        if trainer is not None:
            self._prepare(trainer)

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Make sure that the checkpoint has the callback's state, also if a Trainer saves in a way of its own."""
        if self._run is None or args.save_only_model:
            return
        directory = self._run.checkpoint_dir
        if args.should_save and not (directory / "trainer_state.json").exists():
            log.warning("the Trainer's checkpoint is not in %s, so it lacks the state of gradkv's callback", directory)
        if self._saved != directory:
            self._before_save()

    def _prepare(self, trainer: Any) -> None:
        """Change how the Trainer will wrap its model. A second call changes nothing more."""
        raise NotImplementedError

    def _new_run(self, state: Any) -> TrainerRun | None:
        """Return the run that calls `on_train_begin` now, or None if something other than a Trainer calls it."""
        if self._attached is not None and self._attached.trainer.state is state:
            return TrainerRun(self._attached.trainer, self._attached.train_arguments)
        trainer = trainer_search.find_trainer(state)
        if trainer is None:
            return None
        return TrainerRun(trainer, trainer_search.find_train_arguments(state))

    def _extend(self, run: TrainerRun) -> None:
        self._run, self._saved = run, None
        run.before_save(self._before_save)
        run.before_log(partial(self._add_metrics, IntervalMetrics(self._cycle, time.monotonic())))

    def _before_save(self) -> None:
        assert self._run is not None
        if not self._run.trainer.args.save_only_model:
            self._cycle.save(self._run.checkpoint_dir)
        self._saved = self._run.checkpoint_dir

    def _add_metrics(self, interval: IntervalMetrics, logs: dict[str, Any]) -> None:
        """Add to each log of the training loss, and to the final summary if something was sent since the last log."""
        if "loss" in logs or "train_loss" in logs:
            metrics = interval.read(time.monotonic())
            logs.update(metrics if "loss" in logs or metrics["gradkv/sent_bytes"] else {})

    def _close(self) -> None:
        if self._run is not None:
            self._run.close()
        self._run = None


class CompressionCallback(_Callback[Compressor]):
    """Replaces the Trainer's all-reduce of gradients by a compressed one. In a single process it only logs a warning.

    Add it with `CompressionCallback().attach(trainer)`.

    Args:
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.
        share_data: under `gradkv launch`, shard the training data over the processes of all machines. The Trainer
            shards it only within each machine. It changes nothing without `gradkv launch`.
    """

    def __init__(
        self, compression_params: Compression = AUTO, *, exempt: Patterns = (), share_data: bool = False
    ) -> None:
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data

    def _prepare(self, trainer: Any) -> None:
        choose_mesh(trainer.accelerator)
        if self._share_data and trainer not in _SHARDING_TRAINERS:
            _SHARDING_TRAINERS.add(trainer)
            Patches().wrap(trainer, "get_train_dataloader", partial(_loader_of_job, trainer))

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Register the hook, and load its state if the Trainer resumes.

        Raises:
            NotSupportedError: the model is under neither DDP nor FSDP2, but for example DeepSpeed or DataParallel; or
                this version of transformers lacks something that the callback needs.
            ConfigError: DDP has a communication hook already, FSDP2 has no replicas, or several processes have no
                process group.
        """
        self._close()
        run = self._new_run(state)
        if run is None:
            raise ConfigError("CompressionCallback needs a Trainer: in a loop of your own, use codec_hook")
        trainer = run.trainer
        if callbacks_of(trainer, LocalStepsCallback):
            raise ConfigError("LocalStepsCallback compresses what it sends: remove CompressionCallback")
        checks.check_compression(trainer.accelerator, trainer.model_wrapped)
        if run.resumed_from is not None:
            checks.check_compression_resumes(trainer.accelerator)
        if self._cycle.start(Training(trainer.model_wrapped, args.device, checks.LAUNCH)):
            stand_in_for_ddp(run, trainer.accelerator, trainer.model_wrapped, self._cycle)
            self._cycle.expect_run(
                state.global_step, state.max_steps, args.gradient_accumulation_steps, self._share_data
            )
            if run.resumed_from is not None:
                self._cycle.restore(run.resumed_from, state.global_step, strict=True)
            self._extend(run)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the Trainer as it was. The hook stays on the model, for the next call of `train`."""
        self._close()


class LocalStepsCallback(_Callback[LocalTraining]):
    """Lets replicas train independently, and synchronizes their models every `sync_every` optimizer steps.

    Under `torchrun` or `accelerate launch`, a replica is one machine, or one process if the job has a single machine.
    Under `gradkv launch`, it is one worker with its own Trainer, of one process or several; frozen parameters are not
    compared then, so load the same model on all workers. In a single process the callback only logs a warning.

    Only trainable parameters are sent, such as LoRA adapters. Training always ends with one model on all processes.
    Add it with `LocalStepsCallback(sync_every=100).attach(trainer)`.

    Args:
        sync_every, settings: as for `kvstore.bindings.torch.LocalSteps`. `every` is an alias of `sync_every`.
            `optimizer` and `ddp` come from the Trainer.
        share_data: True divides the training data among the processes that are present, and ends the job and its
            schedule when they have seen it `num_train_epochs` times, or at `max_steps`. Give every Trainer the whole
            dataset. With False the Trainer shards the data over its own process group only.
        gather_within_replica: True limits all of the accelerator's collectives within a training step to the replica.
            That is wrong for code that needs the values of all ranks, for example to index them by its rank. By
            default it applies only to the methods of TRL's SFT, DPO, KTO and reward trainers.
    """

    def __init__(
        self,
        every: int | None = None,
        *,
        sync_every: int | None = None,
        share_data: bool = False,
        gather_within_replica: bool = False,
        **settings: Any,
    ) -> None:
        for name, switch in (("share_data", share_data), ("gather_within_replica", gather_within_replica)):
            if not isinstance(switch, bool):
                raise refused(name, repr(switch), "True or False")
        super().__init__(LocalTraining(settings | {"every": every, "sync_every": sync_every}))
        self._gather_within_replica = gather_within_replica
        self._share_data = share_data
        self._data: SharedData | None = None
        self._settings = settings
        self._started = False
        self._collectives: DeferredCollectives | None = None
        self._before_finish: tuple[int, Path] | None = None
        """The last step, and a directory with the replicas' state before they were merged at that step."""

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_started": False, "_collectives": None, "_data": None}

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

    def attach(self, trainer: Any) -> None:
        super().attach(trainer)
        if self._share_data and self._attached is not None:
            self._attached.around_training(partial(self._sharing_data, trainer))

    attach.__doc__ = _Callback.attach.__doc__

    @contextlib.contextmanager
    def _sharing_data(self, trainer: Any) -> Iterator[None]:
        if not self._cycle.has_store or self not in callbacks_of(trainer, LocalStepsCallback):
            yield
            return
        self._data = SharedData(trainer)
        try:
            yield
        finally:
            self._data.close()
            self._data = None

    def _prepare(self, trainer: Any) -> None:
        # DDP would broadcast the whole model at the start, while `LocalSteps` sends only what differs.
        skip_initial_broadcast(trainer.accelerator, partial(_uses_local_steps, trainer))
        choose_mesh(trainer.accelerator, self._cycle.replica_size)

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None, **others: Any) -> None:
        """Join the job, and load this replica's state if the Trainer resumes.

        Raises:
            NotSupportedError: DeepSpeed, FSDP1 or model parallelism is enabled; or this version of transformers lacks
                something that the callback needs.
            ConfigError: FSDP2 has no replicas.
            KVStoreError: as `kvstore.bindings.torch.LocalSteps`.
        """
        if self._share_data and self._data is None and self._cycle.has_store:
            raise ConfigError("share_data=True has to replace the Trainer's loader: use callback.attach(trainer)")
        self._close()
        if self._data is not None:
            self._data.close()  # the Trainer has set up its loop, so it gets the user's arguments back
        first, self._started, self._collectives, self._before_finish = not self._started, False, None, None
        run = self._new_run(state)
        if run is None:
            log.warning("no Trainer is calling LocalStepsCallback, so its state is neither saved nor restored with one")
            training = Training(model, torch.device("cpu"), checks.LAUNCH)
        else:
            checks.check_local_steps(run.trainer.accelerator, model, self._cycle.replica_size)
            training = Training(
                model,
                args.device,
                checks.LAUNCH,
                replica_state=partial(_replica_state, run.trainer),
                cleanup=run,
                optimizers=partial(optimizers_of, run.trainer),
                ddp=ddp_around(run.trainer.model_wrapped),
            )
        self._started = self._cycle.start(training, sync_frozen=None)
        if not self._started:
            return
        local, self._run = self._cycle.local, run  # if restoring fails, the next run closes this one
        if args.world_size > 1:
            TRAINING_UNFINISHED.set()  # the Trainer has no event for an exception
        elif first:
            _warn_of_shared_gpus(args, local)
        if local.group_spans_replicas:
            _check_common_steps(args, state, self._settings, self._cycle.sync_every)
        else:
            self._register_buffers(args, model)
            if run is not None and local.num_replicas > 1:
                vote_on_early_stop(run, self._cycle)
        self._resume(run, state, others.get("optimizer"), others.get("lr_scheduler"))
        if run is not None:
            self._extend(run)
            run.save_first_replica()
            if local.group_spans_replicas:
                loader = others.get("train_dataloader")
                self._collectives = DeferredCollectives(
                    run, loader, self._cycle.sync_every, local.replica_group, self._gather_within_replica
                )
            _warn_of_evaluation(args, state, self._cycle.sync_every)

    def _register_buffers(self, args: Any, model: Any) -> None:
        """Include them in periodic checkpoints, as `sync_frozen=True` would."""
        if "sync_frozen" in self._settings or not persistent_buffers(model):
            return
        # The entries of a checkpoint are numbered, and those of a released script of one process have no buffers.
        if self._share_data or args.world_size > 1:
            self._cycle.register([unwrapped(model)])

    def _resume(self, run: TrainerRun | None, state: Any, optimizer: Any, scheduler: Any) -> None:
        """Continue from where the job is, which need not be the checkpoint that this Trainer has loaded."""
        cycle = self._cycle
        cycle.register(filter(None, [optimizer]))
        if self._data is None:
            cycle.register(filter(None, [scheduler]))
        else:
            self._data.start(cycle)
        if run is not None:
            found = None if run.resumed_from is None else str(run.resumed_from)
            if cycle.resumes_from_framework(found):
                cycle.restore(run.resumed_from, state.global_step, strict=True)
            state.global_step = cycle.local.steps
        elif cycle.local.steps:
            state.global_step = cycle.local.steps
        if self._data is not None:
            self._data.start_schedule(cycle)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Follow a callback that has replaced the Trainer's optimizer."""
        if self._started:
            self._cycle.update_optimizers()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step, also one that the gradient scaler skipped. A round waits for the other replicas."""
        if self._started:
            self._cycle.step()
        if self._run is not None:
            self._follow_job(args, state, control)
            if control.should_log or state.global_step % self._cycle.sync_every == 0:
                self._flush()
            if control.should_training_stop:
                self._finish_resumably(self._run)

    def _follow_job(self, args: Any, state: Any, control: Any) -> None:
        """The step count jumps in a worker that has joined, was late or is slow, and a round may move the last step."""
        before = state.global_step, state.max_steps
        state.global_step = self._cycle.local.steps
        if self._data is not None:
            self._data.update(control)
        if (state.global_step, state.max_steps) != before:
            # It has decided by the old numbers whether to log, evaluate, save and stop.
            DefaultFlowCallback().on_step_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Synchronize after the last epoch, before the Trainer evaluates and saves."""
        if control.should_log:
            self._flush()
        is_last_epoch = self._data is None and math.ceil(state.epoch) >= state.num_train_epochs
        if self._run is not None and (control.should_training_stop or is_last_epoch):
            self._finish_resumably(self._run)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Make sure that all processes have one model, and leave the Trainer as it was."""
        if self._started:
            self._cycle.finish()
        # Each process may have loaded another checkpoint as the best. Separate Trainers may differ in that argument.
        if self._run is not None and (args.load_best_model_at_end or not self._cycle.local.group_spans_replicas):
            local = self._cycle.local
            job = local.kvstore if isinstance(local.kvstore, StoreView) else local.kvstore.checkpoints
            if not job.workers_replaceable:  # a replacement worker takes no part in broadcasts
                local.restart(local.steps)
        TRAINING_UNFINISHED.clear()
        self._close()

    def _finish_resumably(self, run: TrainerRun) -> None:
        """Merge the replicas. A checkpoint of this step gets the merged model, but resumes from the separate ones.

        So training that was stopped and resumed equals training that was never stopped.
        """
        args, step = run.trainer.args, run.trainer.state.global_step
        may_save = (args.save_strategy != "no" or run.trainer.control.should_save) and not args.save_only_model
        if may_save and self._state_before_finish(step) is None:
            run.output_dir.mkdir(parents=True, exist_ok=True)
            directory = Path(run.enter_context(tempfile.TemporaryDirectory(prefix="_local-steps-", dir=run.output_dir)))
            self._cycle.save(directory)
            self._before_finish = step, directory
        self._finish()

    def _finish(self) -> None:
        """Finish once per step: it is a collective, and separate Trainers reach it by different numbers of events."""
        self._flush()
        if self._cycle.unfinished:
            self._cycle.finish()

    def _state_before_finish(self, step: int) -> Path | None:
        return self._before_finish[1] if self._before_finish and self._before_finish[0] == step else None

    def _before_save(self) -> None:
        run = self._run
        assert run is not None
        self._flush()
        if run.trainer.control.should_training_stop:  # by an evaluation, or a callback after ours
            self._finish_resumably(run)
        if (saved := self._state_before_finish(run.trainer.state.global_step)) is None:
            super()._before_save()
            if self._cycle.local.group_spans_replicas:
                self._cycle.local.kvstore.barrier()  # unlike the process group's barrier, it survives a slow download
            return
        self._saved = run.checkpoint_dir
        self._saved.mkdir(parents=True, exist_ok=True)
        for file in saved.iterdir():
            file.replace(self._saved / file.name)

    def _add_metrics(self, interval: IntervalMetrics, logs: dict[str, Any]) -> None:
        if "train_loss" in logs:  # the final summary includes the last round
            self._finish()
            if self._data is not None:
                self._data.correct_summary(logs)
        super()._add_metrics(interval, logs)

    def _flush(self) -> None:
        if self._collectives is not None:
            self._collectives.flush()


def _uses_local_steps(trainer: Any) -> bool:
    return bool(callbacks_of(trainer, LocalStepsCallback))


def _loader_of_job(trainer: Any, get_train_dataloader: Callable[[], Any]) -> Any:
    """Return the Trainer's loader, sharded over the job if it has a `CompressionCallback` that asks for that."""
    is_wanted = any(callback._share_data for callback in callbacks_of(trainer, CompressionCallback))
    job = find_job() if is_wanted else None
    if job is None:
        return get_train_dataloader()
    with Patches() as patches:
        patches.set(trainer.accelerator, "prepare_data_loader", lambda loader, **options: loader)
        loader = get_train_dataloader()
    seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
    return prepare_shard(job, trainer.accelerator, loader, seed)


def _replica_state(trainer: Any) -> list[ReplicaState]:
    return [ReplicaState([trainer.optimizer], [trainer.lr_scheduler], trainer.accelerator.scaler)]


def _check_common_steps(args: Any, state: Any, settings: Mapping[str, Any], sync_every: int) -> None:
    """Refuse settings with which one replica would skip a step at which the Trainer waits for all of its processes."""
    remedy = "or make each machine a Trainer of its own: gradkv launch (or join) ... -- torchrun --standalone ..."
    if settings.get("round_deadline") is not None:
        allowed = f"None where one Trainer spans several replicas, since a late one skips steps; {remedy}"
        raise refused("round_deadline", settings["round_deadline"], allowed)
    if not settings.get("balance"):
        return
    problem = f"with balance=True, replicas have only the multiples of sync_every, {sync_every}, in common"
    if args.max_steps <= 0 or args.max_steps % sync_every:
        raise ConfigError(f"{problem}: set max_steps to such a multiple, {remedy}")
    for kind in ("logging", "eval", "save"):
        strategy = getattr(args, f"{kind}_strategy")
        if strategy == "epoch" or (strategy == "steps" and getattr(state, f"{kind}_steps") % sync_every):
            raise ConfigError(f"{problem}: set {kind}_strategy='steps' and {kind}_steps to such a multiple, {remedy}")


def _warn_of_shared_gpus(args: Any, local: LocalSteps) -> None:
    with contextlib.suppress(ConfigError):  # workers that were started by hand have no local rank
        if getattr(args, "n_gpu", 0) > 1 and local.kvstore.local_rank > 0:
            log.warning(
                "several workers on this machine each use all %d GPUs: launch them with --gpus-per-worker 1", args.n_gpu
            )


def _warn_of_evaluation(args: Any, state: Any, sync_every: int) -> None:
    between_rounds = args.eval_strategy == "epoch" or (args.eval_strategy == "steps" and state.eval_steps % sync_every)
    if args.metric_for_best_model is not None and between_rounds:
        log.warning(
            "replicas differ between rounds, so %r does not describe one model: set eval_steps to a multiple of "
            "sync_every, %d", args.metric_for_best_model, sync_every,
        )  # fmt: skip
