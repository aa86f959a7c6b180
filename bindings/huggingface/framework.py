"""`TrainerFramework`: the Trainer's side of a run with local steps.

It refuses what does not suit the job, resumes the Trainer, and puts into periodic checkpoints the state that the
Trainer would write to trainer_state.json and scaler.pt.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from torch import nn

from kvstore.bindings.accelerate.checks import LAUNCH
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_run import Framework, LocalRun
from kvstore.bindings.frameworks.replica_state import ReplicaState
from kvstore.bindings.frameworks.wrappers import ddp_around, unwrapped
from kvstore.bindings.huggingface.internals import (
    TrainerRun,
    callbacks_of,
    optimizers_of,
    restore_callback,
    restore_trainer_state,
)
from kvstore.bindings.huggingface.publishing import own_worker
from kvstore.bindings.huggingface.resume import continue_data_at, step_of
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.torch.checkpoint.registered import persistent_buffers
from kvstore.bindings.torch.model.parameters import refused
from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import CheckpointError, ConfigError
from kvstore.group.mismatch import accepts_mismatch
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.settings import Settings
from kvstore.terminal import inform

if TYPE_CHECKING:
    from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments
    from transformers.trainer_callback import ExportableState

_HYPERPARAMETERS = ("lr_scheduler_type", "max_grad_norm", "label_smoothing_factor")
"""The fields of `TrainingArguments` that are compared between machines. A difference is refused."""
_OPTIMIZER_ARGUMENTS = ("learning_rate", "weight_decay", "adam_beta1", "adam_beta2")
"""The optimizer's fields of `TrainingArguments`, which are compared too.

Comparing the optimizers is not enough, since they may already have the values of the Trainer's checkpoint.
"""
_OF_THIS_RUN = frozenset(
    {
        *("global_step", "max_steps", "num_train_epochs", "logging_steps", "eval_steps", "save_steps"),
        *("train_batch_size", "is_local_process_zero", "is_world_process_zero", "stateful_callbacks"),
        *("is_hyper_param_search", "trial_name", "trial_params"),
    }
)
"""The fields of `TrainerState` that follow from the job, the arguments or the process. All others are saved."""
_REFERENCE = "SyncRefModelCallback"
_REMEDIES = {
    _REFERENCE: "keep the reference or teacher model fixed, as with sync_ref_model=False",
    "PEFTAdapterEMACallback": "use a teacher that is not a moving average",
    "BEMACallback": "remove that callback",
}
"""By the name of a TRL callback that moves a copy, how to train without it."""


class TrainerFramework(Framework):
    """Connects a run of local steps to one call of `Trainer.train`.

    Attributes:
        trainer_run: That call, with its patches.
        data: The Trainer's loader if the job shares its data, and otherwise None.
        counted_by_others: The other workers' part of the counters in the Trainer's state. `FinalReport` adds it at the
            end of training, and periodic checkpoints leave it out.
    """

    def __init__(
        self,
        trainer_run: TrainerRun,
        data: SharedData | None,
        event: Mapping[str, Any],
        has_default_sync_frozen: bool,
        after_joining: Callable[[TrainerRun], None],
    ) -> None:
        """Describe the run. Nothing is patched or sent.

        Args:
            trainer_run: The call of `train`.
            data: The Trainer's loader if the job shares its data, and otherwise None.
            event: The keyword arguments of `on_train_begin`, which name the model, the optimizer and the scheduler.
            has_default_sync_frozen: Whether the user has left `sync_frozen` unset.
            after_joining: Is called once the job has accepted the Trainer. It may change the run's directories.
        """
        self.trainer_run = trainer_run
        self.data = data
        self.counted_by_others: dict[str, float] = {}
        self._trainer = trainer = trainer_run.trainer
        self._has_default_sync_frozen = has_default_sync_frozen
        self._after_joining = after_joining

        # With shared data, `SharedData.start_schedule` registers the scheduler, since it may replace it. A replaced
        # scheduler must not be kept alive here, or the job would refuse it as one that its checkpoints lack.
        self._optimizer_and_scheduler = event.get("optimizer"), event.get("lr_scheduler") if data is None else None

        ddp = ddp_around(trainer.model_wrapped)
        self.spec = TrainingRunSpec(event["model"], trainer.args.device, LAUNCH, ddp, cleanup=trainer_run)

    def prepare(self, run: LocalRun) -> None:
        """Refuse callbacks and arguments that do not suit the job, and register the Trainer's stateful objects."""
        args = self._trainer.args
        if args.world_size > 1:
            TRAINING_UNFINISHED.set()  # The Trainer has no event for an exception.
        if run.local.num_slots > 1:
            _refuse_moving_copies(self._trainer)

        # Either one Trainer spans all replicas, or each replica has a Trainer of its own.
        if run.local.group_spans_replicas:
            _check_common_steps(args, self._trainer.state, run.settings)
        else:
            self._register_buffers(run)

        # The machines compare these values, and refuse differences.
        run.handle.add_hyperparameters({name: getattr(args, name, None) for name in _HYPERPARAMETERS})
        run.handle.add_hyperparameters({f"args.{name}": getattr(args, name, None) for name in _OPTIMIZER_ARGUMENTS})
        self._after_joining(self.trainer_run)

        run.register(filter(None, self._optimizer_and_scheduler))

    def share_data(self, run: LocalRun) -> None:
        """Divide the Trainer's dataset among the job's workers, if the job shares its data."""
        if self.data is not None:
            self.data.start(run)

    def resume(self, run: LocalRun, saved_state: dict[str, Any]) -> None:
        """Restore the Trainer's checkpoint or the job's periodic one, and move the Trainer to the job's step.

        That step need not be the one of the checkpoint which this Trainer has loaded.
        """
        state = self._trainer.state
        directory = self.trainer_run.resumed_from
        if run.resumes_from_framework(None if directory is None else str(directory)):
            run.restore(directory, state.global_step, strict=True, epoch=state.epoch)
        else:
            run.check_last_step(state.max_steps)
            load_state(self._trainer, saved_state)

        # Without shared data, the Trainer's own loader has to skip to the job's step too.
        if self.data is None and run.local.steps != state.global_step:
            continue_data_at(self.trainer_run, run.local.steps)
        self.trainer_run.skip_to(run.local.steps)

    def optimizers(self) -> Sequence[object]:
        """Return the Trainer's current optimizers, including layer-wise ones."""
        return optimizers_of(self._trainer)

    def replica_state(self) -> list[ReplicaState]:
        """Return the Trainer's state that differs between replicas: its optimizer, scheduler and scaler."""
        trainer = self._trainer
        return [ReplicaState([trainer.optimizer], [trainer.lr_scheduler], trainer.accelerator.scaler)]

    def save_state(self, run: LocalRun) -> dict[str, object]:
        """Return the Trainer's state for a periodic checkpoint, with counters that cover only this worker."""
        return save_state(self._trainer, self.counted_by_others)

    def _register_buffers(self, run: LocalRun) -> None:
        """Include the model's buffers in periodic checkpoints, as `sync_frozen=True` would.

        It does nothing if the user has set `sync_frozen`, or in a single-process Trainer without shared data.
        """
        if not (self._has_default_sync_frozen and persistent_buffers(self.spec.model)):
            return

        # The entries of a checkpoint are numbered. Released versions wrote no entry for the buffers of a single-process
        # Trainer, and their checkpoints must still load.
        if self.data is not None or self._trainer.args.world_size > 1:
            run.register([unwrapped(self.spec.model)])


def _check_common_steps(args: TrainingArguments, state: TrainerState, settings: Settings) -> None:
    """Refuse settings with which one replica would skip a step at which the Trainer waits for all its processes.

    It is for a Trainer that spans several replicas. `round_deadline` is always refused. `balance` needs a fixed
    `sync_every`, and `max_steps` and the logging, evaluation and saving intervals must be multiples of it.
    """
    remedy = "or make each machine a Trainer of its own: gradkv launch (or join) ... -- torchrun --standalone ..."
    if settings.round_deadline is not None:
        allowed = f"None where one Trainer spans several replicas, since a late one skips steps; {remedy}"
        raise refused("round_deadline", settings.round_deadline, allowed)

    if not settings.balance:
        return
    sync_every = settings.sync_every
    if sync_every == "auto":
        allowed = f"a number of steps with balance=True, since one Trainer has to log and save at rounds; {remedy}"
        raise refused("sync_every", sync_every, allowed)

    problem = f"with balance=True, replicas are at the same step only at multiples of sync_every, {sync_every}"
    if args.max_steps <= 0 or args.max_steps % sync_every:
        raise ConfigError(f"{problem}: set max_steps to such a multiple, {remedy}")
    for kind in ("logging", "eval", "save"):
        strategy = getattr(args, f"{kind}_strategy")
        if strategy == "epoch" or (strategy == "steps" and getattr(state, f"{kind}_steps") % sync_every):
            raise ConfigError(f"{problem}: set {kind}_strategy='steps' and {kind}_steps to such a multiple, {remedy}")


def _refuse_moving_copies(trainer: Trainer) -> None:
    """Raise ConfigError if a callback of the Trainer moves a copy of the weights. Call it with several replicas.

    An example is DPO's reference with `sync_ref_model`. Between rounds, each replica would move its copy towards its
    own weights, and a worker that joins would start with the initial ones. No round merges such copies.
    """
    for name, remedy in _REMEDIES.items():
        for callback in _trl_callbacks(trainer, name):
            raise ConfigError(
                f"TRL's {type(callback).__name__} moves a copy of the weights towards the model. With local steps, "
                f"each replica would have a different copy: {remedy}, or use CompressionCallback instead of local steps"
            )


def _moving_references(trainer: Trainer) -> dict[str, nn.Module]:
    """Return the reference and teacher models that the Trainer's callbacks move, by their name in a checkpoint.

    Each is a part of the versioned entry of `FrameworkState`, and holds the model's state dict. A model whose part is
    missing, as in a checkpoint of gradkv 0.10, keeps its weights.
    """
    references = [callback.ref_model for callback in _trl_callbacks(trainer, _REFERENCE)]
    return {f"reference model {index}": model for index, model in enumerate(references) if model is not None}


def _trl_callbacks(trainer: Trainer, name: str) -> list[TrainerCallback]:
    """Return the Trainer's callbacks of TRL's class `name` or a subclass. TRL's versions have it in various modules."""
    return [
        callback
        for callback in callbacks_of(trainer, object)
        if any(kind.__name__ == name and kind.__module__.startswith("trl.") for kind in type(callback).__mro__)
    ]


def own_counters(trainer: Trainer, of_others: Mapping[str, float]) -> dict[str, float]:
    """Return this worker's own counts of floating-point operations and input tokens.

    At the end of training, the Trainer's state includes the other workers' counts, `of_others`, which are subtracted.
    """
    pending_flos = trainer.current_flos * trainer.args.world_size  # The Trainer adds them at its next log.
    counters = {
        "total_flos": float(trainer.state.total_flos + pending_flos),
        "num_input_tokens_seen": int(trainer.state.num_input_tokens_seen),
    }
    return {name: count - of_others.get(name, 0) for name, count in counters.items()}


def save_state(trainer: Trainer, of_others: Mapping[str, float] | None = None) -> dict[str, object]:
    """Return the Trainer's state, its stateful callbacks' attributes, its scaler and moving references, by name.

    Nothing is written to disk. The part "state" is msgpack bytes, without the fields in `_OF_THIS_RUN`.

    The counters cover only this worker's work. See `own_counters` for `of_others`.
    """
    fields = {name: value for name, value in vars(trainer.state).items() if name not in _OF_THIS_RUN}
    fields |= own_counters(trainer, of_others or {})

    # Encode the fields as bytes: the log history grows to many thousands of numbers, and is copied in every round.
    parts: dict[str, object] = {"state": msgspec.msgpack.encode(fields, enc_hook=_plain)}
    for name, callback in _stateful_callbacks(trainer).items():
        parts[name] = callback.state().get("attributes", {})
    if trainer.accelerator.scaler is not None:
        parts["scaler"] = trainer.accelerator.scaler.state_dict()
    for name, reference in _moving_references(trainer).items():
        parts[name] = reference.state_dict()
    return parts


def load_state(trainer: Trainer, parts: Mapping[str, Any]) -> None:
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
    for name, reference in _moving_references(trainer).items():
        if name in parts:
            reference.load_state_dict(parts[name])


def _forget_missing_best(trainer: Trainer) -> None:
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


def _stateful_callbacks(trainer: Trainer) -> dict[str, ExportableState]:
    """Return the Trainer's `ExportableState` callbacks, keyed by class name and index within that class."""
    named: dict[str, ExportableState] = {}
    for callback in callbacks_of(trainer, sys.modules["transformers.trainer_callback"].ExportableState):
        index = sum(type(other) is type(callback) for other in named.values())
        named[f"{type(callback).__name__} {index}"] = callback
    return named


def _plain(value: object) -> object:
    """Convert a value that msgpack cannot encode: an array or tensor to a list or number, anything else to text."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
