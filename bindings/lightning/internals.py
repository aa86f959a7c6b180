"""Everything that the callbacks read privately from Lightning, or patch in it. `check` runs when `fit` starts.

| member | use | why no public hook serves |
|---|---|---|
| `strategy._ddp_comm_hook`, `_layer_sync` | read | the strategy does not show its arguments |
| `strategy.configure_ddp`, `_ddp_kwargs` | wrapped; replaced during it | no hook directly follows the wrapping in DDP |
| `_sync_module_states` | replaced during `strategy.setup` | each evaluation broadcasts the model, and has no switch |
| `_logger_connector.should_update_logs` | read | no hook says when Lightning logs |
| `epoch_loop._batches_that_stepped` | read | it is the step of `self.log`, which `global_step` is not |
| `ModelCheckpoint._every_n_train_steps` | read and set, if it exists | it does not show that argument |
| `_signal_connector._slurm_sigusr_handler_fn` | wrapped | nothing else says that a signal has caused a save |
| `fit_loop._should_accumulate` | read, on a machine with one device | no hook precedes unscaling and clipping |
| `_data_connector._prepare_dataloader` | wrapped, to shard for compression | no hook changes the sampler |
| `save_checkpoint` | wrapped | no hook runs before the weights are copied, nor for a save of weights only |
| `epoch_loop._broadcast_sigterm_tensor` | wrapped | it broadcasts before every batch, and has no switch |
| `_checkpoint_connector.dump_checkpoint` | called | `save_checkpoint` only writes a file |
| `_checkpoint_connector.resume_start` | wrapped, if it exists | no hook precedes the reading of a checkpoint |
| `fit_loop.run` | wrapped | no hook runs if a checkpoint leaves nothing to train |
| the loops' progress and restart flags | set | the step and the epoch have no setter |
| `_data_connector._prepare_dataloader` | wrapped | `use_distributed_sampler=False` would affect validation too |
| `epoch_loop.on_run_start` | wrapped, to resume within an epoch | Lightning restores no position in a loader |
| `fit_loop._data_fetcher` | replaced | it reads ahead, or ends an epoch after a fixed number of batches |
| `epoch_loop._num_ready_batches_reached` | wrapped | it also ends an epoch after that number |
| the class `_DataLoaderIterDataFetcher` | recognized | nothing else says that `training_step` draws its batches |
| `epoch_loop.max_steps` | set, if it stands for one machine's data | `max_steps` has no setter |
| `accumulate_grad_batches`, `log_every_n_steps` | set, with `share_data` | they assume steps of one length |
| `estimated_stepping_batches`, `num_training_batches` | overridden, with `share_data` | they have no setter |
| the schedulers' `step` | overridden, with `share_data` | no hook encloses it in manual optimization |
| `val_check_batch` | set | it is derived from the loader's length only once |
| `callbacks` | replaced during a periodic checkpoint | a checkpoint cannot leave out one callback |

Without the members that only avoid a broadcast, training goes on after a warning.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from kvstore.bindings.frameworks.incomplete import is_truncated
from kvstore.bindings.frameworks.patches import (
    Patches,
    calling_before,
    fall_back_to_broadcast,
    first_missing,
    require,
    require_version,
)
from kvstore.bindings.frameworks.wrappers import ddp_around
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.ddp.wrapping import synchronize, synchronize_unwrapped, without_broadcast
from kvstore.torch_internals import warn_of_missing

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.trainer.states import RunningStage

_SLURM_HANDLER = "_slurm_sigusr_handler_fn"
_OF_DDP = ("_ddp_comm_hook", "_layer_sync")
"""The private members that `check` requires of a DDP strategy."""
_OF_TRAINER = (
    "_checkpoint_connector.dump_checkpoint",
    "_data_connector._prepare_dataloader",
    "fit_loop._data_fetcher",
    "fit_loop.on_iteration_done",
    "fit_loop.epoch_progress",
    "fit_loop.epoch_loop._num_ready_batches_reached",
    "fit_loop.epoch_loop.batch_progress",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress",
    "_logger_connector.should_update_logs",
    "fit_loop.epoch_loop._batches_that_stepped",
    f"_signal_connector.{_SLURM_HANDLER}",
)
"""The private members that `check` requires of the Trainer."""

_in_slurm_handler: WeakKeyDictionary[Trainer, bool] = WeakKeyDictionary()
"""For each Trainer that `watch_slurm_signal` has patched: whether its handler is running."""
_WITHOUT_BROADCAST: WeakSet[object] = WeakSet()
"""The strategies that `replace_initial_broadcast` has patched."""


def check(trainer: Trainer) -> None:
    """Raise NotSupportedError if this version of Lightning lacks a private member that the callbacks need."""
    package = _package(trainer)
    require(package, trainer, *_OF_TRAINER)
    if _is_ddp(trainer):
        require(package, trainer, *(f"strategy.{member}" for member in _OF_DDP))


def check_version(trainer: Trainer, oldest: str, use: str) -> None:
    """Raise NotSupportedError, naming the feature `use`, if the Trainer's Lightning is older than `oldest`."""
    require_version(_package(trainer), oldest, use)


def _package(trainer: Trainer) -> str:
    """Return the name of the package that the Trainer comes from: "lightning" or "pytorch_lightning"."""
    return type(trainer.fit_loop).__module__.partition(".")[0]


def _is_ddp(trainer: Trainer) -> bool:
    """Return whether the Trainer's strategy is a `DDPStrategy`, or a subclass, of either Lightning package."""
    return is_instance(trainer.strategy, "DDPStrategy")


def has_comm_hook(trainer: Trainer) -> bool:
    """Return whether the Trainer has a DDP strategy that was given a `ddp_comm_hook`."""
    return _is_ddp(trainer) and trainer.strategy._ddp_comm_hook is not None


def replace_initial_broadcast(trainer: Trainer, own_tensors: Callable[[nn.Module], Collection[int]]) -> None:
    """Have `fit` and evaluations send only the weights that differ, for as long as the Trainer's strategy lives.

    This wraps the strategy's `configure_ddp` and `setup`. If Lightning lacks a needed private member,
    `fall_back_to_broadcast` is called instead.

    `own_tensors(module)` returns the `id` of each tensor that keeps its rank's values. Later calls do nothing, and so
    does a call for a strategy other than DDP.
    """
    strategy = trainer.strategy
    if not _is_ddp(trainer) or strategy in _WITHOUT_BROADCAST:
        return

    # Find the module of `DDPStrategy` in the Lightning package that this Trainer comes from.
    ddp_module = sys.modules[type(trainer.fit_loop).__module__.partition(".loops.")[0] + ".strategies.ddp"]
    missing = first_missing(strategy, "configure_ddp", "_ddp_kwargs")
    missing = missing or first_missing(ddp_module, "_sync_module_states")
    if missing:
        fall_back_to_broadcast(_package(trainer), missing, own_tensors(trainer.lightning_module))
        return

    def configure_ddp(method: Callable[[], None]) -> None:
        """Let Lightning create DDP without its broadcast, and then send the weights that differ."""
        options = strategy._ddp_kwargs
        with Patches() as patches:
            patches.set(strategy, "_ddp_kwargs", without_broadcast(options))
            method()
        for ddp in ddp_around(strategy.model):
            synchronize(ddp, options, own_tensors(ddp.module))

    def before_evaluation(module: nn.Module) -> None:
        """Give all ranks rank 0's weights, in place of Lightning's `_sync_module_states`."""
        synchronize_unwrapped(module, strategy.root_device, own_tensors(module))

    def setup[**P](method: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Run the strategy's `setup` with `_sync_module_states` replaced by `before_evaluation`."""
        with Patches() as patches:
            patches.set(ddp_module, "_sync_module_states", before_evaluation)
            method(*args, **kwargs)

    _WITHOUT_BROADCAST.add(strategy)
    Patches().wrap(strategy, "configure_ddp", configure_ddp)
    Patches().wrap(strategy, "setup", setup)


def is_accumulating(trainer: Trainer) -> bool:
    """Return whether this batch only accumulates gradients, so that DDP would not synchronize them.

    It is always False in manual optimization. Raise NotSupportedError if Lightning lacks the private method that this
    asks.
    """
    require(_package(trainer), trainer, "fit_loop._should_accumulate")
    return bool(trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


def wrap_loader_preparation(trainer: Trainer, wrapper: Callable[..., object]) -> None:
    """Have `wrapper(prepare, loader, shuffle, mode)` prepare the Trainer's loaders, for as long as it lives.

    `prepare` is Lightning's own method, which adds the distributed sampler.
    """
    require(_package(trainer), trainer, "_data_connector._prepare_dataloader")
    Patches().wrap(trainer._data_connector, "_prepare_dataloader", wrapper)


def syncs_batchnorm(trainer: Trainer) -> bool:
    """Return whether the Trainer has a DDP strategy and `sync_batchnorm`."""
    return _is_ddp(trainer) and trainer.strategy._layer_sync is not None


def logs_now(trainer: Trainer) -> bool:
    """Return whether Lightning writes to its loggers in the current step."""
    return bool(trainer._logger_connector.should_update_logs)


def logging_step(trainer: Trainer) -> int:
    """Return the step under which `self.log` records values, which may differ from `global_step`."""
    return int(trainer.fit_loop.epoch_loop._batches_that_stepped)


def watch_slurm_signal(trainer: Trainer) -> None:
    """Record when the handler of Slurm's requeue signal runs, for as long as the Trainer lives.

    This wraps that handler, once for each Trainer. `saves_on_all_ranks` reads the record.

    Call it in `setup`, which is before Lightning registers its handlers.
    """

    def handler(method: Callable[..., None], *args: object) -> None:
        """Run Lightning's signal handler, and mark it as running meanwhile."""
        was_running = _in_slurm_handler[trainer]  # A second signal may interrupt the handler.
        _in_slurm_handler[trainer] = True
        try:
            method(*args)
        finally:
            _in_slurm_handler[trainer] = was_running

    if trainer not in _in_slurm_handler:
        _in_slurm_handler[trainer] = False
        Patches().wrap(trainer._signal_connector, _SLURM_HANDLER, handler)


def saves_on_all_ranks(trainer: Trainer) -> bool:
    """Return whether all ranks are saving the current checkpoint at the same step.

    They are not after an exception, or in the handler of Slurm's requeue signal.
    """
    return not trainer.interrupted and not _in_slurm_handler.get(trainer, False)


def dump_checkpoint(trainer: Trainer) -> dict[str, Any]:
    """Return the dict that `save_checkpoint` would write. It shares the tensors of the model and the optimizers."""
    return dict(trainer._checkpoint_connector.dump_checkpoint(weights_only=False))


def before_collective_save(patches: Patches, trainer: Trainer, callback: Callable[[], None]) -> None:
    """Call `callback` before each checkpoint that all ranks save at the same step.

    This wraps `trainer.save_checkpoint` until `patches` is closed.
    """

    def before_save() -> None:
        """Call `callback` if all ranks are saving together."""
        if saves_on_all_ranks(trainer):
            callback()

    patches.wrap(trainer, "save_checkpoint", calling_before(before_save))


def without_callback[R](callback: object, function: Callable[..., R], trainer: Trainer, *arguments: object) -> R:
    """Return `function(trainer, *arguments)`, during which the Trainer does not have this callback."""
    with Patches() as patches:
        patches.set(trainer, "callbacks", [other for other in trainer.callbacks if other is not callback])
        return function(trainer, *arguments)


def broadcast_sigterm_only_if(patches: Patches, trainer: Trainer, condition: Callable[[], bool]) -> None:
    """Skip the broadcast that checks for SIGTERM before a batch, unless `condition` holds.

    This wraps the epoch loop's method until `patches` is closed. If Lightning lacks that method, it only warns.
    """
    if missing := first_missing(trainer, "fit_loop.epoch_loop._broadcast_sigterm_tensor"):
        warn_of_missing(_package(trainer), missing, "all machines may wait for each other before every batch")
        return
    patches.wrap(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda method: condition() and method())


def if_nothing_to_train(patches: Patches, trainer: Trainer, callback: Callable[[], None]) -> None:
    """Call `callback` if Lightning is about to skip the training loop because nothing is left to train.

    This wraps `fit_loop.run` until `patches` is closed, so the check happens when `fit` reaches that call.

    The loop runs after all if the callback moves the Trainer's progress back.
    """

    def run(method: Callable[[], None]) -> None:
        """Call `callback` if the fit loop would be skipped, and then run the loop's own `run`."""
        trainer.fit_loop.setup_data()
        if trainer.fit_loop.skip:
            callback()
        method()

    patches.wrap(trainer.fit_loop, "run", run)


def skip_truncated_checkpoint(patches: Patches, trainer: Trainer, callback: Callable[[str], None]) -> None:
    """If `ckpt_path` fails to load because it is truncated, pass it to `callback`, and continue without it.

    This wraps the checkpoint connector's `resume_start` until `patches` is closed, and does nothing if Lightning lacks
    that method. Other errors are raised as usual.
    """

    def resume_start(
        method: Callable[..., None], checkpoint_path: object = None, *args: object, **kwargs: object
    ) -> None:
        """Read the checkpoint. If it is truncated, start without one and report its path to `callback`."""
        try:
            method(checkpoint_path, *args, **kwargs)
        except Exception:
            if not is_truncated(Path(str(checkpoint_path))):
                raise
            method(None)
            callback(str(checkpoint_path))

    if not first_missing(trainer, "_checkpoint_connector.resume_start"):
        patches.wrap(trainer._checkpoint_connector, "resume_start", resume_start)


def has_nothing_to_train(trainer: Trainer) -> bool:
    """Return whether Lightning would skip the fit loop, for example because its last step has been reached."""
    return bool(trainer.fit_loop.skip)


def keep_train_loader_whole(patches: Patches, trainer: Trainer, condition: Callable[[object], bool]) -> None:
    """Keep Lightning's DistributedSampler out of a train loader for which `condition` holds.

    Lightning then counts batches as in a single process.
    """

    def prepare(method: Callable[..., object], dataloader: object, shuffle: bool, mode: RunningStage) -> object:
        """Return such a train loader unchanged, and any other loader as Lightning prepares it."""
        is_whole = mode == "train" and condition(dataloader)
        return dataloader if is_whole else method(dataloader, shuffle=shuffle, mode=mode)

    patches.wrap(trainer._data_connector, "_prepare_dataloader", prepare)


def skip_first_batches(patches: Patches, trainer: Trainer, count: int) -> None:
    """Make the next epoch read `count` batches of the train loader, and discard them, before it trains."""

    def on_run_start(method: Callable[[Iterator[object]], None], fetcher: Iterator[object]) -> None:
        """Begin the epoch as Lightning does, and then skip the batches, once."""
        nonlocal count
        method(fetcher)
        for _ in range(count):
            next(fetcher, None)
        count = 0

    patches.wrap(trainer.fit_loop.epoch_loop, "on_run_start", on_run_start)


def steps_take_iterator(trainer: Trainer) -> bool:
    """Return whether `training_step` takes `dataloader_iter`, and so draws its batches itself."""
    return is_instance(trainer.fit_loop._data_fetcher, "_DataLoaderIterDataFetcher")


def replace_fetcher(patches: Patches, trainer: Trainer, fetcher: Iterator[object]) -> None:
    """Train on the batches of this fetcher. Only `end_epoch` then ends an epoch.

    The old fetcher is torn down, and is not restored when `patches` is closed.
    """
    trainer.fit_loop._data_fetcher.teardown()
    trainer.fit_loop._data_fetcher = fetcher
    patches.wrap(trainer.fit_loop.epoch_loop, "_num_ready_batches_reached", lambda method: trainer.is_last_batch)


def end_epoch(trainer: Trainer) -> None:
    """Make the current batch the last of its epoch."""
    trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True


def validate_every(trainer: Trainer, batches: float | None) -> None:
    """Make Lightning validate after every `batches` training batches.

    With infinity, it validates after an epoch's last batch, whichever that is.
    """
    trainer.val_check_batch = batches


def forget_restart(trainer: Trainer) -> None:
    """Keep the loops from completing the batch, validation or epoch in which a restored checkpoint was saved.

    This calls `on_iteration_done` on the fit, epoch and validation loops, and resets the batch progress.
    """
    epoch_loop = trainer.fit_loop.epoch_loop
    for loop in (trainer.fit_loop, epoch_loop, epoch_loop.val_loop):
        loop.on_iteration_done()
    epoch_loop.batch_progress.reset()


def set_epoch(trainer: Trainer, epoch: int, is_in_epoch: bool) -> None:
    """Set the Trainer's `current_epoch`. With `is_in_epoch`, also mark that epoch as begun."""
    progress = trainer.fit_loop.epoch_progress
    progress.reset()
    progress.increment_by(epoch)
    if is_in_epoch:
        progress.increment_ready()
        progress.increment_started()


def steps_between_checkpoints(model_checkpoint: ModelCheckpoint) -> int:
    """Return the `every_n_train_steps` of a `ModelCheckpoint`, or 0 if it has none."""
    return int(getattr(model_checkpoint, "_every_n_train_steps", 0))


def save_every(patches: Patches, model_checkpoint: ModelCheckpoint, steps: int) -> None:
    """Set the `every_n_train_steps` of a `ModelCheckpoint` until `patches` is closed."""
    patches.set(model_checkpoint, "_every_n_train_steps", steps)


def log_every(patches: Patches, trainer: Trainer, steps: int) -> None:
    """Set the Trainer's `log_every_n_steps` until `patches` is closed."""
    patches.set(trainer, "log_every_n_steps", steps)


def set_accumulation(trainer: Trainer, batches: int) -> None:
    """Set the Trainer's `accumulate_grad_batches` to `batches`. The change is not undone later."""
    trainer.accumulate_grad_batches = batches


def set_max_steps(trainer: Trainer, steps: int) -> None:
    """Set the Trainer's `max_steps` through its epoch loop, since it has no setter. It is not undone later."""
    trainer.fit_loop.epoch_loop.max_steps = steps


def set_estimates(patches: Patches, trainer: Trainer, steps: Callable[[], int], batches: Callable[[], int]) -> None:
    """Make `estimated_stepping_batches` return `steps()`, and `num_training_batches` return `batches()`.

    That lasts until `patches` is closed.
    """
    patches.override(
        trainer,
        estimated_stepping_batches=property(lambda _: steps()),
        num_training_batches=property(lambda _: batches()),
    )


def keep_estimates_for(patches: Patches, trainer: Trainer, scheduler: LRScheduler) -> None:
    """Patch `scheduler.step`, so that it sees the Trainer as it is now, before the job changes it.

    During each such step, the Trainer computes its own estimates, from the `accumulate_grad_batches` and `max_steps`
    that it has at this call.
    """
    trainer_class = type(trainer)
    accumulation = trainer.accumulate_grad_batches
    max_steps = trainer.max_steps
    method: Callable[..., object] = type(scheduler).step

    @functools.wraps(method)
    def step(*args: object, **kwargs: object) -> object:
        """Run the scheduler's `step` with the Trainer's original class, accumulation and `max_steps`."""
        with Patches() as during:
            during.set_class(trainer, trainer_class)
            during.set(trainer, "accumulate_grad_batches", accumulation)
            during.set(trainer.fit_loop.epoch_loop, "max_steps", max_steps)
            return method(*args, **kwargs)

    # An instance attribute would become a part of the scheduler's `state_dict`.
    patches.override(scheduler, step=step)


def set_step(trainer: Trainer, step: int, batch_steps: int, accumulation: int, is_in_batch: bool) -> None:
    """Set `global_step`, the loggers' step and `total_batch_idx` to match a step of the job.

    Args:
        trainer: The Trainer to change.
        step: The job's step.
        batch_steps: How far `global_step` advances in one step of the job.
        accumulation: The number of batches in one step.
        is_in_batch: Whether the step's batch has not ended yet, so that Lightning will still count it.
    """
    epoch_loop = trainer.fit_loop.epoch_loop
    epoch_loop._batches_that_stepped = step - int(is_in_batch)
    batch_counter = epoch_loop.batch_progress.total
    batch_counter.increment_by(step * accumulation - batch_counter.ready)
    set_global_step(trainer, step * batch_steps)


def set_global_step(trainer: Trainer, global_step: int) -> None:
    """Set `trainer.global_step`, through the progress counter of automatic or manual optimization."""
    epoch_loop = trainer.fit_loop.epoch_loop
    progress = epoch_loop.manual_optimization.optim_step_progress
    if trainer.lightning_module.automatic_optimization:
        progress = epoch_loop.automatic_optimization.optim_progress.optimizer.step
    progress.total.increment_by(global_step - trainer.global_step)
