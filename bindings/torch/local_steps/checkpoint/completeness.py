"""Finds out whether the other replicas have saved their part of a checkpoint, and warns if they have not.

`save_checkpoint` waits for no other replica. Instead, each worker sends the position of its last checkpoint with the
next round. If no round follows, the workers compare it in an all-gather at the end of training.

Equal positions vouch for all checkpoints since the last comparison. So a worker that has failed to save one sends a
position that says so, whatever it saves afterwards, until a comparison has shown it to all.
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

EXIT_DEADLINE = 10.0
"""Seconds for which a process that exits waits for the others, if no round has followed its last checkpoint."""


class _Position(NamedTuple):
    """The point of the training at which a checkpoint was saved. One without `has_saved` sorts before all others."""

    has_saved: int = 0
    round: int = 0
    step: int = 0
    failures: int = 0


_COLUMNS = Fact.HAS_SAVED, Fact.CHECKPOINT_ROUND, Fact.CHECKPOINT_STEP, Fact.FAILED_SAVES


class _Saved(NamedTuple):
    directory: Path
    workers: set[int]
    """The ranks that were in the job then, or at the round before. A slot that was vacant has no part."""
    when_known: list[Callable[[bool], None]]


class CheckpointCheck:
    def __init__(self, store: KVStore, facts: RoundFacts) -> None:
        self._store = store
        self._facts = facts
        self._latest = _Position()
        self._present = set(store.workers)
        """The workers that counted in the last round."""
        self._failures = 0
        self._failure: _Position | None = None
        """What is sent instead of `_latest`."""
        self._unchecked: dict[_Position, _Saved] = {}
        """In the order of saving."""
        self._at_exit: AtExit | None = None

    def note_checkpoint(self, directory: Path, steps: int, when_known: Callable[[bool], None]) -> None:
        """`steps` is equal on all workers that save together. `when_known` may be told whether all of them have."""
        if self._store.num_workers == 1:
            when_known(True)
            return
        self._latest = _Position(has_saved=1, round=self._store.round, step=steps)
        self._announce()
        workers = self._present.union(self._store.workers)  # one may have been lost while it saved
        earlier = self._unchecked[self._latest].when_known if self._latest in self._unchecked else []
        self._unchecked[self._latest] = _Saved(directory, workers, [*earlier, when_known])
        if self._at_exit is None:
            self._at_exit = AtExit(self._check_at_exit)

    def note_failure(self) -> None:
        self._failures += 1
        self._failure = _Position(failures=self._failures)
        self._announce()

    def after_round(self) -> None:
        self._present = set(self._facts.received(Fact.PRESENT))
        if self._unchecked or self._failure:
            columns = list(map(self._facts.received, _COLUMNS))
            self._check({rank: _Position(*(column[rank] for column in columns)) for rank in self._present})

    def check_now(self, group: Group) -> None:
        """Check a checkpoint that no round has followed. All workers call it, whether or not they have saved."""
        positions = group.all_gather(self._announced, "the last checkpoint", _Position)
        positions[self._store.rank] = self._announced  # a worker that comes late gets only the others' values
        self._check(positions)

    @property
    def _announced(self) -> _Position:
        return self._failure or self._latest

    def _announce(self) -> None:
        for fact, value in zip(_COLUMNS, self._announced, strict=True):
            self._facts.set(fact, value)

    def _check_at_exit(self, failed: bool) -> None:
        """Only workers with an unchecked checkpoint get here. The others close their stores, which ends the wait.

        A worker that misses the deadline may have saved and still be busy. It makes the check when it exits.
        """
        if failed:
            return
        try:
            self.check_now(self._store.group_at_round(deadline=EXIT_DEADLINE))
        except PeerLeftError as error:
            if error.rank is not None:
                self._check({self._store.rank: self._latest, error.rank: _Position()})
        except KVStoreError as error:  # the store is closed, or the job has failed
            log.debug("the last checkpoint was not checked: %s", error)

    def _check(self, positions: Mapping[int, _Position]) -> None:
        """`positions` has each worker's last checkpoint as of one moment, which may precede this worker's latest."""
        own = positions.get(self._store.rank)
        if self._failure is not None and own == self._failure:
            self._failure = None
            self._announce()
        has_failed = any(position.failures for position in positions.values())
        if own is not None and own in self._unchecked:
            latest = self._unchecked[own]
            missing = [rank for rank in sorted(positions) if rank in latest.workers and positions[rank] < own]
            _warn_of_missing(latest.directory, missing)
            for saved in self._forget_up_to(own):
                # Without replica 0 a checkpoint cannot be loaded.
                is_complete = all(positions.get(rank) == own for rank in (0, *saved.workers))
                is_known = is_complete or (saved is latest and bool(missing))
                for when_known in saved.when_known if is_known and not has_failed else ():
                    when_known(is_complete)
        if has_failed:  # no worker vouches for any checkpoint so far, so all keep the same earlier one
            self._forget_up_to(None)

    def _forget_up_to(self, last: _Position | None) -> list[_Saved]:
        """Return the checkpoints up to this one, or with None all of them."""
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
    if missing:
        log.warning(
            "the checkpoint in %s is incomplete: replica %s did not save its part. Call save_checkpoint in every "
            "process, at the same step. load_checkpoint takes the directory's previous checkpoint. If there is "
            "none, it needs strict=False and the part of replica 0",
            directory,
            ", ".join(map(str, missing)),
        )
