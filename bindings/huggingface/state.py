"""The Trainer's part of `FrameworkState`: the state that it would write to trainer_state.json and scaler.pt."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from kvstore.bindings.huggingface.internals import callbacks_of, restore_callback, restore_trainer_state
from kvstore.bindings.huggingface.moving_copies import moving_references
from kvstore.bindings.huggingface.publishing import own_worker
from kvstore.bindings.huggingface.resume import step_of
from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import CheckpointError
from kvstore.group.mismatch import accepts_mismatch
from kvstore.terminal import inform

_OF_THIS_RUN = frozenset(
    {
        *("global_step", "max_steps", "num_train_epochs", "logging_steps", "eval_steps", "save_steps"),
        *("train_batch_size", "is_local_process_zero", "is_world_process_zero", "stateful_callbacks"),
        *("is_hyper_param_search", "trial_name", "trial_params"),
    }
)
"""The fields of `TrainerState` that follow from the job, the arguments or the process. All others are saved."""


def own_counters(trainer: Any, of_others: Mapping[str, float]) -> dict[str, float]:
    """Return this worker's own counts of floating-point operations and input tokens.

    At the end of training, the Trainer's state includes the other workers' counts, `of_others`, which are subtracted.
    """
    pending_flos = trainer.current_flos * trainer.args.world_size  # The Trainer adds them at its next log.
    counters = {
        "total_flos": float(trainer.state.total_flos + pending_flos),
        "num_input_tokens_seen": int(trainer.state.num_input_tokens_seen),
    }
    return {name: count - of_others.get(name, 0) for name, count in counters.items()}


def save_state(trainer: Any, of_others: Mapping[str, float] | None = None) -> dict[str, Any]:
    """Return the Trainer's state, its stateful callbacks' attributes, its scaler and moving references, by name.

    Nothing is written to disk. The part "state" is msgpack bytes, without the fields in `_OF_THIS_RUN`.

    The counters cover only this worker's work. See `own_counters` for `of_others`.
    """
    fields = {name: value for name, value in vars(trainer.state).items() if name not in _OF_THIS_RUN}
    fields |= own_counters(trainer, of_others or {})

    # Encode the fields as bytes: the log history grows to many thousands of numbers, and is copied in every round.
    parts: dict[str, Any] = {"state": msgspec.msgpack.encode(fields, enc_hook=_plain)}
    for name, callback in _stateful_callbacks(trainer).items():
        parts[name] = callback.state().get("attributes", {})
    if trainer.accelerator.scaler is not None:
        parts["scaler"] = trainer.accelerator.scaler.state_dict()
    for name, reference in moving_references(trainer).items():
        parts[name] = reference.state_dict()
    return parts


def load_state(trainer: Any, parts: Mapping[str, Any]) -> None:
    """Restore the Trainer's state, stateful callbacks, scaler and moving references from a result of `save_state`.

    Missing parts are skipped. The callbacks keep their identity, and the arguments that the script has given them.
    Raises CheckpointError if the final model may be a best checkpoint that is lost.
    """
    if "state" in parts:
        restore_trainer_state(trainer, msgspec.msgpack.decode(parts["state"]))
        _forget_missing_best(trainer)
    for name, callback in _stateful_callbacks(trainer).items():
        restore_callback(callback, parts.get(name, {}))
    if trainer.accelerator.scaler is not None and parts.get("scaler"):
        trainer.accelerator.scaler.load_state_dict(parts["scaler"])
    for name, reference in moving_references(trainer).items():
        if name in parts:
            reference.load_state_dict(parts[name])


def _forget_missing_best(trainer: Any) -> None:
    """Clear the Trainer's best checkpoint and metric, with a message, if that directory is not on this machine.

    Raises CheckpointError instead if the job may have to end with that model, unless the user accepts its loss.
    """
    state = trainer.state
    if state.best_model_checkpoint is None or (best := Path(state.best_model_checkpoint)).is_dir():
        return

    # The first worker's best model becomes the final one. The Trainer deletes its best checkpoint only for a better
    # one, whose steps the job is about to repeat.
    chooses_final_model = trainer.args.load_best_model_at_end and trainer.is_world_process_zero() and not own_worker()
    is_superseded = any(step > step_of(best) for step in map(step_of, best.parent.glob("checkpoint-*/")))
    if chooses_final_model and not is_superseded and not accepts_mismatch():
        raise CheckpointError(
            f"load_best_model_at_end needs the best model so far, {best}, which is not on this machine: copy it here, "
            f"or set {ALLOW_MISMATCH}=1 to choose among the later checkpoints only"
        )

    inform("the best model so far, %s, is not on this machine, which will choose among its later checkpoints", best)
    state.best_model_checkpoint = state.best_metric = state.best_global_step = None


def _stateful_callbacks(trainer: Any) -> dict[str, Any]:
    """Return the Trainer's `ExportableState` callbacks, keyed by class name and index within that class."""
    named: dict[str, Any] = {}
    for callback in callbacks_of(trainer, sys.modules["transformers.trainer_callback"].ExportableState):
        index = sum(type(other) is type(callback) for other in named.values())
        named[f"{type(callback).__name__} {index}"] = callback
    return named


def _plain(value: Any) -> Any:
    """Convert a value that msgpack cannot encode: an array or tensor to a list or number, anything else to text."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
