"""Sums gradients within a machine, so that each key crosses the link to the servers once per machine.

This serves `DistributedOptimizer`, `Trainer` and `comm_hook`, which need no process group. If they have one with NCCL,
a subclass moves the arrays between the GPUs instead of through sockets (`bindings/torch/hierarchy/`).

Each key has one owner on each machine. Say that ranks 0 and 1 share a machine, and that rank 0 owns key 'w':

    rank 1                          rank 0                                    servers
    empty pushpull of 'w' ──────────────────────────────────────────────────▶ count rank 1 in
    gradient, uncompressed ───────▶ add in rank order, encode, pushpull ────▶ sum over machines
    result, uncompressed ◀───────── decode ◀───────────────────────────────── result

Every rank remains a worker of the store, with a push and a pull of each key in each round. So the servers notice lost
and late workers, abort rounds and time checkpoints as in any job, and machines need not agree on owners or sizes.

A job with `min_workers` continues without a lost worker. Each push says how many gradients it contains, and the servers
take the mean over those. So the remaining workers need not agree on when the loss happened:

    the lost worker    in the round in flight                                 in later rounds
    owns the key       the others pull the result. It lacks their gradients   each exchanges its own gradient
                       unless the owner had pushed them
    does not own it    the owner pushes the sum of the gradients that it has  the same

A replacement worker exchanges its own gradients, as if it had a machine to itself.

A call never waits for a peer, since ranks may produce their gradients in different orders. Its later steps run in
`advance`, in the thread of a caller, which may use a device. Only results are passed on by the store's thread.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np

from kvstore.compression.conversions import saturated
from kvstore.compression.registry import codec_class
from kvstore.distributed.hierarchy.peers import MachinePeers, connect
from kvstore.distributed.store import DistStore
from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.runtime.handle import Handle
from kvstore.runtime.interrupts import defer_interrupts, interruptible
from kvstore.shared_types import Failure, Key
from kvstore.validation import convert_timeout
from kvstore.values.arrays import host_view, sum_in_order, write_into
from kvstore.values.dtypes import NDArray
from kvstore.values.machine_sum import MachineSum

POLL_SECONDS = 0.2
"""The interval at which a waiting caller checks deadlines and the job's membership."""

type Place = Callable[[Key, NDArray], Any]
"""A function that returns a machine's sum on the device that is to encode it."""
type Steps = Generator[set[int]]
"""A generator of a reduction's steps, which yields whenever it has to wait.

It yields the ranks of the awaited peers, or an empty set if it waits for the store, which has its own deadlines.
"""


def find_peers(store: DistStore, machine: str) -> MachinePeers | None:
    """Connect the workers that pass the same `machine` on this host. Every worker calls it at the same point.

    Return None if this worker is to exchange its own gradients: it is alone on its machine, the job has only one
    machine or has no rounds, or it has joined the running job.
    """
    # Summing helps only with two workers on one machine and a third elsewhere.
    if store.num_slots < 3 or store.type.endswith("_async") or store.replaces:
        return None
    return connect(store.group, store.job_id, machine, store.timeout)


class MachineReducer:
    """One worker's part in the all-reduces that first sum within its machine, and then through the servers.

    All workers of the machine must make the same calls for each key.
    """

    def __init__(self, store: DistStore, peers: MachinePeers) -> None:
        """Start with no keys assigned, and arrange for `peers` to be closed when `store` is garbage-collected.

        Only a weak reference to the store is kept.
        """
        self._store: DistStore = weakref.proxy(store)
        self._rank = store.rank
        self._peers = peers
        weakref.finalize(store, peers.close, os.getpid()).atexit = False

        self._others = peers.others
        self._owners: dict[Key, int] = {}
        """The rank on this machine that sums and pushes each key."""
        self._owned_elements = dict.fromkeys(peers.ranks, 0)
        self._rounds: Counter[Key] = Counter()
        """The number of each key's sums within the machine, which pairs up the peers' messages."""
        self._lock = threading.RLock()
        self._running: list[Reduction] = []
        """The reductions that are not done yet, in the order of their start."""

    def assign(self, sizes: Mapping[Key, int]) -> None:
        """Give each new key in `sizes` (elements by key) to the worker that owns the fewest elements so far."""
        for key, elements in sizes.items():
            if key not in self._owners:
                owner = self._owners[key] = min(self._owned_elements, key=self._owned_elements.__getitem__)
                self._owned_elements[owner] += elements

    def covers(self, key: Key) -> bool:
        """Return whether `key` is summed within the machine, which needs a live owner and a suitable codec.

        A key that `assign` has not given an owner is not covered.

        A codec such as `ef21` is not suitable, because its state on the servers is per worker.
        """
        if key not in self._owners or self._owners[key] in self._peers.ended():
            return False

        params = self._store.compression_of(key)
        return params is None or not codec_class(params.type).accumulates

    def all_reduce(self, values: Mapping[Key, Any], outs: Mapping[Key, Any], priority: int, place: Place) -> Handle:
        """Start summing `values` over all workers into `outs`, like `pushpull_async`, and return the handle.

        The handle is a `Reduction`. Its first steps run now, and the rest only while a caller waits or calls `advance`.

        The values of keys that `covers` accepts, and all outs, must be in host memory.
        """
        return self._start(partial(self._reduce, values, outs, priority, place))

    def leave_out(self, keys: Iterable[Key]) -> None:
        """Tell the owners of `keys` not to wait for this worker, which has aborted the next round of these keys.

        Only keys that `covers` accepts count. Their local round numbers advance, and each other owner is sent a message
        without data. The store's round is not aborted here.
        """
        with self._lock:
            for key in filter(self.covers, keys):
                self._rounds[key] += 1
                if self._owners[key] != self._rank:
                    self._peers.send(self._owners[key], key, self._rounds[key], None)

    def advance(self) -> None:
        """Run each unfinished reduction until it has to wait, and forget those that are done."""
        with defer_interrupts(), self._lock:
            for reduction in self._running:
                reduction.resume()
            self._running = [reduction for reduction in self._running if not reduction.done()]

    def run(self, reduction: Reduction, timeout: float | None) -> None:
        """Advance all reductions until `reduction` is done, for at most `timeout` seconds.

        Neither the end of `timeout` nor the reduction's error is raised. Peers that the job has lost or replaced are
        disconnected meanwhile.

        The reduction fails if a peer keeps it waiting beyond the store's deadline. Ctrl-C interrupts only the waits
        between steps.
        """
        started = time.monotonic()
        store = self._store
        wait_until = math.inf if timeout is None else started + timeout

        with defer_interrupts():
            while True:
                # Read the counter first, so that a message that arrives during the steps ends the wait below at once.
                changes_seen = self._peers.changes

                # Stop waiting for the peers that the job has lost or replaced.
                self._peers.disconnect(set(self._others).difference(store.original_workers))
                self._advance_while_waiting()
                now = time.monotonic()
                if reduction.done() or now >= wait_until:
                    return

                awaited_since = max(started, reduction.awaited_since)
                if reduction.awaited and now > store.deadline_of_wait(awaited_since):
                    self.cancel(reduction, self._timed_out(reduction.awaited, now - awaited_since))
                    return
                with interruptible():
                    self._peers.wait(changes_seen, min(POLL_SECONDS, wait_until - now))

    def cancel(self, reduction: Reduction, error: KVStoreError) -> None:
        """Fail `reduction` with `error`. Afterwards it no longer writes to the caller's arrays."""
        with defer_interrupts(), self._lock:
            reduction.steps.close()
            reduction.fail(error)

    def _start(self, steps: Callable[[list[Handle]], Steps]) -> Reduction:
        """Create a reduction from the generator function `steps`, run its first steps, and return it."""
        reduction = Reduction(self)
        reduction.steps = steps(reduction.parts)
        with defer_interrupts(), self._lock:
            self._running.append(reduction)
            self.advance()
        return reduction

    def _advance_while_waiting(self) -> None:
        """Advance the reductions for a caller that is blocked in `run`. This is a hook for subclasses."""
        self.advance()

    def _timed_out(self, awaited: set[int], seconds: float) -> OperationTimeoutError:
        """Return the error for a wait of `seconds` for the `awaited` ranks of this machine."""
        return OperationTimeoutError(
            f"rank {self._rank} waited {seconds:.1f} s for rank {', '.join(map(str, sorted(awaited)))} of its machine "
            "to exchange gradients: all workers must run the same number of steps (KVSTORE_TIMEOUT sets the limit, "
            "and KVSTORE_PEER_TIMEOUT that for a busy worker)",
            rank=self._rank,
        )

    def _pushpull(
        self, parts: list[Handle], priority: int, pushed: Mapping[Key, Any], targets: list[Any] | None
    ) -> Handle:
        """Start the store's `pushpull` of `pushed` into `targets`, add its handle to `parts`, and return it.

        An error fails the handle instead of being raised.
        """
        try:
            part = self._store.pushpull_async([*pushed], [*pushed.values()], targets, priority)
        except Exception as error:  # It is raised at the end, since the peers need the other steps.
            part = Handle("pushpull")
            part.fail(error)
        part.add_done_callback(lambda _: self._peers.notify())
        parts.append(part)
        return part

    def _pull(self, parts: list[Handle], priority: int, targets: Mapping[Key, Any]) -> Steps:
        """Pull results that no owner passes on into `targets`, and yield until they have arrived.

        The pull's handle is added to `parts`, and its error is raised.

        The servers still have these results, because the next round waits for this worker.
        """
        pull = self._store.pull_async([*targets], [*targets.values()], priority)
        pull.add_done_callback(lambda _: self._peers.notify())
        parts.append(pull)
        yield from until_done([pull])

    def _leave_out_unsummed(self, owned: Iterable[Key]) -> None:
        """Abort the round of `owned` keys that this worker will not push, so that the others need not wait.

        This calls the store's `leave_out`, and ignores a KVStoreError or a store that was freed.
        """
        with contextlib.suppress(KVStoreError, ReferenceError):  # The store may be closed or freed.
            self._store.leave_out([*owned], "was interrupted while it summed the gradients of its machine")

    def _reduce(
        self, values: Mapping[Key, Any], outs: Mapping[Key, Any], priority: int, place: Place, parts: list[Handle]
    ) -> Steps:
        """Run the steps of one `all_reduce`, and write the sums to `outs`. `parts` collects the store's handles.

        Keys that a peer owns are sent to that peer, and pushed empty. Keys that this worker owns are summed and pushed.
        Keys that are not covered go directly to the servers.
        """
        start_pushpull = partial(self._pushpull, parts, priority)

        arrays = {key: host_view(value, key) for key, value in values.items() if self.covers(key)}
        self._store.fingerprint_gradients(arrays)
        self._rounds.update(arrays.keys())
        rounds = {key: self._rounds[key] for key in arrays}

        # A foreign key is one that a peer owns. Its `MachineSum` of 0 workers is pushed without a payload.
        owned = {key: array for key, array in arrays.items() if self._owners[key] == self._rank}
        foreign = {key: MachineSum(array, 0) for key, array in arrays.items() if key not in owned}
        totals: dict[Key, NDArray] = {}

        try:
            # The empty push comes first, because it moves this worker's residual into the `MachineSum` that is sent to
            # the owner.
            if foreign:
                start_pushpull(foreign, None)
            for key, empty_sum in foreign.items():
                self._peers.send(
                    self._owners[key], key, rounds[key], with_residual(empty_sum.array, empty_sum.residual)
                )

            direct = {key: value for key, value in values.items() if key not in arrays}
            if direct:
                start_pushpull(direct, [outs[key] for key in direct])

            # Sum and push the owned keys, and then collect the results of the foreign ones from their owners.
            if owned:
                yield from self._reduce_owned(owned, rounds, totals, start_pushpull, place)
            yield from until_done(parts)
            totals |= yield from self._results({key: arrays[key] for key in foreign}, rounds, priority, parts)
        except GeneratorExit:
            # The reduction was cancelled, so the store's calls must stop writing to the caller's arrays.
            for part in parts:
                part.give_up()
            raise

        for key, total in totals.items():
            write_into(outs[key], total, key)

        # Wait until the peers' data is sent, because the process may exit next.
        while peers := self._peers.sending_to():
            yield peers

    def _reduce_owned(
        self,
        owned: Mapping[Key, NDArray],
        rounds: Mapping[Key, int],
        totals: dict[Key, NDArray],
        start: Callable[[Mapping[Key, Any], list[Any] | None], Handle],
        place: Place,
    ) -> Steps:
        """Sum the peers' gradients of the `owned` keys, exchange the sums with the servers, and pass the results on.

        The results are also stored in `totals`. If the generator is closed while it waits for the peers, the round of
        these keys is aborted.
        """
        try:
            yield from self._until_received([(peer, key, rounds[key]) for key in owned for peer in self._others])
        except GeneratorExit:
            self._leave_out_unsummed(owned)
            raise

        pushed = {key: self._sum(key, rounds[key], array) for key, array in owned.items()}
        totals |= {key: total.array for key, total in pushed.items()}
        passed_on = threading.Event()

        def pass_on(handle: Handle) -> None:
            """Queue the round's results, or its error, for every peer. This usually runs in the store's thread."""
            error = _error_of(handle)
            for key, total in totals.items():
                for peer in self._others:
                    if error is None:
                        self._peers.send(peer, key, rounds[key], total)
                    else:
                        self._peers.send(peer, key, rounds[key], None, Failure.of(error))
            passed_on.set()
            self._peers.notify()

        # A sum that will be compressed moves to the device that encodes it. The result overwrites the host array in
        # `totals`.
        for key, total in totals.items():
            if self._store.compression_of(key) is not None:
                pushed[key].array = place(key, total)
        start(pushed, [*totals.values()]).add_done_callback(pass_on)

        # Release the copies on the device during the wait.
        del pushed
        while not passed_on.is_set():
            yield set()

    def _results(
        self, foreign: Mapping[Key, NDArray], rounds: Mapping[Key, int], priority: int, parts: list[Handle]
    ) -> Generator[set[int], None, dict[Key, NDArray]]:
        """Wait for the results of the `foreign` keys from their owners, and return them by key.

        An owner's error is raised. If an owner is gone, the result is pulled from the servers.
        """
        yield from self._until_received([(self._owners[key], key, rounds[key]) for key in foreign])

        results: dict[Key, NDArray] = {}
        pulled: dict[Key, NDArray] = {}
        for key, gradient in foreign.items():
            data, failure = self._peers.take(self._owners[key], key, rounds[key])
            if failure is not None:
                raise failure.to_error()

            # A message without data or failure means that the owner is gone.
            if data is None:
                pulled[key] = np.empty(gradient.shape, gradient.dtype)
            else:
                results[key] = data.view(gradient.dtype)

        if pulled:
            yield from self._pull(parts, priority, pulled)
        return results | pulled

    def _until_received(self, messages: list[tuple[int, Key, int]]) -> Steps:
        """Yield the peers that are still awaited, until each (peer, key, round) has arrived or never will."""
        while messages := [message for message in messages if not self._peers.has(*message)]:
            yield {peer for peer, _, _ in messages}

    def _sum(self, key: Key, round: int, own: NDArray) -> MachineSum:
        """Add this worker's gradient and its peers' in rank order, and return the sum in a new array.

        The peers' gradients are removed from the inbox, without waiting. The result is a `MachineSum` with the number
        of gradients in it.

        The sum lacks the gradient of a peer that has aborted the round or exited. The servers decide whether that round
        counts, and otherwise report the cause.
        """
        gradients = {self._rank: own.reshape(-1)}
        for peer in self._others:
            data = self._peers.take(peer, key, round).data
            if data is not None:
                gradients[peer] = data.view(own.dtype)

        # The store checks for infinity and NaN.
        with np.errstate(all="ignore"):
            total = sum_in_order([gradients[rank] for rank in sorted(gradients)], own.dtype)
            return MachineSum(total.astype(own.dtype, copy=False).reshape(own.shape), len(gradients))


class Reduction(Handle):
    """The handle of one `MachineReducer.all_reduce`. It makes progress only while a caller waits, or calls `advance`.

    Attributes:
        steps: The generator that does the work.
        parts: The handles of the store's calls that it has made.
        awaited: The peers that it is waiting for, since the monotonic time `awaited_since`.
    """

    steps: Steps

    def __init__(self, hierarchy: MachineReducer) -> None:
        """Create an unfinished handle that `hierarchy` will advance. The caller must still set `steps`."""
        super().__init__("exchange of gradients")
        self._hierarchy = hierarchy
        self._claimed = False
        self.parts: list[Handle] = []
        self.awaited: set[int] = set()
        self.awaited_since = 0.0

    def resume(self) -> None:
        """Run the steps until they have to wait. Resolve or fail this handle if they end.

        Otherwise record the `awaited` peers, and restart `awaited_since` if they have changed. This does nothing once
        the handle is done.
        """
        if self.done():
            return
        try:
            awaited = next(self.steps)
        except StopIteration:
            self.resolve(None)
        except Exception as error:  # `wait` raises it.
            self.fail(error)
        else:
            if awaited != self.awaited:
                self.awaited = awaited
                self.awaited_since = time.monotonic()

    def join(self, timeout: float | None = None) -> bool:
        """Advance the reductions until this one is done or `timeout` seconds pass, and return whether it is done."""
        if not self.done():
            self._hierarchy.run(self, timeout)
        return self.done()

    def wait(self, timeout: float | str | timedelta | None = None) -> Any:
        """Advance the reductions until this one is done, and return None or raise its error.

        After `timeout`, raise OperationTimeoutError and leave it running. An interrupt cancels it, unless it was
        claimed.
        """
        seconds = convert_timeout(timeout, "wait")
        started = time.perf_counter()
        try:
            self.join(seconds)
        except BaseException:
            self.give_up()
            raise

        # Add the wait to the statistics of the store's last call.
        if self.parts and (count_wait := self.parts[-1].on_waited) is not None:
            count_wait(time.perf_counter() - started)

        if not self.done():
            raise OperationTimeoutError(
                f"{self.what} did not complete within {seconds} s; it is still running, and you can wait again "
                "(the argument `timeout` of wait sets the limit)"
            )
        return self._outcome()

    def claim(self) -> None:
        """Keep the reduction running even if a wait for it is interrupted: `give_up` then does nothing."""
        self._claimed = True

    def give_up(self) -> None:
        """Cancel the reduction with an error, unless it was claimed."""
        if not self._claimed:
            self._hierarchy.cancel(self, KVStoreError(f"{self.what} was interrupted"))


def with_residual(gradient: NDArray, residual: NDArray | None) -> NDArray:
    """Return `gradient` plus `residual`, flat and saturated to its dtype, or `gradient` itself without a residual.

    A worker has such a residual from a checkpoint in which keys had other owners, or none.
    """
    if residual is None:
        return gradient
    total: NDArray = saturated(gradient.reshape(-1) + residual, gradient.dtype)
    return total


def _error_of(handle: Handle) -> Exception | None:
    """Return the error of a finished handle, or None if it has succeeded."""
    try:
        handle._outcome()
    except Exception as error:
        return error
    return None


def until_done(parts: list[Handle]) -> Steps:
    """Yield until all of the store's calls in `parts` are done, and then raise an error if any has failed.

    An error that ends the job takes precedence over the error of an aborted round.
    """
    while not all(part.done() for part in parts):
        yield set()
    if failed := [part for part in parts if not part.succeeded()]:
        # An aborted round's error has a `round`, and so sorts last. `_outcome` raises the chosen error.
        min(failed, key=lambda part: getattr(_error_of(part), "round", None) is not None)._outcome()
