"""Lets workers inform each other through the servers, without a collective.

A collective would make a step wait for other machines, and replacement workers take part in none. So each worker has a
small key that only it writes. A worker that has completed a round sees all that the others posted before that round.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import msgspec
import numpy as np

from kvstore.shared_types import BROADCAST
from kvstore.store import KVStore

POLL_SECONDS = 0.1


class Notice(msgspec.Struct, frozen=True):
    """A worker's latest news. All fields are integers, and 0 at first."""

    is_replacement: int = 0
    checkpoint_round: int = 0
    checkpoint_step: int = 0
    """One more than the step count at its last `save_checkpoint`."""
    frozen_edit: int = 0
    """Identifies its last edit of frozen parameters, by their names and the time."""
    final_round: int = 0
    """The round after which it published a final state."""
    final_count: int = 0
    """The number of its `finish` calls after that round."""
    final_size: int = 0
    final_checksum: int = 0


class NoticeBoard:
    """Every worker creates it at the same point, before its first push. In a job of one worker it does nothing."""

    def __init__(self, store: KVStore) -> None:
        self._store = store
        self._keys = [f"{BROADCAST}notice.{rank}" for rank in range(store.num_workers) if store.num_workers > 1]
        self._own = Notice()
        if self._keys:
            values = [_as_array(Notice()) for _ in self._keys]
            store.sync_initial_values(self._keys, values, in_place=True)
        if self._keys and store.replaces:
            self._own = self.read()[store.rank]
            self.post(is_replacement=1)

    def post(self, **fields: int) -> None:
        """Change fields of this worker's notice. It waits for a server, but for no worker."""
        self._own = msgspec.structs.replace(self._own, **fields)
        if self._keys:
            self._store.set_value(self._keys[self._store.rank], _as_array(self._own))

    def read(self) -> list[Notice]:
        """Return the notices by rank, also those of workers that are gone."""
        if not self._keys:
            return [self._own]
        return [Notice(*array.tolist()) for array in self._store.pull(self._keys)]

    def poll(self, timeout: float) -> Iterator[list[Notice]]:
        """Yield `read()` at least once, and then at intervals for `timeout` seconds."""
        deadline = time.monotonic() + timeout
        yield self.read()
        while time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            yield self.read()

    def original_workers(self, notices: list[Notice]) -> list[int]:
        """Return the live ranks that have been in the job from its start."""
        return [rank for rank in self._store.workers if not notices[rank].is_replacement]


def _as_array(notice: Notice) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    return np.array(msgspec.structs.astuple(notice), np.int64)
