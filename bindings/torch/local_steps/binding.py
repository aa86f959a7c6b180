"""The public `LocalSteps`. Every process has one; it runs the worker's part, if any, and updates the whole replica."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from numbers import Real
from os import PathLike
from pathlib import Path
from typing import Annotated, Any, cast

from msgspec import UNSET, Meta, UnsetType

import torch
from kvstore.bindings.torch.communication.store import Compression, Store
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.description.model import describe_configuration
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.local_steps.checkpoint.file_names import PATTERN
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModel, registered_save
from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.closing import Closing
from kvstore.bindings.torch.local_steps.data.batches import Batches
from kvstore.bindings.torch.local_steps.data.shared_loader import (
    DataSettings,
    SharedLoader,
    check_loader,
    check_schedulers,
)
from kvstore.bindings.torch.local_steps.data.start import compare_data, job_batch_size
from kvstore.bindings.torch.local_steps.framework_handle import FrameworkHandle
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.loads import Loaded, Loads
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.optim.round_check import RoundCheck
from kvstore.bindings.torch.local_steps.replica.exclusion import check_late_wrapper, check_left_alone, parameters_of
from kvstore.bindings.torch.local_steps.replica.layout import Layout, has_job
from kvstore.bindings.torch.local_steps.replica.shard_settings import SHARDS_REASON, settings_for_shards
from kvstore.bindings.torch.local_steps.replica.wrappers import contained_in, reshard
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.local_steps.worker.worker import Worker
from kvstore.bindings.torch.model.parameters import Exclude, Source, refused
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.bindings.torch.weight_copies.named import Names
from kvstore.compat.framework_members import EarlierFrameworkMembers
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.group.description import Subject
from kvstore.launchers.process_group import rank_and_size
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.outer.optimizer import Merge
from kvstore.local_steps.resume.run_order import begin_run
from kvstore.local_steps.settings import (
    OUTLIER_FACTOR,
    AutoScaleSetting,
    Delay,
    FixedSettings,
    Interface,
    Interval,
    Settings,
    settings_among,
)
from kvstore.store import KVStore
from kvstore.validation import convert_value, refuse_url
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset


class LocalSteps(FixedSettings, EarlierFrameworkMembers):
    """Trains replicas of a model independently, and synchronizes every `sync_every` steps (DiLoCo, arXiv 2311.08105)::

        inner = torch.optim.AdamW(model.parameters())
        local = LocalSteps(model, optimizer=inner, sync_every=100)
        local.register_state(inner)                         # included in checkpoints
        for images, labels in loader:                       # this process's shard of the data
            loss(model(images), labels).backward()
            inner.step()
            inner.zero_grad()
            local.step()                                    # every 100th call is a round
        local.finish()                                      # one model in all processes

    A replica is one process, or the processes that share the model under DDP or FSDP2. A DDP that spans all processes
    is narrowed to one replica. All processes create it at the same point of the program, start with rank 0's values,
    and call its methods in the same order. Each replica has its own optimizer, whose state carries over from round to
    round. Buffers, such as BatchNorm's statistics, start equal and are synchronized again only by `finish`.

    Weights may be loaded or reinitialized between steps; rank 0's are used. Given a module, it also follows changes of
    structure, such as unfreezing or a new head, which every rank makes between the same two steps.

    `replica` is the index of this process's replica among `num_replicas`, and `replica_size` counts its processes.
    `group_spans_replicas` says whether the default process group reaches other replicas. It does under `torchrun`, and
    does not under `gradkv launch -- torchrun --standalone`.
    """

    replica_size: int

    def __init__(
        self,
        model: Source,
        every: Interval | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = AUTO,
        learning_rate: float | None = None,
        momentum: float | None = None,
        delay: Delay | None = None,
        fragments: int | None = None,
        balance: bool | None = None,
        *,
        optimizer: Optimizer | Iterable[Optimizer] | None = None,
        ddp: nn.Module | Iterable[nn.Module] | None = None,
        sync_every: Interval | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        auto_scale: AutoScaleSetting = None,
        round_deadline: float | str | timedelta | None = None,
        outlier_factor: float | None = OUTLIER_FACTOR,
        replica_size: int | None = None,
        auto_resume: bool = True,
        exclude: Exclude = None,
        sync_frozen: bool | None = True,
        detect_edits: bool = True,
        weight_copies: Names = None,
        cpu_offload: bool = False,
        run_name: str | None = None,
    ) -> None:
        """Args:
            model: a module, wrapped or not, or parameters with or without names. Frozen ones are not exchanged.
            optimizer: the inner optimizer, or a sequence of them; () if there is none yet (see `add_optimizer`). Its
                steps are observed to detect edits, and its state is reset if the replica is faulty. `register_state`
                includes it in checkpoints. With None, all optimizers of the process are hooked and searched for.
            ddp: the DDP wrapper, or a sequence of them, if `model` neither is nor contains it; () if there is none
                (see `add_ddp`). With None, a process that has a process group is searched for wrappers.
            auto_scale: scales Adam's learning rate and beta1, and the outer momentum, to the job's machines; see
                `scaling`. None means True with `sync_every='auto'`, unless an `outer_*` setting is given or the job
                resumes from a checkpoint without it. The optimizer's `param_groups` keep the script's values.
                'diversity' gives a fixed `sync_every` the rule of 'auto', which follows the gradient diversity.
            balance: None means True with `sync_every='auto'` and `share_data`, unless `group_spans_replicas`, once
                the script has called `add_interval`. Until then it may rely on every value of `steps`.
            kvstore: a synchronous store, or the name of one; no other binding may use it.
            replica_size: the number of consecutive ranks to which a DDP over all processes is narrowed. None: each
                machine is a replica, or each process if there is only one machine.
            auto_resume: False is for a framework that resumes from its own checkpoints. If the job has resumed from a
                periodic checkpoint, the first `step` then raises ConfigError, unless another checkpoint was loaded.
            exclude: parameters and buffers that belong to one rank: names, shell patterns, modules or tensors. They are
                never averaged or broadcast, and are saved in that rank's checkpoint. Those that DDP ignores are
                excluded too. So are those outside of a DDP that wraps a part of the model, unless `exclude=()`.
            sync_frozen: False skips the initial broadcast of frozen parameters and buffers, and leaves the buffers out
                of periodic checkpoints. It is for a base model that every rank has loaded. None means the value of
                `group_spans_replicas`.
            detect_edits: False saves two reads of the weights in each step. Then call `set_weights` after loading.
            weight_copies: tensors in which the optimizer keeps weights of its own, so that they follow each round:
                names of entries in its state, or a mapping from parameters or their names to tensors, or a sequence of
                both. Master weights of a wider dtype and Schedule-Free's `z` need no name. () says that there are none.

        Raises:
            ConfigError: the model would still communicate between replicas in every step.
            MismatchError: the configuration or the frozen weights are not those of the job, or of its checkpoint.

        Other parameters and errors: as for `kvstore.LocalSteps`.
        """
        if isinstance(every, Optimizer):
            raise refused("every", type(every).__name__, "a number of steps: write LocalSteps(model, optimizer=...)")
        settings = Settings.parse(settings_among(locals()), Interface.TORCH)
        settings.check_codec()
        reshard(model)
        if ddp is None and optimizer is not None and contained_in(model):
            # A script without `optimizer` may be older than `add_ddp`, so its later wrappers are still searched for.
            ddp = ()
        self._parameters, self._wrappers, ddps = parameters_of(model, exclude, ddp)
        self._copies = WeightCopies(self._parameters, weight_copies)
        self._optimizers = InnerOptimizers(optimizer, self._copies)
        self._layout = layout = Layout(self._parameters, ddps, kvstore, settings.replica_size)
        check_left_alone(self._parameters, ddps)
        layout.replica.check_settings("LocalSteps", settings.compared() | {"sync_frozen": settings.sync_frozen})
        if layout.job_per_shard:
            settings = settings_for_shards(settings)
        self.replica = layout.index
        self.num_replicas = layout.count
        vars(self)["replica_size"] = layout.replica.size  # `FixedSettings` refuses the assignment
        _, group_size = rank_and_size() or (0, 1)
        self.group_spans_replicas = group_size > self.replica_size
        if settings.sync_frozen is None:
            settings = replace(settings, sync_frozen=self.group_spans_replicas)
        self._averages: list[Average] = []
        self._has_deadline = settings.round_deadline is not None
        self._link = WorkerLink(layout, self._parameters)
        with self._copies.following(at_start=True), self._link.call():
            if layout.store is not None:
                parameters = self._link.worker_parameters
                run = begin_run(layout.store, settings.run_name)
                description = JobDescription(layout.store)
                description.compare(Subject.CONFIGURATION, describe_configuration(self._parameters.module))
                self._link.worker = Worker(layout.store, parameters, self._optimizers, settings, run, description)
        self._copies.align()
        interval = self.sync_every
        fragments = settings.fragments
        self._round_check = RoundCheck(layout.replica, self._link, self._parameters, self._copies, interval, fragments)
        self._link.observe(self._optimizers, settings.detect_edits)
        self._checkpoints = ReplicaCheckpoints(layout, self._link, self._parameters, self._optimizers)
        self._steps = ReplicaSteps(layout, self._link, self._parameters, self._optimizers, self._checkpoints)
        self._final_model = FinalModel(layout, self._link, self._parameters, self._steps, self.group_spans_replicas)
        of_export = self._final_model.weights, self._final_model
        of_optimizers = self._optimizers, self._steps.inner_scaling, self._steps.schedules
        closing = Closing(layout, self._link.worker, [*of_export, self._link, *of_optimizers])
        self._handle = FrameworkHandle(
            layout, self._link, self._steps, self._checkpoints, self._final_model, closing, self.group_spans_replicas
        )
        self._loads = loads = Loads(self._link, self._checkpoints, self._copies, self._round_check, self._steps)
        if layout.store is not None:
            layout.store.checkpoints.after_load(loads.restore_worker)
        if layout.replica.size > 1:
            name = kvstore if isinstance(kvstore, str) else "dist_sync"
            loads.view = StoreView(layout, self._link, name, loads.finish_store_load)
        self._steps.just_resumed = bool(self.kvstore.joined_at)
        self._auto_resume = settings.auto_resume

    @staticmethod
    def has_job() -> bool:
        """Whether this process has a launcher or a process group. Otherwise only `kvstore="device"` works."""
        return has_job()

    @staticmethod
    def has_checkpoint(directory: str | PathLike[str]) -> bool:
        """Whether this process sees a file of `save_checkpoint` in the directory. Not a collective."""
        return any(Path(directory).glob(PATTERN))

    @property
    def kvstore(self) -> KVStore:
        """The store. In a replica of several processes, a view of it whose `rank` and `num_workers` count processes."""
        return cast(KVStore, self._loads.view or self._layout.store)

    @property
    def steps(self) -> int:
        """The number of steps completed so far; see `kvstore.LocalSteps.steps`."""
        return self._link.steps

    @property
    def sync_every(self) -> int:
        """The steps of the current round. With 'auto' it changes, in all processes in the same step."""
        return self._link.status.sync_every

    @property
    def scaling(self) -> Scaling:
        """The factors that `auto_scale` applies in the next optimizer step. If it is off, they change nothing."""
        return self._steps.inner_scaling.current

    @property
    def next_round(self) -> int:
        """The step count at which the next round begins."""
        return self._link.status.last_round + self.sync_every

    @property
    def should_stop(self) -> bool:
        """Whether another worker has ended its loop, and waits in `finish`. The loader of `share_data` then ends."""
        return self._link.status.should_stop

    @property
    def times_left_out(self) -> int:
        """How often this replica was faulty. It continued from the global weights, with fresh optimizer state."""
        return self._link.status.times_left_out

    @property
    def excluded(self) -> dict[str, Tensor]:
        """The parameters and buffers that stay on this rank, by name."""
        return dict(self._parameters.excluded)

    def stats(self) -> dict[str, Any]:
        """Return cumulative counters of this replica, or of this shard if each has its own job. Not a collective.

        Returns:
            {'rounds': ..., 'total': {'raw_bytes', 'sent_bytes', 'pulled_bytes', 'wait_seconds'}}: the size of the
            pseudo-gradients before and after compression, the bytes received, and the time by which rounds delayed
            training, including compression and stragglers. In the 'seconds' since the constructor returned, this
            process has taken 'steps_per_second', and has spent the 'training_share' of its time outside of rounds.
            'total' also has 'straggler_seconds', the part of 'wait_seconds' that was spent waiting for other workers.
        """
        seconds = max(self._steps.clock() - self._steps.began, 1e-9)  # a modelled clock stands until the first step
        return {
            "rounds": self._link.status.rounds,
            "seconds": seconds,
            "steps_per_second": self._steps.steps_taken / seconds,
            "training_share": 1 - self._steps.wait_seconds / seconds,
            "total": {
                **self._link.status.byte_counts,
                "wait_seconds": self._steps.wait_seconds,
                "straggler_seconds": self._link.status.straggler_seconds,
            },
        }

    def add_optimizer(self, *optimizers: Optimizer) -> None:
        """Give inner optimizers that were created later, before their first step. Not a collective.

        Raises:
            ParameterError: one is not a `torch.optim.Optimizer`, or a framework's wrapper of one.
        """
        self._link.check_open()
        if self._optimizers.add(optimizers):
            self._copies.align()
        self._steps.settings.add(optimizers)
        self._steps.scale_optimizers()

    def add_interval(self, steps: int) -> None:
        """Have `steps` visit each multiple of this number, even on a straggler. Every process calls it.

        Use it for an interval at which the script evaluates or saves. Each visit may cost the job a straggler's step.
        The call also says that the script needs no other values; see `balance`.
        """
        steps = convert_value(steps, Annotated[int, Meta(ge=1)], "steps", "LocalSteps.add_interval")
        self._handle.visit_multiples(steps)
        self._handle.allow_skipping()

    def record_loss(self, loss: Tensor | float) -> None:
        """Add to the training loss of the current step, so that `finish` can warn if it has risen. Not a collective.

        With accumulation, call it for each batch, with the loss that is passed to `backward`. It waits for no device.

        Raises:
            ParameterError: it is not a single number.
        """
        if isinstance(loss, Tensor) and loss.numel() == 1:
            loss = local_part(loss.detach()).sum(dtype=torch.float32)
        elif isinstance(loss, Real):
            loss = float(loss)
        else:
            raise refused("loss", type(loss).__name__, "a number, or a tensor of one element")
        if self._link.worker is not None:
            self._link.worker.checks.add_loss(loss)

    def add_ddp(self, wrapper: nn.Module) -> None:
        """Give a DDP wrapper of the model that was created later, and narrow it. Every rank calls it.

        Raises:
            ParameterError: it is no DDP wrapper of this model. ConfigError: as in the constructor.
        """
        self._refresh()  # the wrapper may have only parameters that are new
        self._wrappers.add(wrapper, self._parameters)
        self._refresh()

    def register_state(self, *stateful_objects: Any) -> None:
        """Include more of this process's state in checkpoints than the model: `local.register_state(inner, scheduler)`.

        It takes any object with `state_dict` and `load_state_dict`, and loads its state in a resumed job and on a
        replacement worker. Call it before the first step; from then on, call `step` after theirs.
        """
        self._optimizers.follow_copies(stateful_objects)
        self._steps.hyperparameters.add(stateful_objects)
        self._steps.settings.add(stateful_objects)
        with self._steps.schedules.registering(stateful_objects), self._copies.loading():
            self._checkpoints.register(stateful_objects)
        self._steps.settings.update_schedules()
        self._copies.align()
        self._steps.scale_optimizers()

    keep = register_state

    def register_average(self, average: Any) -> None:
        """`register_state` for a moving average of the weights, which `finish` then makes equal in all processes.

        Raises:
            ParameterError: it is neither an object with `state_dict` and `load_state_dict`, nor a list or dict of
                tensors. Or its tensors are sharded.
        """
        registered = Average(average)
        self.register_state(registered)
        self._averages.append(registered)

    def register_export(self, save: Callable[[str], object]) -> None:
        """Have `gradkv export` give the files that `save(folder)` writes, such as a model and its tokenizer.

        In a job with checkpoints, `finish` calls it in all processes of one process group, each with an empty folder.
        The first process's files count. Raises ParameterError if `save` is not callable.
        """
        self._final_model.registered = registered_save(save)

    def share_data(
        self,
        loader: DataLoader[Any],
        *,
        epochs: float | None = None,
        steps: int | None = None,
        scheduler: LRScheduler | Iterable[LRScheduler] = (),
        accumulation_steps: int = 1,
        seed: int = 0,
        divide_accumulation: bool | UnsetType | None = UNSET,
    ) -> SharedLoader:
        """Divide a loader's data among the processes that are present, and end the job when they have seen it::

            loader = local.share_data(loader, epochs=3, scheduler=scheduler)
            for epoch in range(3):
                for batch in loader:
                    ...
                    local.step()
            local.finish()

        Every process calls it before its first step. Checkpoints include the position in the data.

        Args:
            loader: a loader over the whole dataset. If it is unshuffled, or only shuffles or shards, the job shuffles
                the samples into full batches, whose size may differ between replicas. Any other sampler's batches
                are shared whole. An `IterableDataset` needs `steps`, an attribute `num_shards` and a method
                `shard(num_shards, index)`. It is read in this process.
            epochs, steps: give one. With `epochs`, each pass over the result is one epoch of the job, however many
                steps that takes. With `steps`, one pass lasts until that step.
            scheduler: those that step with each optimizer step. They are registered as by `register_state`, with
                their optimizers, and are set to the job's progress before each optimizer step. With `epochs`, create
                them for the steps of `loader` alone: `epochs * math.ceil(len(loader) / accumulation_steps)`.
            accumulation_steps: the number of batches for each call of `step`.
            divide_accumulation: True lets the machines divide those batches, and turns on `auto_scale`. Step after
                the result's `accumulation_steps` batches, and divide the loss by that number. `steps` then stands
                for the first machine's data in so many steps. None means True with `epochs`, if the job's scaling
                follows the gradient diversity. The default is as False, but the job logs once what True would gain.

        Raises:
            ParameterError: an argument is invalid, or the loader's sampler cannot be shared.
            MismatchError: the data, `epochs`, `steps` or `seed` differs between processes, or the job has resumed
                with other data.
            ConfigError: the data is shared already, or training has begun.
        """
        settings = DataSettings.checked(epochs, steps, accumulation_steps, seed, divide_accumulation)
        if settings.divides and self._layout.job_per_shard:
            raise refused("divide_accumulation", True, f"False {SHARDS_REASON}")
        schedulers = check_schedulers(scheduler)
        batch_size = partial(job_batch_size, self._layout.replica, self._link)
        data, per_batch = check_loader(loader, settings, self._has_deadline, batch_size)
        self._layout.replica.check_settings("share_data", {"epochs": settings.epochs, "steps": settings.steps})
        self._steps.scale_optimizers(will_scale=bool(settings.divides))
        self._steps.note_obstacle()
        per_step = per_batch * settings.accumulation_steps
        compare_data(self._layout.replica, self._link, loader, data)
        size = data.size if isinstance(data, Batches) else data
        samples = self._handle.share_samples(size, settings.seed, per_step, settings)
        shared = SharedLoader(loader, data, settings, samples, self._link)
        could_divide = not (self._layout.job_per_shard or isinstance(loader.dataset, IterableDataset))
        if divide_accumulation is UNSET and could_divide and self._link.worker is not None:
            self._link.worker.engine.suggest_division(settings.accumulation_steps, settings.ends_by_data)
        for one in schedulers:
            for stateful in self._handle.unregistered([one.optimizer, one]):
                self.register_state(stateful)
            self._steps.schedules.drive(one, shared.position_in(settings.steps_of(loader)))
        if self._steps.has_registered_optimizer:  # so it has had its checkpoint
            self._steps.settings.agree()
        return shared

    def step(self) -> None:
        """Call it after each optimizer step, also one that a GradScaler skipped. Every `sync_every`th call is a round.

        Raises:
            ConfigError: frozen parameters were changed on some ranks only, or the optimizer has undone the first round;
                see `weight_copies`. Otherwise as `kvstore.LocalSteps.step`, in all processes of the replica.
        """
        if self._steps.just_resumed and not self._auto_resume:
            raise ConfigError(
                f"this job resumed from a periodic checkpoint at step {self.steps}, but the framework did not resume: "
                "launch without --checkpoint-dir, --resume and KVSTORE_CHECKPOINT_DIR, and use its own checkpoints"
            )
        self._refresh()
        before = self._link.status
        self._copies.count_step(before.syncs_next)
        self._round_check.before_step()
        with contextlib.ExitStack() as stack:
            if before.syncs_next:
                stack.enter_context(self._copies.in_train_mode())
                stack.enter_context(self._writing_weights())
            self._steps.take_step()
        self._round_check.after_step()
        stands_by = self._steps.stands_by
        if stands_by:
            with self._copies.in_train_mode(), self._writing_weights():
                self._steps.stand_by()
        after = self._link.status
        if stands_by or after.step_jumps > before.step_jumps or after.times_left_out > before.times_left_out:
            self._loads.finish(Loaded.GLOBAL_WEIGHTS)

    def finish(self, *, stop_others: bool = True) -> None:
        """Give all processes one `state_dict`: the weights by a last, shorter round, and the rest from rank 0.

        Call it before the final evaluation or save. A second call changes nothing, and training may continue. See
        `kvstore.LocalSteps.finish`. Raises as `step`.

        Replicas may call it at different steps. An early one sets the others' `should_stop` with the next round, and
        takes part in their rounds until they call it too. All then have the furthest one's `steps`. With
        `stop_others=False` it leaves `should_stop` alone, as suits a replica whose own data has run out.
        """
        self._refresh(ends_run=True)
        with self._writing_weights():
            self._steps.finish(stop_others)
        if len(self._link.status.workers) > 1:
            self._copies.reset()  # an optimizer may compute the final model from them
        for average in self._averages:
            average.equalize(self._layout, self._link)
        self._final_model.send()

    def restart(self, steps: int = 0, *, epoch: float | None = None) -> None:
        """Begin a new training run at this step count, from rank 0's weights and buffers and a new outer optimizer.

        Between `share_data` and the first step, it continues a run that began without gradkv: the data and the schedule
        resume at rank 0's `epoch`, such as 1.25. None means as far as rank 0's replica gets in so many steps.
        """
        steps = convert_value(steps, Annotated[int, Meta(ge=0)], "steps", "LocalSteps.restart")
        epoch = convert_value(epoch, Annotated[float, Meta(ge=0, le=1e6)] | None, "epoch", "LocalSteps.restart")
        samples = self._steps.samples
        continues_run = steps > 0 and samples is not None and samples.is_unread
        if epoch is not None and not continues_run:
            raise refused("epoch", repr(epoch), "None, except with `steps`, between share_data and the first step")
        self._refresh(ends_run=True)
        with self._writing_weights():
            self._link.run(lambda _: self._link.edits.restart(steps))
        loaded = Loaded.GLOBAL_WEIGHTS | Loaded.STEPS
        if samples is not None and continues_run:
            samples.continue_run(steps, epoch)
            loaded |= Loaded.DATA
        if steps and not (self._steps.has_stepped or self._steps.has_finished):  # only rank 0 may have a checkpoint
            schedules = self._steps.schedules
            schedules.adopt(self._handle.first_replica_value(schedules.positions(), "the schedulers") or ())
            loaded |= Loaded.OPTIMIZERS
        self._loads.finish(loaded)

    def close(self) -> None:
        """Free the workers' and servers' copies of the model, so that a new `LocalSteps` can follow in this job.

        It does not `finish`, and DDP stays narrowed. Afterwards only `steps` and `stats` work.
        """
        self._handle.closing.close()

    def set_weights(self) -> None:
        """Continue from the weights that the model has now; see `kvstore.LocalSteps.set_weights`.

        Only a loop that updates weights without a `torch.optim.Optimizer` has to call it after loading.
        """
        self._refresh()
        self._link.run(lambda worker: worker.set_weights(worker.trained_names))
        self._loads.finish(Loaded.WEIGHTS)

    def rebind(self, model: Source) -> None:
        """Train this module, or these parameters, from now on. Every rank calls it between the same two steps."""
        self._refresh(model)

    def save_checkpoint(self, directory: str | PathLike[str], *stateful_objects: Any, strict: bool = True) -> None:
        """Save all that a new job needs to continue, at any step; of frozen parameters, modified ones.

        Training is not reproducible with `balance` or an "auto" `sync_every` or `delay`, which depend on timing.

        Each process writes only files of its own, so machines need not share the directory. It may hold other files.
        Every process calls it at the same step, but no replica waits for another. If one leaves it out, the others
        log a warning after the next round.

        Args:
            stateful_objects: objects with `state_dict` whose state differs between replicas, such as the inner
                optimizer. The default is those of `register_state`.
            strict: False lets other replicas save at other steps, or not at all. Load with `strict=False` then.

        Raises:
            CheckpointError: in all processes of the replica, if one cannot write.
        """
        refuse_url("save_checkpoint", "directory", directory)
        self._refresh()
        self._checkpoints.writer(stateful_objects).save(Path(directory), strict)

    def load_checkpoint(self, directory: str | PathLike[str], *stateful_objects: Any, strict: bool = True) -> None:
        """Restore the weights, buffers, objects, step count, outer optimizer and codec state of `save_checkpoint`.

        Call it after a framework has restored the model and the optimizer. With another number of replicas, all
        continue from replica 0's state. With `strict=False` they also do so if another replica's file is unusable,
        and replica 0 may load what its machine has saved as another replica.

        Raises:
            CheckpointError: in all processes, if a file is missing, damaged or does not fit.
        """
        self._refresh()
        reader = self._checkpoints.reader(stateful_objects)
        self._parameters.count_as_trained(reader.read(Path(directory), strict))  # the script may have frozen some again
        self._refresh()
        with self._copies.loading():
            reader.restore()
        self._loads.finish(Loaded.WEIGHTS | Loaded.STEPS | Loaded.DATA | Loaded.OPTIMIZERS)

    def checkpoint_dict(self, *stateful_objects: Any) -> dict[str, Any]:
        """Return what `save_checkpoint` writes, for a checkpoint that is one file. `weights_only` loading accepts it.

        Every process calls it. It is complete only on rank 0, to which all processes send their state uncompressed.
        """
        self._refresh()
        return self._checkpoints.writer(stateful_objects).as_dict()

    def load_checkpoint_dict(self, state: Mapping[str, Any], *stateful_objects: Any, strict: bool = True) -> None:
        """Load a result of `checkpoint_dict`, which every process passes. See `load_checkpoint`."""
        self._link.check_open()
        with tempfile.TemporaryDirectory(prefix="checkpoint_dict.") as folder:
            self._checkpoints.reader(stateful_objects).unpack(state, Path(folder))
            self.load_checkpoint(folder, *stateful_objects, strict=strict)

    def state_dict(self) -> dict[str, Any]:
        """Return this process's step count and pending round; see `kvstore.LocalSteps.state_dict`."""
        if self._link.worker is None:
            return {"steps": self.steps, "sent": {}}
        return self._link.worker.checkpoints.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state_dict`; see `kvstore.LocalSteps.load_state_dict`."""
        self._link.run(lambda worker: worker.engine.load_state_dict(state))
        self._loads.finish(Loaded.STEPS | Loaded.DATA)

    def _refresh(self, model: Source | None = None, ends_run: bool = False) -> None:
        """Follow changes of the model's structure and of its wrappers, or switch to another `model`."""
        self._link.check_open()
        reshard(self._parameters.source if model is None else model)
        change = self._parameters.refresh(model)
        if change is not None:
            with self._writing_weights():
                self._link.run(lambda _: self._link.edits.rebind(change, ends_run))
        if self._layout.narrow_new_wrappers(self._parameters, self._wrappers):
            check_late_wrapper(self._parameters, self._wrappers.of(self._parameters))

    @contextlib.contextmanager
    def _writing_weights(self) -> Iterator[None]:
        """Enclose a call that may change the weights, so that the optimizers' copies of them follow."""
        times_left_out = self.times_left_out
        with self._copies.following():
            yield
        if self.times_left_out > times_left_out:
            self._copies.reset()


def handle_of(local: LocalSteps) -> FrameworkHandle:
    """Return what the binding of a framework needs besides the public members."""
    return local._handle
