"""The entry point of a distributed store's pushes and pulls: from the caller's arguments to a validated round.

Every call takes the same steps, however its keys and arrays are spelled:

1. `plan` finds the keys and their buckets. A call with the same keys as an earlier one reuses its plan.
2. The arrays are validated. The arrays of a bucket take a fast path if they are plain host arrays.
3. `exchange` encodes the gradients, and `calls` hands them to the background thread (`worker`) in batches.

That thread sends them and writes the pulled values to their destination, while the caller still encodes. A snapshot of
`LocalSteps` is encoded by a third thread, while the caller trains.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kvstore.compression.encoder import PreparedGradient
from kvstore.config import Config
from kvstore.distributed.calls import CallLock, OperationRunner
from kvstore.distributed.destination import avoid_overlap, pull_parts
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import nothing
from kvstore.distributed.outputs import Outputs, outputs_of_pull, outputs_of_rows
from kvstore.distributed.plan import Bucket, PlanCache
from kvstore.distributed.prefetch import Prefetcher
from kvstore.distributed.prepare import Preparer
from kvstore.distributed.pushes import BucketPush, DensePush, KeyPush
from kvstore.distributed.settings import JobSettings
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.group.fingerprints import PushFingerprinter
from kvstore.runtime.delivery import PendingDeviceWrites
from kvstore.runtime.handle import Handle
from kvstore.store import Array, Keys
from kvstore.values.arrays import is_out_of_memory
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import NDArray
from kvstore.values.keys import KeyTable, check_priority, names_of, outs_in, per_device, values_of
from kvstore.values.machine_sum import MachineSum

_PSEUDO_GRADIENTS = frozenset({PseudoGradient, DevicePseudoGradient})
_ALL_ROWS: Any = object()
"""The default of `row_ids`, which marks an ordinary pull."""


class PushPullFrontend:
    """Takes a store's pushes and pulls, validates their arguments under the store's lock, and starts them.

    This is the first of the four layers of a push. It passes the validated gradients to `RoundSubmitter`, which numbers
    and encodes the round. `OperationRunner` then submits the encoded parts, and an `Operation` tracks them until all
    are answered.

    The store's other calls use `exclusive_call` to take turns with pushes and pulls.
    """

    def __init__(
        self,
        name: str,
        config: Config,
        thread: WorkerThread,
        lock: CallLock,
        calls: OperationRunner,
        rounds: RoundSubmitter,
        keys: KeyTable[DistKey],
        settings: JobSettings,
        check_open: Callable[[], None],
        before_push: Callable[[Sequence[DistKey], str], None],
    ) -> None:
        """Keep the store's other parts, and create the plan cache, the prefetcher and the gradient checks.

        Args:
            name: The store's type.
            check_open: Raises if the store is closed.
            before_push: Called with the keys and the call's name, once the arguments of a push have been validated.
        """
        self.first_pushes = PushFingerprinter(thread.state_machine.member.send_fingerprints)
        self.deliveries = PendingDeviceWrites()
        self.plans = PlanCache(config, keys, settings.group.rank)
        self._lock = lock
        self._calls = calls
        self._rounds = rounds
        self._keys = keys
        self._settings = settings
        self._check_open = check_open
        self._before_push = before_push
        self._preparer = Preparer("_device_" in name, config.limits.frame)
        self._prefetcher = Prefetcher(calls, thread, keys, config.timeout)

    @contextlib.contextmanager
    def exclusive_call(self) -> Iterator[None]:
        """Hold both of the store's locks, so that a call other than a push or a pull runs alone.

        Raise if the store is closed. An earlier push is first completed or aborted. Prefetched values are dropped,
        because the call may change values. After the block, pulled values that have arrived are written to their
        devices.
        """
        # Check before taking the lock, since a fork may have copied a held lock.
        self._check_open()
        with self._lock.pushes, self._lock.calls:
            self._finish_earlier_push()
            self._prefetcher.end_run()
            yield
        self.deliveries.write_arrived()

    def _finish_earlier_push(self) -> None:
        """Wait for a push that is being encoded, or abort the rest of a failed one. The caller holds the lock.

        A push that is only waiting for queue space in another thread is left alone. Raise if the store has been closed
        meanwhile.
        """
        # Closing the store removes all keys, and it may have happened during the wait for the lock.
        if not self._keys:
            self._check_open()
        self._rounds.join()

        # If the lock is taken, the push has not failed: it is waiting for queue space, and lets pulls pass.
        if self._rounds.is_pushing and self._lock.pushes.acquire(blocking=False):
            try:
                self._rounds.abort_unfinished_push()
            finally:
                self._lock.pushes.release()

    def _only_key(self, names: Keys) -> DistKey | None:
        """Return the key if `names` is the plain name of one existing key, and None for a list or anything else."""
        return self._keys.get(names) if type(names) is int or type(names) is str else None

    # --- pulls --------------------------------------------------------------------------------------------------------

    def pull_and_wait(self, names: Keys, out: Array, priority: int) -> Any:
        """Pull the keys, wait for their values, and return the result of the store's blocking `pull`.

        The pull of a single synchronous key uses its prefetched value if there is one. Otherwise it starts prefetching
        the keys that are likely to follow.
        """
        priority = check_priority(priority)
        key = self._only_key(names)

        # Only the pull of a single synchronous key takes part in prefetching.
        if key is None or not key.sync:
            return self._calls.wait(self.pull(names, out, priority))

        self._check_open()
        with self._lock.calls:
            self._finish_earlier_push()
            self._calls.raise_deferred()
            plan = self.plans.get((key.key,), self._settings.compression, "pull")
            outputs = outputs_of_pull(table=self._keys, plan=plan, names=names, out=out, what="pull", pushed={})
            prefetched = self._prefetcher.note_pull(key)
            handle = None if prefetched else self._start_pull(outputs, priority)

        # Use the prefetched value if it arrives.
        if prefetched and prefetched.wait(self._calls):
            # A prefetched key is small, so it has exactly one part. Nothing is sent: the part only provides the target.
            (pull,) = pull_parts(outputs.destinations, priority)
            pull.target[:] = prefetched.target
            return outputs.finish()

        # Otherwise pull as usual. The time that this takes limits how much is prefetched.
        started = time.monotonic()
        result = self._calls.wait(handle or self.pull(names, out, priority))
        with self._lock.calls:
            self._prefetcher.start(key, time.monotonic() - started, priority)
        self.deliveries.write_arrived()
        return result

    def pull(self, names: Keys, out: Array, priority: int, row_ids: Array = _ALL_ROWS) -> Handle:
        """Start a `pull`, or with `row_ids` a `row_sparse_pull`, and return its handle without waiting.

        The error of an earlier deferred push is raised first.
        """
        out = outs_in(names, out)
        priority = check_priority(priority)
        self._check_open()

        with self._lock.calls:
            self._finish_earlier_push()
            self._calls.raise_deferred()
            self._prefetcher.end_run()
            if row_ids is _ALL_ROWS:
                plan = self.plans.get(names_of(names), self._settings.compression, "pull")
                outputs = outputs_of_pull(table=self._keys, plan=plan, names=names, out=out, what="pull", pushed={})
            else:
                outputs = outputs_of_rows(self._keys, names, out, row_ids)
            handle = self._start_pull(outputs, priority)
        self.deliveries.write_arrived()
        return handle

    def _start_pull(self, outputs: Outputs, priority: int) -> Handle:
        """Submit the pulls that fill `outputs`, and return their handle.

        Writes to a device are left to a caller's thread (`PendingDeviceWrites`).
        """
        parts = pull_parts(outputs.destinations, priority)
        if outputs.on_device:
            return self.deliveries.add(self._rounds.pull(outputs.keys, parts, nothing), outputs.finish)
        return self._rounds.pull(outputs.keys, parts, outputs.finish)

    # --- pushes -------------------------------------------------------------------------------------------------------

    def push(
        self, names: Keys, value: Array, priority: int, *, pull: bool = False, out: Array = None, deferred: bool = False
    ) -> Handle:
        """Validate, encode and submit the next round of the keys, and return its handle without waiting for answers.

        Invalid arguments raise before anything has changed. NaN or Inf in a gradient aborts the round on all ranks, and
        raises NonFiniteError.

        Args:
            pull: Also pull the round's result, into `out` if that is given.
            deferred: Nobody will wait for the handle, so a later call raises its error.
        """
        what = "pushpull" if pull else "push"
        priority = check_priority(priority)
        self._check_open()

        with self._lock.pushes, self._lock.calls:
            self._finish_earlier_push()
            if pull:
                self._calls.raise_deferred()
                self._prefetcher.end_run()

            # Pseudo-gradients carry norms and are judged together, which a bucket cannot express.
            plan = self.plans.get(names_of(names), self._settings.compression, what)
            values = values_of(names, plan.names, value, what)
            is_local_steps = not _PSEUDO_GRADIENTS.isdisjoint(map(type, values))
            bucket_views, other_positions = plan.divide(None if is_local_steps else values)

            # Nothing changes until all arrays are validated.
            arrays_by_key = (
                {plan.names[index]: per_device(plan.names[index], values[index], what) for index in other_positions}
                if other_positions
                else {}
            )
            gradients = self._keys.with_gradients([*arrays_by_key.items()], what) if arrays_by_key else []
            outputs = (
                outputs_of_pull(table=self._keys, plan=plan, names=names, out=out, what=what, pushed=arrays_by_key)
                if pull
                else None
            )

            self._before_push(plan.keys, what)
            self._prefetcher.note_push(plan.keys)

            # From here on, a gradient with NaN or Inf aborts the round on all ranks.
            try:
                pushes = self._prepare(plan.keys, bucket_views, gradients, outputs)
            except NonFiniteError as error:
                raise self._rounds.refuse(plan.keys, priority, error) from None
            except Exception as error:
                # Nothing has changed, so the caller may repeat the call. `LocalSteps` does not repeat it, so its round
                # is aborted, except when a GPU is out of memory: it then repeats the call with host arrays.
                if isinstance(error, KVStoreError) or not is_local_steps:
                    raise
                if is_out_of_memory(error) and DevicePseudoGradient in map(type, values):
                    raise
                raise self._rounds.skip(plan.keys, f"failed to encode its update ({error!r})") from error

            # The background thread must not write to a device, so `deliveries` finishes such a call on a caller's
            # thread.
            destinations = outputs.destinations if outputs else ()
            finish = outputs.finish if outputs and not outputs.on_device else nothing

            # A snapshot is a copy of the weights, which another thread can encode while training continues.
            is_snapshot = is_local_steps and any(
                type(gradient) is PseudoGradient and gradient.is_snapshot for gradient in values
            )
            handle = self._rounds.push(
                keys=plan.keys,
                pushes=pushes,
                destinations=destinations,
                priority=priority,
                finish=finish,
                in_background=is_snapshot,
                is_local_steps=is_local_steps,
            )

        self.deliveries.write_arrived()
        self._calls.track_push(handle, deferred)
        return self.deliveries.add(handle, outputs.finish) if outputs and outputs.on_device else handle

    def _prepare(
        self,
        keys: Sequence[DistKey],
        views: dict[Bucket, list[NDArray]],
        gradients: list[tuple[DistKey, list[Any]]],
        outputs: Outputs | None,
    ) -> list[KeyPush]:
        """Validate the values of all gradients, and return their pushes in the order of sending.

        Outputs that overlap another key's gradient are detached from the caller's memory.

        Args:
            keys: All keys, in the call's order.
            views: The flat gradients of each bucket.
            gradients: The keys outside of buckets, each with its arrays.
            outputs: The destinations of a `pushpull`, or None.
        """
        policy = self._settings.compression
        key_pushes: list[KeyPush] = []
        bucket_pushes: list[KeyPush] = []
        watched: list[PreparedGradient] = []

        # A bucket is encoded in one pass if possible, and otherwise key by key.
        try:
            for bucket, flats in views.items():
                if push := BucketPush.of(bucket, flats):
                    bucket_pushes.append(push)
                    watched += push.prepared.watched()
                    continue
                for key, flat in zip(bucket.keys, flats, strict=True):
                    watched.append(key.encoder.prepare(flat, bucket.params, key.round + 1))
                    key_pushes.append(DensePush(key, watched[-1]))
        except NonFiniteError:
            # Buckets have their own order. Check again in the call's order, so that the error names its first such key.
            arrays_by_key = dict(gradients) | {
                key: [flat] for bucket, flats in views.items() for key, flat in zip(bucket.keys, flats, strict=True)
            }
            self._preparer.prepare_round([(key, arrays_by_key[key]) for key in keys], policy)
            raise

        # This may encode on a GPU, so it comes after all checks that can refuse the call.
        unbucketed_pushes = self._preparer.prepare_round(gradients, policy) if gradients else []
        if policy is not None:
            policy.watch.check(watched)  # This warns of ill-suited settings.

        # Feed the check for identical batches. For a `MachineSum`, `DistStore.fingerprint_gradients` does that.
        if self.first_pushes.is_active:
            own_gradients = [
                (key, push.flat)
                for push, (key, arrays) in zip(unbucketed_pushes, gradients, strict=True)
                if not key.template.row_sparse and not isinstance(arrays[0], MachineSum)
            ]
            own_gradients += [pair for bucket, flats in views.items() for pair in zip(bucket.keys, flats, strict=True)]
            self.first_pushes.observe((key.key, key.round + 1, flat) for key, flat in own_gradients)

        # A pulled value must not overwrite a gradient that has yet to be encoded.
        if outputs and outputs.single:
            avoid_overlap(outputs.single, {push.key: push.flat for push in unbucketed_pushes + key_pushes})
        return unbucketed_pushes + key_pushes + bucket_pushes
