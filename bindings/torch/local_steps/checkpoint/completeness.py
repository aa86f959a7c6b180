"""Finds out whether the other replicas have saved their part of a checkpoint, and warns if they have not.

`save_checkpoint` waits for no other replica. Instead, each worker sends the position of its last checkpoint with the
next round. If no round follows, the workers compare it in an all-gather at the end of training.

Equal positions confirm all checkpoints since the last comparison. So a worker that has failed to save one sends a
position that marks the failure, whatever it saves afterwards, until a comparison has shown it to all workers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from kvstore.errors import KVStoreError, PeerLeftError
from kvstore.group.group import Group
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.runtime.thread import AtExit
from kvstore.store import KVStore

log = logging.getLogger("kvstore")

EXIT_TIMEOUT_SECONDS = 10.0
"""The seconds for which an exiting process waits for the others, if no round has followed its last checkpoint."""


class _Position(NamedTuple):
    """The round and step of a worker's last checkpoint, or the count of its failed saves.

    A position without `has_saved` sorts before all others.
    """

    has_saved: int = 0
    round: int = 0
    step: int = 0
    failures: int = 0


_COLUMNS = Fact.HAS_SAVED, Fact.CHECKPOINT_ROUND, Fact.CHECKPOINT_STEP, Fact.FAILED_SAVES
"""The columns of the round's facts that carry a `_Position`, in the order of its fields."""


class _UncheckedSave(NamedTuple):
    """A checkpoint that this worker has saved, and whose completeness is not known yet."""

    directory: Path
    workers: set[int]
    """The ranks that were in the job at the save, or at the round before it. A slot that was vacant has no part."""
    when_known: list[Callable[[bool], None]]
    """Callbacks that get whether all workers have saved the checkpoint."""


class CheckpointCheck:
    """Compares this worker's saved checkpoints with the other workers', to learn whether each is complete.

    It warns about missing parts, and reports each outcome to the callbacks that were given with the checkpoint.
    """

    def __init__(self, store: KVStore, facts: RoundFacts) -> None:
        """Start with no checkpoint to check, and with the store's current workers as present.

        `facts` carries the positions with the rounds. The check at exit is registered only by `note_checkpoint`.
        """
        self._store = store
        self._facts = facts
        self._latest = _Position()
        self._present = set(store.workers)
        """The workers that counted in the last round."""
        self._failures = 0
        self._failure: _Position | None = None
        """The position that is sent instead of `_latest` after a failed save."""
        self._unchecked: dict[_Position, _UncheckedSave] = {}
        """The checkpoints whose completeness is not known yet, in the order of saving."""
        self._at_exit: AtExit | None = None

    def note_checkpoint(self, directory: Path, steps: int, when_known: Callable[[bool], None]) -> None:
        """Record that this worker has saved a checkpoint, and announce its position with the next rounds.

        If no round follows, the checkpoint is checked when the process exits.

        Args:
            directory: The checkpoint's directory, for the warning.
            steps: A step count that is equal on all workers that save together.
            when_known: Called with whether all workers have saved, if that becomes known. A single worker calls it at
                once.
        """
        if self._store.num_slots == 1:
            when_known(True)
            return

        self._latest = _Position(has_saved=1, round=self._store.round, step=steps)
        self._announce()

        # Include the workers of the last round, since one of them may have been lost while it saved.
        workers = self._present.union(self._store.workers)

        # A second save at the same position keeps the first one's callbacks.
        earlier_callbacks = self._unchecked[self._latest].when_known if self._latest in self._unchecked else []
        self._unchecked[self._latest] = _UncheckedSave(directory, workers, [*earlier_callbacks, when_known])

        if self._at_exit is None:
            self._at_exit = AtExit(self._check_at_exit)

    def note_failure(self) -> None:
        """Record a failed save, and announce it in place of the last checkpoint until a comparison has shown it.

        It replaces this worker's position in the round's facts, and is sent with the next round. Nothing is logged or
        raised.
        """
        self._failures += 1
        self._failure = _Position(failures=self._failures)
        self._announce()

    def after_round(self) -> None:
        """Note the workers of the completed round, and check the open checkpoints against the positions they sent."""
        self._present = set(self._facts.received(Fact.PRESENT))
        if self._unchecked or self._failure:
            columns = list(map(self._facts.received, _COLUMNS))
            self._check({rank: _Position(*(column[rank] for column in columns)) for rank in self._present})

    def check_now(self, group: Group) -> None:
        """Compare the workers' last checkpoints in an all-gather over `group`, because no round has followed them.

        All workers must call this, whether or not they have saved.
        """
        positions = group.all_gather(self._announced, "the last checkpoint", _Position)
        positions[self._store.rank] = self._announced  # A worker that comes late gets only the others' values.
        self._check(positions)

    @property
    def _announced(self) -> _Position:
        """The position that this worker reports: an unconfirmed failure if it has one, and else its last checkpoint."""
        return self._failure or self._latest

    def _announce(self) -> None:
        """Write the reported position into this worker's row of the round's facts."""
        for fact, value in zip(_COLUMNS, self._announced, strict=True):
            self._facts.set(fact, value)

    def _check_at_exit(self, failed: bool) -> None:
        """Check the last checkpoint at exit, within `EXIT_TIMEOUT_SECONDS`, unless the process has `failed`.

        Only workers with an unchecked checkpoint get here. The others close their stores, which ends the wait and
        counts as not having saved. A worker that misses the deadline may have saved and still be busy. It makes the
        check when it exits.
        """
        if failed:
            return

        try:
            self.check_now(self._store.group_at_round(deadline=EXIT_TIMEOUT_SECONDS))
        except PeerLeftError as error:
            if error.rank is not None:
                self._check({self._store.rank: self._latest, error.rank: _Position()})
        except KVStoreError as error:  # The store is closed, or the job has failed.
            log.debug("the last checkpoint was not checked: %s", error)

    def _check(self, positions: Mapping[int, _Position]) -> None:
        """Settle this worker's unchecked checkpoints by the workers' `positions`, and warn about missing parts.

        The callbacks of each settled checkpoint get whether it is complete. If any worker reports a failed save, all
        unchecked checkpoints are dropped without a callback. `positions` has each worker's last checkpoint as of one
        moment, which may precede this worker's latest save.
        """
        # Once all workers have seen this worker's failure, it reports its last checkpoint again.
        own_position = positions.get(self._store.rank)
        if self._failure is not None and own_position == self._failure:
            self._failure = None
            self._announce()

        # Settle the checkpoint that this worker has reported, and all earlier ones. A worker with an earlier position
        # has missed it.
        has_failed = any(position.failures for position in positions.values())
        if own_position is not None and own_position in self._unchecked:
            latest = self._unchecked[own_position]
            missing = [rank for rank in sorted(positions) if rank in latest.workers and positions[rank] < own_position]
            _warn_of_missing(latest.directory, missing)
            for saved in self._forget_up_to(own_position):
                # Without replica 0 a checkpoint cannot be loaded.
                is_complete = all(positions.get(rank) == own_position for rank in (0, *saved.workers))

                # An earlier checkpoint may still be complete if this one is not, so only the latest is reported as
                # incomplete.
                is_known = is_complete or (saved is latest and bool(missing))
                for when_known in saved.when_known if is_known and not has_failed else ():
                    when_known(is_complete)

        # After a failure, no worker confirms any checkpoint so far, so all of them keep the same earlier one.
        if has_failed:
            self._forget_up_to(None)

    def _forget_up_to(self, last: _Position | None) -> list[_UncheckedSave]:
        """Remove and return the unchecked checkpoints up to and including `last`, or all of them if it is None.

        The check at exit is cancelled if none remains.
        """
        forgotten = []
        for position in list(self._unchecked):
            forgotten.append(self._unchecked.pop(position))
            if position == last:
                break

        if self._at_exit is not None and not self._unchecked:
            self._at_exit.cancel()
            self._at_exit = None
        return forgotten


def _warn_of_missing(directory: Path, missing: list[int]) -> None:
    """Warn that the `missing` replicas have not saved their part in `directory`, if there are any."""
    if missing:
        log.warning(
            "the checkpoint in %s is incomplete: replica %s did not save its part. Call save_checkpoint in every "
            "process, at the same step. load_checkpoint takes the directory's previous checkpoint. If there is "
            "none, it needs strict=False and the part of replica 0",
            directory,
            ", ".join(map(str, missing)),
        )
