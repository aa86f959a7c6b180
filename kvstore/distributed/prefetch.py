"""Spares a loop of blocking pulls its round trips, by fetching the values of its next keys along with the first.

A script may push all its keys, and then pull them one by one. On a synchronous store, the value of a key after a round
does not depend on when it is fetched. So the first of those pulls also asks for every other small key that is pushed,
and that a blocking call pulled by itself in its previous round. Keys that a worker never pulls are never fetched.

A pull waits briefly for its own prefetched value. If that does not come, it is an ordinary pull, with the usual
deadline and errors. So a prefetch never fails a call, and no pull waits for another key.

Another rank's `set_value` must show from this worker's next round on. So prefetched values are dropped when it asks for
the result of a later push, and at any call other than a push or a pull.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence

import numpy as np

from kvstore.distributed.calls import Calls
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Operation, Pull
from kvstore.distributed.single import Single
from kvstore.errors import KVStoreError
from kvstore.network.messages import ValueEntry
from kvstore.runtime.interrupts import interruptible
from kvstore.shared_types import Frame, Key

log = logging.getLogger("kvstore")

MANY_KEYS = 64
"""A script that waits for so many different keys in turn is told the faster way."""
PATIENCE = 1.0
"""Seconds that a pull waits for its prefetched value, before it asks again."""


class _EarlyPull(Pull):
    has_arrived: bool = False
    awaited: threading.Event | None = None

    def take(self, value: ValueEntry, frame: Frame) -> None:
        Pull.take(self, value, frame)
        self.has_arrived = True
        if self.awaited is not None:
            self.awaited.set()


class Prefetcher:
    """Callers hold the store's lock, except in `await_value`."""

    def __init__(self, calls: Calls, keys: Mapping[Key, DistKey], enabled: bool) -> None:
        self._calls, self._keys, self._enabled = calls, keys, enabled
        self._pulled_at: dict[Key, int] = {}
        """The round of each key's last blocking pull."""
        self._expected: dict[Key, None] = {}
        """The keys that are pushed, and to be prefetched."""
        self._started: dict[DistKey, tuple[_EarlyPull, Operation]] = {}
        self._has_pushed_since = False

    def note_push(self, keys: Sequence[DistKey], is_pulled: bool) -> None:
        """Call it before the keys count their next round. `is_pulled`: the same call pulls them."""
        self._has_pushed_since = True
        if is_pulled:
            self.note_request()
        for key in keys if self._pulled_at else ():
            if key in self._started:  # its unanswered pull would hold this push back
                self._abandon(self._started.pop(key))
            if not is_pulled and self._pulled_at.get(key.key) == key.round:
                self._expected[key.key] = None
            else:
                self._expected.pop(key.key, None)

    def note_request(self) -> None:
        """Call it before any pull that goes to the servers."""
        if self._has_pushed_since and self._started:
            self.clear()

    def await_value(self, key: DistKey) -> None:
        """If the key's prefetch is in flight, wait until its value has arrived or it has failed, or for `PATIENCE`."""
        if (prefetch := self._started.get(key)) is None or prefetch[0].has_arrived:
            return
        (pull, operation), ended, started = prefetch, threading.Event(), time.perf_counter()
        pull.awaited = ended
        operation.handle.observe(lambda _: ended.set())
        if not pull.has_arrived:
            with interruptible():
                ended.wait(PATIENCE)
        key.counters.wait_seconds += time.perf_counter() - started

    def fill(self, target: Single) -> bool:
        """Note a blocking pull. If its value has arrived already, write it and return True."""
        key = target.key
        if not self._enabled:
            return False
        self._pulled_at[key.key] = key.round
        self._expected.pop(key.key, None)
        if (prefetch := self._started.get(key)) is None or not prefetch[0].has_arrived:
            return False
        pull, _ = self._started.pop(key)
        if pull.entry.round != key.round:  # a round was aborted since
            return False
        target.flat.view(np.uint8)[:] = pull.target
        return True

    def start(self, priority: int) -> None:
        """Ask for the expected keys, after a pull with this priority."""
        expected, self._expected = [self._keys[name] for name in self._expected], {}
        keys = [key for key in expected if key.pulled_round < key.round and key.is_small]
        if not keys:
            return
        self._has_pushed_since = False
        operation = self._calls.begin(f"prefetch of {listed(keys)}", len(keys))
        operation.extends = False  # so that it is never reported as a wait for other workers
        pulls = [
            _EarlyPull(
                key.server(0), key.pull_entry(0), np.empty(key.nbytes, np.uint8), priority, key.receiver, key.counters
            )
            for key in keys
        ]
        self._started.update((key, (pull, operation)) for key, pull in zip(keys, pulls, strict=True))
        self._calls.feed(operation, [pulls])

    def clear(self) -> None:
        """Drop all that was prefetched."""
        started, self._started = self._started, {}
        for prefetch in started.values():
            self._abandon(prefetch)

    def _abandon(self, prefetch: tuple[_EarlyPull, Operation]) -> None:
        pull, operation = prefetch
        if not (pull.has_arrived or operation.done):
            self._calls.give_up(operation, KVStoreError("the prefetch is not needed any more"))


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
