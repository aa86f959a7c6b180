"""Everything that the callbacks read privately from the Trainer, or patch in it. `TrainerRun` checks it.

| member | use | why no public hook serves |
|---|---|---|
| `_inner_training_loop` | wrapped | no event says which checkpoint or trial a run starts from |
| `train` | wrapped on the class, with local steps | no event precedes it, and no entry point adds callbacks |
| `_load_from_checkpoint` | compared with the base class's | an override may read other files |
| `run` of the search backends | wrapped on the classes, with local steps | no event precedes a search |
| `train`, `_report_to_hp_search`, a trial's `should_prune` | wrapped in a search | pruning leaves the loop at once |
| `objective`, `control.should_training_stop` | set in a search | each worker has its own |
| `_len_across_ranks` of Axolotl's sampler | raised, if it exists | it depends on the machine's number of GPUs |
| `_run_epoch` | looked for | a loop without it reads `max_steps` again in each epoch |
| `_run_epoch`, `_load_rng_state` | wrapped | no hook sets the position in the data, or sees an exception |
| `_load_best_model` | wrapped, in such a loop | no event comes between the last checkpoint and it |
| `_get_output_dir` | called | a hyperparameter search has a directory for each trial |
| `_save_checkpoint` | wrapped | `on_save` runs after older checkpoints are deleted |
| `_globalstep_last_logged`, `_initial_global_step` | moved, if they exist | losses are averaged over the steps since |
| `log` | wrapped | `on_log` runs after the loggers |
| `on_log` of `ProgressCallback` and `PrinterCallback` | wrapped | they print every value that the loggers get |
| `_track_num_input_tokens` | wrapped, if it exists; else a warning | it gathers from all machines in every step |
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
| `get_batch_samples` | wrapped | it counts the tokens of one machine, and draws the script's number of batches |
| `gradient_accumulation_steps` | set within each step, with `share_data` | the Trainer assumes that it is constant |
| `ignore_data_skip`, `max_steps`, `average_tokens_across_devices` | set for a run | the script makes the arguments |
| the fields of `state`, and of stateful callbacks | set | the Trainer restores them only from its own checkpoints |

`kvstore.bindings.accelerate.internals` lists the same for the Trainer's accelerator. `known_trainers` names the
private methods that a subclass may override, but uses none.
"""

from __future__ import annotations

import copy
import functools
import logging
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
import torch

from kvstore.bindings.accelerate.internals import save_first_replica, uses_fsdp2
from kvstore.bindings.frameworks.patches import Patches, changed, require, require_version, view_of

_MEMBERS = ("_get_output_dir", "_save_checkpoint", "log", "callback_handler.callbacks", "model_wrapped", "accelerator")
_TRAIN_ARGUMENTS = ("resume_from_checkpoint", "trial")


def before_any_training(callback: Callable[[Any, Any], Any]) -> None:
    """Call `callback(trainer, resume_from_checkpoint)` in every `train` of this process. It returns what to resume."""
    trainer_class = sys.modules["transformers.trainer"].Trainer
    original = trainer_class.train  # not `_inner_training_loop`, whose source some tools read and replace

    @functools.wraps(original)
    def train(self: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        return original(self, callback(self, resume_from_checkpoint), *args, **kwargs)

    trainer_class.train = train


def around_any_search(wrapper: Callable[[Callable[..., Any], str, Any, dict[str, Any]], Any]) -> None:
    """Turn every hyperparameter search of this process into `wrapper(run, backend, trainer, options)`.

    `backend` is a name such as 'optuna', and `run(**options)` searches.
    """

    def run(self: Any, original: Callable[..., Any], trainer: Any, *args: Any, **options: Any) -> Any:
        return wrapper(functools.partial(original, self, trainer, *args), self.name, trainer, options)

    for backend in sys.modules["transformers.hyperparameter_search"].ALL_HYPERPARAMETER_SEARCH_BACKENDS.values():
        backend.run = functools.partialmethod(run, backend.run)


def around_trial(patches: Patches, trainer: Any, wrapper: Callable[..., Any]) -> None:
    """Turn the training of each trial of a search into `wrapper(train, *args, trial=trial, **kwargs)`."""
    patches.wrap(trainer, "train", wrapper)


def around_pruning(patches: Patches, trial: Any, wrapper: Callable[[Callable[[], bool]], bool]) -> None:
    """Have `wrapper(should_prune)` say whether to prune a trial of Optuna."""
    patches.wrap(trial, "should_prune", wrapper)


def after_report_to_search(patches: Patches, trainer: Any, callback: Callable[[], None]) -> None:
    """Call `callback` in all processes after each evaluation within a trial, once the pruner has seen it."""

    def report(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        callback()

    require("transformers", trainer, "_report_to_hp_search")
    patches.wrap(trainer, "_report_to_hp_search", report)


def set_objective(trainer: Any, objective: Any) -> None:
    """Set the result of the current trial."""
    trainer.objective = objective


def stop_training(trainer: Any) -> None:
    trainer.control.should_training_stop = True


def gather_numbers(trainer: Any, own: int) -> list[int]:
    """Return the number that each of the Trainer's processes has passed."""
    numbers: list[int] = trainer.accelerator.gather(torch.tensor([own], device=trainer.args.device)).tolist()
    return numbers


def holds_in_any_process(trainer: Any, condition: bool) -> bool:
    """A collective of the Trainer's processes."""
    return any(gather_numbers(trainer, int(condition)))


def loads_standard_weights(trainer: Any) -> bool:
    """Return whether the Trainer reads a checkpoint's weights as transformers does, from files of the usual names."""
    standard = getattr(sys.modules["transformers.trainer"].Trainer, "_load_from_checkpoint", None)
    return standard is not None and getattr(trainer._load_from_checkpoint, "__func__", None) is standard


def keep_all_trainers_from_hub(instead_of_repository: Callable[[Any], None]) -> None:
    trainer_class = sys.modules["transformers.trainer"].Trainer
    trainer_class.init_hf_repo = lambda self, *args, **kwargs: instead_of_repository(self)
    trainer_class.push_to_hub = _only_save


def keep_from_hub(trainer: Any) -> None:
    """Have this Trainer act like a process other than zero, except that it writes its files."""
    patches = Patches()
    patches.wrap(trainer, "push_to_hub", lambda *args, **kwargs: _only_save(trainer))
    patches.wrap(trainer, "_push_from_checkpoint", lambda *args, **kwargs: None)


def _only_save(trainer: Any, *args: Any, **kwargs: Any) -> None:
    save_without_upload(trainer, trainer.args.output_dir)


def save_without_upload(trainer: Any, directory: str) -> None:
    trainer.save_model(directory, _internal_call=True)


def track_loss_sum(run: TrainerRun) -> Callable[[], float]:
    """Return a function that gives the sum of the losses of this run's steps."""
    trainer = run.trainer
    total = 0.0
    if hasattr(trainer, "_tr_loss"):
        return lambda: float(trainer._total_loss_scalar) + float(trainer._tr_loss)

    def training_step(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal total
        loss = method(*args, **kwargs)
        total = total + loss.detach().float()
        return loss

    run.around_training_step(training_step)  # older training loops keep their sum in a local variable
    return lambda: float(total)


def _has_old_loop(trainer: Any) -> bool:
    """Before transformers 5.3, the training loop was a single method."""
    return not hasattr(trainer, "_run_epoch")


def keep_epoch_length(patches: Patches, trainer: Any, steps: int) -> None:
    """Let epochs last up to so many steps, although callbacks and files get the user's unset `max_steps`.

    The old loop computes `max_steps * gradient_accumulation_steps` for each epoch, and no hook precedes that.
    """

    class Unset(int):
        def __mul__(self, batches: int) -> int:
            return steps * batches

        def __reduce__(self) -> tuple[Any, ...]:
            return int, (int(self),)

    if _has_old_loop(trainer):
        override_arguments(patches, trainer, max_steps=Unset(trainer.args.max_steps))


def begin_epoch(trainer: Any) -> None:
    trainer.control = trainer.callback_handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)


def run_epoch_from(
    trainer: Any, method: Callable[..., None], epoch: int, batch: int, arguments: dict[str, Any]
) -> None:
    """Call the `method` of `TrainerRun.around_epoch` for this epoch, from this batch on."""
    position = {"epoch": epoch, "epochs_trained": epoch, "steps_trained_in_current_epoch": batch}
    with Patches() as patches:
        # It skips batches only if a checkpoint is named, from which it reads nothing but the generators' state.
        patches.wrap(trainer, "_load_rng_state", lambda *args, **kwargs: None)
        method(**arguments | position | {"resume_from_checkpoint": ""})


def keep_all_packed_batches(loader: Any) -> None:
    """Axolotl cuts each epoch to the fewest batches that the machine's processes got in a few random trials."""
    if hasattr(loader.batch_sampler, "_len_across_ranks"):
        loader.batch_sampler._len_across_ranks = len(loader.dataset)


def callbacks_of(trainer: Any, kind: type) -> list[Any]:
    return [callback for callback in trainer.callback_handler.callbacks if isinstance(callback, kind)]


def optimizers_of(trainer: Any) -> list[Any]:
    """Return the optimizers that update the weights. Layer-wise ones, such as GaLore's, are behind a dummy."""
    inner = getattr(trainer.optimizer, "optimizer", trainer.optimizer)  # accelerate has wrapped it
    layer_wise = getattr(inner, "optimizer_dict", None)
    if layer_wise:
        return list(layer_wise.values())
    return [trainer.optimizer]


def has_own_scheduler(trainer: Any) -> bool:
    """Whether the next training loop will use the Trainer's present scheduler, instead of creating one."""
    require("transformers", trainer, "_created_lr_scheduler")
    return trainer.lr_scheduler is not None and not trainer._created_lr_scheduler


def replace_scheduler(trainer: Any, steps: int) -> None:
    """Have a Trainer that is about to take its first step create its scheduler again, for so many steps."""
    for group in trainer.optimizer.param_groups:
        if "initial_lr" in group:  # many schedulers scale the present rate, which the first one has scaled already
            group["lr"] = copy.deepcopy(group["initial_lr"])
    trainer.lr_scheduler = None
    trainer.create_scheduler(num_training_steps=steps)
    trainer.callback_handler.lr_scheduler = trainer.lr_scheduler


def around_train_loader(patches: Patches, trainer: Any, wrapper: Callable[[Callable[[], Any]], Any]) -> None:
    """Have the Trainer train on `wrapper(get_train_dataloader)`."""
    patches.wrap(trainer, "get_train_dataloader", wrapper)


def around_batches_of_step(patches: Patches, trainer: Any, wrapper: Callable[..., Any]) -> None:
    """Have `wrapper(method, iterator, count, ...)` return the batches of each step, and their number of tokens."""
    require("transformers", trainer, "get_batch_samples")
    patches.wrap(trainer, "get_batch_samples", wrapper)


def replace_log_lines(patches: Patches, replacements: Callable[[], Mapping[str, str]]) -> None:
    """Give the fields 'NAME = NUMBER' in the Trainer's log these values, or drop those whose value is ''."""

    def replace(record: logging.LogRecord) -> bool:
        for name, value in replacements().items():  # Unsloth puts several on a line, with bars between them
            record.msg = re.sub(rf"{name} = [\d,]+( \| )?", rf"{name} = {value}\1" if value else "", str(record.msg))
        return bool(str(record.msg).strip())

    logger = logging.getLogger("transformers.trainer")
    logger.addFilter(replace)
    patches.callback(logger.removeFilter, replace)


def shuffled_by_trainer(size: int, seed: int, epoch: int) -> Any:
    """Return the order in which a Trainer without gradkv reads a shuffled dataset."""
    sampler = sys.modules["accelerate"].data_loader.SeedableRandomSampler(range(size), data_seed=seed)
    sampler.set_epoch(epoch)
    return np.fromiter(sampler, np.int64)


def override_arguments(patches: Patches, trainer: Any, **arguments: Any) -> None:
    for name, value in arguments.items():
        patches.set(trainer.args, name, value)


def with_collectives(trainer: Any, collectives: Mapping[str, Callable[..., Any]]) -> Any:
    """Return a view of the Trainer whose accelerator has these methods. The Trainer itself is not changed."""
    return view_of(trainer, accelerator=view_of(trainer.accelerator, **collectives))


def restore_callback(callback: Any, attributes: Mapping[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(callback, name, value)


def restore_trainer_state(trainer: Any, fields: Mapping[str, Any]) -> None:
    """Set the fields that this version of `TrainerState` has. The throughput counts the tokens from here."""
    for name, value in fields.items():
        if hasattr(trainer.state, name):
            setattr(trainer.state, name, value)
    trainer._initial_num_input_tokens_seen = trainer.state.num_input_tokens_seen


def repeat_default_flow(args: Any, state: Any, control: Any) -> None:
    """Have the Trainer decide again whether to log, evaluate, save and stop, after its step or its last step moved."""
    sys.modules["transformers"].DefaultFlowCallback().on_step_end(args, state, control)


def around_event(patches: Patches, trainer: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Turn an event of all callbacks into `wrapper(method, *args, **kwargs)`, which returns the control."""
    patches.wrap(trainer.callback_handler, name, wrapper)


def call_callbacks(trainer: Any, callbacks: list[Any], event: str, control: Any) -> Any:
    """Give an event to some of the callbacks, and return the control."""
    with Patches() as patches:
        patches.set(trainer.callback_handler, "callbacks", callbacks)
        return trainer.callback_handler.call_event(event, trainer.args, trainer.state, control)


def begin_with_bars_last(trainer: Any, event: Callable[[], Any]) -> Any:
    """Run `on_train_begin` so that progress bars are first drawn with the step and the total that it has set."""
    module = sys.modules["transformers.trainer_callback"]
    bars = callbacks_of(trainer, module.ProgressCallback)
    with Patches() as patches:
        for bar in bars:
            patches.set(bar, "on_train_begin", lambda *args, **kwargs: None)
        control = event()
    if not bars:
        return control
    with Patches() as patches:
        patches.set(module, "tqdm", functools.partial(module.tqdm, initial=trainer.state.global_step))
        control = call_callbacks(trainer, bars, "on_train_begin", control)
    for bar in bars:
        if bar.training_bar is not None:
            bar.current_step = bar.training_bar.n
    return control


def set_progress_bar_total(trainer: Any, steps: int) -> None:
    for callback in callbacks_of(trainer, sys.modules["transformers"].ProgressCallback):
        if callback.training_bar is not None:
            callback.training_bar.total = steps
            callback.on_step_end(trainer.args, trainer.state, trainer.control)  # the step count may have jumped too


class AttachedTrainer(Patches):
    """The Trainer that was passed to `attach`. It is patched until `close`.

    Attributes:
        train_arguments: the keyword arguments of the running training loop; empty between runs.
    """

    def __init__(self, trainer: Any) -> None:
        """Raise NotSupportedError if this version of transformers lacks one of the members."""
        super().__init__()
        require("transformers", trainer, "_inner_training_loop", "callback_handler.callbacks")
        self.trainer = trainer
        self.train_arguments: Mapping[str, Any] = {}
        # Not `train`: it may get True instead of a directory, and subclasses give it other signatures.
        self.wrap(trainer, "_inner_training_loop", self._record_arguments)

    def around_training(self, context: Callable[[], AbstractContextManager[Any]]) -> None:
        """Run each training loop within a new `context()`, from before the Trainer creates its loader."""

        def training_loop(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            with context():
                output = method(*args, **kwargs)
            if "train_loss" in (getattr(output, "metrics", None) or ()):  # `before_log` may have changed it
                output = output._replace(training_loss=output.metrics["train_loss"])
            return output

        self.wrap(self.trainer, "_inner_training_loop", training_loop)

    def _record_arguments(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.train_arguments = kwargs
        try:
            return method(*args, **kwargs)
        finally:
            self.train_arguments = {}


class TrainerRun(Patches):
    """One call of `train`: the Trainer, the checkpoint that it resumes from, and its patches until `close`."""

    def __init__(self, trainer: Any, train_arguments: Mapping[str, Any]) -> None:
        """Raise NotSupportedError if this version of transformers lacks one of the members, or is too old for FSDP2."""
        super().__init__()
        require("transformers", trainer, *_MEMBERS)
        if uses_fsdp2(trainer.accelerator):
            require_version("transformers", "5.3", "FSDP2")
        if not all(name in train_arguments for name in _TRAIN_ARGUMENTS):
            names = ", ".join(_TRAIN_ARGUMENTS)
            needed = f"a call of {type(trainer).__name__}._inner_training_loop with the keywords {names}"
            raise changed("transformers", needed)
        self.trainer = trainer
        self.resumed_from: Path | None = None
        if train_arguments["resume_from_checkpoint"]:
            self.resumed_from = Path(train_arguments["resume_from_checkpoint"])
        self.output_dir = Path(trainer._get_output_dir(train_arguments["trial"]))
        self.ignore_keys_for_eval: list[str] | None = train_arguments.get("ignore_keys_for_eval")
        self._state = trainer.state

    @property
    def checkpoint_dir(self) -> Path:
        """The directory in which the Trainer saves the checkpoint of the current step."""
        return self.output_dir / f"checkpoint-{self._state.global_step}"

    def skip_to(self, step: int) -> None:
        """Set `global_step`. The steps in between count neither in the logged mean losses nor in the throughput."""
        skipped = step - self._state.global_step
        self._state.global_step = step
        for name in ("_globalstep_last_logged", "_initial_global_step"):
            if hasattr(self.trainer, name):
                setattr(self.trainer, name, getattr(self.trainer, name) + skipped)

    def before_save(self, callback: Callable[[], None]) -> None:
        """Call `callback` on all ranks before the Trainer writes a checkpoint and deletes older ones."""

        def save_checkpoint(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            callback()
            return method(*args, **kwargs)

        self._extend("_save_checkpoint", save_checkpoint)

    def before_best_model(self, callback: Callable[[], None]) -> None:
        """Call `callback` before the Trainer loads its best model, if it does that before it logs its summary."""

        def load_best_model(method: Callable[[], None]) -> None:
            callback()
            method()

        if _has_old_loop(self.trainer):
            self._extend("_load_best_model", load_best_model)

    def save_first_replica(self) -> None:
        """Under FSDP2, keep the Trainer's sharded state dicts from mixing replicas that differ."""
        if uses_fsdp2(self.trainer.accelerator):
            self._extend("_save_checkpoint", save_first_replica)

    def before_log(self, callback: Callable[[dict[str, Any]], None]) -> None:
        """Let `callback` add to the values of each log."""

        def log(method: Callable[..., Any], logs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
            callback(logs)
            return method(logs, *args, **kwargs)

        self._extend("log", log)

    def hide_from_console(self, prefix: str) -> None:
        """Keep the values whose names have this prefix out of the lines that the Trainer prints itself."""

        def on_log(method: Callable[..., Any], *args: Any, logs: Any = None, **others: Any) -> Any:
            shown = logs and {name: value for name, value in logs.items() if not str(name).startswith(prefix)}
            return method(*args, logs=shown, **others)

        transformers = sys.modules["transformers"]
        for kind in (transformers.ProgressCallback, transformers.PrinterCallback):
            for callback in callbacks_of(self.trainer, kind):
                if type(callback).on_log is kind.on_log:  # a script's own method may read them
                    self.wrap(callback, "on_log", on_log)

    def around_epoch(self, wrapper: Callable[..., None]) -> bool:
        """Turn each epoch into `wrapper(method, **arguments)`. Returns whether that is possible."""
        if possible := not _has_old_loop(self.trainer):
            self._extend("_run_epoch", wrapper)
        return possible

    def around_training_step(self, wrapper: Callable[..., Any]) -> None:
        """Turn the forward and backward pass of each batch into `wrapper(method, *args, **kwargs)`."""
        self._extend("training_step", wrapper)

    def show_default_flow(self, shown: Callable[[], Any]) -> None:
        """Have the Trainer decide on `shown()`, instead of its state, what follows a step."""

        def on_step_end(method: Callable[..., Any], args: Any, state: Any, control: Any, **others: Any) -> Any:
            return method(args, shown() if state is self._state else state, control, **others)

        for callback in callbacks_of(self.trainer, sys.modules["transformers"].DefaultFlowCallback):
            self.wrap(callback, "on_step_end", on_step_end)

    def around_collective(self, name: str, wrapper: Callable[..., Any]) -> None:
        """Turn calls of a method of the Trainer's accelerator into `wrapper(method, *args, **kwargs)`."""
        self.wrap(self.trainer.accelerator, name, wrapper)

    def divert_token_count(self, callback: Callable[[int], None]) -> bool:
        """Pass this process's tokens to `callback`, instead of gathering them. Returns whether that is possible."""

        def track(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            before = self._state.num_input_tokens_seen
            with Patches() as patches:
                patches.set(self.trainer.accelerator, "gather", lambda own: own)
                method(*args, **kwargs)
            callback(self._state.num_input_tokens_seen - before)
            self._state.num_input_tokens_seen = before

        if possible := hasattr(self.trainer, "_track_num_input_tokens"):
            self._extend("_track_num_input_tokens", track)
        return possible

    def _extend(self, name: str, wrapper: Callable[..., Any]) -> None:
        """Wrap a method of the Trainer for this run only, even if an exception ends it without `close`."""

        def during_run(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            return wrapper(method, *args, **kwargs) if self.trainer.state is self._state else method(*args, **kwargs)

        self.wrap(self.trainer, name, during_run)


class TrlMetrics:
    """What a trainer of TRL has collected for its next log. `present` is False for other trainers."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.present = hasattr(trainer, "_total_train_tokens") and "train" in getattr(trainer, "_metrics", ())
        self._tokens: int = getattr(trainer, "_total_train_tokens", 0)

    @property
    def new_tokens(self) -> int:
        """The tokens that it has counted since the last `replace`."""
        return int(self._trainer._total_train_tokens) - self._tokens

    @property
    def pending(self) -> dict[str, list[float]]:
        """By name, the values since the last log, which will report their mean."""
        return dict(self._trainer._metrics["train"])

    def replace(self, new_tokens: int, pending: dict[str, list[float]]) -> None:
        self._trainer._total_train_tokens = self._tokens = self._tokens + new_tokens
        counted = {"num_tokens": [self._tokens]} if new_tokens and "num_tokens" in pending else {}
        self._trainer._metrics["train"].update(pending | counted)
