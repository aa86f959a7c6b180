"""A worker's view of how often the store's optimizer has updated each key. A schedule follows the largest count.

A server cannot tell that count: it holds only some keys, and their rounds complete in any order. So workers send it
with the pushes of keys that are behind. A key's count grows with its round, so a worker asks the servers only for the
difference between the two, and asks again when that may have changed. Without a schedule, it never asks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from kvstore.distributed.calls import Calls
from kvstore.distributed.exchange import Rounds
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Request
from kvstore.network.messages import ReadState
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.dtypes import is_float


class UpdateCounts:
    """`largest` is the largest count, with the updates that this worker has pushed. Callers hold the store's lock."""

    def __init__(self, calls: Calls, rounds: Rounds, keys: Mapping[Key, DistKey], workers: int, timeout: float) -> None:
        self.largest = 0
        self._calls = calls
        self._rounds = rounds
        self._keys = keys
        self._workers = workers
        self._timeout = timeout
        self._offsets: dict[Key, int] = {}
        """The count less the round, for the keys that the store's optimizer updates."""
        self._outdated: set[Key] = set()
        self._read_at: dict[Key, int] = {}
        """Each key's round when its offset was read."""
        self._largest_read = 0
        self._aborts = 0
        self._is_provisional = False
        """In a resumed job, rank 0 may restore the counts after this rank has read them, but before a round ends."""

    def forget(self, names: Iterable[Key]) -> None:
        """Note that these keys are new, or that their optimizer state was replaced."""
        self._outdated.update(names)
        self._is_provisional = True

    def refresh(self) -> None:
        """Read the counts that may have changed otherwise than by this worker's pushes."""
        if self._aborts != (aborts := self._rounds.aborts):  # an aborted round is no update
            self._outdated.update(self._keys)
            self._aborts = aborts
        if not self._outdated:
            return
        keys = [key for name, key in self._keys.items() if name in self._outdated]
        answers = self._calls.run_in_waves(f"the update count of {listed(keys)}", map(self._request, keys))
        for key, (state, _) in zip(keys, answers, strict=True):
            self._read_at[key.key] = key.round
            if key.trainable and is_float(key.dtype) and state.optimizer is None:
                self._offsets[key.key] = state.step - (state.round if key.entered else key.round)
            else:
                self._offsets.pop(key.key, None)
        self._outdated = {key.key for key in keys if not key.entered}  # entering renumbers a replacement's rounds
        self.largest = self._largest_read = max((self._count(self._keys[name]) for name in self._offsets), default=0)

    def before_push(self, keys: Sequence[DistKey]) -> set[DistKey]:
        """Count the next updates of these keys as one step, and return those that stay behind `largest`."""
        self.refresh()
        has_stepped = any(key.round > self._read_at[key.key] for key in keys)
        if (has_stepped and self._is_provisional) or self._lacks_other_workers(keys, has_stepped):
            self._outdated.update(self._keys)
            self.refresh()
            self._is_provisional = False
        counts = {key: self._count(key) + 1 for key in keys if key.key in self._offsets}
        self.largest = max([self.largest, *counts.values()])
        return {key for key, count in counts.items() if count < self.largest}

    def _lacks_other_workers(self, keys: Sequence[DistKey], has_stepped: bool) -> bool:
        """On an asynchronous store, their pushes count too. So a key that is behind needs the counts of each step.

        Keys that are pushed equally often differ by up to one push of each worker.
        """
        counts = (self._count(key) for key in keys if not key.sync and key.key in self._offsets)
        is_behind = any(count + self._workers < self.largest for count in counts)
        return is_behind and (has_stepped or self.largest > self._largest_read + 1)

    def _count(self, key: DistKey) -> int:
        return key.round + self._offsets[key.key]

    def _request(self, key: DistKey) -> Request:
        aborted = key.aborts_raised_until if key.entered else 0  # its error may arrive before the round has ended
        message = ReadState(
            sequence=0, rank=key.rank, key=key.key, chunk=0, counts_only=True, round=aborted, timeout=self._timeout
        )
        return Request(server_address(key.server(0)), message)
