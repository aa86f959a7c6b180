"""The base class of both Trainer callbacks, and the extension with which they join a Trainer's checkpoints and logs.

The Trainer's events do not say which Trainer sends them. So importing this module patches `add_callback` and `train`
of the `Trainer` class, which then attach each of these callbacks that a Trainer has. Other Trainers are left alone.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary, WeakSet

from torch import nn

from kvstore.bindings.accelerate.internals import replace_initial_broadcast
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.huggingface import internals, publishing
from kvstore.bindings.huggingface.internals import Checkpoint, TrainerRun, TrainingLoop, callbacks_of
from kvstore.bindings.torch.model.parameters import refused
from kvstore.checkpoint.versions import discard, previous_versions, supersede
from kvstore.errors import ConfigError
from kvstore.terminal import inform

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install transformers accelerate",
        name="transformers",
    ) from error

log = logging.getLogger("kvstore")


_ATTACHED: WeakKeyDictionary[Trainer, WeakSet[object]] = WeakKeyDictionary()
"""For each Trainer, the callbacks that have been attached to it. Copies of either are not listed."""


class TrainerExtension:
    """gradkv's addition to one call of `train`: files in the Trainer's checkpoints, and metrics in its logs."""

    def __init__(self, trainer_run: TrainerRun, communicator: Compressor | LocalRun) -> None:
        """Hook the Trainer's saving and logging until `close`, which also removes the staging directory.

        The metrics are hidden from the console unless gradkv logs at the level INFO.
        """
        self._trainer_run = trainer_run
        self._trainer = trainer_run.trainer
        self._communicator = communicator
        self._metrics = IntervalMetrics(communicator, time.monotonic())
        self._saved: Path | None = None
        """The checkpoint directory that last received the communicator's state."""
        self._staging_dir = trainer_run.output_dir / f"_gradkv-{communicator.process_name}"
        """The directory in which this process writes its files before they move into a checkpoint.

        Its name is fixed, so that the next run removes one that a killed process left.
        """

        trainer_run.before_save(self._before_save)
        trainer_run.callback(shutil.rmtree, self._staging_dir, ignore_errors=True)
        trainer_run.before_log(self._add_metrics)
        if not log.isEnabledFor(logging.INFO):
            trainer_run.hide_from_console("gradkv/")

    def complete_checkpoint(self) -> None:
        """Add the communicator's state to the checkpoint that the Trainer has just saved, unless it is there already.

        It reports if the Trainer's own checkpoint is not in the expected directory.
        """
        directory = self._trainer_run.checkpoint_dir
        if self._trainer.args.should_save and not (directory / "trainer_state.json").exists():
            inform("the Trainer's checkpoint is not in %s, so it lacks the state of gradkv's callback", directory)
        if self._saved != directory:
            self._before_save()

    def close(self) -> None:
        """Undo the run's patches of the Trainer."""
        self._trainer_run.close()

    def _before_save(self) -> None:
        """Write the communicator's state into the checkpoint that the Trainer is about to save. All processes call it.

        With `save_only_model`, nothing is written. Either way, the directory is recorded as saved.

        The Trainer resumes from the directory of the highest step, whatever is in it. So the files are staged first,
        and that directory is created only when all processes have written theirs, which may take minutes.
        """
        if not self._trainer.args.save_only_model:
            self._stage_checkpoint()
            self._trainer.accelerator.wait_for_everyone()
            self._move_staged()
        self._saved = self._trainer_run.checkpoint_dir

    def _stage_checkpoint(self) -> None:
        """Stage this process's files for the checkpoint that is being saved. Subclasses may skip or extend that."""
        self._stage()

    def _stage(self) -> None:
        """Empty this process's staging directory, and save the communicator's state into it."""
        shutil.rmtree(self._staging_dir, ignore_errors=True)
        self._communicator.save(self._staging_dir)

    def _move_staged(self) -> None:
        """Move this process's staged files into the checkpoint directory. All processes call it.

        The directory may have files of an earlier run. They are kept as previous versions until all processes have
        moved theirs.
        """
        directory = self._trainer_run.checkpoint_dir
        moves = {file: directory / file.name for file in sorted(self._staging_dir.glob("*.safetensors"))}
        directory.mkdir(parents=True, exist_ok=True)
        for file, target in moves.items():
            supersede(file, target)

        self._trainer.accelerator.wait_for_everyone()
        for target in moves.values():
            discard(previous_versions(target))

    def _add_metrics(self, logs: dict[str, float]) -> None:
        """Add the interval's communication metrics to `logs`, if that is a log of the training loss.

        The final summary gets them only if something was sent since the last log.
        """
        # A log during training has "loss", and the final summary has "train_loss".
        if "loss" in logs or "train_loss" in logs:
            metrics = self._metrics.read(time.monotonic())
            logs.update(metrics if "loss" in logs or metrics["gradkv/sent_bytes"] else {})


class CommunicationCallback[Cycle: (Compressor, LocalTraining), Extension: TrainerExtension](TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """A Trainer callback that knows its Trainer, and has a `TrainerExtension` while that Trainer trains."""

    _loop: TrainingLoop | None = None
    """The training loop that is running with this callback, if any."""
    _extension: Extension | None = None
    """The state of the current run. It is None in a single process, and stays after an exception until the next run."""

    def __init__(self, cycle: Cycle) -> None:
        """Hold `cycle`, which has the settings and starts each run. No Trainer is attached yet."""
        self._cycle: Cycle = cycle  # Pickled callbacks have it under this name.

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a copy, which has the settings but takes no part in the current run."""
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_loop": None, "_extension": None}

    def attach(self, trainer: Trainer) -> None:
        """Add this callback to a Trainer, unless it is there already. Call it on every process, before `train`.

        `Trainer(callbacks=[callback])` and `trainer.add_callback(callback)` have the same effect. Under FSDP2 it has
        the model sharded within each machine, unless the Trainer has a `parallelism_config`. A callback serves one
        call of `train` at a time.

        Args:
            trainer: A `transformers.Trainer`, or an instance of a subclass such as TRL's `SFTTrainer`.

        Raises:
            ParameterError: `trainer` is not a Trainer of transformers.
            ConfigError: The Trainer has another callback of this class.
            NotSupportedError: This version of transformers lacks something that the callback needs.
        """
        if not hasattr(type(trainer), "add_callback"):
            raise refused("trainer", type(trainer).__name__, "an instance of transformers.Trainer")
        same_class = callbacks_of(trainer, type(self))
        if any(callback is not self for callback in same_class):
            raise ConfigError(f"this Trainer already has another {type(self).__name__}: keep only one")

        self._attach(trainer)
        if not same_class:
            trainer.add_callback(self)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object) -> None:
        """Add the callback's state to the checkpoint if it is missing, as when a Trainer saves in its own way.

        It does nothing without a run, or with `save_only_model`.
        """
        if self._extension is not None and not args.save_only_model:
            self._extension.complete_checkpoint()

    def _attach(self, trainer: Trainer) -> None:
        """Prepare the Trainer, and have its training loops run within `_training`. It is safe to call twice."""
        internals.around_training_loop(trainer, _training_of_callbacks)
        self._prepare(trainer)
        _ATTACHED.setdefault(trainer, WeakSet()).add(self)

    def _prepare(self, trainer: Trainer) -> None:
        """Replace DDP's initial broadcast, and patch how the Trainer publishes. It is safe to call twice.

        On workers other than 0, uploads are turned off, and the run's name gets the suffix '-worker-N'.
        """
        publishing.prepare(trainer)
        replace_initial_broadcast(trainer.accelerator, partial(_own_tensors, trainer))

    def _own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that the initial broadcast must leave alone. By default, none."""
        return set()

    @contextlib.contextmanager
    def _training(self, loop: TrainingLoop) -> Iterator[None]:
        """Enclose a training loop of a Trainer that has this callback, and keep it for `_new_run` meanwhile."""
        self._loop = loop
        try:
            yield
        finally:
            self._loop = None

    def _new_run(self, state: TrainerState) -> TrainerRun:
        """Return a `TrainerRun` for the running training loop, whose Trainer has this `state`.

        Raises ConfigError if `_training` encloses no such loop.
        """
        if self._loop is None or self._loop.trainer.state is not state:
            raise ConfigError(
                f"{type(self).__name__} is not attached to a Trainer whose training loop is running, so it cannot "
                "communicate: call callback.attach(trainer) before trainer.train(), and have a train method of your "
                "own call super().train(). Without a Trainer, use LocalSteps or codec_hook of kvstore.bindings.torch"
            )
        return TrainerRun(self._loop.trainer, self._loop.arguments)

    def _close(self) -> None:
        """End the current run, if any, which undoes its patches of the Trainer."""
        if self._extension is not None:
            self._extension.close()
        self._extension = None


def _own_tensors(trainer: Trainer, module: nn.Module) -> set[int]:
    """Return the `id` of each tensor of `module` that the Trainer's current callbacks keep out of the broadcast."""
    return {tensor for each in callbacks_of(trainer, CommunicationCallback) for tensor in each._own_tensors(module)}


@contextlib.contextmanager
def _training_of_callbacks(loop: TrainingLoop) -> Iterator[None]:
    """Enclose a training loop in the `_training` of each of its Trainer's current callbacks."""
    with contextlib.ExitStack() as stack:
        for callback in callbacks_of(loop.trainer, CommunicationCallback):
            # Each `_attach` wraps the loop, so an outer wrapper may have entered this callback already.
            if callback._loop is None:
                stack.enter_context(callback._training(loop))
        yield


def _attach_new_callbacks(trainer: Trainer) -> None:
    """Attach those of the Trainer's callbacks that are not attached to it yet."""
    for callback in callbacks_of(trainer, CommunicationCallback):
        if callback not in _ATTACHED.get(trainer, ()):
            callback._attach(trainer)


def _before_training(trainer: Trainer, checkpoint: Checkpoint) -> Checkpoint:
    """Attach the callbacks that `add_callback` has not seen, as in a copied Trainer. Return `checkpoint` unchanged."""
    _attach_new_callbacks(trainer)
    return checkpoint


# A script may pass a callback's class, or unpickle a callback, so the constructor would be too late for these patches.
internals.after_any_added_callback(_attach_new_callbacks)
internals.before_any_training(_before_training)
