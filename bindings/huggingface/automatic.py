"""Gives each Trainer a `LocalStepsCallback`, under `launch --local-steps`. The launcher's `sitecustomize` loads it."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from kvstore.bindings.huggingface import entry_points, internals, publishing
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.internals import Checkpoint, TrainerRun, callbacks_of
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback
from kvstore.config import ENVIRONMENT, checked_level
from kvstore.errors import ConfigError
from kvstore.local_steps.launch_options import decode_options
from kvstore.runtime.attachment import TRAINER_FOUND
from kvstore.runtime.command_file import note_failure_at_exit
from kvstore.terminal import always_show_messages, write_line
from kvstore.wording import OPTION, SCRIPT_HAS_CALLBACK

if TYPE_CHECKING:
    from transformers import Trainer
    from transformers.trainer_utils import BestRun

_LOCK_FILE = "_gradkv.lock"
"""The file by which a worker locks its output directory. `push_to_hub` skips names that begin with "_"."""
_seen: WeakSet[Trainer] = WeakSet()
"""The Trainers that `attach` has already handled."""


def install() -> None:
    """Patch transformers, so that every Trainer gets a `LocalStepsCallback` before it trains or searches.

    It also installs the patches of `entry_points` and `publishing`, and arranges that a failure is noted at exit.
    """
    # Later wrappers run first, so the wrappers of `entry_points` find the callback already attached.
    entry_points.install()
    internals.before_any_training(_before_training)
    internals.around_any_search(_before_search)
    note_failure_at_exit()
    publishing.install()


def job_settings() -> dict[str, Any]:
    """Return the settings of local steps that the launcher has put into the environment."""
    return decode_options(os.environ[ENVIRONMENT["local_steps"]])


def _before_training(trainer: Trainer, checkpoint: Checkpoint) -> Checkpoint:
    """Attach the callback before `train`, and return the requested `checkpoint` unchanged."""
    attach(trainer)
    return checkpoint


def _before_search(run: Callable[..., BestRun], backend: str, trainer: Trainer, options: dict[str, object]) -> BestRun:
    """Attach the callback, except under Ray Tune, and then run the hyperparameter search."""
    # Ray Tune trains copies of the Trainer, in other processes.
    if backend != "ray":
        attach(trainer)
    return run(**options)


def attach(trainer: Trainer) -> None:
    """Give `trainer` a `LocalStepsCallback` with the launcher's settings, and report that, once for each Trainer.

    A Trainer that has such a callback keeps its own. Raises ConfigError if it has a `CompressionCallback`.
    """
    # These two apply to every call, also for a Trainer that has been handled before.
    TRAINER_FOUND.set()
    always_show_messages(checked_level(os.environ.get(ENVIRONMENT["log"]) or "warning"))
    if trainer in _seen:
        return

    name = type(trainer).__name__
    if callbacks_of(trainer, LocalStepsCallback):
        SCRIPT_HAS_CALLBACK.set()
        report = f"{name} keeps its own LocalStepsCallback, to which {OPTION} does not apply"
    elif callbacks_of(trainer, CommunicationCallback):
        raise ConfigError(f"this {name} has a CompressionCallback: remove it, or launch without --local-steps")
    else:
        settings = job_settings()
        _LaunchedCallback(**settings).attach(trainer)
        arguments = ", ".join(f"{setting}={value!r}" for setting, value in settings.items())
        report = f"attached LocalStepsCallback({arguments}) to {name}"
        _choose_output_dir(trainer, may_lock=not publishing.own_worker())

    _seen.add(trainer)
    if trainer.is_world_process_zero():
        write_line(f"gradkv: {report}")


class _LaunchedCallback(LocalStepsCallback):
    """The callback that `launch --local-steps` attaches, which keeps workers from sharing an output directory.

    It locks the directory only once it is in the job. By then worker 0 has locked its own.
    """

    def _after_joining(self, run: TrainerRun) -> None:
        """Lock the output directory, or move to a subdirectory if another worker has it."""
        shared_dir = Path(run.trainer.args.output_dir)
        if own_dir := _choose_output_dir(run.trainer, may_lock=True):
            run.output_dir = own_dir / os.path.relpath(run.output_dir, shared_dir)

            # Prefer this worker's own checkpoint, because the other worker's lacks this replica's state.
            checkpoint = run.resumed_from
            if checkpoint is not None and checkpoint.parent == shared_dir and (own_dir / checkpoint.name).is_dir():
                run.resumed_from = own_dir / checkpoint.name


def _choose_output_dir(trainer: Trainer, may_lock: bool) -> Path | None:
    """Move the Trainer's `output_dir` to this worker's subdirectory if another worker has locked it.

    The other worker would overwrite and delete this one's checkpoints. Returns the subdirectory, or None if the
    directory is free; with `may_lock`, it is then locked. All of the Trainer's processes call it.
    """
    shared_dir = Path(trainer.args.output_dir)
    is_taken = trainer.is_world_process_zero() and not _is_free(shared_dir, may_lock)
    if not internals.holds_in_any_process(trainer, is_taken):
        return None

    own_dir = shared_dir / publishing.own_subdirectory()
    own_dir.mkdir(exist_ok=True)
    trainer.args.output_dir = str(own_dir)
    if trainer.is_world_process_zero():
        write_line(f"gradkv: this worker saves to {own_dir}, because another worker uses {shared_dir}")
    return own_dir


def _is_free(directory: Path, may_lock: bool) -> bool:
    """Return whether no other process has locked the directory, which is created if it is missing.

    With `may_lock`, this process then holds the lock until it exits. It never waits. On a file system without locks,
    the result is True.
    """
    directory.mkdir(parents=True, exist_ok=True)
    path = directory.resolve() / _LOCK_FILE
    if not (may_lock or path.exists()):
        return True

    # Keep the descriptor open, because closing it would release an earlier Trainer's lock.
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY, 0o666)
    try:
        os.lockf(descriptor, os.F_TLOCK if may_lock else os.F_TEST, 0)
    except BlockingIOError, PermissionError:
        os.close(descriptor)
        return False
    except OSError:  # This file system has no locks.
        os.close(descriptor)

    if may_lock:
        atexit.register(path.unlink, missing_ok=True)
    return True
