"""A worker's view of how often the store's optimizer has updated each key. A schedule follows the largest count.

A server cannot know that count: it holds only some keys, and their rounds complete in any order. So workers send it
with the pushes of keys that are behind. A key's count grows with its round, so a worker asks the servers only for the
offset between the two, and asks again when that may have changed. Without a schedule, it never asks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Request
from kvstore.network.messages import ReadState
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.dtypes import is_float


class UpdateCounts:
    """Tracks each key's number of optimizer updates on one worker, for the learning-rate schedule.

    `largest` is the largest count of all keys, including the updates that this worker has pushed. Callers hold the
    store's lock.
    """

    def __init__(
        self, calls: OperationRunner, rounds: RoundSubmitter, keys: Mapping[Key, DistKey], workers: int, timeout: float
    ) -> None:
        """Start with `largest` at 0 and no counts known. The servers are not asked yet."""
        self.largest = 0
        self._calls = calls
        self._rounds = rounds
        self._keys = keys
        self._workers = workers
        self._timeout = timeout
        self._offsets: dict[Key, int] = {}
        """The update count minus the round, for each key that the store's optimizer updates."""
        self._outdated: set[Key] = set()
        """The keys whose offsets `refresh` must read from the servers."""
        self._read_at: dict[Key, int] = {}
        """Each key's round when its offset was read."""
        self._largest_read = 0
        """The value of `largest` just after the last read from the servers."""
        self._aborts = 0
        """The value of `RoundSubmitter.aborts` at the last `refresh`."""
        self._is_provisional = False
        """Whether the counts must be read once more after the next round.

        In a resumed job, rank 0 may restore the counts after this rank has read them, but before a round ends.
        """

    def forget(self, names: Iterable[Key]) -> None:
        """Mark the counts of these keys as outdated, because the keys are new or their optimizer state was replaced.

        Nothing is read or deleted yet. The next `refresh` reads these keys' counts, and all counts are read once more
        after the next round.
        """
        self._outdated.update(names)
        self._is_provisional = True

    def refresh(self) -> None:
        """Read the outdated counts from the servers, and recompute `largest`.

        After an aborted round, all counts are outdated. If none is, this returns without communication and keeps
        `largest`.

        A count is outdated if something other than this worker's pushes may have changed it.
        """
        # An aborted round advances the round numbers, but is not an update.
        if self._aborts != (aborts := self._rounds.aborts):
            self._outdated.update(self._keys)
            self._aborts = aborts
        if not self._outdated:
            return

        keys = [key for name, key in self._keys.items() if name in self._outdated]
        answers = self._calls.run_in_waves(f"the update count of {listed(keys)}", map(self._request, keys))
        for key, (state, _) in zip(keys, answers, strict=True):
            self._read_at[key.key] = key.round

            # Only keys that the store's optimizer updates have an offset. `state.optimizer` is set for a key with its
            # own.
            if key.trainable and is_float(key.dtype) and state.optimizer is None:
                self._offsets[key.key] = state.step - (state.round if key.entered else key.round)
            else:
                self._offsets.pop(key.key, None)

        # Entering the rounds renumbers a replacement's rounds, so its keys stay outdated until then.
        self._outdated = {key.key for key in keys if not key.entered}
        self.largest = self._largest_read = max((self._count(self._keys[name]) for name in self._offsets), default=0)

    def before_push(self, keys: Sequence[DistKey]) -> set[DistKey]:
        """Count the coming push of `keys` as one step in `largest`, and return the keys that stay behind it.

        The counts are first read from the servers again if they may have changed.
        """
        self.refresh()

        # A key has stepped if this worker has pushed it since its offset was read.
        has_stepped = any(key.round > self._read_at[key.key] for key in keys)
        if (has_stepped and self._is_provisional) or self._lacks_other_workers(keys, has_stepped):
            self._outdated.update(self._keys)
            self.refresh()
            self._is_provisional = False

        # A key that this push leaves behind `largest` is returned, so that its push carries the largest count.
        counts = {key: self._count(key) + 1 for key in keys if key.key in self._offsets}
        self.largest = max([self.largest, *counts.values()])
        return {key for key, count in counts.items() if count < self.largest}

    def _lacks_other_workers(self, keys: Sequence[DistKey], has_stepped: bool) -> bool:
        """Return whether the counts must be read again, because they lack other workers' asynchronous pushes.

        On an asynchronous store those pushes count too, so a key that is behind needs fresh counts in each step. Keys
        that are pushed equally often differ by up to one push of each worker, which does not count as behind.
        """
        counts = (self._count(key) for key in keys if not key.sync and key.key in self._offsets)
        is_behind = any(count + self._workers < self.largest for count in counts)
        return is_behind and (has_stepped or self.largest > self._largest_read + 1)

    def _count(self, key: DistKey) -> int:
        """Return the number of updates of `key` after this worker's pushes: its round plus its cached offset."""
        return key.round + self._offsets[key.key]

    def _request(self, key: DistKey) -> Request:
        """Return the request that reads a key's update count from the server of its first chunk."""
        # Let the server wait for an aborted round, because its error may arrive before the round has ended.
        aborted = key.aborts_raised_until if key.entered else 0
        message = ReadState(
            sequence=0, rank=key.rank, key=key.key, chunk=0, counts_only=True, round=aborted, timeout=self._timeout
        )
        return Request(server_address(key.server(0)), message)
