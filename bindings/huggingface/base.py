"""The base class of both Trainer callbacks.

It finds the Trainer, and adds the callback's state to its checkpoints and the callback's metrics to its logs.
"""

from __future__ import annotations

import copy
import logging
import shutil
import time
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

from torch import nn

from kvstore.bindings.accelerate.internals import replace_initial_broadcast
from kvstore.bindings.frameworks.life_cycle import LifeCycle
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.huggingface import publishing
from kvstore.bindings.huggingface.internals import AttachedTrainer, TrainerRun, callbacks_of
from kvstore.bindings.torch.model.parameters import refused
from kvstore.checkpoint.versions import discard, previous_versions, supersede
from kvstore.compat import trainer_search
from kvstore.errors import ConfigError

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install transformers accelerate",
        name="transformers",
    ) from error

log = logging.getLogger("kvstore")

Cycle = TypeVar("Cycle", bound=LifeCycle)


class CommunicationCallback(TrainerCallback, Generic[Cycle]):  # type: ignore[misc]  # transformers is not read by mypy
    """A Trainer callback that adds the state of a `LifeCycle` to the checkpoints, and its metrics to the logs."""

    def __init__(self, cycle: Cycle) -> None:
        """Hold `cycle`, the object that runs gradient compression or local steps. No Trainer is attached yet."""
        self._cycle = cycle
        self._attached: AttachedTrainer | None = None
        self._run: TrainerRun | None = None
        self._saved: Path | None = None
        """The checkpoint directory that last received this callback's state."""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has the settings but is attached to no Trainer."""
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_attached": None, "_run": None}

    def attach(self, trainer: Any) -> None:
        """Add this callback to a Trainer, unless it is there already. Call it on every process, before `train`.

        Under FSDP2 it has the model sharded within each machine, unless the Trainer has a `parallelism_config`. A
        callback serves one Trainer at a time, and a copy of it is not attached.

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

        # Undo the patches of any Trainer that this callback has served before.
        self._close()
        if self._attached is not None:
            self._attached.close()

        self._attached = AttachedTrainer(trainer)
        self._prepare(trainer)
        if not same_class:
            trainer.add_callback(self)

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Prepare a Trainer that got this callback in its constructor, as `attach` does.

        The Trainer is searched for by its `state`, and nothing happens if none is found. The callback does not become
        attached.
        """
        trainer = trainer_search.find_trainer(state)
        if trainer is not None:
            self._prepare(trainer)

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Add the callback's state to the checkpoint if it is missing, as when a Trainer saves in its own way.

        It does nothing without a run, or with `save_only_model`. It warns if the Trainer's own checkpoint is not in the
        expected directory.
        """
        if self._run is None or args.save_only_model:
            return

        directory = self._run.checkpoint_dir
        if args.should_save and not (directory / "trainer_state.json").exists():
            log.warning("the Trainer's checkpoint is not in %s, so it lacks the state of gradkv's callback", directory)
        if self._saved != directory:
            self._before_save()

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

    def _new_run(self, state: Any) -> TrainerRun | None:
        """Return a `TrainerRun` for the Trainer that owns `state`, or None if no Trainer is calling.

        The attached Trainer is tried first, and otherwise the calling Trainer is searched for. The run does not become
        the current one here.
        """
        # A callback that was passed to the Trainer's constructor is not attached, and has to search for its Trainer.
        if self._attached is not None and self._attached.trainer.state is state:
            return TrainerRun(self._attached.trainer, self._attached.train_arguments)
        trainer = trainer_search.find_trainer(state)
        if trainer is None:
            return None
        return TrainerRun(trainer, trainer_search.find_train_arguments(state))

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
