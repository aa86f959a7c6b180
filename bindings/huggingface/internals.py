"""Everything that the callbacks read privately from the Trainer, or patch in it. `TrainerRun` checks it.

| member | use | why no public hook serves |
|---|---|---|
| `_inner_training_loop` | wrapped | no event says which checkpoint or trial a run starts from |
| `train` | wrapped on the class | no event precedes it, and no entry point adds callbacks |
| `add_callback` | wrapped on the class | no event tells a callback which Trainer it belongs to |
| `_load_from_checkpoint` | compared with the base class's | an override may read other files |
| `run` of the search backends | wrapped on the classes | no event precedes a search |
| `train`, `_report_to_hp_search`, a trial's `should_prune` | wrapped in a search | pruning leaves the loop at once |
| `objective`, `control.should_training_stop` | set in a search | each worker has its own |
| a study's `_stop_flag`, a trial's `fixed_params` | read and set in a search | they depend on the worker's storage |
| `_len_across_ranks` of Axolotl's sampler | raised, if it exists | it depends on the machine's number of GPUs |
| `_run_epoch` | looked for | a loop without it reads `max_steps` again in each epoch |
| `_run_epoch`, `_load_rng_state` | wrapped | no hook sets the position in the data |
| `_load_best_model` | wrapped, in such a loop | no event comes between the last checkpoint and it |
| `_get_output_dir` | called | a hyperparameter search has a directory for each trial |
| `_save_checkpoint` | wrapped | `on_save` runs after older checkpoints are deleted |
| `_globalstep_last_logged`, `_initial_global_step` | moved, if they exist | losses are averaged over the steps since |
| `log` | wrapped | `on_log` runs after the loggers |
| `on_log` of `ProgressCallback` and `PrinterCallback` | wrapped | they print every value that the loggers get |
| `_track_num_input_tokens` | wrapped, if it exists | it gathers from all machines in every step |
| `training_step`, and the accelerator's collectives, such as `gather` | wrapped | they take no process group |
| TRL's `_metrics`, `_total_train_tokens` | replaced, if they exist | TRL logs them as values of the whole job |
| `optimizer_dict` of a layer-wise optimizer | read, if it exists | nothing else lists the real optimizers |
| `callback_handler` | read, and given a new scheduler | nothing else lists the callbacks |
| its `on_train_begin`, `on_step_begin`, `on_step_end` | wrapped | no callback is sure to run before the others |
| its `callbacks`; `tqdm` of `trainer_callback` | set for one event | a bar precedes the job; stragglers skip steps |
| `on_step_end` of `DefaultFlowCallback` | wrapped | it knows only intervals of fixed length |
| `_total_loss_scalar`, `_tr_loss` | read, if they exist | the summary comes after the last exchange |
| `init_hf_repo`, `push_to_hub`, `_push_from_checkpoint` | replaced, except on worker 0 | each has a process zero |
| `_initial_num_input_tokens_seen` | set | the throughput counts the tokens since |
| `get_train_dataloader`, `_created_lr_scheduler` | wrapped and read, with `share_data` | no hook precedes the loader |
| a model's `_loss_function` | looked for | `loss_function` does not tell whether the script has set it |
| `get_batch_samples` | wrapped | it counts the tokens of one machine, and draws the script's number of batches |
| `gradient_accumulation_steps` | set within each step, with `share_data` | the Trainer assumes that it is constant |
| `ignore_data_skip`, `max_steps`, `average_tokens_across_devices` | set for a run | the script makes the arguments |
| the scheduler's `step` | overridden, if `max_steps` stands for data | a lambda may read `max_steps` |
| the fields of `state`, and of stateful callbacks | set | the Trainer restores them only from its own checkpoints |

`kvstore.bindings.accelerate.internals` lists the same for the Trainer's accelerator. `known_trainers` names the
private methods that a subclass may override, but uses none.
"""

from __future__ import annotations

import copy
import functools
import importlib
import logging
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from kvstore.bindings.accelerate.internals import save_first_replica, uses_fsdp2
from kvstore.bindings.frameworks.patches import (
    Patches,
    calling_after,
    calling_before,
    missing_member_error,
    require,
    require_version,
    view_of,
)

if TYPE_CHECKING:
    from optuna import Study, Trial
    from optuna.trial import FrozenTrial
    from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
    from transformers.hyperparameter_search import HyperParamSearchBackendBase
    from transformers.trainer_callback import ExportableState
    from transformers.trainer_utils import BestRun, TrainOutput

_MEMBERS = ("_get_output_dir", "_save_checkpoint", "log", "callback_handler.callbacks", "model_wrapped", "accelerator")
_TRAIN_ARGUMENTS = ("resume_from_checkpoint", "trial")

type Checkpoint = str | Path | bool | None
"""A value of `resume_from_checkpoint`: a directory, True for the latest one, or a false value for none."""
type StepBatches = tuple[list[object], Tensor | int | None]
"""The result of `get_batch_samples`: the batches of a step, and the number of their tokens if the loss needs it."""


class TrainingLoop(NamedTuple):
    """A running call of a Trainer's training loop."""

    trainer: Trainer
    arguments: Mapping[str, Any]
    """The keyword arguments of the call, which name its checkpoint and its trial."""


def before_any_training(callback: Callable[[Trainer, Checkpoint], Checkpoint]) -> None:
    """Patch the `Trainer` class so that every `train` first calls `callback(trainer, resume_from_checkpoint)`.

    The callback's result replaces `resume_from_checkpoint`.
    """
    trainer_class = importlib.import_module("transformers.trainer").Trainer
    original = trainer_class.train  # Not `_inner_training_loop`, whose source some tools read and replace.

    @functools.wraps(original)
    def train(self: Trainer, resume_from_checkpoint: Checkpoint = None, *args: object, **kwargs: object) -> TrainOutput:
        """Call the original `train` with the checkpoint that the callback chooses."""
        return original(self, callback(self, resume_from_checkpoint), *args, **kwargs)

    trainer_class.train = train


def after_any_added_callback(callback: Callable[[Trainer], None]) -> None:
    """Patch the `Trainer` class so that every `add_callback` ends by calling `callback(trainer)`.

    The Trainer's constructor adds its progress bar that way, once it has its accelerator and the script's callbacks.
    So `callback` also sees those, without a patch of `__init__`, whose signature and source tools read.
    """
    trainer_class = importlib.import_module("transformers.trainer").Trainer
    original = trainer_class.add_callback

    @functools.wraps(original)
    def add_callback(self: Trainer, *args: object, **kwargs: object) -> None:
        """Call the original `add_callback`, and then the callback."""
        original(self, *args, **kwargs)
        callback(self)

    trainer_class.add_callback = add_callback


def around_training_loop(trainer: Trainer, context: Callable[[TrainingLoop], AbstractContextManager[None]]) -> None:
    """Permanently run each of the Trainer's training loops within `context(loop)`, from before it creates its loader.

    If the loop's output has a `train_loss` metric, its `training_loss` is set to that value. Raises NotSupportedError
    if transformers lacks a member.
    """

    def training_loop(method: Callable[..., TrainOutput], *args: object, **kwargs: object) -> TrainOutput:
        """Run the loop within a new context, and make its output's `training_loss` match the logged value."""
        with context(TrainingLoop(trainer, kwargs)):
            output = method(*args, **kwargs)
        if "train_loss" in (getattr(output, "metrics", None) or ()):  # `before_log` may have changed it.
            output = output._replace(training_loss=output.metrics["train_loss"])
        return output

    require("transformers", trainer, "_inner_training_loop", "callback_handler.callbacks")

    # A shallow copy of a Trainer has the original's wrapper, which would train the original.
    if getattr(trainer._inner_training_loop, "__self__", trainer) is not trainer:
        del trainer._inner_training_loop

    # `train` is not suitable: it may get True instead of a directory, and subclasses give it other signatures.
    Patches().wrap(trainer, "_inner_training_loop", training_loop)


def around_any_search(wrapper: Callable[[Callable[..., BestRun], str, Trainer, dict[str, object]], BestRun]) -> None:
    """Turn every hyperparameter search of this process into `wrapper(run, backend, trainer, options)`.

    This permanently patches `run` on the classes of all of transformers' search backends.

    `backend` is a name such as 'optuna', and `run(**options)` runs the original search.
    """

    def run(
        self: HyperParamSearchBackendBase,
        original: Callable[..., BestRun],
        trainer: Trainer,
        *args: object,
        **options: object,
    ) -> BestRun:
        """Call the wrapper with a backend's original `run`, bound to this search's trainer and arguments."""
        return wrapper(functools.partial(original, self, trainer, *args), self.name, trainer, options)

    for backend in sys.modules["transformers.hyperparameter_search"].ALL_HYPERPARAMETER_SEARCH_BACKENDS.values():
        backend.run = functools.partialmethod(run, backend.run)


def around_trial(patches: Patches, trainer: Trainer, wrapper: Callable[..., object]) -> None:
    """Turn the training of each trial of a search into `wrapper(train, *args, trial=trial, **kwargs)`."""
    patches.wrap(trainer, "train", wrapper)


def around_pruning(patches: Patches, trial: Trial, wrapper: Callable[[Callable[[], bool]], bool]) -> None:
    """Patch an Optuna trial so that `wrapper(should_prune)` decides whether it is pruned."""
    patches.wrap(trial, "should_prune", wrapper)


def after_report_to_search(patches: Patches, trainer: Trainer, callback: Callable[[], None]) -> None:
    """Call `callback` in all processes after each evaluation within a trial, once the pruner has seen it."""
    require("transformers", trainer, "_report_to_hp_search")
    patches.wrap(trainer, "_report_to_hp_search", calling_after(lambda _: callback()))


def set_objective(trainer: Trainer, objective: float | list[float]) -> None:
    """Set `trainer.objective`, the result of the current trial, in this process."""
    trainer.objective = objective


def is_study_stopped(study: Study) -> bool:
    """Return whether `stop` was called on an Optuna study, so that its search ends after the current trial."""
    return bool(study._stop_flag)


def set_study_stopped(study: Study, is_stopped: bool) -> None:
    """End an Optuna study's search after the current trial, or withdraw an earlier `stop`."""
    study._stop_flag = is_stopped


def enqueued_parameters(trial: FrozenTrial) -> dict[str, object]:
    """Return the parameters that `enqueue_trial` has fixed for an Optuna trial that is about to begin."""
    return dict(trial.system_attrs.get("fixed_params", {}))


def enqueue_parameters(trial: FrozenTrial, parameters: Mapping[str, object]) -> None:
    """Fix parameters of an Optuna trial from within a sampler's `before_trial`, as `enqueue_trial` would have."""
    trial.system_attrs["fixed_params"] = parameters


def stop_training(trainer: Trainer) -> None:
    """Set the Trainer's `control.should_training_stop`, so that its loop ends at its next check."""
    trainer.control.should_training_stop = True


def gather_numbers(trainer: Trainer, own: int) -> list[int]:
    """Return the number that each of the Trainer's processes has passed. This is a collective."""
    numbers: list[int] = trainer.accelerator.gather(torch.tensor([own], device=trainer.args.device)).tolist()
    return numbers


def holds_in_any_process(trainer: Trainer, condition: bool) -> bool:
    """Return whether `condition` is true in any of the Trainer's processes. This is a collective."""
    return any(gather_numbers(trainer, int(condition)))


def loads_standard_weights(trainer: Trainer) -> bool:
    """Return whether the Trainer's `_load_from_checkpoint` is transformers' own, neither overridden nor patched.

    It then reads a checkpoint's weights from files of the usual names.
    """
    standard = getattr(sys.modules["transformers.trainer"].Trainer, "_load_from_checkpoint", None)
    return standard is not None and getattr(trainer._load_from_checkpoint, "__func__", None) is standard


def keep_all_trainers_from_hub(instead_of_repository: Callable[[Trainer], None]) -> None:
    """Patch the `Trainer` class so that `push_to_hub` only saves locally, and no Hub repository is created.

    `instead_of_repository(trainer)` is called in place of `init_hf_repo`.
    """
    trainer_class = sys.modules["transformers.trainer"].Trainer
    trainer_class.init_hf_repo = lambda self, *args, **kwargs: instead_of_repository(self)
    trainer_class.push_to_hub = _only_save


def keep_from_hub(trainer: Trainer) -> None:
    """Permanently turn off one Trainer's uploads. Unlike a process other than zero, it still writes its files.

    `push_to_hub` then only saves the model to the output directory, and `_push_from_checkpoint` does nothing.
    """
    patches = Patches()
    patches.wrap(trainer, "push_to_hub", lambda *args, **kwargs: _only_save(trainer))
    patches.wrap(trainer, "_push_from_checkpoint", lambda *args, **kwargs: None)


def _only_save(trainer: Trainer, *args: object, **kwargs: object) -> None:
    """Replace `push_to_hub`: save the model to the output directory, and upload nothing."""
    save_without_upload(trainer, trainer.args.output_dir)


def save_without_upload(trainer: Trainer, directory: str) -> None:
    """Call the Trainer's `save_model` in the way that skips the upload to the Hub."""
    trainer.save_model(directory, _internal_call=True)


def track_loss_sum(run: TrainerRun) -> Callable[[], float]:
    """Return a function that returns the sum of the losses of this run's steps so far.

    The function reads the Trainer's own sums if it has `_tr_loss`. Otherwise this wraps `training_step` for the run,
    and adds up its results.
    """
    trainer = run.trainer
    total: Tensor | float = 0.0
    if hasattr(trainer, "_tr_loss"):
        return lambda: float(trainer._total_loss_scalar) + float(trainer._tr_loss)

    def add(loss: Tensor) -> None:
        """Add the loss of a training step to the total."""
        nonlocal total
        total = total + loss.detach().float()

    # Older training loops keep their sum in a local variable, so compute it again here.
    run.around_training_step(calling_after(add))
    return lambda: float(total)


def _has_old_loop(trainer: Trainer) -> bool:
    """Return whether the Trainer lacks `_run_epoch`: its loop is a single method, as before transformers 5.3."""
    return not hasattr(trainer, "_run_epoch")


def keep_epoch_length(patches: Patches, trainer: Trainer, steps: int) -> None:
    """Let the old loop's epochs last up to `steps` steps, while callbacks and files see the user's `max_steps`.

    The user's value is unset. The old loop computes `max_steps * gradient_accumulation_steps` for each epoch, and no
    hook precedes that. Newer loops are not patched.
    """

    class Unset(int):
        """An int with the user's unset value of `max_steps`, which multiplies as if it were `steps`."""

        def __mul__(self, batches: int) -> int:
            """Return `steps * batches`, ignoring this int's own value."""
            return steps * batches

        def __reduce__(self) -> tuple[object, ...]:
            """Pickle and copy as a plain int."""
            return int, (int(self),)

    if _has_old_loop(trainer):
        override_arguments(patches, trainer, max_steps=Unset(trainer.args.max_steps))


def begin_epoch(trainer: Trainer) -> None:
    """Send `on_epoch_begin` to all of the Trainer's callbacks, and keep the resulting control."""
    trainer.control = trainer.callback_handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)


def run_epoch_from(
    trainer: Trainer, method: Callable[..., None], epoch: int, batch: int, arguments: dict[str, object]
) -> None:
    """Call the `method` that `TrainerRun.around_epoch` provides for this `epoch`, starting at this `batch`.

    The position overrides those entries of `arguments`. `_load_rng_state` is disabled meanwhile, so nothing is read
    from a checkpoint.
    """
    position = {"epoch": epoch, "epochs_trained": epoch, "steps_trained_in_current_epoch": batch}
    with Patches() as patches:
        # The method skips batches only if a checkpoint is named, from which it reads nothing but the generators' state.
        patches.wrap(trainer, "_load_rng_state", lambda *args, **kwargs: None)
        method(**arguments | position | {"resume_from_checkpoint": ""})


def keep_all_packed_batches(loader: Any) -> None:
    """Stop Axolotl's packing sampler from truncating epochs. Other loaders are not changed.

    This raises that limit, `_len_across_ranks`, to the length of the dataset.

    Axolotl cuts each epoch to the fewest batches that the machine's processes got in a few random trials.
    """
    if hasattr(loader.batch_sampler, "_len_across_ranks"):
        loader.batch_sampler._len_across_ranks = len(loader.dataset)


def callbacks_of(trainer: Trainer, kind: type) -> list[TrainerCallback]:
    """Return the Trainer's callbacks that are instances of `kind`, in order."""
    return [callback for callback in trainer.callback_handler.callbacks if isinstance(callback, kind)]


def optimizers_of(trainer: Trainer) -> list[Optimizer]:
    """Return the optimizers that update the weights, including layer-wise ones behind a dummy, such as GaLore's.

    They are the values of its optimizer's `optimizer_dict` if it has a non-empty one, and otherwise just
    `trainer.optimizer`.
    """
    inner = getattr(trainer.optimizer, "optimizer", trainer.optimizer)  # Accelerate has wrapped it.
    layer_wise = getattr(inner, "optimizer_dict", None)
    return list(layer_wise.values()) if layer_wise else [trainer.optimizer]


def has_own_loss_function(model: nn.Module) -> bool:
    """Return whether the script has assigned the `loss_function` of a model of transformers."""
    return hasattr(model, "_loss_function")


def has_own_scheduler(trainer: Trainer) -> bool:
    """Return whether the next training loop will use the Trainer's current scheduler, instead of creating one.

    It will if there is one that the Trainer did not create itself. Raises NotSupportedError if transformers does not
    record that.
    """
    require("transformers", trainer, "_created_lr_scheduler")
    return trainer.lr_scheduler is not None and not trainer._created_lr_scheduler


def replace_scheduler(trainer: Trainer, steps: int) -> None:
    """Reset the learning rates, and have the Trainer create a new scheduler for `steps` steps.

    Each group's rate goes back to its `initial_lr`, if it has one. The callback handler gets the new scheduler too.

    Call this just before the Trainer's first step.
    """
    # Many schedulers scale the current rate, which the first scheduler has scaled already.
    for group in trainer.optimizer.param_groups:
        if "initial_lr" in group:
            group["lr"] = copy.deepcopy(group["initial_lr"])

    trainer.lr_scheduler = None
    trainer.create_scheduler(num_training_steps=steps)
    trainer.callback_handler.lr_scheduler = trainer.lr_scheduler


def around_train_loader(
    patches: Patches, trainer: Trainer, wrapper: Callable[[Callable[[], DataLoader[object]]], Iterable[object]]
) -> None:
    """Patch the Trainer to train on the loader that `wrapper(get_train_dataloader)` returns."""
    patches.wrap(trainer, "get_train_dataloader", wrapper)


def around_batches_of_step(patches: Patches, trainer: Trainer, wrapper: Callable[..., StepBatches]) -> None:
    """Patch the Trainer so that `wrapper(method, iterator, count, ...)` returns a step's batches and token count."""
    require("transformers", trainer, "get_batch_samples")
    patches.wrap(trainer, "get_batch_samples", wrapper)


def replace_log_lines(patches: Patches, replacements: Callable[[], Mapping[str, str]]) -> None:
    """Filter the Trainer's log: set each field 'NAME = NUMBER' to its replacement, or drop it if that is ''.

    The filter stays on the logger "transformers.trainer" until `patches` is closed. It calls `replacements()` for each
    record, and suppresses a record that has no text left.
    """

    def replace(record: logging.LogRecord) -> bool:
        """Rewrite the record's fields in place, and return whether any text is left to log."""
        for name, value in replacements().items():  # Unsloth puts several on a line, with bars between them.
            record.msg = re.sub(rf"{name} = [\d,]+( \| )?", rf"{name} = {value}\1" if value else "", str(record.msg))
        return bool(str(record.msg).strip())

    logger = logging.getLogger("transformers.trainer")
    logger.addFilter(replace)
    patches.callback(logger.removeFilter, replace)


def shuffled_by_trainer(size: int, seed: int, epoch: int) -> Any:
    """Return the order of indices in which a Trainer without gradkv reads a shuffled dataset in this epoch.

    It is an int64 NumPy array, drawn from Accelerate's `SeedableRandomSampler`.
    """
    sampler = sys.modules["accelerate"].data_loader.SeedableRandomSampler(range(size), data_seed=seed)
    sampler.set_epoch(epoch)
    return np.fromiter(sampler, np.int64)


def override_arguments(patches: Patches, trainer: Trainer, **arguments: object) -> None:
    """Set these attributes of the Trainer's `args`, until `patches` is closed."""
    for name, value in arguments.items():
        patches.set(trainer.args, name, value)


def keep_max_steps_for(patches: Patches, trainer: Trainer, scheduler: LRScheduler) -> None:
    """Let the job change `args.max_steps` until `patches` is closed, while `scheduler.step` sees the user's value.

    The scheduler counts one machine's steps, and a lambda may read `args.max_steps` whenever it is called.
    """
    max_steps = trainer.args.max_steps
    method: Callable[..., object] = type(scheduler).step

    @functools.wraps(method)
    def step(*args: object, **kwargs: object) -> object:
        """Run the scheduler's `step` with the user's `max_steps`."""
        with Patches() as during:
            override_arguments(during, trainer, max_steps=max_steps)
            return method(*args, **kwargs)

    override_arguments(patches, trainer, max_steps=max_steps)
    patches.override(scheduler, step=step)  # An instance attribute would become a part of its `state_dict`.


def with_collectives(trainer: Trainer, collectives: Mapping[str, Callable[..., object]]) -> Trainer:
    """Return a view of the Trainer whose accelerator has these methods. The Trainer itself is not changed."""
    return view_of(trainer, accelerator=view_of(trainer.accelerator, **collectives))


def restore_callback(callback: ExportableState, attributes: Mapping[str, object]) -> None:
    """Set the saved `attributes` on a stateful callback."""
    for name, value in attributes.items():
        setattr(callback, name, value)


def restore_trainer_state(trainer: Trainer, fields: Mapping[str, object]) -> None:
    """Set those of the `fields` that this version of `TrainerState` has.

    The Trainer's throughput then counts only the tokens from here on.
    """
    for name, value in fields.items():
        if hasattr(trainer.state, name):
            setattr(trainer.state, name, value)
    trainer._initial_num_input_tokens_seen = trainer.state.num_input_tokens_seen


def repeat_default_flow(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
    """Decide again, in `control`, whether to log, evaluate, save and stop, after the step or last step has moved.

    This calls `on_step_end` of a new `DefaultFlowCallback`, and of no other callback.
    """
    sys.modules["transformers"].DefaultFlowCallback().on_step_end(args, state, control)


def around_event(patches: Patches, trainer: Trainer, name: str, wrapper: Callable[..., object]) -> None:
    """Turn the callback handler's event `name` into `wrapper(method, *args, **kwargs)`, which returns the control."""
    patches.wrap(trainer.callback_handler, name, wrapper)


def call_callbacks(
    trainer: Trainer, callbacks: list[TrainerCallback], event: str, control: TrainerControl
) -> TrainerControl:
    """Send `event` to only these callbacks, and return the resulting control."""
    with Patches() as patches:
        patches.set(trainer.callback_handler, "callbacks", callbacks)
        return trainer.callback_handler.call_event(event, trainer.args, trainer.state, control)


def begin_with_bars_last(trainer: Trainer, event: Callable[[], TrainerControl]) -> TrainerControl:
    """Run the `on_train_begin` `event` with the progress bars last, and return the control.

    The bars are then first drawn with the step and the total that the other callbacks have set.
    """
    module = sys.modules["transformers.trainer_callback"]
    bars = callbacks_of(trainer, module.ProgressCallback)

    # First run the event for the other callbacks, with the bars' handlers disabled.
    with Patches() as patches:
        for bar in bars:
            patches.set(bar, "on_train_begin", lambda *args, **kwargs: None)
        control = event()

    if not bars:
        return control

    # Then create the bars, starting at the current step.
    with Patches() as patches:
        patches.set(module, "tqdm", functools.partial(module.tqdm, initial=trainer.state.global_step))
        control = call_callbacks(trainer, bars, "on_train_begin", control)
    for bar in bars:
        if bar.training_bar is not None:
            bar.current_step = bar.training_bar.n
    return control


def set_progress_bar_total(trainer: Trainer, steps: int) -> None:
    """Set the total of the Trainer's training progress bars to `steps`, and move them to the current step."""
    for callback in callbacks_of(trainer, sys.modules["transformers"].ProgressCallback):
        if callback.training_bar is not None:
            callback.training_bar.total = steps
            callback.on_step_end(trainer.args, trainer.state, trainer.control)  # The step count may have jumped too.


class TrainerRun(Patches):
    """One call of `train`: the Trainer, the checkpoint that it resumes from, and its patches until `close`."""

    def __init__(self, trainer: Trainer, train_arguments: Mapping[str, Any]) -> None:
        """Read the run's checkpoint and output directory from the training loop's `train_arguments`.

        Raises NotSupportedError if this version of transformers lacks one of the members, or is too old for FSDP2.
        """
        super().__init__()
        require("transformers", trainer, *_MEMBERS)
        if uses_fsdp2(trainer.accelerator):
            require_version("transformers", "5.3", "FSDP2")
        if not all(name in train_arguments for name in _TRAIN_ARGUMENTS):
            names = ", ".join(_TRAIN_ARGUMENTS)
            needed = f"a call of {type(trainer).__name__}._inner_training_loop with the keywords {names}"
            raise missing_member_error("transformers", needed)

        self.trainer = trainer
        checkpoint = train_arguments["resume_from_checkpoint"]
        self.resumed_from = Path(checkpoint) if checkpoint else None
        self.output_dir = Path(trainer._get_output_dir(train_arguments["trial"]))
        self.ignore_keys_for_eval: list[str] | None = train_arguments.get("ignore_keys_for_eval")
        self._state = trainer.state

    @property
    def checkpoint_dir(self) -> Path:
        """The directory in which the Trainer saves the checkpoint of the current step."""
        return self.output_dir / f"checkpoint-{self._state.global_step}"

    def skip_to(self, step: int) -> None:
        """Set `global_step`. The skipped steps count neither in the logged mean losses nor in the throughput.

        For that, the Trainer's `_globalstep_last_logged` and `_initial_global_step` move by the same amount, if they
        exist.
        """
        skipped = step - self._state.global_step
        self._state.global_step = step
        for name in ("_globalstep_last_logged", "_initial_global_step"):
            if hasattr(self.trainer, name):
                setattr(self.trainer, name, getattr(self.trainer, name) + skipped)

    def before_save(self, callback: Callable[[], None]) -> None:
        """Call `callback` on all ranks before the Trainer writes a checkpoint and deletes older ones."""
        self._extend("_save_checkpoint", calling_before(callback))

    def before_best_model(self, callback: Callable[[], None]) -> None:
        """Call `callback` before the Trainer loads its best model. Only the old loop is patched.

        That loop loads the model before it logs its summary.
        """
        if _has_old_loop(self.trainer):
            self._extend("_load_best_model", calling_before(callback))

    def save_first_replica(self) -> None:
        """Under FSDP2, keep the Trainer's sharded state dicts from mixing replicas that differ.

        This saves nothing now. It wraps `_save_checkpoint` for this run, so that the lowest rank writes each replicated
        tensor. Without FSDP2 it does nothing.
        """
        if uses_fsdp2(self.trainer.accelerator):
            self._extend("_save_checkpoint", save_first_replica)

    def before_log(self, callback: Callable[[dict[str, float]], None]) -> None:
        """Call `callback` with the values of each log before the loggers get them, so that it can change them."""

        def log[R](method: Callable[..., R], logs: dict[str, float], *args: object, **kwargs: object) -> R:
            """Let the callback change `logs` in place, and then pass them to the Trainer's `log`."""
            callback(logs)
            return method(logs, *args, **kwargs)

        self._extend("log", log)

    def hide_from_console(self, prefix: str) -> None:
        """Keep the values whose names have this prefix out of the lines that the Trainer prints itself.

        This wraps `on_log` of its `ProgressCallback` and `PrinterCallback`, unless a subclass overrides it. Other
        loggers still get the values.
        """

        def on_log[R](
            method: Callable[..., R], *args: object, logs: dict[str, float] | None = None, **others: object
        ) -> R:
            """Call the callback's `on_log` without the values whose names have the prefix."""
            shown = logs and {name: value for name, value in logs.items() if not str(name).startswith(prefix)}
            return method(*args, logs=shown, **others)

        transformers = sys.modules["transformers"]
        for kind in (transformers.ProgressCallback, transformers.PrinterCallback):
            for callback in callbacks_of(self.trainer, kind):
                if type(callback).on_log is kind.on_log:  # A script's own method may read them.
                    self.wrap(callback, "on_log", on_log)

    def around_epoch(self, wrapper: Callable[..., None]) -> bool:
        """Turn each epoch into `wrapper(method, **arguments)`. Return False if the loop is too old to allow that."""
        if possible := not _has_old_loop(self.trainer):
            self._extend("_run_epoch", wrapper)
        return possible

    def around_training_step(self, wrapper: Callable[..., object]) -> None:
        """Turn the forward and backward pass of each batch into `wrapper(method, *args, **kwargs)`."""
        self._extend("training_step", wrapper)

    def show_default_flow(self, shown: Callable[[], TrainerState]) -> None:
        """Make `DefaultFlowCallback` decide what follows a step from `shown()`, instead of the Trainer's state."""

        def on_step_end[R](
            method: Callable[..., R],
            args: TrainingArguments,
            state: TrainerState,
            control: TrainerControl,
            **others: object,
        ) -> R:
            """Call the default flow with `shown()` in place of this run's state."""
            return method(args, shown() if state is self._state else state, control, **others)

        for callback in callbacks_of(self.trainer, sys.modules["transformers"].DefaultFlowCallback):
            self.wrap(callback, "on_step_end", on_step_end)

    def around_collective(self, name: str, wrapper: Callable[..., object]) -> None:
        """Turn calls of a method of the Trainer's accelerator into `wrapper(method, *args, **kwargs)`."""
        self.wrap(self.trainer.accelerator, name, wrapper)

    def divert_token_count(self, callback: Callable[[int], None]) -> bool:
        """Pass this process's token counts to `callback`, instead of letting the Trainer gather and add them.

        Return False if this version of the Trainer does not allow that.
        """

        def track[**P](method: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
            """Count the batch's tokens without gathering, pass them to the callback, and restore the total."""
            total_before = self._state.num_input_tokens_seen

            # With `gather` as the identity, the Trainer adds only this process's tokens to its total.
            with Patches() as patches:
                patches.set(self.trainer.accelerator, "gather", lambda own: own)
                method(*args, **kwargs)
            callback(self._state.num_input_tokens_seen - total_before)
            self._state.num_input_tokens_seen = total_before

        if possible := hasattr(self.trainer, "_track_num_input_tokens"):
            self._extend("_track_num_input_tokens", track)
        return possible

    def _extend(self, name: str, wrapper: Callable[..., object]) -> None:
        """Wrap a method of the Trainer for this run only, even if an exception ends it without `close`.

        The wrapper is bypassed once the Trainer has another `state` object than this run's.
        """

        def during_run[**P](method: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> object:
            """Call the wrapper while the Trainer still has this run's state, and the plain method after that."""
            return wrapper(method, *args, **kwargs) if self.trainer.state is self._state else method(*args, **kwargs)

        self.wrap(self.trainer, name, during_run)


class TrlMetrics:
    """Reads and replaces the metrics that a TRL trainer has collected for its next log.

    `present` is False for other trainers.
    """

    def __init__(self, trainer: Trainer) -> None:
        """Detect whether `trainer` has TRL's metrics, and record its current token total."""
        self._trainer = trainer
        self.present = hasattr(trainer, "_total_train_tokens") and "train" in getattr(trainer, "_metrics", ())
        self._tokens: int = getattr(trainer, "_total_train_tokens", 0)

    @property
    def new_tokens(self) -> int:
        """The number of tokens that the trainer has counted since the last `replace`."""
        return int(self._trainer._total_train_tokens) - self._tokens

    @property
    def pending(self) -> dict[str, list[float]]:
        """The values of each metric since the last log, by name. The next log reports their mean."""
        return dict(self._trainer._metrics["train"])

    def replace(self, new_tokens: int, pending: dict[str, list[float]]) -> None:
        """Overwrite the trainer's metrics that `pending` names, and set its token total.

        The total becomes that of the last `replace` plus `new_tokens`. If there are new tokens, a pending "num_tokens"
        metric gets this total.
        """
        self._trainer._total_train_tokens = self._tokens = self._tokens + new_tokens

        # TRL logs the running total as "num_tokens", so that metric gets the new total instead of a mean.
        counted = {"num_tokens": [self._tokens]} if new_tokens and "num_tokens" in pending else {}
        self._trainer._metrics["train"].update(pending | counted)
