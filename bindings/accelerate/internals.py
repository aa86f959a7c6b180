"""Everything that the bindings read privately from accelerate, or patch in it. `check` runs when a binding starts.

| member | use | why no public hook serves |
|---|---|---|
| `_models`, `_optimizers`, `_schedulers`, `_dataloaders` | read | nothing else lists what `prepare` has returned |
| `_custom_objects`, `register_for_checkpointing` | read; wrapped | nothing else lists those objects |
| `load_state` | wrapped | its hook runs before the model is loaded |
| `_load_model_state_pre_hook` | read, if it exists | nothing else says whether the script loads its models itself |
| `log`, `free_memory`, `prepare_optimizer`, `prepare_model`, `prepare_scheduler` | wrapped | they have no hook |
| the prepared optimizer's `step` | wrapped | PyTorch's step hooks miss a step that the gradient scaler skips |
| `backward` | wrapped | nothing else sees the loss |
| `gradient_accumulation_steps`, `step` | set, with `share_data` | `accumulate` assumes a constant number of batches |
| `skip_first_batches` | wrapped, with `share_data` | it rebuilds a loader from its sampler |
| `no_sync` | wrapped | it does nothing in a single process |
| `prepare_data_loader` | replaced while a Trainer makes its loader | the Trainer returns only the sharded loader |
| a prepared scheduler's `step`, `split_batches`, `_step_count` | wrapped, set, read | it counts one machine's ranks |
| `ddp_handler` | replaced in `prepare_model`; else a warning | `DistributedDataParallelKwargs` has no `init_sync` |
| the class `DataLoaderDispatcher` | recognized | a data loader does not say whether it broadcasts its batches |
| `gradient_state.active_dataloader`, its `rng_types` | read; cleared | each pass would begin with a broadcast |
| the class `BatchSamplerShard` | recognized | a prepared loader keeps no reference to the original |
| the `generator` of a prepared loader's sampler | set, if it is None | `prepare` sets it only in several processes |
| `state.parallelism_config`, `device_mesh` | set, in a Trainer | the accelerator exists before a callback is called |
| PyTorch's `DefaultSavePlanner` | replaced during `save_state` | accelerate takes no planner for sharded state dicts |
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Collection, Iterator
from functools import partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor, nn

from kvstore.bindings.frameworks.patches import (
    Patches,
    calling_after,
    calling_before,
    fall_back_to_broadcast,
    first_missing,
    require,
    require_version,
)
from kvstore.bindings.torch.ddp.wrapping import synchronize, without_broadcast
from kvstore.bindings.torch.internals import uncompiled

if TYPE_CHECKING:
    from torch.distributed.checkpoint.stateful import Stateful

    from accelerate import Accelerator, DistributedDataParallelKwargs
    from accelerate.data_loader import BatchSamplerShard, DataLoaderShard
    from accelerate.optimizer import AcceleratedOptimizer
    from accelerate.scheduler import AcceleratedScheduler

_PREPARED = ("_models", "_optimizers", "_schedulers", "_dataloaders")
"""The accelerator's lists of prepared objects, in the order of the fields of `Prepared`."""
_WRAPPED = ("load_state", "log", "free_memory", "prepare_optimizer", "prepare_model", "prepare_scheduler")
"""The accelerator's methods that the bindings wrap, and that `check` requires."""
_WITHOUT_BROADCAST: WeakSet[Accelerator] = WeakSet()
"""The accelerators that `replace_initial_broadcast` has patched."""


def check(accelerator: Accelerator) -> None:
    """Raise NotSupportedError if this version of accelerate lacks a member that the bindings need."""
    require("accelerate", accelerator, *_PREPARED, *_WRAPPED, "_custom_objects")
    require(
        "accelerate", sys.modules["accelerate"], "data_loader.DataLoaderDispatcher", "data_loader.BatchSamplerShard"
    )


def uses_fsdp2(accelerator: Accelerator) -> bool:
    """Whether `prepare` shards models by FSDP2. Raises NotSupportedError if it does, and a package is too old."""
    if used := getattr(accelerator, "is_fsdp2", False):
        require_version("accelerate", "1.12", "FSDP2")
        require_version("torch", "2.7", "FSDP2")
    return bool(used)


def set_mesh(accelerator: Accelerator, replicas: int, shards: int) -> None:
    """Have `prepare` use HSDP, with `replicas` replicas that are each sharded over `shards` processes.

    This replaces the `parallelism_config` and the `device_mesh` of `accelerator.state`, and is not undone.
    """
    require("accelerate", accelerator, "state.parallelism_config", "state.device_mesh")
    config = sys.modules["accelerate"].ParallelismConfig(dp_replicate_size=replicas, dp_shard_size=shards)
    accelerator.state.parallelism_config = config
    accelerator.state.device_mesh = config.get_device_mesh(accelerator.device.type)


def save_first_replica[**P, R](save: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Return `save(*args, **kwargs)`, during which a sharded state dict is saved from the first replica only.

    PyTorch assumes that replicas are equal, and would let each write some of the tensors.
    """
    from torch.distributed.checkpoint import default_planner

    class Planner(default_planner.DefaultSavePlanner):
        """A save planner that has the lowest rank write each replicated tensor."""

        __init__ = partialmethod(default_planner.DefaultSavePlanner.__init__, dedup_save_to_lowest_rank=True)

    with Patches() as patches:
        patches.set(default_planner, "DefaultSavePlanner", Planner)
        return save(*args, **kwargs)


def save_state_of_first_replica(patches: Patches, accelerator: Accelerator) -> None:
    """Under FSDP2, keep `save_state` from mixing replicas that differ. Otherwise do nothing.

    This wraps `save_state` in `save_first_replica` until `patches` is closed. Nothing is saved here.
    """
    if uses_fsdp2(accelerator):
        patches.wrap(accelerator, "save_state", save_first_replica)


def attached_to[Attached](accelerator: Accelerator, create: Callable[[Accelerator], Attached]) -> Attached:
    """Return gradkv's one object on this accelerator. The first call stores `create(accelerator)` there."""
    if "_gradkv" not in vars(accelerator):
        accelerator._gradkv = create(accelerator)
    attached: Attached = accelerator._gradkv
    return attached


class Prepared(NamedTuple):
    """The objects that `accelerator.prepare` has returned so far."""

    models: list[nn.Module]
    optimizers: list[AcceleratedOptimizer]
    schedulers: list[AcceleratedScheduler]
    loaders: list[DataLoaderShard]


def prepared(accelerator: Accelerator) -> Prepared:
    """Return the accelerator's own lists of prepared models, optimizers, schedulers and loaders, not copies."""
    return Prepared(*(getattr(accelerator, name) for name in _PREPARED))


def custom_objects(accelerator: Accelerator) -> list[Stateful]:
    """Return the objects that the script has passed to `register_for_checkpointing`."""
    return list(accelerator._custom_objects)


def has_load_hooks_of_script(accelerator: Accelerator) -> bool:
    """Return whether `load_state` may have pre-hooks other than the one that `add_hooks` registers.

    That is so unless the accelerator has exactly one such hook. A missing private member also gives True.
    """
    return len(getattr(accelerator, "_load_model_state_pre_hook", ())) != 1


def dispatches_batches(loader: object) -> bool:
    """Whether rank 0 reads all batches of a prepared data loader, and broadcasts them."""
    return isinstance(loader, sys.modules["accelerate"].data_loader.DataLoaderDispatcher)


def active_loader(accelerator: Accelerator) -> DataLoaderShard | None:
    """Return the prepared data loader that the script is iterating over, or None."""
    require("accelerate", accelerator, "gradient_state.active_dataloader")
    return accelerator.gradient_state.active_dataloader


def stop_synchronizing_generators(patches: Patches, loader: object) -> None:
    """Omit the broadcast with which a prepared loader begins each pass. Generators that are equal stay equal.

    This sets the loader's `rng_types` to None until `patches` is closed.
    """
    if getattr(loader, "rng_types", None) is not None:
        patches.set(loader, "rng_types", None)


def unprepared_loader[Loader](accelerator: Accelerator, make_loader: Callable[[], Loader]) -> Loader:
    """Return `make_loader()`, during which `accelerator.prepare_data_loader` leaves loaders unchanged."""
    with Patches() as patches:
        patches.set(accelerator, "prepare_data_loader", lambda loader, **options: loader)
        return make_loader()


def unsharded_batch_sampler(loader: DataLoaderShard) -> BatchSamplerShard:
    """Return the batch sampler of a prepared loader, without the sharding that `prepare` has added."""
    batch_sampler = loader.batch_sampler
    if isinstance(batch_sampler, sys.modules["accelerate"].data_loader.BatchSamplerShard):
        return batch_sampler.batch_sampler
    return batch_sampler


def add_generator(batch_sampler: BatchSamplerShard) -> None:
    """Give the sampler within `batch_sampler` a generator seeded with `torch.initial_seed()`, if it has none.

    A sampler without a `generator` attribute is left alone.

    `prepare` does this only on a machine of several processes, but all machines have to draw the same batches.
    """
    sampler: Any = getattr(batch_sampler, "sampler", None)
    if hasattr(sampler, "generator") and sampler.generator is None:
        sampler.generator = torch.Generator().manual_seed(torch.initial_seed())


def add_hooks(
    accelerator: Accelerator,
    may_load: Callable[[str | Path | None], bool],
    after_load: Callable[[Path], None],
    metrics: Callable[[], dict[str, float]],
    before_free: Callable[[], None],
) -> None:
    """Extend `load_state`, `log` and `free_memory` for as long as the accelerator lives.

    Args:
        accelerator: The accelerator to patch.
        may_load: Gets the `input_dir` of `load_state`. If it returns False, nothing is loaded.
        after_load: Gets the directory that `load_state` has loaded.
        metrics: Returns the values to add to each `log`.
        before_free: Runs before `free_memory`.
    """
    # `load_state` may choose the directory itself, so a pre-hook records it here.
    directories: list[Path] = []

    def load_state(
        method: Callable[..., object], input_dir: str | Path | None = None, *args: object, **kwargs: object
    ) -> object:
        """Run accelerate's `load_state` and then `after_load`, unless `may_load` forbids it."""
        if not may_load(input_dir):
            return None
        result = method(input_dir, *args, **kwargs)
        after_load(directories.pop())
        return result

    def log[R](method: Callable[..., R], values: dict[str, object], *args: object, **kwargs: object) -> R:
        """Run accelerate's `log` with gradkv's metrics added. The script's values win if a name is in both."""
        return method({**metrics(), **values}, *args, **kwargs)

    accelerator.register_load_state_pre_hook(lambda models, directory: directories.append(Path(directory)))

    # These `Patches` are never closed, so the wrappers outlast `free_memory`.
    Patches().wrap(accelerator, "load_state", load_state)
    Patches().wrap(accelerator, "log", log)
    Patches().wrap(accelerator, "free_memory", calling_before(before_free))


def around_update(
    patches: Patches,
    accelerator: Accelerator,
    optimizer: AcceleratedOptimizer,
    before: Callable[[], None],
    after: Callable[[], None],
) -> None:
    """Call `before` and `after` around each `optimizer.step` that ends an accumulation.

    That includes a step that the gradient scaler skips.
    """

    def step[**P, R](method: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the optimizer's `step`, between `before` and `after` if this batch ends an accumulation."""
        if accelerator.sync_gradients:
            before()
        result = method(*args, **kwargs)
        if accelerator.sync_gradients:
            after()
        return result

    patches.wrap(optimizer, "step", step)


def set_accumulation(accelerator: Accelerator, batches: int, begins_step: bool) -> None:
    """Set `gradient_accumulation_steps` to `batches`. With `begins_step`, also restart the count of batches."""
    accelerator.gradient_accumulation_steps = batches

    # `accumulate` ends a step when this count is a multiple of `batches`.
    if begins_step:
        accelerator.step = 0


def before_backward(patches: Patches, accelerator: Accelerator, callback: Callable[[Tensor], None]) -> None:
    """Call `callback` before each `accelerator.backward`, with that batch's share of its step's loss.

    The share is the detached loss, divided by `gradient_accumulation_steps`.
    """

    def backward[R](method: Callable[..., R], loss: Tensor, **options: object) -> R:
        """Pass the batch's detached share of the loss to `callback`, and then run accelerate's `backward`."""
        callback(loss.detach() / accelerator.gradient_accumulation_steps)
        return method(loss, **options)

    patches.wrap(accelerator, "backward", backward)


def replace_skipping(patches: Patches, accelerator: Accelerator, loader: object, skip: Callable[[int], object]) -> None:
    """Have `accelerator.skip_first_batches(loader, count)` return `skip(count)`."""

    def skip_first_batches(method: Callable[..., object], dataloader: object, num_batches: int = 0) -> object:
        """Return `skip(num_batches)` for `loader`, and accelerate's own result for any other loader."""
        return skip(num_batches) if dataloader is loader else method(dataloader, num_batches)

    patches.wrap(accelerator, "skip_first_batches", skip_first_batches)


def extend_no_sync(patches: Patches, accelerator: Accelerator, model: nn.Module, wrapper: Any) -> None:
    """Have `accelerator.no_sync(model)` enter `wrapper.no_sync()` too."""
    trained = uncompiled(model)

    @contextlib.contextmanager
    def no_sync(
        method: Callable[[nn.Module], contextlib.AbstractContextManager[None]], model: nn.Module
    ) -> Iterator[None]:
        """Enter accelerate's `no_sync`, and for the trained model also `wrapper.no_sync()`."""
        with method(model), wrapper.no_sync() if uncompiled(model) is trained else contextlib.nullcontext():
            yield

    patches.wrap(accelerator, "no_sync", no_sync)


def step_for_all_processes(
    patches: Patches, accelerator: Accelerator, processes: int, scheduler: AcceleratedScheduler
) -> None:
    """Have a prepared scheduler take one step for each process of the job, instead of each of this machine.

    This wraps its `step` and sets its `split_batches`, until `patches` is closed. A scheduler that already has
    `split_batches`, or does not step with the optimizer, is left alone.
    """
    require("accelerate", scheduler, "split_batches", "step_with_optimizer", "scheduler")

    # Such a scheduler takes one step per call, or has already been patched.
    if scheduler.split_batches or not scheduler.step_with_optimizer:
        return

    def step(method: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Step the scheduler once for each process of the job, or once if this batch only accumulates.

        It stops early once a scheduler with `total_steps` has passed them.
        """
        inner = scheduler.scheduler
        for _ in range(processes if accelerator.sync_gradients else 1):
            # OneCycleLR would raise an error beyond its last step.
            if hasattr(inner, "total_steps") and inner._step_count > inner.total_steps:
                break
            method(*args, **kwargs)

    # With `split_batches`, accelerate's own `step` advances the scheduler only once.
    patches.set(scheduler, "split_batches", True)
    patches.wrap(scheduler, "step", step)


def after_prepare[Result](
    patches: Patches, accelerator: Accelerator, name: str, callback: Callable[[Result], None]
) -> None:
    """Call `callback` with each result of the accelerator's method `name`, such as `prepare_model`.

    `prepare` calls those methods too.
    """
    patches.wrap(accelerator, name, calling_after(callback))


def replace_initial_broadcast(accelerator: Accelerator, own_tensors: Callable[[nn.Module], Collection[int]]) -> None:
    """Have `prepare` send only the weights that differ, for as long as the accelerator lives.

    `own_tensors(module)` returns the `id` of each tensor that keeps its rank's values. Later calls do nothing.
    """
    check(accelerator)
    if accelerator in _WITHOUT_BROADCAST:
        return
    _WITHOUT_BROADCAST.add(accelerator)

    def prepare_model[R](method: Callable[..., R], model: nn.Module, *args: object, **kwargs: object) -> R:
        """Prepare a model with DDP's initial broadcast turned off, or with it if accelerate lacks a needed member."""
        if missing := _missing_for_handler(accelerator):
            fall_back_to_broadcast("accelerate", missing, own_tensors(model))
            return method(model, *args, **kwargs)
        # The handler is replaced only now, because scripts change or replace it until they train.
        handler = _ddp_handler(accelerator)
        options = handler.to_kwargs()

        def after_wrapping(ddp: nn.parallel.DistributedDataParallel) -> None:
            """Send the weights that differ, and then register the script's own communication hook."""
            synchronize(ddp, options, own_tensors(ddp.module))
            handler.register_comm_hook(ddp)

        # accelerate calls `register_comm_hook` just after it has wrapped the model in DDP.
        with Patches() as patches:
            stand_in = SimpleNamespace(to_kwargs=lambda: without_broadcast(options), register_comm_hook=after_wrapping)
            patches.set(accelerator, "ddp_handler", stand_in)
            return method(model, *args, **kwargs)

    Patches().wrap(accelerator, "prepare_model", prepare_model)


def has_initial_broadcast(accelerator: Accelerator) -> bool:
    """Return whether `prepare` has DDP broadcast the whole model, which `replace_initial_broadcast` would avoid.

    It is False once the accelerator is patched, if accelerate lacks a member that the patch needs, or if the script's
    DDP options have `init_sync`.
    """
    if accelerator in _WITHOUT_BROADCAST or _missing_for_handler(accelerator):
        return False
    return "init_sync" not in _ddp_handler(accelerator).to_kwargs()


def _ddp_handler(accelerator: Accelerator) -> DistributedDataParallelKwargs:
    """Return the accelerator's `DistributedDataParallelKwargs`, or default ones if it has none."""
    return accelerator.ddp_handler or sys.modules["accelerate"].DistributedDataParallelKwargs()


def _missing_for_handler(accelerator: Accelerator) -> str | None:
    """Return the name of a member of the DDP handler that this version of accelerate lacks, or None."""
    missing = first_missing(accelerator, "ddp_handler")
    return missing or first_missing(_ddp_handler(accelerator), "to_kwargs", "register_comm_hook")
