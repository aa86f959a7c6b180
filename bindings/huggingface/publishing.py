"""What leaves a job whose workers each have a Trainer, and so each have a process zero: uploads and trackers' runs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from kvstore.bindings.huggingface import internals
from kvstore.config import ENVIRONMENT
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.process_group import rank_and_size
from kvstore.launchers.slurm import Slurm

_RUN_IDS = ("WANDB_RUN_ID", "WANDB_NAME")
"""Tools export them from their configuration, which is the same on all machines."""

_would_publish = False
"""Whether a Trainer of this process was configured with `push_to_hub`."""


def own_worker() -> int:
    """The launcher has assigned it, so it is known before the Trainer connects to the job. 0 without a launcher."""
    if worker := os.environ.get(ENVIRONMENT["worker_id"]):
        return int(worker)
    # Each task of srun is a worker with its own Trainer, unless the tasks form a process group.
    adapter = None if rank_and_size() else find_adapter(os.environ)
    return adapter.place.rank if isinstance(adapter, Slurm) else 0


def install() -> None:
    """Keep other workers than the first from the Hub even in the Trainer's constructor, so they need no token."""
    if own_worker():
        internals.keep_all_trainers_from_hub(_instead_of_repository)


def _instead_of_repository(trainer: Any) -> None:
    global _would_publish
    _would_publish = True
    trainer.args.push_to_hub = False  # scripts read it, and would report an upload


def prepare(trainer: Any) -> None:
    """Leave the uploads and the run's name to worker 0. A second call changes nothing more."""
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
    """Name this worker's part of a shared output directory. Uploads skip names that begin with an underscore."""
    return f"{'_' if _would_publish else ''}worker-{own_worker()}"


def configured_output_dir(args: Any) -> str:
    """Leave out `own_subdirectory`, which may go to another worker at each start."""
    return str(Path(args.output_dir)).removesuffix(f"/{own_subdirectory()}")
