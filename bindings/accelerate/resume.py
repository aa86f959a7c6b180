"""Saving and resuming a run of local steps with `accelerator.save_state` and `load_state`.

Each machine has its own disk, whose checkpoint may be missing, incomplete, or of another step than the job's.
"""

from __future__ import annotations

import math
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.bindings.accelerate import internals
from kvstore.bindings.frameworks.incomplete import first_checkpoint_loads, is_truncated
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import saved_steps
from kvstore.bindings.torch.local_steps.data.shared_loader import passes_of
from kvstore.checkpoint.start import Origin
from kvstore.config import read_config
from kvstore.launchers.place import start_timeout
from kvstore.launchers.process_group import StoreExchange
from kvstore.terminal import inform

if TYPE_CHECKING:
    from accelerate import Accelerator


class RunCheckpoints:
    """Saves and restores one run of local steps within `accelerator.save_state` and `load_state`.

    The script calls `load_state` after the run has started, and only on machines that have found a checkpoint. So each
    process takes part in the job's one decision on where to resume from either there, or in `before_training`.

    Attributes:
        run: The run of local steps.
        named_step: The number in the name of the directory that the script has resumed from, or None. The script may
            count its steps from there, whichever checkpoint the job has chosen.
    """

    def __init__(self, accelerator: Accelerator, run: LocalRun) -> None:
        """Keep the arguments. `AcceleratorExtension` calls the methods from the accelerator's hooks."""
        self.run = run
        self.named_step: int | None = None
        self._accelerator = accelerator
        self._has_chosen_checkpoint = False
        """Whether this process has taken part in the job's decision on where to resume from."""

    def before_training(self) -> None:
        """Resume with the other machines if this one has not called `load_state`, because it found no checkpoint.

        It takes part in the job's decision on where to resume from. If the job chooses the first machine's checkpoint,
        this restores that state and clears the gradients. It acts only once.
        """
        if self._has_chosen_checkpoint:
            return

        self._has_chosen_checkpoint = True
        is_ahead = self._is_ahead_of_job(saved_step=0)
        if self.run.resumes_from_framework(None, is_ahead) and first_checkpoint_loads(self.run, flaw=None):
            self._restore_from_first_machine()

    def may_load(self, input_dir: str | Path | None) -> bool:
        """Return whether accelerate should load the checkpoint of a `load_state(input_dir)` call.

        The job decides the first such call. The result is False if the job continues from its own state, or if the
        first machine's checkpoint is unusable. It is also False if only this machine's copy is missing or
        incomplete; the state is then fetched from the first machine. Later calls always load.
        """
        run = self.run
        if self._has_chosen_checkpoint:
            return True
        self._has_chosen_checkpoint = True
        if run.loader is not None:
            passes_of(run.loader).may_skip = True

        # The main process writes the files, so only its disk is sure to have them.
        directory = directory_to_load(self._accelerator, input_dir)
        flaw = None
        saved_step: float = 0
        if directory is not None and self._accelerator.is_main_process:
            flaw = find_flaw(self._accelerator, directory)
            saved_step = 0 if input_dir is None else saved_steps(directory)

        # A script that passes a numbered directory may take its step count from that number.
        self.named_step = None if input_dir is None else number_in(Path(input_dir))
        script_counts = self.named_step is not None
        if flaw is not None:
            inform("%s", flaw)
            if script_counts and not saved_step:
                saved_step = math.inf  # The save was interrupted before it recorded its step.

        # The first replica decides whether the job uses this checkpoint or continues from its own state.
        is_ahead = self._is_ahead_of_job(saved_step)
        if not run.resumes_from_framework(str(input_dir or "the latest checkpoint"), is_ahead):
            return False
        if not first_checkpoint_loads(run, flaw, script_counts):
            return False

        # All machines run one command, but each has its own disk.
        is_missing_here = input_dir is not None and directory is None
        has_own_disk = run.local.replica > 0 and not run.local.group_spans_replicas
        if has_own_disk and run.handle.replica_group.leader_value(is_missing_here or flaw is not None):
            self._restore_from_first_machine()
            return False
        return True

    def restore(self, directory: Path) -> None:
        """Restore the run from `directory`, after accelerate has loaded its own files."""
        self.run.restore(directory, self._loaded_steps(), strict=False)

    def save(self, directory: Path) -> None:
        """Add the run's files to `directory`.

        The processes of a replica have to save together, but many scripts call `save_state` in the main process only.
        So with replicas of several processes, this first waits for all ranks to call it, or raises.
        """
        local = self.run.local
        if local.replica_size > 1:
            config = read_config(os.environ, ())
            is_main = self._accelerator.is_main_process
            timeout = max(start_timeout(config), 0 if is_main else config.peer_timeout or 0)  # Rank 0 may evaluate.
            ranks = range(self._accelerator.num_processes)
            StoreExchange("accelerator.save_state", None, timeout).values(ranks, timeout)

        self.run.save(directory)

        # Only the wait above shows that all ranks are here.
        if local.replica_size > 1 and local.group_spans_replicas:
            local.kvstore.barrier()  # Unlike the script's next collective, it survives a slow download.

    def _is_ahead_of_job(self, saved_step: float) -> bool:
        """Return whether a resumed job with shared data is at an earlier step than the first replica's `saved_step`.

        Every process calls it. It is always False on a worker that has joined the running job.
        """
        run = self.run
        if run.origin is not Origin.CHECKPOINT or run.loader is None:
            return False
        return bool(run.handle.first_replica_value(saved_step > run.local.steps, "the checkpoint's step"))

    def _restore_from_first_machine(self) -> None:
        """Restore the first machine's checkpoint without files of this machine's own, and clear the gradients."""
        self.run.restore(None, steps=0, strict=False)
        for optimizer in internals.prepared(self._accelerator).optimizers:
            optimizer.zero_grad()  # The gradients belong to the initial weights.

    def _loaded_steps(self) -> int:
        """Return the step count of the checkpoint that was just loaded, or 0 without shared data.

        accelerate saves no step count, so it is the largest `step` in the optimizers' state, or else the largest
        position of a scheduler. The result is also 0 if that count is at or beyond this run's end: the checkpoint is
        then a finished training from which this one starts.
        """
        run = self.run
        if run.loader is None:
            return 0

        states = (
            state
            for optimizer in internals.prepared(self._accelerator).optimizers
            for state in optimizer.state.values()
        )
        counts = [int(state["step"]) for state in states if "step" in state] or run.handle.schedules.positions()
        steps = max(counts, default=0)
        return steps if run.loader.ends_after(steps) else 0


def directory_to_load(accelerator: Accelerator, input_dir: str | Path | None) -> Path | None:
    """Return the directory that `load_state(input_dir)` would load, or None if this machine has none.

    Without `input_dir`, that is the automatically named checkpoint with the highest number.
    """
    if input_dir is not None:
        directory = Path(input_dir).expanduser()
        return directory if directory.is_dir() else None

    if not accelerator.project_configuration.automatic_checkpoint_naming:
        return None
    checkpoints = Path(accelerator.project_dir, "checkpoints").glob("*")
    return max(checkpoints, key=lambda path: number_in(path) or 0, default=None)


def number_in(directory: Path) -> int | None:
    """Return the first number in a directory's name, such as a step or an epoch, or None if it has no digit."""
    match = re.search("[0-9]+", directory.name)
    return None if match is None else int(match.group())


def find_flaw(accelerator: Accelerator, directory: Path) -> str | None:
    """Return a message that names a missing or truncated file which `load_state` needs, or None if there is none.

    It checks the files of the prepared models, optimizers and schedulers, of custom objects and of the scaler. The
    models' files are skipped under FSDP2, or if the script has load hooks of its own.
    """
    prepared = internals.prepared(accelerator)
    needed = []
    if internals.uses_fsdp2(accelerator):
        # The optimizer is saved after the model, as one file or as shards whose index is written last.
        needed.append("optimizer_0/.metadata" if (directory / "optimizer_0").is_dir() else "optimizer.bin")
    else:
        # The script's hooks may load the models from other files.
        if not internals.has_load_hooks_of_script(accelerator):
            for name in _numbered("model", ".safetensors", len(prepared.models)):
                # Without safetensors, accelerate writes "pytorch_model.bin" instead.
                pickle_name = "pytorch_" + name.replace(".safetensors", ".bin")
                is_pickled = (directory / pickle_name).exists() and not (directory / name).exists()
                needed.append(pickle_name if is_pickled else name)
        needed += _numbered("optimizer", ".bin", len(prepared.optimizers))

    needed += _numbered("scheduler", ".bin", len(prepared.schedulers))
    needed += [f"custom_checkpoint_{number}.pkl" for number in range(len(internals.custom_objects(accelerator)))]
    if accelerator.scaler is not None:
        needed.append("scaler.pt")

    for name in needed:
        if not (directory / name).exists() or is_truncated(directory / name):
            return f"{directory} is incomplete ({name} is missing or truncated)"
    return None


def _numbered(stem: str, suffix: str, count: int) -> list[str]:
    """Return accelerate's file names for `count` objects of one kind, such as "optimizer.bin", "optimizer_1.bin"."""
    return [f"{stem}_{number}{suffix}" if number else stem + suffix for number in range(count)]
