"""The public functions for accelerate. Each starts a run, and adds it to the `AcceleratorExtension`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from msgspec import UNSET
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from kvstore.bindings.accelerate import checks, internals
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.extension import AcceleratorExtension
from kvstore.bindings.accelerate.framework import AcceleratorFramework
from kvstore.bindings.accelerate.shared_data import JobLoader, SingleProcessLoader, check_shared_data, unprepared
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job.job import JobChannel, find_job
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.local_steps.checkpoint.final_model import registered_save
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings
from kvstore.bindings.torch.local_steps.data.shared_loader import passes_of
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.local_steps.settings import FixedSettings, Interval

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderShard
    from accelerate.optimizer import AcceleratedOptimizer


def skip_initial_broadcast(accelerator: Accelerator) -> None:
    """Have `accelerator.prepare` send only the weights that differ between processes, not the whole model.

    All processes still start with rank 0's parameters and buffers. Call it on every process, before `prepare`.

    Args:
        accelerator: The script's `accelerate.Accelerator`.

    Raises:
        ParameterError: `accelerator` is not an `Accelerator`.
        ConfigError: A model has been prepared already.
        MismatchError: (from `prepare`) The ranks' parameters differ in number, shape or dtype, or in which of them are
            trained.
    """
    _check_accelerator(accelerator)
    internals.check(accelerator)
    if internals.prepared(accelerator).models and internals.has_initial_broadcast(accelerator):
        raise ConfigError("a model has been prepared already: call skip_initial_broadcast before accelerator.prepare")
    internals.replace_initial_broadcast(accelerator, AcceleratorExtension.of(accelerator).own_tensors)


def compress_gradients(
    accelerator: Accelerator, model: nn.Module, compression_params: Compression = AUTO, *, exempt: Patterns = ()
) -> None:
    """Replace the all-reduce of a model's gradients by a compressed one.

    Call it on every process, after `accelerator.prepare` and before `accelerator.load_state`, once for each model. In a
    single process it only logs a warning. Under `gradkv launch`, also call `share_data`, unless each machine has its
    own dataset.

    Args:
        accelerator: The script's `accelerate.Accelerator`.
        model: The module that `accelerator.prepare` returned.
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        exempt: One shell pattern or several, such as `"lm_head.*"`. Parameters whose names match are sent uncompressed.
            Default: ().

    Raises:
        ParameterError: An argument or a parameter of the codec is invalid, or a pattern matches no parameter.
        UnknownNameError: The codec is not registered.
        NotSupportedError: The model is under neither DDP nor FSDP2, for example under DeepSpeed or FSDP1.
        ConfigError: DDP has a communication hook already, FSDP2 has no replicas, the model uses local steps, or several
            processes were started without a process group.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from accelerate import Accelerator
        from kvstore.bindings.accelerate import compress_gradients, share_data, skip_initial_broadcast

        accelerator = Accelerator(cpu=True)
        skip_initial_broadcast(accelerator)
        model = torch.nn.Linear(8, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
        compress_gradients(accelerator, model)

        torch.manual_seed(0)  # every process has the same dataset
        loader = share_data(accelerator, torch.utils.data.DataLoader(torch.randn(128, 8), batch_size=8))
        for inputs in loader:
            accelerator.backward(model(inputs).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        accelerator.end_training()
    """
    _check_arguments(accelerator, model)
    checks.check_compression(accelerator, model)

    extension = AcceleratorExtension.of(accelerator)
    module = unwrapped(model)
    compressor = Compressor(compression_params, exempt, number=len(extension.compressors))
    if isinstance(extension.communicators.get(module), LocalRun):
        raise ConfigError("this model uses local steps, which compress what they send: remove compress_gradients")

    remedy = "pass the model that accelerator.prepare returned" if accelerator.num_processes > 1 else checks.LAUNCH
    prepared = internals.prepared(accelerator)
    schedulers = [wrapper.scheduler for wrapper in prepared.schedulers]

    if compressor.start(TrainingRunSpec(model, accelerator.device, remedy), [*prepared.optimizers, *schedulers]):
        extension.add(module, compressor)
        stand_in_for_ddp(extension.patches, accelerator, model, compressor)
        if len(extension.compressors) == 1 and (everyone := compressor.job_channel()) is not None:
            _check_data_in_first_step(accelerator, everyone)


def share_data(accelerator: Accelerator, loader: DataLoader[object], seed: int = 0) -> DataLoaderShard:
    """Return a prepared loader of this process's share of the training data, for use with `compress_gradients`.

    Under `gradkv launch`, `accelerator.prepare` shards a loader only within each machine. This function shards it over
    all processes of the job, which get equally many batches. Prepared schedulers then take one step for each of those
    processes, as they do under one `torchrun`. Without `gradkv launch` it just prepares the loader.

    Args:
        accelerator: The script's `accelerate.Accelerator`.
        loader: A `DataLoader` of the whole dataset, prepared or not.
        seed: The seed of the order of samples under `gradkv launch`. Default: 0.

    Returns:
        The loader to train on.

    Raises:
        ConfigError: The loader has a sampler of its own, or the accelerator has `split_batches`.
        MismatchError: The machines differ in their dataset's length or their batch size.
        NotSupportedError: Machines may join or leave the job.
    """
    _check_accelerator(accelerator)
    internals.check(accelerator)

    job = find_job()
    prepared = internals.prepared(accelerator)
    is_prepared = any(loader is other for other in prepared.loaders)
    if job is None:
        return loader if is_prepared else accelerator.prepare_data_loader(loader)

    shard = prepare_shard(job, accelerator, unprepared(accelerator, loader), seed)

    # `save_state` numbers the loaders, so move the appended `shard` to the place of the loader that it replaces.
    if is_prepared:
        prepared.loaders.pop()
        prepared.loaders[prepared.loaders.index(loader)] = shard

    # Have present and future schedulers take one step for each process of the job.
    patches = AcceleratorExtension.of(accelerator).patches
    follow_job = partial(internals.step_for_all_processes, patches, accelerator, job.layout.world_size)
    for scheduler in prepared.schedulers:
        follow_job(scheduler)
    internals.after_prepare(patches, accelerator, "prepare_scheduler", follow_job)
    return shard


def use_local_steps(
    accelerator: Accelerator,
    model: nn.Module,
    optimizer: AcceleratedOptimizer,
    sync_every: Interval | None = None,
    **settings: object,
) -> LocalStepsHandle:
    """Let replicas train independently, and synchronize their models every `sync_every` steps of `optimizer`.

    A replica is one machine, or one process if the job has a single machine. Call this on every process, after
    `accelerator.prepare` and before `accelerator.load_state`. Call `finish` on the result after the last step, or train
    on the loader of its `share_data`. In a single process it only logs a warning.

    Periodic checkpoints include the prepared optimizers and schedulers, and everything else that `save_state` saves.

    Args:
        accelerator: The script's `accelerate.Accelerator`.
        model: The module that `accelerator.prepare` returned.
        optimizer: The optimizer that `accelerator.prepare` returned. Of several optimizers, pass the one that steps
            last.
        sync_every: The number of optimizer steps between rounds, or "auto" for the shortest round whose communication
            can overlap with training. Default: None, which means 100.
        **settings: Further settings, which `kvstore.bindings.torch.LocalSteps` describes: `delay`, `fragments`,
            `outer_lr`, `outer_momentum`, `outer_merge`, `auto_scale`, `compression_params`, `balance`,
            `round_deadline`, `outlier_factor`, `cpu_offload`, `run_name`, `kvstore`, `replica_size`, `auto_resume`,
            `exclude`, `weight_copies`, `sync_frozen` and `detect_edits`.

    Returns:
        The handle of the run. It follows the optimizer's steps automatically.

    Raises:
        ParameterError: An argument or a setting is invalid.
        NotSupportedError: DeepSpeed, FSDP1 or model parallelism is enabled.
        ConfigError: FSDP2 has no replicas, the model uses `compress_gradients`, or this accelerator uses local steps
            already.
        MismatchError: The settings or the model differ from those of the other workers, or of the job's checkpoint.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from accelerate import Accelerator
        from kvstore.bindings.accelerate import use_local_steps

        accelerator = Accelerator(cpu=True)
        model = torch.nn.Linear(8, 1)
        loader = torch.utils.data.DataLoader(torch.randn(320, 8), batch_size=8)
        model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
        local = use_local_steps(accelerator, model, optimizer, sync_every=10)

        for inputs in loader:
            accelerator.backward(model(inputs).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        local.finish()
        accelerator.end_training()
    """
    _check_arguments(accelerator, model)
    training = LocalTraining(settings | {"sync_every": sync_every})
    checks.check_data_parallel(accelerator, model, "local steps", training.settings.replica_size)
    if not any(optimizer is prepared for prepared in internals.prepared(accelerator).optimizers):
        raise refused("optimizer", type(optimizer).__name__, "an optimizer that accelerator.prepare returned")

    extension = AcceleratorExtension.of(accelerator)
    module = unwrapped(model)
    if extension.checkpoints is not None:
        raise ConfigError(
            "this accelerator uses local steps already: call use_local_steps once, with one module that contains all "
            "models, or call accelerator.free_memory() before the next training run"
        )
    if module in extension.communicators:
        raise ConfigError("local steps compress what they send: remove compress_gradients for this model")

    # Starting may load the optimizer's state from the job's checkpoint.
    has_earlier_steps = any(state.get("step", 0) for state in optimizer.state.values())
    run = training.start(AcceleratorFramework(accelerator, model))
    return LocalStepsHandle(accelerator, optimizer, run, module, has_earlier_steps)


class LocalStepsHandle(FixedSettings):
    """The handle of a run with local steps, which `use_local_steps` returns. Do not construct it yourself.

    It hooks the optimizer's step, so the training loop has no `step` of its own to call.

    Args:
        accelerator: The script's `accelerate.Accelerator`.
        optimizer: The prepared optimizer whose steps are counted.
        local: The run, or None in a single process.
        module: The model that the run synchronizes, without its wrappers.
        has_earlier_steps: Whether the optimizer had the state of earlier steps when the run began.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from accelerate import Accelerator
        from kvstore.bindings.accelerate import use_local_steps

        accelerator = Accelerator(cpu=True)
        model = torch.nn.Linear(8, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
        local = use_local_steps(accelerator, model, optimizer, sync_every=10)

        torch.manual_seed(0)  # every process has the same dataset
        loader = local.share_data(torch.utils.data.DataLoader(torch.randn(320, 8), batch_size=8), epochs=2)
        for epoch in range(2):
            for inputs in loader:  # the end of the last pass calls local.finish()
                accelerator.backward(model(inputs).square().mean())
                optimizer.step()
                optimizer.zero_grad()
        print(local.steps)
    """

    def __init__(
        self,
        accelerator: Accelerator,
        optimizer: AcceleratedOptimizer,
        local: LocalRun | None,
        module: nn.Module,
        has_earlier_steps: bool = False,
    ) -> None:
        """Wrap the optimizer's `step` to count steps."""
        self._run = local
        self._loader: JobLoader | None = None
        self._steps = 0
        self._accelerator = accelerator
        self._optimizer = optimizer
        self._extension = extension = AcceleratorExtension.of(accelerator)
        self._has_earlier_steps = has_earlier_steps
        self._other_models = checks.OtherModels(module)
        internals.around_update(extension.patches, accelerator, optimizer, self._before_step, self._step)

    @property
    def steps(self) -> int:
        """The number of optimizer steps so far, including the steps before a checkpoint that was loaded."""
        return self._steps if self._run is None else self._run.local.steps

    @property
    def should_stop(self) -> bool:
        """Whether another machine has ended its loop, and waits in `finish`. The loader of `share_data` then ends."""
        return self._run is not None and self._run.local.should_stop

    @property
    def local(self) -> LocalSteps | None:
        """The `LocalSteps` of this run, for example for `register_state`. None in a single process."""
        return None if self._run is None else self._run.local

    def share_data(
        self,
        loader: DataLoader[object],
        *,
        epochs: float | None = None,
        steps: int | None = None,
        scheduler: LRScheduler | Iterable[LRScheduler] = (),
        seed: int = 0,
        divide_accumulation: bool | None = None,
        divide_batch: bool = False,
        accumulation_steps: int | None = None,
    ) -> JobLoader | SingleProcessLoader:
        """Divide a loader's data among the processes that are present, and return the loader to train on.

        Call it on every process, after `accelerator.prepare` and before `accelerator.load_state`. When the job's data
        ends, the loader calls `finish`. `kvstore.bindings.torch.LocalSteps.share_data` describes how the data is
        divided.

        The prepared schedulers end with the job, if they were created as accelerate expects: with `epochs` for the
        steps of the unprepared loader, with `steps` for that number times `accelerator.num_processes`.

        Args:
            loader: A `DataLoader` of the whole dataset, prepared or not.
            epochs: End the job after this many passes over the data. Each pass over the result is one epoch of the job.
                Give either `epochs` or `steps`. Default: None.
            steps: End the job at this optimizer step. One pass over the result lasts until then. Default: None.
            scheduler: One or several further schedulers, which were not prepared. They follow the job's progress too.
                Default: ().
            seed: The seed of the order of samples. Default: 0.
            divide_accumulation: True lets the machines divide the batches of a step among them, and sets
                `accelerator.gradient_accumulation_steps` to the job's number in each step. Default: None, which
                follows `divide_batch`.
            divide_batch: True states that the loss is a sum or a mean over a batch's samples, so that the machines may
                also take smaller batches. It implies `divide_accumulation=True`. Default: False.
            accumulation_steps: The number of batches in a step, for a loop that accumulates without telling the
                accelerator. Default: None, which is `accelerator.gradient_accumulation_steps`.

        Returns:
            An iterable of this process's batches, on the accelerator's device.

        Raises:
            ParameterError: An argument is invalid, or the loader cannot be shared.
            MismatchError: The data, `epochs`, `steps` or `seed` differs between processes, or the job has resumed with
                other data.
            ConfigError: The accelerator has `split_batches`, the data is shared already, training has begun, or a
                checkpoint was loaded before `use_local_steps`.
        """
        accelerator = self._accelerator
        run = self._run
        patches = self._extension.patches

        # A number that differs from the accelerator's is allowed only if the accelerator does not accumulate, and the
        # job does not set its accumulation.
        configured_steps = accelerator.gradient_accumulation_steps
        if accumulation_steps is None:
            accumulation_steps = configured_steps
        divides = UNSET if divide_accumulation is None else divide_accumulation
        settings = DataSettings.checked(epochs, steps, accumulation_steps, seed, divides, divide_batch)
        if settings.accumulation_steps != configured_steps and (configured_steps > 1 or settings.divides):
            reason = "with divide_accumulation" if settings.divides else "unless that is 1"
            allowed = f"the accelerator's gradient_accumulation_steps, {configured_steps}, {reason}"
            raise refused("accumulation_steps", accumulation_steps, allowed)

        # A single process has no job to share with, but its loader ends at the same step.
        if run is None:
            single_loader = SingleProcessLoader(accelerator, loader, settings, lambda: self.steps)
            internals.replace_skipping(patches, accelerator, single_loader, single_loader.skipping)
            return single_loader

        if self._has_earlier_steps and not run.local.steps and self._optimizer.state:
            raise ConfigError(
                "the optimizer had taken steps before use_local_steps, but the job would read its data from the "
                "beginning. To resume a checkpoint, call accelerator.load_state after share_data. To begin a new "
                "training, create a new optimizer, or call optimizer.state.clear()"
            )

        # The job divides the whole dataset, so undo the sharding of `prepare`.
        check_shared_data(accelerator)
        original_loader = loader
        loader = unprepared(accelerator, loader)
        shared = run.share_data(
            loader,
            epochs=epochs,
            steps=steps,
            scheduler=scheduler,
            accumulation_steps=accumulation_steps,
            seed=seed,
            divide_accumulation=divides,
            divide_batch=divide_batch,
        )

        # The script may end its loop at the step count that it derives from its own loader.
        passes_of(shared).limits.add(settings.steps_of(original_loader))

        # Set the prepared schedulers from the job's progress. They count one step for each process.
        for prepared in internals.prepared(accelerator).schedulers:
            if prepared.step_with_optimizer and is_schedule(prepared.scheduler):
                position = shared.position_in(steps * accelerator.num_processes if steps else settings.steps_of(loader))
                if not shared.ends_by_data:
                    position = partial(_accelerated_position, run.local, accelerator.num_processes)
                remedy = "create the Accelerator with step_scheduler_with_optimizer=False"
                run.handle.schedules.drive(prepared.scheduler, position, remedy)

        self._loader = job_loader = JobLoader(accelerator, shared, self._extension.before_training, run)
        # The job knows the position, so a resumed script has nothing to skip.
        internals.replace_skipping(patches, accelerator, job_loader, lambda _: job_loader)
        return job_loader

    def register_average(self, average: object) -> None:
        """Include a moving average of the weights in checkpoints, and have `finish` make it equal in all processes.

        In a single process it only validates `average`.

        Call it before `accelerator.load_state`.

        Args:
            average: An object with `state_dict` and `load_state_dict`, or a list or dict of tensors.

        Raises:
            ParameterError: `average` holds no tensors, or its tensors are sharded.
        """
        self._other_models.ignore(Average(average))  # This also validates the argument in a single process.
        if self._run is not None:
            self._run.local.register_average(average)

    def register_export(self, save: Callable[[str], object]) -> None:
        """Add the files that `save` writes, such as a tokenizer, to those that `gradkv export` gives.

        In a single process it only validates `save`, which is then never called.

        In a job with periodic checkpoints, `finish` calls `save` in all processes of one process group, each with an
        empty folder. The first process's files are exported.

        Args:
            save: A function that takes the path of a folder, and writes files into it.

        Raises:
            ParameterError: `save` is not callable.
        """
        if self._run is None:
            registered_save(save)  # Validate the argument, so that a trial in one process finds a mistake.
        else:
            self._run.local.register_export(save)

    def finish(self) -> None:
        """Run a last, shorter round, so that all processes have one model.

        In a single process it does nothing.

        Call it on every process. Training may continue afterwards.

        Raises:
            ConfigError: The loop has counted its steps from a checkpoint that was ahead of the job, and so ends early.
        """
        loader = self._loader
        checkpoints = self._extension.checkpoints
        named_step = None if checkpoints is None else checkpoints.named_step
        if loader is not None and not loader.is_done and named_step == loader.total_steps - loader.steps_taken:
            raise ConfigError(
                f"the loop has ended at the job's step {self.steps} of {loader.total_steps}, because it counts from "
                f"this machine's checkpoint of step {named_step}, which was ahead of the job: count from local.steps"
            )

        if self._run is not None:
            self._extension.before_training()
            self._run.finish()

        # Machines that did not leave their last pass early have already done this.
        if self._loader is not None:
            self._loader.finish_at_last_step()

    def _before_step(self) -> None:
        """Prepare for the optimizer's update: begin the run's step, and set the schedulers.

        It first takes part in the job's decision on where to resume from, if this process has not yet. If replicas in
        one process group may take different numbers of steps, it also decouples their loader. In a single process it
        does nothing.
        """
        if (run := self._run) is None:
            return

        self._extension.before_training()
        run.begin_step()  # Without a `JobLoader`, this is the first sign of the next step.
        if run.uneven_settings and run.local.group_spans_replicas:
            self._decouple_loader(run.uneven_settings[0])
        run.handle.schedules.before_update()
        if run.has_separate_replicas:
            self._check_what_prepare_misses(run)

    def _check_what_prepare_misses(self, run: LocalRun) -> None:
        """In the first steps, refuse data and models for which the script relies on accelerate to span the job."""

        def all_gather(text: str) -> dict[int, str]:
            """Return the text of each machine's first process, by rank."""
            return run.handle.in_leader(lambda store: dict(store.group.all_gather(text, checks.TOPIC, str)))

        if self._steps == 0 and self._loader is None and run.loader is None:
            checks.refuse_same_data(
                self._accelerator, all_gather, "train on the result of local.share_data(loader, epochs=...)"
            )
        self._other_models.check(self._steps, internals.prepared(self._accelerator).models, run.local.excluded)

    def _decouple_loader(self, setting: str) -> None:
        """Stop the active loader from synchronizing its random generators among all processes.

        With `setting`, replicas reach a batch at different steps, so a loader that waits for all of them would block a
        round. Raises ConfigError if rank 0 dispatches the loader's batches.
        """
        loader = internals.active_loader(self._accelerator)
        if internals.dispatches_batches(loader):
            raise ConfigError(
                f"{setting} lets replicas take different numbers of steps, but rank 0 broadcasts each batch of this "
                f"loader to all of them: use share_data, or pass {checks.WITHOUT_DISPATCHING}"
            )
        internals.stop_synchronizing_generators(self._extension.patches, loader)

    def _step(self) -> None:
        """Count an optimizer step that has just ended, run a round if one is due, and tell the shared loader."""
        self._steps += 1
        if self._run is not None:
            self._run.handle.step()
            self._run.after_step()
        if self._loader is not None:
            self._loader.after_step(self._optimizer)


def _check_data_in_first_step(accelerator: Accelerator, everyone: JobChannel) -> None:
    """Have the first step of a prepared optimizer refuse a loader that all machines of a compressing job read whole."""
    is_checked = False

    def check() -> None:
        """Compare the data once. The backward pass has ended, so no collective of the hook is in flight."""
        nonlocal is_checked
        if not is_checked:
            is_checked = True
            remedy = "train on the result of kvstore.bindings.accelerate.share_data(accelerator, loader)"
            checks.refuse_same_data(accelerator, lambda text: everyone.all_gather(text, checks.TOPIC, str), remedy)

    patches = AcceleratorExtension.of(accelerator).patches
    for optimizer in internals.prepared(accelerator).optimizers:
        internals.around_update(patches, accelerator, optimizer, check, lambda: None)


def _accelerated_position(local: LocalSteps, processes: int) -> int:
    """Return `local.steps * processes`, the position of a prepared scheduler, which steps once per process."""
    return local.steps * processes


def _check_accelerator(accelerator: Accelerator) -> None:
    """Raise ParameterError unless `accelerator` has the hook method by which an `Accelerator` is recognized."""
    if not hasattr(accelerator, "register_save_state_pre_hook"):
        raise refused("accelerator", type(accelerator).__name__, "an accelerate.Accelerator")


def _check_arguments(accelerator: Accelerator, model: nn.Module) -> None:
    """Raise ParameterError unless `accelerator` is an `Accelerator` and `model` is a module."""
    _check_accelerator(accelerator)
    if not isinstance(model, nn.Module):
        raise refused("model", type(model).__name__, "the module that accelerator.prepare returned")
