"""Saves the round trips of a loop of blocking pulls, by fetching the values of its next keys ahead of time.

A script may push all its keys, and then pull them one by one. On a synchronous store, the value of a key after a round
does not depend on when it is fetched. So a pull also fetches the small keys that shared its last run, if they have been
pushed since their last pull.

A *run* is a series of blocking pulls of single keys, in any order. It ends at any other call, except at a push of keys
that are not prefetched. These rules keep prefetching invisible:

- A prefetched value is used only within its run, and `set_value` makes all workers end theirs. So a read never goes
  back to an older value.
- A key whose prefetched value was not used is not prefetched for `PAUSE_ROUNDS`. So a loop does not download more than
  it pulls, except in the one round in which its pattern changes.
- A pull prefetches only as many bytes as the link delivers in a tenth of the timeout, so no pull times out behind them.
- A prefetch that has failed is repeated as an ordinary pull, with the usual deadline and errors.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np

from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import PullPart
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError
from kvstore.network.messages import ValueEntry
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Frame, Key

MAX_PREFETCH_BYTES = 1 << 20
"""The most bytes that are prefetched at once.

That is the size of a chunk, so a prefetch delays other pulls no more than a large key does.
"""
PAUSE_ROUNDS = 100
"""The rounds for which a key is not prefetched after an unused prefetch.

This bounds the waste at a hundredth, and yet one unusual step does not slow a job permanently.
"""


class Prefetch(PullPart, kw_only=True):
    """The pull of a key that the script has not asked for yet.

    Many prefetches share one operation, so each has a handle of its own, `arrival`.
    """

    arrival: Handle

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Write the value to `target`, and resolve `arrival`."""
        PullPart.take(self, value, frame)
        self.arrival.resolve(None)

    def wait(self, calls: OperationRunner) -> bool:
        """Block until the prefetch ends, and return whether the value arrived. A KVStoreError is suppressed.

        The time spent is added to the key's `wait_seconds`.
        """
        started = time.perf_counter()
        with contextlib.suppress(KVStoreError):
            calls.wait(self.arrival)
        self.counters.wait_seconds += time.perf_counter() - started
        return self.arrival.succeeded()


class Prefetcher:
    """Learns which keys a script pulls in a run, and starts their pulls early. Callers hold the store's lock.

    A run is a series of blocking pulls of single keys.
    """

    def __init__(
        self, calls: OperationRunner, thread: WorkerThread, keys: Mapping[Key, DistKey], timeout: float
    ) -> None:
        """Start with no known runs and no prefetches.

        `keys` are the store's keys, and `timeout` its timeout in seconds.
        """
        self._calls = calls
        self._thread = thread
        self._keys = keys
        self._timeout = timeout

        self._candidates: dict[Key, Iterator[Key]] = {}
        """By key, the keys of its last run. The keys of a run share one iterator, so each is considered only once."""
        self._paused_until: dict[Key, int] = {}
        """By key, the round before which it is not prefetched."""
        self._overwrites = 0
        """The background thread's count of overwritten values, as of the last pull."""

        self._run: list[Key] = []
        """The keys of the current run, in the order of their pulls."""
        self._touched: set[DistKey] = set()
        """The keys that were pushed or pulled recently. A pull of one of them means that the loop starts over."""
        self._started: dict[DistKey, Prefetch] = {}
        """The prefetches that no pull has claimed yet."""
        self._handles: list[Handle] = []
        """The handles of the current run's prefetch operations."""

    def note_pull(self, key: DistKey) -> Prefetch | None:
        """Add a blocking pull of `key` to the run, and return its prefetch for the current round, or None.

        The run ends first if the key was recently pushed or pulled, or if a value has been overwritten.
        """
        overwrites = self._thread.state_machine.overwrites
        if key in self._touched or overwrites != self._overwrites:
            self.end_run()
        if key in self._touched:
            self._touched.clear()
        self._overwrites = overwrites

        # Each prefetch is handed out only once, and is useless if the key has been pushed again since.
        self._run.append(key.key)
        self._touched.add(key)
        prefetch = self._started.pop(key, None)
        return prefetch if prefetch and prefetch.entry.round == key.round else None

    def note_push(self, keys: Sequence[DistKey]) -> None:
        """Mark the pushed `keys` as recently touched, and first end the run if one of them is being prefetched."""
        if self._started and not self._started.keys().isdisjoint(keys):
            self.end_run()
        self._touched.update(keys)

    def start(self, pulled: DistKey, seconds: float, priority: int) -> None:
        """Start prefetching the small keys that shared a run with `pulled`, whose pull has just taken `seconds`.

        Only keys that were pushed since their last pull, and are neither paused nor recently touched, are fetched. They
        form one operation, which is not awaited. Nothing happens unless `pulled` is the latest key of the current run.

        That duration gives the link's rate, which limits how many bytes are prefetched.
        """
        if self._run[-1:] != [pulled.key]:  # Another thread has made a call meanwhile.
            return

        # Prefetch only the bytes that the link delivers in a tenth of the timeout. 1e-6 avoids a division by zero.
        bytes_left = min(pulled.nbytes * self._timeout / 10 / max(seconds, 1e-6), MAX_PREFETCH_BYTES)
        prefetches: dict[DistKey, Prefetch] = {}
        for key in map(self._keys.__getitem__, self._candidates.get(pulled.key, ())):
            # A key is due if it has been pushed since its last pull, and is not paused.
            is_due = key.pulled_round < key.round and self._paused_until.get(key.key, 0) <= key.round
            if not (is_due and key.is_small) or key in self._touched or key in self._started:
                continue

            bytes_left -= key.nbytes
            if bytes_left < 0:  # The pull of this key will prefetch the next ones.
                break

            # A small key has a single chunk, number 0.
            target = np.empty(key.nbytes, np.uint8)
            receiver = key.receiver.for_pull(key.server(0), 0)
            prefetches[key] = Prefetch(
                key.server(0), key.pull_entry(0), target, priority, receiver, key.counters, arrival=Handle("pull")
            )

        # All prefetches go out as one operation, whose failure fails each of them.
        if prefetches:
            self._started |= prefetches
            failed = partial(_fail, [pull.arrival for pull in prefetches.values()])
            self._handles.append(
                self._calls.start(f"pull of {listed([*prefetches])}", [*prefetches.values()], failed=failed)
            )

    def end_run(self) -> None:
        """Discard all unused prefetches, pause prefetching for their keys, and remember the keys of this run."""
        if self._started:
            self._paused_until |= {key.key: key.round + PAUSE_ROUNDS for key in self._started}
            self._started.clear()
            for handle in self._handles:
                handle.give_up()  # An unanswered pull would hold back the key's next push.
        self._handles.clear()

        # All keys of this run share one iterator over it, so each is considered only once in the next run.
        self._candidates |= dict.fromkeys(self._run, iter(self._run))
        self._run = []


def _fail(arrivals: Sequence[Handle], error: KVStoreError) -> None:
    """Fail the handles of all prefetches of an operation with `error`."""
    for arrival in arrivals:
        arrival.fail(error)
