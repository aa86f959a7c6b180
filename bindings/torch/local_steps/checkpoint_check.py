"""Warns if other replicas have not saved their part of a checkpoint.

`save_checkpoint` waits for no other replica. Instead, each worker sends the position of its last checkpoint with the
next round. If no round follows, the workers compare it in an all-gather at the end of training.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from kvstore.bindings.torch.local_steps.round_facts import Fact, RoundFacts
from kvstore.errors import KVStoreError, PeerLeftError
from kvstore.group.group import Group
from kvstore.runtime.thread import AtExit
from kvstore.store import KVStore

log = logging.getLogger("kvstore")

EXIT_DEADLINE = 10.0
"""Seconds for which a process that exits waits for the others, if no round has followed its last checkpoint."""


class _Position(NamedTuple):
    """The point of the training at which a checkpoint was saved; see `Fact`. Zeros stand for no checkpoint."""

    round: int = 0
    step: int = 0


class _Saved(NamedTuple):
    directory: Path
    workers: tuple[int, ...]
    """The ranks that were in the job then. A slot that was vacant has no part."""


class CheckpointCheck:
    def __init__(self, store: KVStore, facts: RoundFacts) -> None:
        self._store = store
        self._facts = facts
        self._latest = _Position()
        self._unchecked: dict[_Position, _Saved] = {}
        """In the order of saving."""
        self._at_exit: AtExit | None = None

    def note_checkpoint(self, directory: Path, steps: int) -> None:
        """`steps` is equal on all workers that save together."""
        if self._store.num_workers == 1:
            return
        self._latest = _Position(self._store.round, steps + 1)
        self._facts.set(Fact.CHECKPOINT_ROUND, self._latest.round)
        self._facts.set(Fact.CHECKPOINT_STEP, self._latest.step)
        self._unchecked[self._latest] = _Saved(directory, self._store.workers)
        if self._at_exit is None:
            self._at_exit = AtExit(self._check_at_exit)

    def after_round(self) -> None:
        if not self._unchecked:
            return
        rounds = self._facts.received(Fact.CHECKPOINT_ROUND)
        steps = self._facts.received(Fact.CHECKPOINT_STEP)
        self._check({rank: _Position(rounds[rank], steps[rank]) for rank in rounds})

    def check_now(self, group: Group) -> None:
        """Check a checkpoint that no round has followed. All workers call it, whether or not they have saved."""
        positions = group.all_gather(self._latest, "the last checkpoint", _Position)
        positions[self._store.rank] = self._latest  # a worker that comes late gets only the others' values
        self._check(positions)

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
        if own is None or own not in self._unchecked:
            return
        saved = self._unchecked[own]
        self._forget_up_to(own)
        missing = [rank for rank in sorted(positions) if rank in saved.workers and positions[rank] < own]
        if missing:
            log.warning(
                "the checkpoint in %s is incomplete: replica %s did not save its part. Call save_checkpoint in every "
                "process, at the same step. Only load_checkpoint(..., strict=False) accepts this checkpoint, and only "
                "if it has the part of replica 0",
                saved.directory,
                ", ".join(map(str, missing)),
            )

    def _forget_up_to(self, last: _Position) -> None:
        for position in list(self._unchecked):
            del self._unchecked[position]
            if position == last:
                break
        if self._at_exit is not None and not self._unchecked:
            self._at_exit.cancel()
            self._at_exit = None
