"""The public `LocalSteps` for PyTorch.

It documents the interface and validates its arguments. `ReplicaSteps` has the loop.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Mapping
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
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.local_steps.checkpoint.file_names import PATTERN
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import CheckpointReader, CheckpointWriter, unpack
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings, check_loader, check_schedulers
from kvstore.bindings.torch.local_steps.data.batches import SharedBatches
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.local_steps.data.start import compare_data, job_batch_size
from kvstore.bindings.torch.local_steps.framework_handle import FrameworkHandle
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.model import TrainedModel
from kvstore.bindings.torch.local_steps.replica.exclusion import check_left_alone
from kvstore.bindings.torch.local_steps.replica.layout import has_job, join_job
from kvstore.bindings.torch.local_steps.replica.placement import SHARDS_REASON
from kvstore.bindings.torch.local_steps.steps import Loaded, ReplicaSteps
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.model.parameters import Exclude, Source, refused
from kvstore.bindings.torch.weight_copies.named import Names
from kvstore.compression.policy import AUTO
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.outer.optimizer import Merge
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
from torch.utils.data import DataLoader


class LocalSteps(FixedSettings):
    """Trains replicas of a model independently, and synchronizes them every `sync_every` steps.

    This is DiLoCo (arXiv 2311.08105). In a round, each replica pushes its pseudo-gradient: the global weights minus its
    own. The servers merge the pseudo-gradients, and apply an outer optimizer to the global weights.

    A replica is one process, or the processes that share the model under DDP or FSDP2. A DDP that spans all processes
    is narrowed to one replica. All processes create this object at the same point of the program, start with rank 0's
    values, and call its methods in the same order. Each replica has its own optimizer, whose state carries over from
    round to round. Buffers, such as BatchNorm's statistics, start equal and are synchronized again only by `finish`.
    Parameters that the optimizer trains outside of the model, such as a loss's, count as a part of it.

    Weights may be loaded or reinitialized between steps; rank 0's are used. Given a module, it also follows changes of
    structure, such as unfreezing or a new head, which every rank makes between the same two steps.

    Args:
        model: A module, wrapped or not, or parameters with or without names. Frozen parameters are not sent in rounds.
        sync_every: The number of optimizer steps between rounds. "auto" takes the shortest round whose communication
            and CPU work can overlap with training, and keeps adapting it. Default: None, which means 100.
        kvstore: A synchronous store, or the name of one. No other binding may use it. Default: "dist_sync".
        compression_params: The codec for the rounds: its name, or a mapping with its `type` and parameters.
            `gradkv codecs` lists the codecs. None sends full precision. Default: `{"type": "auto"}`, which sends two
            bits per element, or four for a small model.
        outer_lr: The learning rate of the outer optimizer, SGD with Nesterov momentum. Default: None, which means 1.
            With a merge other than "scaled", it means DiLoCo's 0.7 if `outer_momentum` is given and is not 0.
        outer_momentum: The momentum of the outer optimizer. Default: None, which leaves it to `auto_scale` if that is
            on, and otherwise means 0. There are two exceptions with a merge other than "scaled", a fixed `sync_every`
            and no error feedback. With `outer_lr`, it is 0.9 in rounds of at least 50 steps. Without `outer_lr`, it
            warms up to 0.5 over 16 rounds, if they have at least 30 steps.
        delay: The number of steps between starting a round and applying its result, less than `sync_every`. Training
            continues meanwhile. "auto" follows the measured duration of the rounds, up to a third of `sync_every`.
            `sync_every="auto"` allows only "auto" and 0. Default: None, which means 0, or "auto" with
            `sync_every="auto"`.
        fragments: The number of groups of parameters that synchronize in turn, `sync_every / fragments` steps apart.
            Default: None, which means 1, or 3 if `delay="auto"` finds the link too slow to hide whole rounds.
        balance: True lets stragglers take fewer steps per round, so that no replica waits. `steps` then counts the
            fastest replica's steps and may skip values, so loop `while local.steps < total`. Default: None, which means
            True with `sync_every="auto"` and `share_data`, unless `group_spans_replicas`, once the script has called
            `add_interval`. Until then the script may rely on every value of `steps`.
        optimizer: The inner optimizer, or a sequence of them, or () if there is none yet (see `add_optimizer`). Its
            steps are observed to detect edits, and its state is reset if the replica is faulty. Checkpoints
            include it, so a resumed job loads its state here. It is required. Default: None, which is refused.
        ddp: The DDP wrapper, or a sequence of them, if `model` neither is nor contains it. () says that there is none
            (see `add_ddp`). Other wrappers are left alone. Default: None, which means the wrappers that `model` is or
            contains. During training, the forward pass of any other wrapper of the model then raises ConfigError.
        outer_merge: How the servers merge the pseudo-gradients. "scaled" flattens the singular values of their mean,
            and lengthens it with the number of replicas. "spectral" takes the square roots of the singular values, and
            keeps about the norm. "mean" is the plain mean. Default: None, which means "scaled", or "mean" if `outer_lr`
            or `outer_momentum` is given or the codec uses error feedback.
        auto_scale: True scales Adam's learning rate and beta1, and the outer momentum, to the job's machines; see
            `scaling`. The optimizer's `param_groups` keep the script's values. "diversity" means True. Default: None,
            which means True, unless an `outer_*` setting is given, the codec uses error feedback, or the job resumes
            from a checkpoint without it.
        round_deadline: Seconds, a `timedelta`, or a duration such as "2min". That long after its first push, a round
            completes without the late replicas. They catch up and skip steps, so loop `while local.steps < total`.
            Default: None, with which a round waits for all replicas.
        outlier_factor: With three or more replicas, a round leaves out a pseudo-gradient that is not finite, or whose
            norm exceeds this many times the median. That replica continues from the global weights, and its
            `times_left_out` rises. None turns the check off. Default: 30.0.
        replica_size: The number of consecutive ranks to which a DDP over all processes is narrowed. Default: None,
            which makes each machine a replica, or each process if there is only one machine.
        auto_resume: False is for a framework that resumes from its own checkpoints. If the job has resumed from a
            periodic checkpoint, the first `step` then raises ConfigError, unless another checkpoint was loaded.
            Default: True.
        exclude: The parameters and buffers that belong to one rank, as names, shell patterns, modules or tensors. They
            are never averaged or broadcast, and are saved in that rank's checkpoint. Tensors that DDP ignores are
            excluded too. If DDP wraps a part of the model, name the other trained parameters, or pass () to share
            them. Default: None.
        sync_frozen: False skips the initial broadcast of frozen parameters and buffers. It is for a base model that
            every rank has loaded. None means the value of `group_spans_replicas`. Default: True.
        detect_edits: Notice weights that are loaded or changed outside of the optimizer. False saves two reads of the
            weights in each step; then call `set_weights` after loading. Default: True.
        weight_copies: The tensors in which the optimizer keeps weights of its own, which have to follow each round:
            names of entries in its state, or a mapping from parameters or their names to tensors, or a sequence of
            both. () says that there are none. Default: None, which finds master weights of a wider dtype, and known
            copies such as Schedule-Free's `z`.
        cpu_offload: True copies the weights from a GPU to the host in each round, and takes no device memory. Workers
            may differ in this. Default: False, with which rounds run on the GPU if twice the weights, or three times
            with a `delay`, fit into half of its free memory.
        run_name: Identifies one of a script's training runs, such as a fold of a cross-validation. A script that skips
            its finished runs can then resume a later one. Default: None.

    Attributes:
        replica: The index of this process's replica, from 0.
        num_slots: The number of replicas that the job can have. In an elastic job, this is `--max-workers`.
        replica_size: The number of processes in this replica.
        group_spans_replicas: Whether the default process group reaches other replicas. It does under `torchrun`, and
            does not under `gradkv launch -- torchrun --standalone`.

    Raises:
        ParameterError: `optimizer` is missing, a setting is invalid, or a codec with error feedback is combined with
            outer momentum or with a merge other than the mean.
        UnknownNameError: The codec or the store is not registered.
        NotSupportedError: Compression is requested on the store 'local', which has none. Use 'device'.
        ConfigError: The store is asynchronous, or the model would still communicate between replicas in every step.
        MismatchError: The workers' settings differ. Or the configuration, or the frozen or initial weights, are not
            those of the job or of its checkpoint, or that checkpoint belongs to a later training run.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import LocalSteps

        model = torch.nn.Linear(8, 1)
        inner = torch.optim.AdamW(model.parameters(), lr=0.02)
        local = LocalSteps(model, optimizer=inner, sync_every=10)
        torch.manual_seed(local.replica)  # different data on each replica

        while local.steps < 50:
            inputs = torch.randn(32, 8)
            torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True)).backward()
            inner.step()
            inner.zero_grad()
            local.step()  # every 10th call is a round
        local.finish()  # one model in all processes
    """

    replica_size: int

    def __init__(
        self,
        model: Source,
        sync_every: Interval | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = AUTO,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        delay: Delay | None = None,
        fragments: int | None = None,
        balance: bool | None = None,
        *,
        optimizer: Optimizer | Iterable[Optimizer] | None = None,
        ddp: nn.Module | Iterable[nn.Module] | None = None,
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
        # Python's own error for a required keyword would not say what to write.
        if optimizer is None:
            allowed = (
                "the optimizer that trains the model, as a keyword: LocalSteps(model, optimizer=optimizer). If it is "
                "created later, pass optimizer=(), and call local.add_optimizer(optimizer) before its first step"
            )
            raise refused("optimizer", None, allowed)
        settings = Settings.parse(settings_among(locals()), Interface.TORCH)
        settings.check_codec()

        # Collect the parameters, the DDP wrappers and the optimizers, and form the replicas.
        optimizers = list(optimizer) if isinstance(optimizer, Iterable) else [optimizer]
        trained = TrainedModel(model, optimizers, ddp, exclude, weight_copies)
        layout = join_job(trained.parameters, trained.ddps, kvstore, settings.replica_size)
        check_left_alone(trained.parameters, trained.ddps)

        placement = layout.placement
        self.replica = placement.index
        self.num_slots = placement.count
        vars(self)["replica_size"] = placement.size  # `FixedSettings` refuses a plain assignment.
        self.group_spans_replicas = placement.group_spans_replicas

        # The processes of a replica compare their settings here. The workers compare theirs when they are created.
        compared = settings.values_to_compare() | {"sync_frozen": settings.sync_frozen}
        layout.replica.check_settings("LocalSteps", compared)
        settings = placement.fit(settings)
        self._has_deadline = settings.round_deadline is not None

        # The leader creates the worker, which gets rank 0's weights. Its followers receive them as the call ends.
        self._link = link = WorkerLink(layout, trained, settings)
        self._steps = steps = ReplicaSteps(link, trained, optimizers, settings)
        self._handle = FrameworkHandle(steps)
        self._writer = CheckpointWriter(link, trained.parameters, steps.states)

        store_type = kvstore if isinstance(kvstore, str) else "dist_sync"
        self._view = StoreView(link, store_type, steps.after_store_load) if placement.size > 1 else None

    @staticmethod
    def has_job() -> bool:
        """Return whether this process has a launcher or a process group. Otherwise only `kvstore="device"` works."""
        return has_job()

    @staticmethod
    def has_checkpoint(directory: str | PathLike[str]) -> bool:
        """Return whether this process sees a file of `save_checkpoint` in a directory. It is not a collective.

        Args:
            directory: The directory to look in. It need not exist.

        Returns:
            True if there is at least one such file.
        """
        return any(Path(directory).glob(PATTERN))

    @property
    def num_replicas(self) -> int:
        """The number of replicas. As with `KVStore.num_workers`, an elastic job refuses to shard its data by it."""
        if (store := self._link.layout.store) is not None:
            store.participation.has_read_num_workers = True
        return self.num_slots

    @property
    def kvstore(self) -> KVStore:
        """The store. In a replica of several processes, a view of it whose `rank` and `num_workers` count processes."""
        return cast(KVStore, self._view or self._link.layout.store)

    @property
    def steps(self) -> int:
        """The job's step count.

        A joiner and a resumed job do not begin at 0, and a straggler may skip values, so train
        `while local.steps < total`.
        """
        return self._link.steps

    @property
    def sync_every(self) -> int:
        """The number of steps in the current round. With "auto" it changes, in all processes in the same step."""
        return self._link.status.sync_every

    @property
    def scaling(self) -> Scaling:
        """The factors that `auto_scale` applies in the next optimizer step. If it is off, they change nothing.

        `lr_factor` multiplies the inner learning rate, Adam's beta1 is raised to `beta1_power`, and the servers apply
        `outer_momentum`.
        """
        return self._steps.optimization.scaling.current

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
        """How often this replica was left out of a round as faulty.

        Each time it continued from the global weights, with fresh optimizer state.
        """
        return self._link.status.times_left_out

    @property
    def excluded(self) -> dict[str, Tensor]:
        """The parameters and buffers that stay on this rank, by name."""
        return dict(self._steps.model.parameters.excluded)

    def stats(self) -> dict[str, Any]:
        """Return the cumulative counters of this replica, or of this shard if each shard has its own job.

        It is not a collective.

        Returns:
            A dict with these entries.

            - `rounds`: the number of rounds.
            - `seconds`: the time since the constructor returned.
            - `steps_per_second`: this process's own steps in that time, per second.
            - `training_share`: the fraction of that time which was spent outside of rounds.
            - `total`: a dict of traffic and waits. `raw_bytes` and `sent_bytes` are the size of the pseudo-gradients
              before and after compression, and `pulled_bytes` counts the bytes received. `wait_seconds` is the time by
              which rounds delayed training, including compression, and `straggler_seconds` is the part of it that was
              spent waiting for other workers.
        """
        return self._steps.statistics.as_dict()

    def add_optimizer(self, *optimizers: Optimizer) -> None:
        """Add inner optimizers that were created after this object, and include them in checkpoints.

        Every process of the replica calls it. In a resumed job, it also loads their state. An optimizer that steps the
        model's shared parameters without this call is added just before that step, except directly after `finish`.

        Args:
            *optimizers: The new optimizers, before their first step.

        Raises:
            ParameterError: An argument is neither a `torch.optim.Optimizer` nor a framework's wrapper of one.
        """
        self._steps.optimization.add_optimizers(optimizers)

    def add_interval(self, steps: int) -> None:
        """Make `local.steps` visit each multiple of an interval, even on a straggler. Every process calls it.

        Use it for an interval at which the script evaluates or saves. Each visit may cost the job a straggler's step.
        The call also declares that the script needs no other step counts; see `balance`.

        Args:
            steps: The interval, in optimizer steps.

        Raises:
            ParameterError: `steps` is not an integer >= 1.
        """
        steps = convert_value(steps, Annotated[int, Meta(ge=1)], "steps", "LocalSteps.add_interval")
        self._handle.visit_multiples(steps)
        self._handle.allow_skipping()

    def record_loss(self, loss: Tensor | float) -> None:
        """Add to the training loss of the current step, so that `finish` can warn if the loss has risen.

        With gradient accumulation, call it for each batch. It is not a collective, and waits for no device.

        Args:
            loss: The loss that is passed to `backward`, as a number or a tensor of one element.

        Raises:
            ParameterError: `loss` is not a single number.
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
        """Add a DDP wrapper that was created after this object, and narrow it to the replica. Every rank calls it.

        Args:
            wrapper: The new `DistributedDataParallel` around the model.

        Raises:
            ParameterError: `wrapper` is not a DDP wrapper of this model.
            ConfigError: The model would still communicate between replicas in every step.
        """
        self._steps.refresh()  # The wrapper may have only parameters that are new.
        self._steps.model.wrappers.add(wrapper, self._steps.model.parameters)
        self._steps.refresh()

    def register_state(self, *stateful_objects: object) -> None:
        """Include objects other than the model and its optimizers in checkpoints, such as a scheduler.

        In a resumed job and on a replacement worker, this call also loads their state. Call it before the first step.
        From then on, call `local.step()` after their own `step`.

        Args:
            *stateful_objects: Objects of this process with `state_dict` and `load_state_dict`.
        """
        self._steps.optimization.register(stateful_objects)

    def register_average(self, average: object) -> None:
        """Include a moving average of the weights in checkpoints, and have `finish` make it equal in all processes.

        Call it before the first step.

        Args:
            average: An object with `state_dict` and `load_state_dict`, or a list or dict of tensors.

        Raises:
            ParameterError: `average` holds no tensors, or its tensors are sharded.
        """
        self._steps.register_average(Average(average))

    def register_export(self, save: Callable[[str], object]) -> None:
        """Add the files that `save` writes, such as a tokenizer, to those that `gradkv export` gives.

        In a job with periodic checkpoints, `finish` calls `save` in all processes of one process group, each with an
        empty folder. The first process's files are exported.

        Args:
            save: A function that takes the path of a folder, and writes files into it.

        Raises:
            ParameterError: `save` is not callable.
        """
        self._steps.final_model.register(save)

    def share_data(
        self,
        loader: DataLoader[object],
        *,
        epochs: float | None = None,
        steps: int | None = None,
        scheduler: LRScheduler | Iterable[LRScheduler] = (),
        accumulation_steps: int = 1,
        seed: int = 0,
        divide_accumulation: bool | UnsetType | None = UNSET,
        divide_batch: bool | None = False,
    ) -> SharedLoader:
        """Divide a loader's data among the processes that are present, and end the job when they have seen it.

        Every process calls it before its first step. Checkpoints include the position in the data.

        Args:
            loader: A loader over the whole dataset. If it is unshuffled, or only shuffles or shards, the job shuffles
                the samples into full batches, whose size may differ between replicas. Any other sampler's batches are
                shared whole. An `IterableDataset` needs `steps`, an attribute `num_shards` and a method
                `shard(num_shards, index)`, and is read in this process.
            epochs: End the job after this many passes over the data. Each pass over the result is one epoch of the job,
                however many steps that takes. Give either `epochs` or `steps`. Default: None.
            steps: End the job at this optimizer step. One pass over the result lasts until then. Default: None.
            scheduler: The scheduler that steps with each optimizer step, or several. They are registered as by
                `register_state`, with their optimizers, and are set to the job's progress before each optimizer step.
                With `epochs`, create them for the steps of `loader` alone, which are `epochs * math.ceil(len(loader) /
                accumulation_steps)`. A scheduler of epochs is refused: pass it to `register_state`. Default: ().
            accumulation_steps: The number of batches for each call of `step`. Default: 1.
            seed: The seed of the order of samples. It must be the same in all processes. Default: 0.
            divide_accumulation: True lets the machines divide the batches of a step among them, which needs
                `auto_scale`. Step after the result's `accumulation_steps` batches, and divide the loss by that number.
                `steps` then measures data: the job ends after the data of that many steps of the first machine. None
                means True with `epochs`, if the job has `auto_scale`. Default: unset, which follows `divide_batch`.
            divide_batch: True states that the loss is a sum or a mean over a batch's samples, so that the machines may
                also take smaller batches where dividing the accumulation does not suffice. It implies
                `divide_accumulation=True`, and is refused for a model with BatchNorm, or a sampler that does more than
                shuffle. None splits batches where the job divides the accumulation and True would be accepted.
                Default: False.

        Returns:
            The `SharedLoader` to train on.

        Raises:
            ParameterError: An argument is invalid, or the loader's sampler cannot be shared.
            MismatchError: The data, `epochs`, `steps` or `seed` differs between processes, or the job has resumed with
                other data.
            ConfigError: The data is shared already, or training has begun.

        Example:
            # gradkv launch -n 2 -- python example.py
            import torch
            from kvstore.bindings.torch import LocalSteps

            torch.manual_seed(0)  # every process has the same dataset
            loader = torch.utils.data.DataLoader(torch.randn(320, 8), batch_size=8)
            model = torch.nn.Linear(8, 1)
            inner = torch.optim.AdamW(model.parameters())
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(inner, T_max=3 * len(loader))

            local = LocalSteps(model, optimizer=inner, sync_every=10)
            loader = local.share_data(loader, epochs=3, scheduler=scheduler)
            for epoch in range(3):
                for inputs in loader:
                    model(inputs).square().mean().backward()
                    inner.step()
                    inner.zero_grad()
                    scheduler.step()
                    local.step()
            local.finish()
        """
        # Validate the arguments, and compare them within the replica.
        settings = DataSettings.checked(epochs, steps, accumulation_steps, seed, divide_accumulation, divide_batch)
        settings = replace(settings, divides_fixed_steps=self._handle.divides_fixed_steps)
        if self._link.placement.job_per_shard:
            if settings.divides:
                raise refused("divide_accumulation", True, f"False {SHARDS_REASON}")
            settings = replace(settings, divides=False)
        schedulers = check_schedulers(scheduler)
        batch_size = partial(job_batch_size, self._link)
        data, per_batch = check_loader(loader, settings, self._has_deadline, batch_size)
        settings = settings.with_split_batches(loader, data, self._steps.model.parameters.module)
        compared = {"epochs": settings.epochs, "steps": settings.steps, "divided batch size": settings.batch_units}
        self._link.replica.check_settings("share_data", compared)

        # The first plan depends on whether `auto_scale` can apply to the optimizers, since a division needs it.
        optimization = self._steps.optimization
        optimization.note_obstacle()

        # Compare the data with the other processes', and start sharing it.
        per_step = per_batch * settings.accumulation_steps
        compare_data(self._link, loader, data)
        size = data.size if isinstance(data, SharedBatches) else data
        samples = self._steps.share_samples(size, settings.seed, per_step, settings)
        shared = SharedLoader(loader, data, settings, samples, self._link)

        # From now on, the job's progress drives the schedulers, which checkpoints must hold with their optimizers.
        for lr_scheduler in schedulers:
            for stateful in self._handle.unregistered([lr_scheduler.optimizer, lr_scheduler]):
                self.register_state(stateful)
            position = shared.position_in(settings.steps_of(loader))
            optimization.schedules.drive(lr_scheduler, position, "pass it to register_state instead of share_data")

        # A registered optimizer has already received its checkpoint, so the replicas can agree on its settings.
        if self._steps.states.has_registered_optimizer:
            optimization.settings.agree()

        return shared

    def step(self) -> None:
        """Count an optimizer step, and begin or complete a round if one is due.

        Call it after each optimizer step, also one that a `GradScaler` skipped. A round overwrites the model's weights
        in place. A replica on standby stays within this call until it is needed again. Errors are raised in all
        processes of the replica.

        Raises:
            ConfigError: Frozen parameters were changed on some ranks only, the optimizer has undone the first round
                (see `weight_copies`), periodic checkpoints would lack a scheduler (see `register_state`), or
                `auto_resume=False` forbids training from one.
            NonFiniteError: A replica's weights contain NaN or infinity, and the round cannot do without it (see
                `outlier_factor`). All ranks raise it in the same step.
            KVStoreError: A worker was lost or timed out.
        """
        self._steps.step()

    def finish(self, *, stop_others: bool = True) -> None:
        """Give all processes one `state_dict`: the weights by a last, shorter round, and the rest from rank 0.

        BatchNorm's statistics are pooled over the replicas. Optimizer steps that no `step` has followed are merged too.

        Call it in every process before the final evaluation or save. A second call changes nothing, and training may
        continue. A job that exits with unmerged steps fails, unless `save_checkpoint` has saved them.

        Replicas may call it at different steps. An early replica takes part in the others' rounds until they call it
        too. All then have the `steps` of the replica that got furthest.

        Args:
            stop_others: Whether an early replica sets the others' `should_stop` with the next round. Pass False if only
                this replica's own data has run out. Default: True.

        Raises:
            NonFiniteError: A replica's weights contain NaN or infinity, and the round cannot do without it.
            KVStoreError: A worker was lost or timed out. The other errors of `step` can occur too.
        """
        self._steps.finish(stop_others)

    def restart(self, steps: int = 0, *, epoch: float | None = None) -> None:
        """Begin a new training run, from rank 0's weights and buffers and a new outer optimizer. Every rank calls it.

        Called with `steps` between `share_data` and the first step, it continues a run that began without gradkv: the
        data and the schedule resume at rank 0's `epoch`.

        Args:
            steps: The step count at which the run begins. Default: 0.
            epoch: The position in the shared data at which such a run continues, in epochs, such as 1.25. Default:
                None, which means as far as rank 0's replica gets in `steps` steps.

        Raises:
            ParameterError: An argument is negative, or `epoch` is given although no run is continued.
        """
        steps = convert_value(steps, Annotated[int, Meta(ge=0)], "steps", "LocalSteps.restart")
        epoch = convert_value(epoch, Annotated[float, Meta(ge=0, le=1e6)] | None, "epoch", "LocalSteps.restart")
        self._steps.restart(steps, epoch)

    def close(self) -> None:
        """Free the workers' and servers' copies of the model, so that a new `LocalSteps` can follow in this job.

        It does not call `finish`, which the script's last run still needs. DDP stays narrowed to the replica.
        Afterwards only `steps` and `stats` work.
        """
        self._handle.closing.close(excuses_unmerged=False)

    def set_weights(self) -> None:
        """Continue from the weights that the model has now, after they were loaded or reinitialized.

        The change is not compressed, averaged or scaled by the outer optimizer, whose momentum for these weights is
        reset. All replicas get rank 0's values in the next round.

        Such changes are normally detected. Call it only with `detect_edits=False`, or in a loop that updates the
        weights without a `torch.optim.Optimizer`.
        """
        self._steps.refresh()
        self._link.run(lambda worker: worker.set_weights(worker.trained_names))
        self._steps.after_load(Loaded.WEIGHTS)

    def rebind(self, model: Source) -> None:
        """Train another module, or other parameters, from now on. Every rank calls it between the same two steps.

        New parameters, and parameters with a new shape or dtype, get rank 0's values.

        Args:
            model: A module, wrapped or not, or parameters with or without names.
        """
        self._steps.refresh(model)

    def save_checkpoint(self, directory: str | PathLike[str], *stateful_objects: object, strict: bool = True) -> None:
        """Save everything that a new job needs to continue. It may be called at any step.

        Of the frozen parameters, only modified ones are saved. Training is not reproducible with `balance` or an "auto"
        `sync_every` or `delay`, which depend on timing.

        Every process calls it at the same step, but no replica waits for another. If one replica leaves it out, the
        others log a warning after the next round.

        Args:
            directory: A local directory, which may hold other files. Each process writes only files of its own, so
                machines need not share it.
            *stateful_objects: Objects with `state_dict` whose state differs between replicas, such as a
                scheduler. The inner optimizers are always included. Default: those of `register_state`.
            strict: False lets other replicas save at other steps, or not at all. Load with `strict=False` then.
                Default: True.

        Raises:
            CheckpointError: A process cannot write. It is raised in all processes of the replica.
        """
        refuse_url("save_checkpoint", "directory", directory)
        self._steps.refresh()
        self._writer.save(Path(directory), self._steps.states.select(stateful_objects), strict)

    def load_checkpoint(self, directory: str | PathLike[str], *stateful_objects: object, strict: bool = True) -> None:
        """Restore the weights, buffers, objects, step count, outer optimizer and codec state of `save_checkpoint`.

        Every process calls it, after any framework has restored the model and the optimizer. With another number of
        replicas, all continue from replica 0's state.

        Args:
            directory: The directory that `save_checkpoint` wrote.
            *stateful_objects: The objects that were saved, in the same order. Default: the objects of `register_state`.
            strict: With False, all replicas also continue from replica 0's state if another replica's file is unusable,
                and replica 0 may load the files that its machine has saved as another replica. Default: True.

        Raises:
            CheckpointError: A file is missing, is damaged or does not fit. It is raised in all processes.
        """
        self._steps.refresh()
        states = self._steps.states
        model = self._steps.model
        reader = CheckpointReader(
            self._link, model.parameters, states.select(stateful_objects), Path(directory), strict
        )

        # The script may have frozen some of the saved parameters again.
        model.parameters.count_as_trained(reader.metadata.trained_names)
        self._steps.refresh()

        with model.copies.loading():
            reader.restore(states.excluded)
        if reader.save is not None:
            self._writer.note_loaded(Path(directory), reader.save, is_complete=not reader.fallback_reason)

        self._steps.after_load(Loaded.WEIGHTS | Loaded.STEPS | Loaded.DATA | Loaded.OPTIMIZERS)
        if self._view is not None:
            self._view.refresh()

    def checkpoint_dict(self, *stateful_objects: object) -> dict[str, Any]:
        """Return the contents of `save_checkpoint` as a dict, for a checkpoint that is one file.

        Every process calls it, and sends its state to rank 0 uncompressed.

        Args:
            *stateful_objects: Objects with `state_dict` whose state differs between replicas, such as a
                scheduler. The inner optimizers are always included. Default: the objects of `register_state`.

        Returns:
            A dict that `torch.load` accepts with `weights_only=True`. It is complete only on rank 0.
        """
        self._steps.refresh()
        return self._writer.as_dict(self._steps.states.select(stateful_objects))

    def load_checkpoint_dict(self, state: Mapping[str, Any], *stateful_objects: object, strict: bool = True) -> None:
        """Restore a result of `checkpoint_dict`, in the way that `load_checkpoint` restores a directory.

        Args:
            state: Rank 0's result of `checkpoint_dict`. Every process passes it.
            *stateful_objects: The objects that were saved, in the same order. Default: the objects of `register_state`.
            strict: With False, all replicas continue from replica 0's state if another replica's part is unusable.
                Default: True.

        Raises:
            CheckpointError: A part of the state is missing, is damaged or does not fit.
        """
        self._link.check_open()
        with tempfile.TemporaryDirectory(prefix="checkpoint_dict.") as folder:
            unpack(self._link, state, Path(folder))
            self.load_checkpoint(folder, *stateful_objects, strict=strict)

    def state_dict(self) -> dict[str, Any]:
        """Return this process's step count and, if a round is in flight, the values that it sent.

        It waits for such a round. The result includes neither the model nor the outer optimizer: `save_checkpoint`
        saves everything.

        Returns:
            The state, for `load_state_dict`.
        """
        # A follower has no round of its own.
        if self._link.worker is None:
            return {"steps": self.steps, "sent": {}}
        return self._link.worker.checkpoints.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the step count and the pending round of a `state_dict`. Every process calls it.

        Call `local.kvstore.load(path)` before it, and restore the model after it. Without that load, all replicas
        continue from rank 0's weights, and the outer momentum is reset.

        Args:
            state: This process's result of `state_dict`.
        """
        self._link.run(lambda worker: worker.engine.load_state_dict(state))
        self._steps.after_load(Loaded.STEPS | Loaded.DATA)


def handle_of(local: LocalSteps) -> FrameworkHandle:
    """Return the internal `FrameworkHandle` of `local`, which frameworks need besides its public members."""
    return local._handle
