"""Everything that the callbacks read privately from the Trainer, or patch in it. `TrainerRun.find` checks it.

| member | use | why no public hook serves |
|---|---|---|
| the Trainer | found on the call stack | callbacks get neither the DDP wrapper nor the accelerator |
| `resume_from_checkpoint`, `trial` | read from the call stack | callbacks are not told of a resume |
| `_get_output_dir` | called | a hyperparameter search has a directory for each trial |
| `_save_checkpoint` | wrapped | `on_save` runs after older checkpoints are deleted |
| `log` | wrapped | `on_log` runs after the loggers |
| `_track_num_input_tokens` | wrapped, if it exists; else a warning | it gathers from all machines in every step |
| `training_step`, and the accelerator's collectives | wrapped | they take no process group |
| TRL's `_metrics`, `_total_train_tokens` | replaced, if they exist | TRL logs them as values of the whole job |
| `callback_handler` | read | nothing else lists the callbacks |

`kvstore.bindings.accelerate.internals` lists the same for the Trainer's accelerator.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from kvstore.bindings.accelerate.internals import save_first_replica, uses_fsdp2
from kvstore.bindings.frameworks.patches import Patches, changed, require, require_for_fsdp2

_MEMBERS = ("_get_output_dir", "_save_checkpoint", "log", "callback_handler.callbacks", "model_wrapped", "accelerator")
_VARIABLES = ("resume_from_checkpoint", "trial")


def find_trainer(state: Any) -> Any:
    """Return the Trainer that has this state and is calling a callback, or None."""
    return next((variables["self"] for variables in _trainer_frames(state)), None)


def has_callback(trainer: Any, kind: type) -> bool:
    return any(isinstance(callback, kind) for callback in trainer.callback_handler.callbacks)


def _trainer_frames(state: Any) -> Iterator[dict[str, Any]]:
    """Yield the local variables of the running methods of the Trainer that has this state, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if "self" in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars):
            owner = frame.f_locals.get("self")
            if hasattr(type(owner), "add_callback") and getattr(owner, "__dict__", {}).get("state") is state:
                yield frame.f_locals
        frame = frame.f_back


class TrainerRun(Patches):
    """One call of `train`: the Trainer, the checkpoint that it resumes from, and its patches until `close`."""

    def __init__(self, trainer: Any, checkpoint: Any, trial: Any) -> None:
        super().__init__()
        self.trainer = trainer
        self.resumed_from = Path(checkpoint) if checkpoint else None
        self.output_dir = Path(trainer._get_output_dir(trial))
        self._state = trainer.state

    @classmethod
    def find(cls, state: Any) -> TrainerRun | None:
        """Return the run that calls `on_train_begin` now. None: something other than a Trainer calls it.

        Raises:
            NotSupportedError: this version of transformers lacks one of the members, or is too old for FSDP2.
        """
        frames = list(_trainer_frames(state))
        if not frames:
            return None
        trainer = frames[0]["self"]
        require("transformers", trainer, *_MEMBERS)
        if uses_fsdp2(trainer.accelerator):
            require_for_fsdp2("transformers", "5.3")
        for variables in frames:
            if all(name in variables for name in _VARIABLES):
                checkpoint, trial = (variables[name] for name in _VARIABLES)
                if not checkpoint or isinstance(checkpoint, str | os.PathLike):  # True does not name the directory
                    return cls(trainer, checkpoint, trial)
        raise changed(
            "transformers", f"a method of {type(trainer).__name__} with the variables {', '.join(_VARIABLES)}"
        )

    @property
    def checkpoint_dir(self) -> Path:
        """The directory in which the Trainer saves the checkpoint of the current step."""
        return self.output_dir / f"checkpoint-{self._state.global_step}"

    def before_save(self, callback: Callable[[], None]) -> None:
        """Call `callback` on all ranks before the Trainer writes a checkpoint and deletes older ones."""

        def save_checkpoint(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            callback()
            self.trainer.accelerator.wait_for_everyone()
            return method(*args, **kwargs)

        self._extend("_save_checkpoint", save_checkpoint)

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

    def around_training_step(self, wrapper: Callable[..., Any]) -> None:
        """Turn the forward and backward pass of each batch into `wrapper(method, *args, **kwargs)`."""
        self._extend("training_step", wrapper)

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
