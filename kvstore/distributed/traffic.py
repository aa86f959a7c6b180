"""The pushes and pulls of a distributed store, from the caller's arguments to the rounds that `exchange` starts.

The calling thread checks, sums the arrays of its devices, and encodes; the worker's thread (`worker`) sends,
receives and writes pulled chunks straight into their destination, so both go on at once. A snapshot of `LocalSteps` is
encoded by a third thread, while the caller trains. Calls with small keys go a shorter way (`single`).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

from kvstore.config import Config
from kvstore.distributed.calls import CallLock, Calls
from kvstore.distributed.destination import Destination, avoid_overlap, result_of_pull
from kvstore.distributed.exchange import Rounds
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Pull
from kvstore.distributed.prefetch import InTurnAdvice, Prefetcher
from kvstore.distributed.prepare import Preparer
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.parts import ChosenRows, destination_of
from kvstore.distributed.settings import JobSettings
from kvstore.distributed.single import prepare_all, single, singles
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.group.fingerprints import FirstPushes
from kvstore.runtime.delivery import Deliveries
from kvstore.runtime.handle import Handle
from kvstore.store import Array, Keys
from kvstore.values.arrays import is_out_of_memory
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.keys import KeyTable, check_priority, outs_in, pair_values
from kvstore.values.machine_sum import MachineSum


class StoreHooks(NamedTuple):
    """What `Traffic` needs of its store. `before_push` gets the keys and the name of a push that has been validated."""

    check_open: Callable[[], None]
    before_push: Callable[[Sequence[DistKey], str], None]


class Traffic:
    """Validates pushes and pulls, and starts them. It also lets the store's other calls take turns with them."""

    def __init__(
        self,
        name: str,
        config: Config,
        thread: WorkerThread,
        lock: CallLock,
        calls: Calls,
        rounds: Rounds,
        keys: KeyTable[DistKey],
        settings: JobSettings,
        hooks: StoreHooks,
    ) -> None:
        """`name` is the store's type."""
        self.first_pushes = FirstPushes(thread.state_machine.member.send_fingerprints)
        self.deliveries = Deliveries()
        self._thread, self._lock, self._calls, self._rounds = thread, lock, calls, rounds
        self._keys, self._settings = keys, settings
        self._check_open, self._before_push = hooks
        self._preparer = Preparer("_device_" in name, config.limits.frame)
        self._prefetcher = Prefetcher(calls, keys, enabled=name.endswith("_sync"))
        self._advice = InTurnAdvice()

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Let a call other than a push or a pull run alone. It may change values, so prefetched ones are dropped."""
        with self._turn(alone=True):
            self._prefetcher.clear()
            yield

    @contextlib.contextmanager
    def _turn(self, alone: bool) -> Iterator[None]:
        """Let one call run at a time. The process is checked first, since a fork may have copied a held lock."""
        self._check_open()
        with self._lock.take(alone) as free:
            self._check_open()
            self._rounds.join()
            if free:
                self._rounds.make_up()  # aborts the rest of an earlier push that failed midway
            yield
        self.deliveries.write_arrived()

    @property
    def _allows_short_way(self) -> bool:
        """Whether `_turn` would have nothing to do. The caller holds the lock."""
        return self._rounds.is_idle and not self.deliveries.pending

    # --- pulls --------------------------------------------------------------------------------------------------------

    def pull_and_wait(self, names: Keys, out: Array, priority: int) -> Any:
        """Return the result of a blocking `pull`."""
        priority = check_priority(priority)
        self._check_open()
        self._advice.note_wait(key := self._only_key(names))
        if key is not None:
            self._prefetcher.await_value(key)
        with self._lock.calls:
            target = single(self._keys, names, out, may_allocate=True) if self._allows_short_way else None
            if target is not None:
                self._calls.raise_deferred()
                if not (is_done := self._prefetcher.fill(target)):
                    self._prefetcher.note_request()
                    is_done = self._pull_directly(target.key, [target.part(priority)])
                if is_done:
                    target.key.pulled_round = target.key.round
                    return target.finish()
                handle = self._rounds.pull_single(target, priority)
                self._prefetcher.start(priority)
        return self._calls.wait(self.pull(names, out, priority) if target is None else handle)

    def _only_key(self, names: Keys) -> DistKey | None:
        return self._keys.get(names) if isinstance(names, int | str) else None

    def _pull_directly(self, key: DistKey, pulls: Sequence[Pull]) -> bool:
        started = time.perf_counter()
        is_done = self._thread.exchange_directly(pulls)
        key.counters.wait_seconds += time.perf_counter() - started
        return is_done

    def pull(self, names: Keys, out: Array, priority: int) -> Handle:
        out, priority = outs_in(names, out), check_priority(priority)
        self._check_open()
        with self._lock.calls:
            self._prefetcher.note_request()
            if self._allows_short_way:
                if (target := single(self._keys, names, out)) is not None:
                    self._calls.raise_deferred()
                    return self._rounds.pull_single(target, priority)
                if targets := singles(self._keys, names, out):
                    self._calls.raise_deferred()
                    return self._rounds.pull_singles(targets, priority, out)
        with self._turn(alone=False):
            self._calls.raise_deferred()
            destinations = [destination_of(*pair) for pair in self._keys.with_outs(names, out, "pull")]
            return self._start_pull(names, out, destinations, priority)

    def pull_rows_and_wait(self, names: Keys, out: Array, row_ids: Array, priority: int) -> Any:
        """Return the result of a blocking `row_sparse_pull`."""
        out, priority = outs_in(names, out), check_priority(priority)
        with self._turn(alone=False):
            destinations = self._chosen_rows(names, out, row_ids)
            if len(destinations) == 1 and self._allows_short_way:
                key = destinations[0].key
                if self._pull_directly(key, destinations[0].pulls(priority)):
                    key.pulled_round = key.round
                    return result_of_pull(names, out, destinations)
            handle = self._start_pull(names, out, destinations, priority)
        return self._calls.wait(handle)

    def pull_rows(self, names: Keys, out: Array, row_ids: Array, priority: int) -> Handle:
        out, priority = outs_in(names, out), check_priority(priority)
        with self._turn(alone=False):
            return self._start_pull(names, out, self._chosen_rows(names, out, row_ids), priority)

    def _chosen_rows(self, names: Keys, out: Array, row_ids: Array) -> list[ChosenRows]:
        self._calls.raise_deferred()
        self._prefetcher.note_request()
        asked = self._keys.with_row_ids(names, out, row_ids)
        return [ChosenRows(cast(RowKey, table), outs, ids) for table, outs, ids in asked]

    def _start_pull(self, names: Keys, out: Array, destinations: Sequence[Destination], priority: int) -> Handle:
        finish = partial(result_of_pull, names, out, destinations)
        if any(destination.on_device for destination in destinations):
            return self.deliveries.add(self._rounds.pull(destinations, priority, lambda: None), finish)
        return self._rounds.pull(destinations, priority, finish)

    # --- pushes -------------------------------------------------------------------------------------------------------

    def push(
        self, names: Keys, value: Array, priority: int, *, pull: bool = False, out: Array = None, deferred: bool = False
    ) -> Handle:
        """Start a push, and with `pull` the pull of its result. For `deferred` see `Calls.leave_behind`."""
        priority = check_priority(priority)
        self._check_open()
        with self._lock.pushes, self._lock.calls:
            handle = self._push_short_way(names, value, priority, pull, out) if self._allows_short_way else None
        if handle is None:
            return self._push(names, value, priority, pull, out, deferred)
        self._calls.leave_behind(handle, deferred)
        return handle

    def wait_for_pushpull(self, names: Keys, handle: Handle) -> Any:
        """Return the result of a blocking `pushpull`."""
        self._advice.note_wait(self._only_key(names))
        return self._calls.wait(handle)

    def _push_short_way(self, names: Keys, value: Array, priority: int, pull: bool, out: Array) -> Handle | None:
        """Return None, with nothing changed, if the call has to go the general way."""
        gradients = singles(self._keys, names, value)
        targets = singles(self._keys, names, out) if pull and gradients else []
        if not gradients or (pull and not targets):
            return None
        if pull:
            self._calls.raise_deferred()
        keys = [gradient.key for gradient in gradients]
        self._begin_push(keys, pull)
        try:
            prepared = prepare_all(gradients, self._settings.compression)
        except NonFiniteError as error:
            raise self._rounds.refuse(keys, priority, error) from None
        self.first_pushes.observe((push.encoder.key, push.round, push.flat) for push in prepared)
        if len(keys) == 1 and keys[0].key == names:
            return self._rounds.push_single(keys[0], prepared[0], targets[0] if pull else None, priority)
        return self._rounds.push_singles(keys, prepared, targets, priority, out)

    def _begin_push(self, keys: Sequence[DistKey], pull: bool) -> None:
        self._before_push(keys, "pushpull" if pull else "push")
        self._prefetcher.note_push(keys, is_pulled=pull)
        self._advice.note_push(keys)

    def _push(self, names: Keys, value: Array, priority: int, pull: bool, out: Array, deferred: bool) -> Handle:
        what = "pushpull" if pull else "push"
        with self._turn(alone=True):
            if pull:
                self._calls.raise_deferred()
            pairs = pair_values(names, value, what)
            gradients = self._keys.with_gradients(pairs, what)
            outs = self._keys.with_outs(names, out, what) if pull else []
            destinations = [destination_of(*pair, given) for pair, (_, given) in zip(outs, pairs, strict=False)]
            keys = [key for key, _ in gradients]
            self._begin_push(keys, pull)
            values = [arrays[0] for _, arrays in gradients]
            is_local_steps = any(isinstance(value, (PseudoGradient, DevicePseudoGradient)) for value in values)
            try:
                prepared = self._preparer.prepare_round(gradients, self._settings.compression)
            except NonFiniteError as error:
                raise self._rounds.refuse(keys, priority, error) from None
            except Exception as error:
                if isinstance(error, KVStoreError) or not is_local_steps:
                    raise  # nothing has changed, so the caller may repeat the call. LocalSteps does not
                if is_out_of_memory(error) and any(isinstance(value, DevicePseudoGradient) for value in values):
                    raise  # except in this case, in which it repeats the call with host arrays
                raise self._rounds.skip(keys, f"failed to encode its update ({error!r})") from error
            if pull:
                avoid_overlap(destinations, [gradient.flat for gradient in prepared])
            finish = partial(result_of_pull, names, out, destinations) if pull else lambda: None
            on_device = any(destination.on_device for destination in destinations)
            self.first_pushes.observe(
                (key.key, push.round, push.flat)
                for (key, arrays), push in zip(gradients, prepared, strict=True)
                if not key.template.row_sparse and not isinstance(arrays[0], MachineSum)  # see `fingerprint_gradients`
            )
            in_background = any(isinstance(value, PseudoGradient) and value.is_snapshot for value in values)
            on_arrival = (lambda: None) if on_device else finish
            handle = self._rounds.push(prepared, destinations, priority, on_arrival, in_background, is_local_steps)
        self._calls.leave_behind(handle, deferred)
        return self.deliveries.add(handle, finish) if on_device else handle
