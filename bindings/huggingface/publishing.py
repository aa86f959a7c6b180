"""Keeps Hub uploads and trackers' runs apart in a job where each worker has a Trainer, and so its own process zero."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.bindings.huggingface import internals
from kvstore.config import ENVIRONMENT
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.process_group import rank_and_size
from kvstore.launchers.slurm import Slurm

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

_RUN_IDS = ("WANDB_RUN_ID", "WANDB_NAME")
"""The variables that identify a W&B run. Tools export them from their configuration, the same on all machines."""

_would_publish = False
"""Whether a Trainer of this process was configured with `push_to_hub`."""


def own_worker() -> int:
    """Return this process's worker number as the launcher has assigned it, or 0 without a launcher.

    It comes from the environment variable of `worker_id`, or else from Slurm's rank if the tasks form no process group.

    It is known before the Trainer connects to the job.
    """
    if worker := os.environ.get(ENVIRONMENT["worker_id"]):
        return int(worker)
    # Each task of srun is a worker with its own Trainer, unless the tasks form a process group.
    adapter = None if rank_and_size() else find_adapter(os.environ)
    return adapter.place.rank if isinstance(adapter, Slurm) else 0


def install() -> None:
    """Keep all Trainers away from the Hub, on every worker but the first.

    It patches the `Trainer` class, so that no repository is created and `push_to_hub` only saves locally.

    This takes effect even in the Trainer's constructor, so those workers need no token.
    """
    if own_worker():
        internals.keep_all_trainers_from_hub(_instead_of_repository)


def _instead_of_repository(trainer: Trainer) -> None:
    """Replace the creation of a Hub repository: record that the Trainer would upload, and turn that off."""
    global _would_publish
    _would_publish = True
    trainer.args.push_to_hub = False  # Scripts read this, and would report an upload.


def prepare(trainer: Trainer) -> None:
    """On workers other than 0, turn off the Trainer's uploads, and append '-worker-N' to its run name and W&B IDs.

    A second call changes nothing more.
    """
    if not own_worker():
        return

    internals.keep_from_hub(trainer)
    # The trackers stay, because tools and scripts log to the run that they have opened.
    args = trainer.args
    suffix = f"-worker-{own_worker()}"
    args.run_name = (args.run_name or Path(args.output_dir).absolute().name).removesuffix(suffix) + suffix
    for name in _RUN_IDS:
        if os.environ.get(name):
            os.environ[name] = os.environ[name].removesuffix(suffix) + suffix


def own_subdirectory() -> str:
    """Return the name of this worker's subdirectory of a shared output directory: 'worker-N'.

    With `push_to_hub` the name begins with an underscore, so that uploads skip it.
    """
    return f"{'_' if _would_publish else ''}worker-{own_worker()}"


def configured_output_dir(args: TrainingArguments) -> str:
    """Return `args.output_dir` without `own_subdirectory`, which may belong to another worker at each start."""
    return str(Path(args.output_dir)).removesuffix(f"/{own_subdirectory()}")
