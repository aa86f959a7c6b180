"""Determines which of a script's training runs a `LocalSteps` belongs to, as in cross-validation or a sweep.

A process that resumes or joins a job starts its script from the top, while the checkpoint or the job may be at a later
run. So the runs of a store are numbered, and checkpoints record the number. A process continues a later run only if
that run's name shows that the script has skipped the earlier ones.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Literal
from weakref import WeakKeyDictionary

import msgspec

from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import CheckpointError, ConfigError, MismatchError
from kvstore.group.command import GENERATED
from kvstore.group.mismatch import RESUME_ADVICE, accepts_mismatch
from kvstore.local_steps.resume.step_count import record_round
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from kvstore.values.participation import UNMERGED

_TOPIC = SETTINGS_TOPIC + "the training run"
"""The topic under which the run is announced. The scheduler repeats a settings topic's last value to a joiner."""
_FOR_JOINERS = (
    "Launch each run as a job of its own, or start all machines together, as with `gradkv launch -n 2 "
    "--remote-workers 1`"
)
"""The advice that ends the errors about a joiner in a script with several training runs."""


class RunRecord(msgspec.Struct, frozen=True):
    """The identity of a training run: its number in the script, its name, and the names of the earlier runs.

    Checkpoints store it as JSON. A checkpoint without it belongs to a first run.
    """

    format: Literal[1] = 1
    number: int = 1
    name: str = ""
    earlier_names: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Return the run's number, and its name if it has one, as in "run 2, 'fold-1'"."""
        return f"run {self.number}, {self.name!r}" if self.name else f"run {self.number}"

    @property
    def has_unique_name(self) -> bool:
        """Whether the run has a name that no earlier run had."""
        return bool(self.name) and self.name not in self.earlier_names

    def followed_by(self, name: str) -> RunRecord:
        """Return the record of the next run, which has this `name`.

        Its number is one higher, and this run's name is added to its `earlier_names`.
        """
        earlier_names = tuple(sorted({*self.earlier_names, self.name}))
        return RunRecord(1, self.number + 1, name, earlier_names)

    def is_continued_by(self, name: str) -> bool:
        """Return whether a new process whose first run is called `name` may continue this run.

        A later run needs the same, unique name. A first run accepts any, since paths differ between machines.
        """
        return self.number == 1 or (self.has_unique_name and name == self.name)


@dataclass
class CurrentRun:
    """The training run that a store is currently used for.

    Attributes:
        has_trained: Whether the run has taken a step or has finished. Until then, a new `LocalSteps` belongs to the
            same run.
        needs_finish: Whether its last step has left the workers with different weights. It is False after an aborted
            round, as in a run that has diverged, since `finish` would fail too.
    """

    record: RunRecord
    has_trained: bool = False
    needs_finish: bool = False

    def note_training(self, needs_finish: bool) -> None:
        """Record that the run has trained, and whether the workers' weights now have to be merged."""
        self.has_trained = True
        self.needs_finish = needs_finish


_CURRENT: WeakKeyDictionary[KVStore, CurrentRun] = WeakKeyDictionary()


def begin_run(kv: KVStore, name: str | None) -> CurrentRun:
    """Return the training run that a new `LocalSteps` called `name` belongs to, and record it for checkpoints.

    That is the store's current run if no worker has trained in it, and otherwise the next run. The first `LocalSteps`
    of a joiner or a resumed worker continues the run of the job or the checkpoint. All workers must call this before
    anything is read from a checkpoint.

    Raises:
        MismatchError: The checkpoint belongs to another run.
        ConfigError: A joiner cannot take part in this run, or the previous run lacks `finish` on any worker.
    """
    name = (name or "").encode(errors="backslashreplace").decode()  # JSON cannot hold an undecodable path.

    # A joiner takes no part in the collectives that begin a run.
    if kv.replaces and has_trained(kv):
        raise ConfigError(
            f"worker {kv.rank} has joined the running job, so it cannot begin a second training run. The workers "
            f"that began the job continue without it. {_FOR_JOINERS}"
        )

    # For the store's first `LocalSteps`, the run is that of the job or the checkpoint, or else run 1.
    current = _CURRENT.get(kv)
    if current is not None:
        # Workers that run out of memory and start over may have taken different numbers of steps.
        is_unmerged = current.needs_finish and kv.participation.lacks_finish and len(kv.workers) > 1
        states = kv.group.all_gather((current.has_trained, is_unmerged), "the last run's state", tuple[bool, bool])
        if any(unmerged for _, unmerged in states.values()):
            raise ConfigError(f"a new LocalSteps cannot begin, because the previous one has ended {UNMERGED}")
        if not any(trained for trained, _ in states.values()):
            return current
        record = _announce(kv, current.record.followed_by(name))
        _forget_earlier_run(kv)
    elif kv.replaces:
        record = _joined_run(kv, name)
    elif kv.checkpoints.resuming:
        record = _resumed_run(kv, name)
    else:
        record = RunRecord(name=name)

    kv.checkpoints.library_state.training_run = msgspec.json.encode(record).decode()
    _CURRENT[kv] = CurrentRun(record)
    return _CURRENT[kv]


def has_trained(kv: KVStore) -> bool:
    """Return whether the store's current run has taken a step or has finished.

    This reads only this process's record, and is False for a store without a run.
    """
    return kv in _CURRENT and _CURRENT[kv].has_trained


def check_job_is_at(kv: KVStore, run: CurrentRun) -> None:
    """Raise ConfigError if the job has begun its next run while this joiner was catching up.

    It asks the scheduler for the job's run, and raises if that has a higher number than `run`.
    """
    job_run = _run_of_job(kv)
    if job_run.number > run.record.number:
        raise _joined_too_late(kv, job_run)


def _resumed_run(kv: KVStore, name: str) -> RunRecord:
    """Return the record of the run that a resumed job continues. All workers must call this.

    This raises `MismatchError` unless at least one worker has the run's name or accepts mismatches. A first run is also
    continued under any name if `--resume` names the checkpoint.
    """
    saved = _saved_run(kv)
    if saved.number == 1 and not saved.name:
        return RunRecord(name=name)

    # Paths may differ between machines, so one worker with the saved name is enough.
    if saved.number == 1:
        is_continued = kv.checkpoints.is_named or _may_be_same_name(name, saved.name)
    else:
        is_continued = saved.is_continued_by(name)
    votes = kv.group.all_gather(is_continued or accepts_mismatch(), "the checkpoint's training run", bool)

    if saved.number == 1:
        if not any(votes.values()):
            raise MismatchError(
                f"this run is called {name!r}, but the checkpoint belongs to the run {saved.name!r}. The name is the "
                f"setting run_name, or else the framework's output directory{RESUME_ADVICE}"
            )
        return RunRecord(name=name)

    if not any(votes.values()):
        hint = "" if saved.has_unique_name else f", and set {ALLOW_MISMATCH}=1, since that run has no unique name"
        raise MismatchError(
            f"the checkpoint belongs to a later training run of the script ({saved}), but the script has begun with "
            f"{RunRecord(name=name)}. To continue the checkpoint's run, have the script skip the earlier ones{hint}. "
            "To repeat all runs, choose an empty --checkpoint-dir"
        )
    return _announce(kv, saved)


def _may_be_same_name(name: str, saved: str) -> bool:
    """Return whether the command that has called a run `saved` may call it `name` when it is launched again.

    The working directory, which is Lightning's default, is no name. Names with a `GENERATED` part are compared without
    it and without any numbers, since tools also count their launches.
    """
    if not name or os.path.realpath(name) in (os.path.realpath(saved), os.path.realpath(".")):
        return True

    # A time that both names have, such as that of a sweep, was not generated by this launch.
    if GENERATED.findall(name) == GENERATED.findall(saved):
        return False
    return len({re.sub("[0-9]", "", GENERATED.sub("", text)) for text in (name, saved)}) == 1


def _joined_run(kv: KVStore, name: str) -> RunRecord:
    """Return the record of the job's run, or raise `ConfigError` if a joiner with this `name` cannot join it.

    It asks the scheduler. The joiner may join if `is_continued_by` accepts its name, or if mismatches are allowed.
    """
    job_run = _run_of_job(kv)
    if not (job_run.is_continued_by(name) or accepts_mismatch()):
        raise _joined_too_late(kv, job_run)
    return job_run


def _joined_too_late(kv: KVStore, job: RunRecord) -> ConfigError:
    """Return the error that the job is at a later training run than this joiner."""
    return ConfigError(
        f"the job is at a later training run of the script ({job}) than worker {kv.rank}, which has started the script "
        f"from its beginning. {_FOR_JOINERS}"
    )


def _announce(kv: KVStore, own: RunRecord) -> RunRecord:
    """Agree on the first worker's record, leave it with the scheduler for joiners, and return it.

    All workers must call this. A first run is not announced, which saves these round trips.
    """
    records = kv.group.all_gather(own, "the next training run", RunRecord)
    record: RunRecord = records[records.root]

    # This second collective only leaves the agreed record with the scheduler.
    kv.group.all_gather(record, _TOPIC, RunRecord)
    return record


def _run_of_job(kv: KVStore) -> RunRecord:
    """Return the record of the run that the job is at, by asking the scheduler. Only a joiner calls this.

    A scheduler that was replaced has no record. The record of the servers' last checkpoint is then used.
    """
    records = kv.group.all_gather(None, _TOPIC, RunRecord)
    record: RunRecord = records[records.root] if records else _saved_run(kv)
    return record


def _saved_run(kv: KVStore) -> RunRecord:
    """Return the run recorded in the store's checkpoint state, or a first run if there is none.

    An unreadable record raises `CheckpointError`.
    """
    try:
        return msgspec.json.decode(kv.checkpoints.library_state.training_run or "{}", type=RunRecord)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's training run cannot be read ({error}): upgrade gradkv") from error


def _forget_earlier_run(kv: KVStore) -> None:
    """Clear the previous run's checkpoint state, with its data ledger, schedulers and first loss, and record step 0."""
    kv.checkpoints.forget_earlier_run()
    state = kv.checkpoints.library_state
    del state.ledger, state.schedulers, state.first_loss
    record_round(kv, 0)
