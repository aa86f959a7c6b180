"""Gives each Trainer a `LocalStepsCallback`, under `launch --local-steps`. The launcher's `sitecustomize` loads it."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from weakref import WeakSet

from kvstore.bindings.huggingface import entry_points, internals, publishing
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.internals import TrainerRun, callbacks_of
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback
from kvstore.config import ENVIRONMENT, checked_level
from kvstore.errors import ConfigError
from kvstore.local_steps.launch_options import decode_options
from kvstore.runtime.attachment import TRAINER_FOUND
from kvstore.runtime.command_file import note_failure_at_exit
from kvstore.terminal import always_show_messages, write_line
from kvstore.wording import OPTION, SCRIPT_HAS_CALLBACK

_LOCK_FILE = "_gradkv.lock"  # `push_to_hub` skips names that begin with an underscore
_seen: WeakSet[Any] = WeakSet()


def install() -> None:
    entry_points.install()  # the later wrappers run first, so its own find the callback attached
    internals.before_any_training(_before_training)
    internals.around_any_search(_before_search)
    note_failure_at_exit()
    publishing.install()


def job_settings() -> dict[str, Any]:
    return decode_options(os.environ[ENVIRONMENT["local_steps"]])


def _before_training(trainer: Any, checkpoint: Any) -> Any:
    attach(trainer)
    return checkpoint


def _before_search(run: Callable[..., Any], backend: str, trainer: Any, options: dict[str, Any]) -> Any:
    if backend != "ray":  # Ray Tune trains copies of the Trainer, in other processes
        attach(trainer)
    return run(**options)


def attach(trainer: Any) -> None:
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
    """Locks the output directory only once it is in the job. By then worker 0 has locked its own."""

    def _resume(self, run: TrainerRun | None, state: Any, optimizer: Any, scheduler: Any) -> None:
        if run is not None:
            shared = Path(run.trainer.args.output_dir)
            if own := _choose_output_dir(run.trainer, may_lock=True):
                run.output_dir = own / os.path.relpath(run.output_dir, shared)
                found = run.resumed_from  # the other worker's checkpoint lacks this replica's state
                if found is not None and found.parent == shared and (own / found.name).is_dir():
                    run.resumed_from = own / found.name
        super()._resume(run, state, optimizer, scheduler)


def _choose_output_dir(trainer: Any, may_lock: bool) -> Path | None:
    """Move to a subdirectory, and return it, if another worker would overwrite and delete this one's checkpoints."""
    shared = Path(trainer.args.output_dir)
    is_taken = trainer.is_world_process_zero() and not _is_free(shared, may_lock)
    if not internals.holds_in_any_process(trainer, is_taken):
        return None
    own = shared / publishing.own_subdirectory()
    own.mkdir(exist_ok=True)
    trainer.args.output_dir = str(own)
    if trainer.is_world_process_zero():
        write_line(f"gradkv: this worker saves to {own}, because another worker uses {shared}")
    return own


def _is_free(directory: Path, may_lock: bool) -> bool:
    """Return whether no other process holds the directory. With `may_lock`, hold it until this process exits."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory.resolve() / _LOCK_FILE
    if not (may_lock or path.exists()):
        return True
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY, 0o666)  # closing it would release an earlier Trainer's lock
    try:
        os.lockf(descriptor, os.F_TLOCK if may_lock else os.F_TEST, 0)
    except (BlockingIOError, PermissionError):
        os.close(descriptor)
        return False
    except OSError:  # this file system has no locks
        os.close(descriptor)
    if may_lock:
        atexit.register(path.unlink, missing_ok=True)
    return True
