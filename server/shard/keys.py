"""The table of the keys that one server holds.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from kvstore.compression.policy import CompressionPolicy
from kvstore.errors import KeyNotInitializedError
from kvstore.runtime.spare_memory import SpareMemory
from kvstore.runtime.trace import Timer
from kvstore.server.shard.aggregate import NewArray
from kvstore.server.shard.async_updates import AsyncUpdates, StalenessTracker
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.publish import choose_pull_codec
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.server.shard.updates import KeyUpdater
from kvstore.shared_types import Key


class ServerKeys:
    """The keys of one server, with their data and their update logic.

    Attributes:
        stored: Each key's metadata and chunks.
        updates: Each key's `KeyUpdater` object, which applies its pushes.
        policy: The current compression policy, or None.
        staleness: Weighs and counts the stale pushes of all asynchronous keys.
    """

    def __init__(
        self,
        quorum: Quorum,
        optimizers: ActiveOptimizers,
        new_array: NewArray = np.empty,
        timer: Timer | None = None,
        memory: SpareMemory | None = None,
    ) -> None:
        self.stored: dict[Key, StoredKey] = {}
        self.updates: dict[Key, KeyUpdater] = {}
        self.policy: CompressionPolicy | None = None
        self.staleness = StalenessTracker()
        self._quorum = quorum
        self._optimizers = optimizers
        self._new_array = new_array
        self._timer = timer
        self._memory = memory

    def add(self, stored: StoredKey) -> KeyUpdater:
        """Add a key, replacing any key of the same name, and return its new `KeyUpdater` object.

        The key gets the pull codec of the current policy, and is registered with the quorum.
        """
        updater = self.new_updates(stored)
        self.stored[stored.key] = stored
        self.updates[stored.key] = updater
        choose_pull_codec(stored, self.policy)
        self._quorum.add_key(stored.key)
        return updater

    def new_updates(self, stored: StoredKey) -> KeyUpdater:
        """Create a `SyncUpdates` or an `AsyncUpdates` for the key `stored`, without adding the key to the table."""
        if stored.sync:
            return SyncUpdates(
                stored, self._quorum, self._optimizers, self._new_array, self._timer, memory=self._memory
            )
        return AsyncUpdates(
            stored=stored,
            quorum=self._quorum,
            optimizers=self._optimizers,
            staleness=self.staleness,
            new_array=self._new_array,
            timer=self._timer,
        )

    def set_policy(self, policy: CompressionPolicy | None, flush: bool) -> None:
        """Set the compression policy, and choose every key's pull codec again.

        `flush` is passed to `choose_pull_codec`, and says whether the compression error of earlier pulls is kept or
        discarded.
        """
        self.policy = policy
        for stored in self.stored.values():
            choose_pull_codec(stored, policy, flush)

    def get(self, key: Key, index: int) -> tuple[KeyUpdater, StoredChunk] | None:
        """Return the `KeyUpdater` object of `key` and its chunk `index`, or None if this server lacks that chunk."""
        updater = self.updates.get(key)
        if updater is None or (chunk := updater.stored.chunks.get(index)) is None:
            return None
        return updater, chunk

    def find(self, key: Key, index: int) -> tuple[KeyUpdater, StoredChunk]:
        """Return the `KeyUpdater` object of `key` and its chunk `index`, or raise `KeyNotInitializedError`."""
        found = self.get(key, index)
        if found is None:
            text = f"chunk {index} of key {key!r} is not on this server: call init first"
            raise KeyNotInitializedError(text, key=key)
        return found

    def chunks(self) -> Iterator[StoredChunk]:
        """Yield every chunk of every key that this server stores."""
        for stored in self.stored.values():
            yield from stored.chunks.values()
