"""The public functions for accelerate. Each starts a life cycle, and adds it to the accelerator's `Extension`."""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from msgspec import UNSET
from torch import nn

from kvstore.bindings.accelerate import checks, internals
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.extension import Extension
from kvstore.bindings.accelerate.shared_data import JobLoader, SingleProcessLoader, check_shared_data, unprepared
from kvstore.bindings.accelerate.state import include_state
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import Training
from kvstore.bindings.frameworks.local_training import Divergence, LocalTraining
from kvstore.bindings.frameworks.replica_state import ReplicaState
from kvstore.bindings.frameworks.wrappers import ddp_around, unwrapped
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job.job import find_job
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.local_steps.checkpoint.final_model import registered_save
from kvstore.bindings.torch.local_steps.data.shared_loader import DataSettings, passes_of
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.local_steps.settings import FixedSettings, Interval

log = logging.getLogger("kvstore")

_WITHOUT_DISPATCHING = "Accelerator(dataloader_config=DataLoaderConfiguration(dispatch_batches=False))"


def skip_initial_broadcast(accelerator: Any) -> None:
    """Have `accelerator.prepare` send only the weights that differ between processes, instead of the whole model.

    All processes still start with rank 0's parameters and buffers. Call it on every process, before `prepare`.

    Raises:
        ConfigError: a model has been prepared already.
        MismatchError: (from `prepare`) as `kvstore.bindings.torch.wrap_in_ddp`.
    """
    _check_accelerator(accelerator)
    internals.check(accelerator)
    if internals.prepared(accelerator).models and internals.has_initial_broadcast(accelerator):
        raise ConfigError("a model has been prepared already: call skip_initial_broadcast before accelerator.prepare")
    internals.replace_initial_broadcast(accelerator, Extension.of(accelerator).own_tensors)


def compress_gradients(
    accelerator: Any, model: nn.Module, compression_params: Compression = AUTO, *, exempt: Patterns = ()
) -> None:
    """Replace the all-reduce of a model's gradients by a compressed one.

    Call it on every process, after `accelerator.prepare` and before `accelerator.load_state`, once for each model.
    In a single process it only logs a warning. Under `gradkv launch`, also call `share_data`.

    Args:
        model: what `accelerator.prepare` returned.
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.

    Raises:
        NotSupportedError: the model is under neither DDP nor FSDP2, for example under DeepSpeed or FSDP1.
        ConfigError: DDP has a communication hook already, FSDP2 has no replicas, or several processes were started
            without a process group.
    """
    _check_arguments(accelerator, model)
    checks.check_compression(accelerator, model)
    extension = Extension.of(accelerator)
    module = unwrapped(model)
    compressor = Compressor(compression_params, exempt, number=extension.count(Compressor))
    if isinstance(extension.cycles.get(module), LocalTraining):
        raise ConfigError("this model uses local steps, which compress what they send: remove compress_gradients")
    remedy = "pass the model that accelerator.prepare returned" if accelerator.num_processes > 1 else checks.LAUNCH
    prepared = internals.prepared(accelerator)
    schedulers = [wrapper.scheduler for wrapper in prepared.schedulers]
    training = Training(
        model, accelerator.device, remedy, optimizers=lambda: prepared.optimizers, schedulers=schedulers
    )
    if compressor.start(training):
        extension.add(module, compressor)
        _skip_later_broadcasts(accelerator, model)
        stand_in_for_ddp(extension.patches, accelerator, model, compressor)


def share_data(accelerator: Any, loader: Any, seed: int = 0) -> Any:
    """Return a prepared loader of this process's share of the training data, for use with `compress_gradients`.

    Under `gradkv launch`, `accelerator.prepare` shards a loader only within each machine. This shards it over all
    processes of the job, which get equally many batches. Prepared schedulers then take one step for each of those
    processes, as they do under one `torchrun`. Without `gradkv launch` it just prepares the loader.

    Args:
        loader: a DataLoader of the whole dataset, prepared or not.
        seed: of the order of samples under `gradkv launch`.

    Raises:
        ConfigError: the loader has a sampler of its own, or the accelerator has `split_batches`.
        MismatchError: the machines differ in their dataset's length or their batch size.
        NotSupportedError: machines may join or leave the job.
    """
    _check_accelerator(accelerator)
    internals.check(accelerator)
    job = find_job()
    prepared = internals.prepared(accelerator)
    is_prepared = any(loader is other for other in prepared.loaders)
    if job is None:
        return loader if is_prepared else accelerator.prepare_data_loader(loader)
    shard = prepare_shard(job, accelerator, unprepared(accelerator, loader), seed)
    if is_prepared:  # `save_state` numbers the loaders, and `shard` has been appended
        prepared.loaders.pop()
        prepared.loaders[prepared.loaders.index(loader)] = shard
    patches = Extension.of(accelerator).patches
    follow_job = partial(internals.step_for_all_processes, patches, accelerator, job.layout.world_size)
    for scheduler in prepared.schedulers:
        follow_job(scheduler)
    internals.after_prepare(patches, accelerator, "prepare_scheduler", follow_job)
    return shard


def use_local_steps(
    accelerator: Any, model: nn.Module, optimizer: Any, sync_every: Interval | None = None, **settings: Any
) -> LocalStepsHandle:
    """Let replicas train independently, and synchronize their models every `sync_every` steps of `optimizer`.

    A replica is one machine, or one process if the job has a single machine. Call this on every process, after
    `accelerator.prepare` and before `accelerator.load_state`. Call `finish` on the result after the last step, or
    train on the loader of its `share_data`. In a single process it only logs a warning.

    Periodic checkpoints include the prepared optimizers and schedulers, and all else that `save_state` would.

    Args:
        model, optimizer: what `accelerator.prepare` returned. Of several optimizers, pass the one that steps last.
        sync_every, settings: as for `kvstore.bindings.torch.LocalSteps`, except `ddp`.

    Raises:
        NotSupportedError: DeepSpeed, FSDP1 or model parallelism is enabled.
        ConfigError: FSDP2 has no replicas, or another model of this accelerator uses local steps. Else
            as `kvstore.bindings.torch.LocalSteps`.
    """
    _check_arguments(accelerator, model)
    cycle = LocalTraining(settings | {"sync_every": sync_every})
    checks.check_local_steps(accelerator, model, cycle.settings.replica_size)
    if not any(optimizer is prepared for prepared in internals.prepared(accelerator).optimizers):
        raise refused("optimizer", type(optimizer).__name__, "an optimizer that accelerator.prepare returned")
    extension = Extension.of(accelerator)
    module = unwrapped(model)
    if extension.count(LocalTraining):
        raise ConfigError(
            "this accelerator uses local steps already: call use_local_steps once, with one module that contains all "
            "models, or call accelerator.free_memory() before the next training run"
        )
    if module in extension.cycles:
        raise ConfigError("local steps compress what they send: remove compress_gradients for this model")

    def replica_state() -> list[ReplicaState]:
        prepared = internals.prepared(accelerator)
        return [ReplicaState(prepared.optimizers, prepared.schedulers, accelerator.scaler)]

    training = Training(
        model,
        accelerator.device,
        checks.LAUNCH,
        replica_state=replica_state,
        cleanup=extension.patches,
        optimizers=lambda: internals.prepared(accelerator).optimizers,
        ddp=_ddp_of(accelerator, model),
    )
    started = cycle.start(training)
    if started:
        extension.add(module, cycle)
        _skip_later_broadcasts(accelerator, model)
        # A script may prepare its model again, with a new optimizer, after it has unfrozen layers.
        internals.after_prepare(extension.patches, accelerator, "prepare_model", cycle.add_ddp)
        internals.after_prepare(
            extension.patches, accelerator, "prepare_optimizer", lambda _: cycle.update_optimizers()
        )
        internals.before_backward(extension.patches, accelerator, cycle.record_loss)
        internals.save_state_of_first_replica(extension.patches, accelerator)
        _warn_of_setup(internals.prepared(accelerator), module, cycle.local)
        cycle.register(internals.prepared(accelerator).optimizers)
        register_scheduler = partial(_register_scheduler, accelerator, cycle)
        for scheduler in internals.prepared(accelerator).schedulers:
            register_scheduler(scheduler)
        internals.after_prepare(extension.patches, accelerator, "prepare_scheduler", register_scheduler)
        include_state(accelerator, cycle, extension.patches)
    return LocalStepsHandle(accelerator, module, optimizer, cycle if started else None)


class LocalStepsHandle(FixedSettings):
    """What `use_local_steps` returns. It counts the optimizer's steps itself."""

    def __init__(self, accelerator: Any, module: nn.Module, optimizer: Any, local: LocalTraining | None) -> None:
        self._cycle = local
        self._loader: JobLoader | None = None
        self._steps = 0
        self._accelerator = accelerator
        self._optimizer = optimizer
        self._extension = extension = Extension.of(accelerator)
        patches = extension.patches
        internals.around_update(patches, accelerator, optimizer, self._before_step, self._step)
        if local is not None:
            warn = partial(_warn_if_unfinished, local.divergence)  # a bound method would keep the model until the exit
            atexit.register(warn)
            patches.callback(atexit.unregister, warn)

    @property
    def steps(self) -> int:
        """The number of optimizer steps so far, those before `accelerator.load_state` included."""
        return self._steps if self._cycle is None else self._cycle.local.steps

    @property
    def should_stop(self) -> bool:
        """Whether another machine has ended its loop, and waits in `finish`. The loader of `share_data` then ends."""
        return self._cycle is not None and self._cycle.local.should_stop

    @property
    def local(self) -> LocalSteps | None:
        """The `LocalSteps` of this run, for example for `register_state`. None in a single process."""
        if self._cycle is None:
            return None
        return self._cycle.local

    def share_data(
        self,
        loader: Any,
        *,
        epochs: float | None = None,
        steps: int | None = None,
        scheduler: Any | Iterable[Any] = (),
        seed: int = 0,
        divide_accumulation: bool | None = None,
        accumulation_steps: int | None = None,
    ) -> JobLoader | SingleProcessLoader:
        """Return the loader to train on; see `kvstore.bindings.torch.LocalSteps.share_data`. Its end calls `finish`.

        Call it on every process, after `accelerator.prepare` and before `accelerator.load_state`. The prepared
        schedulers end with the job, if they were created as accelerate expects: with `epochs` for the steps of the
        unprepared loader, with `steps` for that number times `accelerator.num_processes`.

        Args:
            loader: the training loader, prepared or not.
            scheduler: further schedulers, which were not prepared.
            divide_accumulation: True sets `accelerator.gradient_accumulation_steps` to the job's number in each step.
                None is as False, but the job logs once what True would gain.
            accumulation_steps: the batches of a step, for a loop that accumulates without telling the accelerator.

        Raises:
            ConfigError: the accelerator has `split_batches`. Otherwise as `LocalSteps.share_data`.
        """
        accelerator = self._accelerator
        cycle = self._cycle
        patches = self._extension.patches
        of_accelerator = accelerator.gradient_accumulation_steps
        if accumulation_steps is None:
            accumulation_steps = of_accelerator
        divides = UNSET if divide_accumulation is None else divide_accumulation
        settings = DataSettings.checked(epochs, steps, accumulation_steps, seed, divides)
        if settings.accumulation_steps != of_accelerator and (of_accelerator > 1 or settings.divides):
            reason = "with divide_accumulation" if settings.divides else "unless that is 1"
            allowed = f"the accelerator's gradient_accumulation_steps, {of_accelerator}, {reason}"
            raise refused("accumulation_steps", accumulation_steps, allowed)
        if cycle is None:
            alone = SingleProcessLoader(accelerator, loader, settings, lambda: self.steps)
            internals.replace_skipping(patches, accelerator, alone, alone.skipping)
            return alone
        check_shared_data(accelerator)
        given = loader
        loader = unprepared(accelerator, loader)
        shared = cycle.share_data(
            loader,
            epochs=epochs,
            steps=steps,
            scheduler=scheduler,
            accumulation_steps=accumulation_steps,
            seed=seed,
            divide_accumulation=divides,
        )
        passes_of(shared).limits.add(settings.steps_of(given))
        for prepared in internals.prepared(accelerator).schedulers:
            if prepared.step_with_optimizer and is_schedule(prepared.scheduler):
                position = shared.position_in(steps * accelerator.num_processes if steps else settings.steps_of(loader))
                if not shared.ends_by_data:
                    position = partial(_accelerated_position, cycle.local, accelerator.num_processes)
                cycle.handle.schedules.drive(prepared.scheduler, position)
        self._loader = of_job = JobLoader(accelerator, shared, self._extension.before_training, cycle)
        internals.replace_skipping(patches, accelerator, of_job, lambda _: of_job)  # the job has the position
        internals.before_backward(patches, accelerator, of_job.before_backward)
        return of_job

    def register_average(self, average: Any) -> None:
        """See `kvstore.bindings.torch.LocalSteps.register_average`. Call it before `accelerator.load_state`."""
        if self._cycle is None:
            Average(average)  # so that a trial in one process finds a wrong argument
        else:
            self._cycle.local.register_average(average)

    def register_export(self, save: Callable[[str], object]) -> None:
        """See `kvstore.bindings.torch.LocalSteps.register_export`."""
        if self._cycle is None:
            registered_save(save)  # so that a trial in one process finds a wrong argument
        else:
            self._cycle.local.register_export(save)

    def finish(self) -> None:
        """Synchronize now, so that all processes have one model. Call it on every process; training may continue."""
        if self._cycle is not None:
            self._extension.before_training()
            self._cycle.finish()
        if self._loader is not None:  # as the machines have done that did not leave their last pass early
            self._loader.finish_at_last_step()

    def _before_step(self) -> None:
        if self._cycle is not None:
            self._extension.before_training()
            self._cycle.begin_step()  # without a `JobLoader`, this is the first sign of the next step
            if self._cycle.uneven_settings and self._cycle.local.group_spans_replicas:
                self._decouple_loader(self._cycle.uneven_settings[0])
            self._cycle.handle.schedules.before_update()

    def _decouple_loader(self, setting: str) -> None:
        """Replicas reach a batch at different steps, so a loader that waits for all of them would block a round."""
        loader = internals.active_loader(self._accelerator)
        if internals.dispatches_batches(loader):
            raise ConfigError(
                f"{setting} lets replicas take different numbers of steps, but rank 0 broadcasts each batch of this "
                f"loader to all of them: use share_data, or pass {_WITHOUT_DISPATCHING}"
            )
        internals.stop_synchronizing_generators(self._extension.patches, loader)

    def _step(self) -> None:
        self._steps += 1
        if self._cycle is not None:
            self._cycle.step()
        if self._loader is not None:
            self._loader.after_step(self._optimizer)


def _warn_if_unfinished(divergence: Divergence) -> None:
    if divergence.is_unfinished:
        log.warning("the replicas' models may differ: call finish() on the result of use_local_steps after training")


def _register_scheduler(accelerator: Any, cycle: LocalTraining, prepared: Any) -> None:
    if is_schedule(prepared.scheduler):
        stride = 1
        if prepared.step_with_optimizer and not prepared.split_batches:
            stride = accelerator.num_processes
        # The rounds run within `optimizer.step`, and the script steps the scheduler afterwards.
        cycle.handle.schedules.describe(prepared.scheduler, stride, steps_later=True)
    cycle.register([prepared.scheduler])


def _accelerated_position(local: LocalSteps, processes: int) -> int:
    """A prepared scheduler takes one step for each process."""
    return local.steps * processes


def _skip_later_broadcasts(accelerator: Any, model: nn.Module) -> None:
    """A script may prepare its model again, or further models."""
    checks.warn_of_initial_broadcast(accelerator, model)
    internals.replace_initial_broadcast(accelerator, Extension.of(accelerator).own_tensors)


def _check_accelerator(accelerator: Any) -> None:
    if not hasattr(accelerator, "register_save_state_pre_hook"):
        raise refused("accelerator", type(accelerator).__name__, "an accelerate.Accelerator")


def _check_arguments(accelerator: Any, model: nn.Module) -> None:
    _check_accelerator(accelerator)
    if not isinstance(model, nn.Module):
        raise refused("model", type(model).__name__, "the module that accelerator.prepare returned")


def _ddp_of(accelerator: Any, model: nn.Module) -> list[nn.Module] | None:
    """Return `Training.ddp`."""
    wrappers = ddp_around(model)
    if wrappers or accelerator.num_processes == 1 or internals.uses_fsdp2(accelerator):
        return wrappers
    # The script has passed the inner module, or a container. The accelerator keeps no reference to its wrappers.
    return None


def _warn_of_setup(prepared: internals.Prepared, module: nn.Module, local: LocalSteps) -> None:
    if local.group_spans_replicas:
        checks.warn_of_dispatching(prepared.loaders, _WITHOUT_DISPATCHING)
    own = set(module.parameters())
    if any(p.requires_grad and p not in own for model in prepared.models for p in model.parameters()):
        log.warning(
            "another prepared model has trainable parameters, which local steps do not synchronize, and which DDP "
            "all-reduces in every step: prepare one module that contains all models"
        )
    if any(state.get("step", 0) for optimizer in prepared.optimizers for state in optimizer.state.values()):
        log.warning(
            "the optimizer has already taken steps. To resume local steps from a checkpoint, call "
            "accelerator.load_state after use_local_steps"
        )
