"""Spares a loop of blocking pulls its round trips, by fetching the values of its next keys ahead of time.

A script may push all its keys, and then pull them one by one. On a synchronous store, the value of a key after a round
does not depend on when it is fetched. So once the order of such pulls has repeated, a pull also starts the next ones.

A *run* is a series of blocking pulls of single small keys. It ends at any other call, except at a push of keys that it
does not pull later. These rules keep prefetching invisible:

- A prefetched value is used only within its run. So a read never goes back to an older value.
- `set_value` tells all workers to drop theirs, and to learn the order anew.
- If a run ends before its prefetched values are used, nothing is ever prefetched across that point again. So a loop
  does not download more than it pulls, except in the one round in which it changes its habit.
- Only as much is prefetched as the link delivers in a tenth of the timeout, so no pull times out behind it.
- A prefetch that has failed is repeated as an ordinary pull, which raises the usual errors.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from kvstore.distributed.calls import Calls
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Pull
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError
from kvstore.network.messages import ValueEntry
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Frame, Key

log = logging.getLogger("kvstore")

MANY_KEYS = 64
"""A script that waits for so many different keys in turn is told the faster way."""
MAX_PREFETCH_BYTES = 1 << 20
"""What is prefetched at once. That is the size of a chunk, so it delays other pulls no more than a large key does."""


class Prefetch(Pull, kw_only=True):
    """The pull of a key that the script has not asked for yet. Many share an operation, so each has its own handle."""

    arrival: Handle

    def take(self, value: ValueEntry, frame: Frame) -> None:
        Pull.take(self, value, frame)
        self.arrival.resolve(None)

    def wait(self, calls: Calls) -> bool:
        """Wait for the value, and return whether it has arrived."""
        started = time.perf_counter()
        with contextlib.suppress(KVStoreError):
            calls.wait(self.arrival)
        self.counters.wait_seconds += time.perf_counter() - started
        return self.arrival.succeeded()


class Prefetcher:
    """Learns the order of a script's blocking pulls, and starts them early. Callers hold the store's lock."""

    def __init__(self, calls: Calls, thread: WorkerThread, keys: Mapping[Key, DistKey], timeout: float) -> None:
        self._calls = calls
        self._thread = thread
        self._keys = keys
        self._timeout = timeout

        self._successors: dict[Key, tuple[Key | None, bool]] = {}
        """By key, the one that its run pulled next, and whether the run before did the same."""
        self._unreliable: set[Key | None] = set()
        """The keys after which a run has ended with unused values."""
        self._overwrites = 0

        self._last: Key | None = None
        """The key that the current run has pulled last."""
        self._touched: set[DistKey] = set()
        """The keys that were pushed or pulled lately. A pull of one of them means that the loop begins anew."""
        self._started: dict[DistKey, Prefetch] = {}
        self._handle = Handle("prefetch")

    def note_pull(self, key: DistKey) -> Prefetch | None:
        """Note a blocking pull of a small key, and return its prefetch if there is one."""
        if self._overwrites != (overwrites := self._thread.state_machine.overwrites):
            self._overwrites = overwrites
            self._last = None
            self._successors.clear()
            self.end_run()
        if key in self._touched or (self._started and key not in self._started):
            self.end_run()
            self._touched.clear()

        self._link(key.key)
        self._touched.add(key)
        prefetch = self._started.pop(key, None)
        return prefetch if prefetch and prefetch.entry.round == key.round else None

    def note_push(self, keys: Sequence[DistKey]) -> None:
        if self._started and not self._started.keys().isdisjoint(keys):
            self.end_run()
        self._touched.update(keys)

    def start(self, key: DistKey, seconds: float, priority: int) -> None:
        """Prefetch the keys that usually follow `key`, whose pull has just taken so many seconds."""
        if self._last != key.key or self._started:  # another thread has made a call meanwhile
            return

        room = min(key.nbytes * self._timeout / 10 / max(seconds, 1e-6), MAX_PREFETCH_BYTES)
        name, has_repeated = self._successors.get(key.key, (None, False))
        while name is not None and has_repeated and key.key not in self._unreliable:
            key = self._keys[name]
            room -= key.nbytes
            is_new = key.pulled_round < key.round and key not in self._touched and key not in self._started
            if room < 0 or not (is_new and key.is_small):
                break
            target = np.empty(key.nbytes, np.uint8)
            self._started[key] = Prefetch(
                key.server(0), key.pull_entry(0), target, priority, key.receiver, key.counters, arrival=Handle("pull")
            )
            name, has_repeated = self._successors.get(name, (None, False))

        if self._started:
            pulls = [*self._started.values()]
            what = f"pull of {listed([*self._started])}"
            self._handle = self._calls.start(what, pulls, failed=partial(_fail, [pull.arrival for pull in pulls]))

    def end_run(self) -> None:
        """Drop all that was prefetched."""
        if self._started:
            self._unreliable.add(self._last)
            self._started.clear()
            self._handle.give_up()  # an unanswered pull would hold back the key's next push
        self._link(None)

    def _link(self, name: Key | None) -> None:
        """Note the key that the run pulls next, or None if it ends."""
        if self._last is not None:
            expected, _ = self._successors.get(self._last, (None, False))
            self._successors[self._last] = name, name == expected
        self._last = name


def _fail(arrivals: Sequence[Handle], error: KVStoreError) -> None:
    for arrival in arrivals:
        arrival.fail(error)


class InTurnAdvice:
    """Tells a script that waits for each of many keys right after its push the faster way, once and on rank 0."""

    def __init__(self) -> None:
        self._last_pushed: DistKey | None = None
        self._waited_for: set[Key] = set()

    def note_push(self, keys: Sequence[DistKey]) -> None:
        self._last_pushed = keys[0] if len(keys) == 1 and keys[0].rank == 0 else None

    def note_wait(self, key: DistKey | None) -> None:
        """Note a blocking call that pulls one key."""
        is_in_turn, self._last_pushed = key is self._last_pushed, None
        if key is None or not is_in_turn or len(self._waited_for) >= MANY_KEYS:
            return
        self._waited_for.add(key.key)
        if len(self._waited_for) == MANY_KEYS:
            log.warning(
                "this script has pushed and pulled %d keys in turn, and waited for a round trip each time. It is "
                "several times faster to push all keys before the first pull, or to pass them as lists: "
                "kv.pushpull(keys, gradients, out=weights)", MANY_KEYS,
            )  # fmt: skip
