"""`RoundFacts`: a piggyback in which each worker reports its saves, edits and requests to the others."""

from __future__ import annotations

import math
from enum import IntEnum

from kvstore.local_steps.time_split import TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.contribution import Exempt
from kvstore.values.dtypes import NDArray


class Fact(IntEnum):
    """The columns of the table of `RoundFacts`. Each is 0 until the worker sets it."""

    PRESENT = 0
    """1 in every row that is sent. The row of a vacant slot, or of a lost or late worker, is all zeros."""
    STATE_REQUEST = 1
    """The id of the worker's request for the job's untrained state; see `Handover`."""
    HAS_SAVED = 2
    """This column and the next three describe the worker's last `save_checkpoint`; see `CheckpointCheck`."""
    CHECKPOINT_ROUND = 3
    CHECKPOINT_STEP = 4
    FAILED_SAVES = 5
    FROZEN_EDIT = 6
    """A checksum of the names of the frozen parameters that the worker has edited."""
    ABSTAINS = 7
    """1 if the worker cannot tell whether it has edited any. Its empty `FROZEN_EDIT` would look like a mismatch."""
    STOP = 8
    """1 if the worker's loop has ended, and it waits for the others to finish; see `Departure`."""
    HAS_IDLE_TIME = 9
    IDLE_MICROSECONDS = 10
    """The worker's `TimeSplit.last_idle` in microseconds, if `HAS_IDLE_TIME` is 1."""


class RoundFacts(Piggyback):
    """A piggyback with one row of `Fact` values for each worker. No step waits for it, and it costs no round trip."""

    def __init__(self, store: KVStore) -> None:
        """Create a table with a row for each of the store's workers, and mark this worker's row as `PRESENT`."""
        super().__init__("facts", (store.num_slots, len(Fact)))
        self._rank = store.rank
        self.set(Fact.PRESENT, 1)

    def before_round(self) -> NDArray:
        """Return the table to push, marked `Exempt` so that the servers count it even if this worker is faulty.

        A faulty worker's row may hold a request for help.
        """
        return self.own.view(Exempt)

    def set(self, fact: Fact, value: int) -> None:
        """Send this value of `fact` with every round from now on."""
        self.own[self._rank, fact] = value

    def clear(self, fact: Fact) -> None:
        """Set this worker's `fact` to 0 for later rounds, and zero that fact in all rows that were received."""
        self.set(fact, 0)
        self.result[:, fact] = 0

    def compare_idle_times(self, time: TimeSplit) -> None:
        """Put this worker's last idle time into its row, and set `time.least_idle` from the last round's rows.

        That is the shortest idle time that any worker reported, or 0 until two workers have reported one. A worker that
        is alone has no straggler, so its `least_idle` is infinite. Call this before each round.
        """
        if time.last_idle is not None:
            self.set(Fact.HAS_IDLE_TIME, 1)
            self.set(Fact.IDLE_MICROSECONDS, round(1e6 * time.last_idle))

        idle_seconds = [int(row[Fact.IDLE_MICROSECONDS]) / 1e6 for row in self.result if row[Fact.HAS_IDLE_TIME]]
        if len(self.result) == 1 or len(self.received(Fact.PRESENT)) == 1:
            time.least_idle = math.inf
        else:
            # Until two workers have measured it, all idle time counts as waiting for stragglers. That wait is longest
            # in the first rounds, which are not balanced yet.
            time.least_idle = min(idle_seconds) if len(idle_seconds) > 1 else 0.0

    def received(self, fact: Fact) -> dict[int, int]:
        """Return the value of `fact` for each worker that took part in the last completed round, by rank."""
        return {rank: int(row[fact]) for rank, row in enumerate(self.result) if row[Fact.PRESENT]}
