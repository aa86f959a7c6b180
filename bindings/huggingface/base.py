"""The base class of both Trainer callbacks.

It adds the callback's state to the Trainer's checkpoints, and the callback's metrics to its logs.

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
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn

from kvstore.bindings.accelerate.internals import replace_initial_broadcast
from kvstore.bindings.frameworks.life_cycle import LifeCycle
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.huggingface import internals, publishing
from kvstore.bindings.huggingface.internals import TrainerRun, TrainingLoop, callbacks_of
from kvstore.bindings.torch.model.parameters import refused
from kvstore.checkpoint.versions import discard, previous_versions, supersede
from kvstore.errors import ConfigError
from kvstore.terminal import inform

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install transformers accelerate",
        name="transformers",
    ) from error

log = logging.getLogger("kvstore")


_ATTACHED: WeakKeyDictionary[Any, WeakSet[CommunicationCallback[Any]]] = WeakKeyDictionary()
"""For each Trainer, the callbacks that have been attached to it. Copies of either are not listed."""


class CommunicationCallback[Cycle: LifeCycle](TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """A Trainer callback that adds the state of a `LifeCycle` to the checkpoints, and its metrics to the logs."""

    _loop: TrainingLoop | None = None
    """The training loop that is running with this callback, if any."""

    def __init__(self, cycle: Cycle) -> None:
        """Hold `cycle`, the object that runs gradient compression or local steps. No Trainer is attached yet."""
        self._cycle = cycle
        self._run: TrainerRun | None = None
        self._saved: Path | None = None
        """The checkpoint directory that last received this callback's state."""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has the settings but takes no part in the current run."""
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_loop": None, "_run": None}

    def attach(self, trainer: Any) -> None:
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

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Add the callback's state to the checkpoint if it is missing, as when a Trainer saves in its own way.

        It does nothing without a run, or with `save_only_model`. It reports if the Trainer's own checkpoint is not in
        the expected directory.
        """
        if self._run is None or args.save_only_model:
            return

        directory = self._run.checkpoint_dir
        if args.should_save and not (directory / "trainer_state.json").exists():
            inform("the Trainer's checkpoint is not in %s, so it lacks the state of gradkv's callback", directory)
        if self._saved != directory:
            self._before_save()

    def _attach(self, trainer: Any) -> None:
        """Prepare the Trainer, and have its training loops run within `_training`. It is safe to call twice."""
        internals.around_training_loop(trainer, _training_of_callbacks)
        self._prepare(trainer)
        _ATTACHED.setdefault(trainer, WeakSet()).add(self)

    def _prepare(self, trainer: Any) -> None:
        """Replace DDP's initial broadcast, and patch how the Trainer publishes. It is safe to call twice.

        On workers other than 0, uploads are turned off, and the run's name gets the suffix '-worker-N'.
        """
        publishing.prepare(trainer)
        replace_initial_broadcast(trainer.accelerator, partial(_own_tensors, trainer))

    def _own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that the initial broadcast must leave alone.

        The life cycle decides: with local steps they are the tensors that `exclude` selects, and otherwise there are
        none.
        """
        return self._cycle.own_tensors(module)

    @contextlib.contextmanager
    def _training(self, loop: TrainingLoop) -> Iterator[None]:
        """Enclose a training loop of a Trainer that has this callback, and keep it for `_new_run` meanwhile."""
        self._loop = loop
        try:
            yield
        finally:
            self._loop = None

    def _new_run(self, state: Any) -> TrainerRun:
        """Return a `TrainerRun` for the running training loop, whose Trainer has this `state`.

        The run does not become the current one here. Raises ConfigError if `_training` encloses no such loop.
        """
        if self._loop is None or self._loop.trainer.state is not state:
            raise ConfigError(
                f"{type(self).__name__} is not attached to a Trainer whose training loop is running, so it cannot "
                "communicate: call callback.attach(trainer) before trainer.train(), and have a train method of your "
                "own call super().train(). Without a Trainer, use LocalSteps or codec_hook of kvstore.bindings.torch"
            )
        return TrainerRun(self._loop.trainer, self._loop.arguments)

    def _extend(self, run: TrainerRun) -> None:
        """Make `run` the current run, and hook its saving and logging until it closes.

        The staging directory is removed when the run closes.

        The metrics are hidden from the console unless gradkv logs at the level INFO.
        """
        self._run = run
        self._saved = None

        run.before_save(self._before_save)
        run.callback(shutil.rmtree, self._staging_dir(run), ignore_errors=True)
        run.before_log(partial(self._add_metrics, IntervalMetrics(self._cycle, time.monotonic())))
        if not log.isEnabledFor(logging.INFO):
            run.hide_from_console("gradkv/")

    def _before_save(self) -> None:
        """Write the callback's state into the checkpoint that the Trainer is about to save. All processes call it.

        With `save_only_model`, nothing is written. Either way, the directory is recorded as saved.

        The Trainer resumes from the directory of the highest step, whatever is in it. So the files are staged first,
        and that directory is created only when all processes have written theirs, which may take minutes.
        """
        run = self._run
        assert run is not None
        if not run.trainer.args.save_only_model:
            self._stage_checkpoint(run)
            run.trainer.accelerator.wait_for_everyone()
            self._move_staged(run)
        self._saved = run.checkpoint_dir

    def _staging_dir(self, run: TrainerRun) -> Path:
        """Return the directory in which this process writes its files before they move into a checkpoint.

        It is `_gradkv-PROCESS_NAME` in the output directory, and is not created here. Its name is fixed, so that the
        next run removes one that a killed process left.
        """
        return run.output_dir / f"_gradkv-{self._cycle.process_name}"

    def _stage_checkpoint(self, run: TrainerRun) -> None:
        """Stage this process's files for the checkpoint that is being saved. Subclasses may skip or extend that."""
        self._stage(run)

    def _stage(self, run: TrainerRun) -> None:
        """Empty this process's staging directory, and save the life cycle's state into it."""
        shutil.rmtree(self._staging_dir(run), ignore_errors=True)
        self._cycle.save(self._staging_dir(run))

    def _move_staged(self, run: TrainerRun) -> None:
        """Move this process's staged files into the checkpoint directory. All processes call it.

        The directory may have files of an earlier run. They are kept as previous versions until all processes have
        moved theirs.
        """
        moves = {file: run.checkpoint_dir / file.name for file in sorted(self._staging_dir(run).glob("*.safetensors"))}
        run.checkpoint_dir.mkdir(parents=True, exist_ok=True)
        for file, target in moves.items():
            supersede(file, target)

        run.trainer.accelerator.wait_for_everyone()
        for target in moves.values():
            discard(previous_versions(target))

    def _add_metrics(self, interval: IntervalMetrics, logs: dict[str, Any]) -> None:
        """Add the interval's communication metrics to `logs`, if that is a log of the training loss.

        The final summary gets them only if something was sent since the last log.
        """
        # A log during training has "loss", and the final summary has "train_loss".
        if "loss" in logs or "train_loss" in logs:
            metrics = interval.read(time.monotonic())
            logs.update(metrics if "loss" in logs or metrics["gradkv/sent_bytes"] else {})

    def _close(self) -> None:
        """Close the current run, if any, which undoes its patches of the Trainer."""
        if self._run is not None:
            self._run.close()
        self._run = None


def _own_tensors(trainer: Any, module: nn.Module) -> set[int]:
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


def _attach_new_callbacks(trainer: Any) -> None:
    """Attach those of the Trainer's callbacks that are not attached to it yet."""
    for callback in callbacks_of(trainer, CommunicationCallback):
        if callback not in _ATTACHED.get(trainer, ()):
            callback._attach(trainer)


def _before_training(trainer: Any, checkpoint: Any) -> Any:
    """Attach the callbacks that `add_callback` has not seen, as in a copied Trainer. Return `checkpoint` unchanged."""
    _attach_new_callbacks(trainer)
    return checkpoint


# A script may pass a callback's class, or unpickle a callback, so the constructor would be too late for these patches.
internals.after_any_added_callback(_attach_new_callbacks)
internals.before_any_training(_before_training)
