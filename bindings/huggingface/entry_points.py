"""Extends `Trainer.train` and `hyperparameter_search`, which decide things for the whole job before their first event.

The classes are patched, since subclasses give `train` other signatures. Trainers without gradkv's callbacks are left
alone.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvstore.bindings.frameworks.data_default import shares_by_default
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface import internals, search
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.publishing import own_worker
from kvstore.bindings.huggingface.resume import checkpoint_to_resume
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.communication.store import open_store
from kvstore.bindings.torch.ddp.job.job import JobChannel, job_to_average_over
from kvstore.config import ENVIRONMENT
from kvstore.local_steps.resume.run_order import has_trained
from kvstore.store import KVStore
from kvstore.wording import is_configured_by_launcher

if TYPE_CHECKING:
    from transformers import Trainer
    from transformers.trainer_utils import BestRun


@functools.cache
def install() -> None:
    """Patch `Trainer.train` and the hyperparameter searches of transformers, once in each process."""
    internals.before_any_training(_choose_checkpoint)
    internals.around_any_search(_search)


def shares_data_by_default(loop: internals.TrainingLoop, training: LocalTraining) -> bool:
    """Return whether the job divides the data of a Trainer with `share_data=None`. All of its processes call it.

    It does not if the Trainer spans the job, and so shards the data itself. Otherwise this joins the job to decide.
    """
    trainer = loop.trainer
    # A lone process that gradkv has not launched may be a task of Slurm, unless the script has passed its own store.
    is_launched = worker_name() is not None or isinstance(training.settings.kvstore, str)
    if not (is_launched and _is_one_worker(trainer)):
        return False

    store = _join(trainer, training)
    checkpoint = loop.arguments.get("resume_from_checkpoint")
    shares = store is not None and shares_by_default(store, Path(checkpoint) if checkpoint else None)
    return internals.holds_in_any_process(trainer, shares)


def _choose_checkpoint(trainer: Trainer, requested: internals.Checkpoint) -> internals.Checkpoint:
    """Return the checkpoint that `train` resumes from, given the `requested` `resume_from_checkpoint`.

    With local steps, `checkpoint_to_resume` chooses if a checkpoint is requested, and either the Trainer's processes
    are one worker or the launcher has turned local steps on. In the first case, this may join the job. In all other
    cases the request stays.

    Without local steps the request is returned unchanged. All of the Trainer's processes call it.
    """
    training = _local_training(trainer)
    if training is None:
        return requested

    def job_has_state() -> bool:
        """Join the job, and return whether this worker will get the job's state, as a replacement or in a resume.

        It is False once the store has trained. Only process zero joins, and a collective gives all processes its
        answer.
        """
        store = _join(trainer, training)
        has_state = store is not None and not has_trained(store) and store.checkpoints.start.continues_training
        return internals.holds_in_any_process(trainer, has_state)

    if _is_one_worker(trainer):
        return requested and checkpoint_to_resume(trainer, requested, job_has_state)
    # A process group that spans the machines needs one choice, which is left to the script if the user has one.
    if requested and os.environ.get(ENVIRONMENT["local_steps"]):
        return checkpoint_to_resume(trainer, requested, job_has_state=lambda: False)
    return requested


def _search(run: Callable[..., BestRun], backend: str, trainer: Trainer, options: dict[str, Any]) -> BestRun:
    """Run a hyperparameter search as `run(**options)`. Workers that train together must run the same trials.

    Under Optuna they search together, and the result is the first worker's best run. Under other backends, their trials
    are checked. Raises ConfigError if the workers cannot search together, as under Ray Tune.
    """
    has_callback = bool(internals.callbacks_of(trainer, CommunicationCallback))
    if backend == "ray" and (has_callback or is_configured_by_launcher()):
        search.refuse_ray_tune()
    if backend == "ray" or not has_callback:
        return run(**options)

    # In one process group of all machines, only process zero has a study, as without gradkv, and needs no store.
    store = everyone = None
    if (training := _local_training(trainer)) is not None:
        store = _join(trainer, training) if _is_one_worker(trainer) else None
    elif (job := job_to_average_over()) is not None:
        job.join()
        store = job.store
        everyone = JobChannel(job, job.new_leader_channel())
    elif backend == "optuna":
        return run(**options)

    if backend != "optuna":
        return search.run_sweep(functools.partial(run, **options), trainer, store)
    with Patches() as patches:
        shared_search = search.OptunaSearch(patches, trainer, store, everyone, options)
        return shared_search.first_workers_best(run(**options))


def _local_training(trainer: Trainer) -> LocalTraining | None:
    """Return the `LocalTraining` of the Trainer's `LocalStepsCallback`, unless it has none or will train alone."""
    cycles = (callback._cycle for callback in internals.callbacks_of(trainer, CommunicationCallback))
    return next((each for each in cycles if isinstance(each, LocalTraining) and each.has_store), None)


def _is_one_worker(trainer: Trainer) -> bool:
    """Return whether the Trainer's processes together are one worker of the job. All of them call it.

    A single process always is. Otherwise they gather their worker ranks, which must all come from a launcher and be
    equal.
    """
    if trainer.args.world_size == 1:
        return True

    # A process that no launcher has started reports -1.
    workers = internals.gather_numbers(trainer, own_worker() if worker_name() else -1)
    return min(workers) == max(workers) >= 0


def _join(trainer: Trainer, training: LocalTraining) -> KVStore | None:
    """Join the job ahead of the training run, and return the store. Other processes than process zero get None.

    The run then uses the same store.
    """
    return open_store(training.settings.kvstore) if trainer.args.process_index == 0 else None
