"""`DistStore`: a worker's end of the distributed store types, whose values live on the servers.

The class delegates to its parts: `traffic` pushes and pulls, `startup/definitions` creates keys, `settings` has the
optimizer and the compression, and `checkpoint/interface` saves and loads.

A push passes through four layers, in this order:

1. `PushPullFrontend` (`traffic.py`) takes the store's lock, finds the call's plan, and validates the gradients.
2. `RoundSubmitter` (`exchange.py`) numbers the round and encodes the chunks, or aborts the round.
3. `OperationRunner` (`calls.py`) submits the encoded parts to the background thread, within the queue limit.
4. An `Operation` (`operation.py`) counts the unanswered parts, and resolves the caller's handle.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from os import PathLike
from typing import Any

from kvstore.checkpoint.format import USER_STATE
from kvstore.compression.codec import Params
from kvstore.compression.copies import EncodedDifference
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.config import Config
from kvstore.distributed.calls import CallLock, OperationRunner, start_uninterrupted
from kvstore.distributed.checkpoint.interface import DistCheckpoints
from kvstore.distributed.checkpoint.resume import Resumption
from kvstore.distributed.checkpoint.server_state import set_values
from kvstore.distributed.destination import finish_all
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.group import StoreGroup
from kvstore.distributed.key import DistKey, collect_stats
from kvstore.distributed.lossless import LosslessContext, remote_servers
from kvstore.distributed.prepare import check_placement
from kvstore.distributed.report import Reporter
from kvstore.distributed.settings import JobSettings
from kvstore.distributed.startup.assign import Assigner
from kvstore.distributed.startup.broadcast import Broadcaster
from kvstore.distributed.startup.catch_up import DistParticipation
from kvstore.distributed.startup.definitions import KeyCreator, KeySettings
from kvstore.distributed.traffic import PushPullFrontend
from kvstore.distributed.update_counts import UpdateCounts
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import ConfigError, KVStoreError, NotSupportedError
from kvstore.group.group import Group
from kvstore.group.identical_batches import may_refuse
from kvstore.optimizer.spec import OptimizerSpec, check_rates
from kvstore.optimizer.theory import make_bounded_spec, refuse_staleness
from kvstore.runtime.handle import Handle
from kvstore.runtime.interrupts import defer_interrupts
from kvstore.runtime.member import Member
from kvstore.shared_types import Key
from kvstore.store import Array, Keys, KVStore, Updater, role_to_count
from kvstore.timings import Timings, parse_timings
from kvstore.validation import convert_timeout
from kvstore.values.dtypes import DType
from kvstore.values.feedback import Feedback
from kvstore.values.keys import (
    KeyTable,
    check_priority,
    known,
    mirrored,
    pair_outs,
    single_values,
)
from kvstore.values.rows import check_compression
from kvstore.values.update_terms import UpdateTerms


class DistStore(KVStore):
    """A `KVStore` whose values are held by servers.

    The constructor joins the job, and returns once all of the job's processes have joined.
    """

    def __init__(self, name: str, config: Config, average: bool = False) -> None:
        """Start the background thread, block until the job has formed, and build the parts of the store.

        `name` is 'dist_sync' or 'dist_async', or either with 'device', which sums on the arrays' device. Settings that
        do not suit the type are refused first: a staleness bound on a synchronous store, and resuming on an
        asynchronous one.
        """
        if not name.endswith("_async"):
            refuse_staleness(name, config)
        elif config.resume:
            raise ConfigError(
                f"{name!r} has no synchronous rounds, so it cannot resume from a checkpoint: use 'dist_sync'"
            )

        self._name = name
        self._config = config
        self._sync = name.endswith("_sync")
        self._average = average
        self._lock = CallLock()
        self._process = os.getpid()

        # Join the job, which gives this worker its rank.
        self.expects_identical_pushes = False
        self._thread = WorkerThread(config)
        self._thread.start()
        self._keys: KeyTable[DistKey] = KeyTable(self.rank)

        # Build the layers of a push, from the bottom up.
        self._calls = OperationRunner(config, self._thread, self._lock.allow_pulls)
        self._rounds = RoundSubmitter(self._calls, self._thread.trace)
        self._counts = UpdateCounts(self._calls, self._rounds, self._keys, config.num_workers, config.timeout)
        self._group = StoreGroup(self._calls, config, self.rank, self._opened, self._member.min_workers > 0)
        self._settings = JobSettings(self._calls, self._group, config.num_servers)
        self._traffic = PushPullFrontend(
            name=name,
            config=config,
            thread=self._thread,
            lock=self._lock,
            calls=self._calls,
            rounds=self._rounds,
            keys=self._keys,
            settings=self._settings,
            check_open=self._check_open,
            before_push=self._before_push,
        )

        # Build the parts that define keys, write checkpoints, and let a worker join the rounds late.
        self._assigner = Assigner(self._calls, config, self.rank, self._member.incarnation)
        self._comparer = Broadcaster(self._calls, self._group, config, self._member.servers)
        state_machine = self._thread.state_machine
        self._checkpoints: DistCheckpoints = DistCheckpoints(
            config=config,
            state_machine=state_machine,
            calls=self._calls,
            settings=self._settings,
            keys=self._keys,
            locked=self._opened,
            sync=self._sync,
        )

        # A synchronous store asks for lossless pulls from the servers that it reaches over a network.
        remote_ranks = remote_servers(config, self._member.servers) if self._sync else frozenset()
        lossless = LosslessContext.of(config, remote_ranks)
        assert state_machine.session is not None
        state_machine.session.watch_links(remote_ranks, None if lossless is None else lossless.costs)

        key_settings = KeySettings(
            rank=self.rank,
            sync=self._sync,
            average=average,
            lossless=lossless,
            is_extrapolated=lambda key: key in self._extrapolated,
            is_float16_mean=lambda key: key in self._float16_means,
        )
        self._definitions = KeyCreator(
            config=config,
            common=key_settings,
            keys=self._keys,
            settings=self._settings,
            assigner=self._assigner,
            comparer=self._comparer,
            counts=self._counts,
            checkpoints=self._checkpoints,
        )
        self._participation = DistParticipation(
            self._calls,
            self._assigner,
            self._keys,
            self._opened,
            self._checkpoints.skip_missed,
            incarnation=self._member.incarnation,
            replaceable=self._member.min_workers > 0,
            grows=config.max_workers > 0,
            begins_incomplete=lambda: not self.replaces and len(self.workers) < self.num_slots,
            peer_timeout=max(config.peer_timeout or 0.0, config.timeout),
        )

        # Give the heartbeats access to this worker's progress and statistics.
        self._member.step = lambda: self._participation.step
        self._member.raised_at = lambda: self._participation.raised_at
        self._member.report = Reporter(
            keys=lambda: [*self._keys.values()],
            logged=self._logged,
            state_machine=state_machine,
            participation=self._participation,
            failed_checkpoints=self._checkpoints.failures.worst,
        )
        self._key_table = self._keys

    # --- who am I -------------------------------------------------------------------------------------------------

    @property
    def type(self) -> str:
        return self._name

    @property
    def _member(self) -> Member:
        """This process's membership in the job, with its rank, its incarnation and the roster."""
        return self._thread.state_machine.member

    @property
    def rank(self) -> int:
        assert self._member.rank is not None
        return self._member.rank

    @property
    def replaces(self) -> bool:
        # The incarnation counts the processes that held this rank before.
        return self._member.incarnation > 0

    @property
    def round(self) -> int:
        return max((key.rounds_in_all for key in self._keys.values()), default=0)

    @property
    def joined_at(self) -> int:
        if self.replaces:
            return self.round
        return self._checkpoints.round_offset if self._checkpoints.resuming else 0

    @property
    def _resumption(self) -> Resumption | None:
        """The `Resumption` that restores the resumed checkpoint's state, or None if this worker is not resuming."""
        return self._checkpoints.resumption

    @property
    def num_workers(self) -> int:
        self._participation.has_read_num_workers = True
        return self.num_slots

    @property
    def num_slots(self) -> int:
        return self._config.num_workers

    @property
    def workers(self) -> tuple[int, ...]:
        roster = self._member.roster
        return tuple(rank for rank in range(self.num_slots) if rank == self.rank or roster.worker(rank).in_rounds)

    def num_dead_node(self, role: str | None = None, timeout: float | None = None) -> int:
        self._check_open()
        wanted = role_to_count(role)
        timeout = convert_timeout(timeout, "num_dead_node")

        # Without a timeout, the roster from the last heartbeat suffices. With one, the scheduler is asked.
        if timeout is None:
            return self._member.roster.num_dead(wanted)
        return self._settings.count_silent(wanted, timeout)

    def is_capable(self, capability: str) -> bool:
        return capability.lower() in ("optimizer", "compression", "asynchronous")

    # --- values ---------------------------------------------------------------------------------------------------

    def init(self, key: Keys, value: Array = None, *, trainable: bool = True) -> None:
        with self._opened():
            self._definitions.init(self._keys.new_values(key, value), trainable)

    def push(self, key: Keys, value: Array = None, priority: int = 0) -> None:
        with defer_interrupts():
            self._report_change_of_workers()
            self._traffic.push(key, value, priority, deferred=True)

    def pull(self, key: Keys, out: Array = None, priority: int = 0) -> Any:
        with defer_interrupts():
            return self._traffic.pull_and_wait(key, out, priority)

    def pushpull(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Any:
        with defer_interrupts():
            return self._calls.wait(self.pushpull_async(key, value, out, priority))

    def broadcast(
        self, key: Keys, value: Array = None, out: Array = None, priority: int = 0, *, trainable: bool | None = None
    ) -> Any:
        pairs = single_values(key, value, "broadcast")
        outs = pair_outs(key, out, "broadcast")
        priority = check_priority(priority)
        results = self._broadcast(pairs, outs, priority, needed=True, trainable=trainable)
        return mirrored(key, [results.get(name) for name, _ in outs]) if out is None else out

    def sync_initial_values(self, names: Sequence[Key], values: Sequence[Any], in_place: bool) -> list[Any]:
        pairs = single_values(names, values, "broadcast")

        # With `in_place`, each array is its own out. Otherwise the results come in new arrays.
        outs = [(name, [array] if in_place else []) for name, array in pairs]

        # A replacement worker can get the values only from the servers.
        results = self._broadcast(pairs, outs, 0, needed=self._member.min_workers > 0)
        return [results.get(name, array) for name, array in pairs]

    def _broadcast(
        self,
        pairs: Sequence[tuple[Key, Any]],
        outs: Sequence[tuple[Key, list[Any]]],
        priority: int,
        needed: bool,
        trainable: bool | None = None,
    ) -> dict[Key, Any]:
        """Flush earlier pushes, assign rank 0's values to the keys, and return the pulled results by key.

        All ranks call this, and it blocks until the values have arrived. It also clears the cached plans.

        Unless the servers need the values (`needed`), keys whose values are already equal on all ranks are left out.
        """
        with self._opened():
            self._calls.flush()

            # A broadcast may redefine keys, which invalidates the cached plans.
            self._traffic.plans.clear()
            destinations = self._definitions.broadcast(
                pairs=pairs, outs=outs, rounds=self._rounds, priority=priority, needed=needed, trainable=trainable
            )
        pulled_names = [pulled.key.key for pulled in destinations]
        return dict(zip(pulled_names, finish_all(destinations), strict=True))

    def differing_dtypes(self, arrays: Mapping[Any, Any]) -> dict[Any, DType]:
        if not arrays or (self.num_slots == 1 and not self.replaces):
            return {}
        with self._opened():
            return self._definitions.differing_dtypes(arrays, self.replaces)

    def borrow_pulled_copy(self, key: Key) -> Any:
        return self._keys[key].receiver.lend()

    def take_pulled_differences(self, key: Key) -> list[EncodedDifference] | None:
        return self._keys[key].receiver.take_differences()

    def set_value(self, key: Keys, value: Array = None, *, reset_optimizer: bool = False) -> None:
        pairs = [(name, [array]) for name, array in single_values(key, value, "set_value")]
        with self._opened():
            self._calls.flush()
            values = self._keys.with_values(pairs)
            set_values(self._calls, [(target, array) for target, (array,) in values], reset_optimizer)

            # Other workers may have prefetched the old values.
            self._settings.announce_overwrite()
            if reset_optimizer:
                self._counts.forget(target.key for target, _ in values)

    def push_async(self, key: Keys, value: Array = None, priority: int = 0) -> Handle:
        self._report_change_of_workers()
        return start_uninterrupted(lambda: self._traffic.push(key, value, priority))

    def pull_async(self, key: Keys, out: Array = None, priority: int = 0) -> Handle:
        return start_uninterrupted(lambda: self._traffic.pull(key, out, priority))

    def pushpull_async(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Handle:
        self._report_change_of_workers()
        return start_uninterrupted(lambda: self._traffic.push(key, value, priority, pull=True, out=out))

    def row_sparse_pull(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Any:
        with defer_interrupts():
            return self._calls.wait(self._traffic.pull(key, out, priority, row_ids))

    def row_sparse_pull_async(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Handle:
        return start_uninterrupted(lambda: self._traffic.pull(key, out, priority, row_ids))

    def leave_out(self, names: Sequence[Key], reason: str) -> KVStoreError:
        """Abort the next round of these keys on all ranks, and return the error that their pulls will raise.

        This does not wait for the servers' answer to the abort, and does not raise that error. A worker that has not
        entered the rounds enters them first.
        """
        with self._opened():
            keys = known(self._keys, names, "leave_out", self.rank)
            self._assigner.enter(self._keys.values())
            return self._rounds.skip(keys, reason)

    def _before_push(self, keys: Sequence[DistKey], what: str) -> None:
        """Run the checks and bookkeeping that precede every push, after its arrays have been validated.

        This enters the rounds if the worker has not yet, requires an optimizer on an asynchronous store, waits for
        queue space, and notifies the checkpoints and the check of key patterns. It then sets each key's `terms` (the
        optimizer's update count and gradient scale), clears its `contribution`, and drops the residual of an aborted
        round.
        """
        if not self._participation.has_checked_shards:
            self._participation.check_shards()
        self._assigner.enter(self._keys.values())

        # Keys with an optimizer of their own need none for the store.
        if not (self._sync or self._settings.with_own_optimizer.issuperset(key.key for key in keys)):
            self._settings.check_optimizer(what)
        self._calls.check_room()
        self._checkpoints.before_push(keys)
        if self._pattern_check.pending:
            self._pattern_check.before_push([key.key for key in keys])

        # Tell the servers' optimizer the numbers that it cannot know: the schedule's position, and the gradient's
        # scale.
        lagging_keys = self._counts.before_push(keys) if self._settings.has_schedule else ()
        default_terms = None if self._rescale_grad is None else UpdateTerms(0, self._rescale_grad)
        for key in keys:
            key.terms = UpdateTerms(self._counts.largest, self._rescale_grad) if key in lagging_keys else default_terms
            key.contribution = None

            # The gradient of an aborted round is often a thousand times too large.
            if key.has_aborted_residual:
                key.encoder.forget_unsent()
                key.has_aborted_residual = False

    # --- updates and compression ----------------------------------------------------------------------------------

    def set_optimizer(self, optimizer: Any, *, keys: Keys | None = None, **params: Any) -> None:
        spec = make_bounded_spec(optimizer, params, self._config)
        with self._opened():
            tables = self._tables(keys, "set_optimizer")
            self._calls.flush()
            self._counts.forget(self._keys)

            # A table is a row-sparse key with an optimizer of its own. None is the store's optimizer.
            for table in tables:
                self._settings.set_optimizer(spec, table)
                if table is None:
                    self._rescale_grad = None
                self._checkpoints.set_optimizer(spec, table)
            self._pattern_check.expect_optimizer(spec.lr_mult, spec.wd_mult, of_tables=keys is not None)

    def _tables(self, keys: Keys | None, what: str) -> Sequence[Key | None]:
        """Return the row-sparse keys whose own optimizers a call applies to, or [None] for the store's optimizer."""
        return [None] if keys is None else [key.key for key in self._keys.row_sparse(keys, f"{what} with keys")]

    def restore_optimizer_settings(self) -> None:
        with self._opened():
            if self._resumption is not None:
                self._resumption.restore_optimizer_settings()

    def server_optimizer(self) -> OptimizerSpec | None:
        with self._opened():
            return self._settings.optimizer()

    def schedule_position(self) -> int:
        if not self._settings.has_schedule:
            return 0

        # A closed store cannot ask the servers, so it returns the last count that it knew.
        if not self._closed:
            with self._opened():
                if not self._sync:  # The other workers' pushes count too.
                    self._counts.forget(self._keys)
                self._counts.refresh()
        return self._counts.largest

    def set_learning_rate(
        self,
        learning_rate: float | None = None,
        multipliers: Mapping[str, float] | None = None,
        *,
        keys: Keys | None = None,
    ) -> None:
        rate, factors = check_rates(learning_rate, multipliers)
        with self._opened():
            for table in self._tables(keys, "set_learning_rate"):
                self._settings.set_learning_rate(rate, factors, table)
            self._pattern_check.expect_multipliers(factors, of_tables=keys is not None)

    def set_updater(self, updater: Updater | None) -> None:
        """Raise NotSupportedError, because no code is sent to the servers."""
        raise NotSupportedError(
            f"set_updater is not supported by {self.type!r}: updates run on the servers, and no code is sent to them; "
            "use set_optimizer, if necessary with a custom class registered with kvstore.optimizer.register_optimizer"
        )

    def set_gradient_compression(
        self, params: Mapping[str, Any] | str, per_key: Mapping[str, Mapping[str, Any] | str] | None = None
    ) -> None:
        policy = CompressionPolicy.parse(params, per_key)
        policy.check_workers(self.num_slots, self._member.min_workers > 0)
        if not self._sync:
            policy.check_asynchronous(self.type)
        warm_up(policy, announce=self.rank == 0)

        # Check all existing keys against the policy before anything changes.
        with self._opened():
            for key in self._keys.values():
                check_compression(policy, key.key, key.template)
            check_placement(policy, self._keys.values())
            self._set_compression(policy)
            self._pattern_check.expect("per_key", per_key)

    def clear_gradient_compression(self, flush: bool = True) -> None:
        with self._opened():
            self._set_compression(None, flush)

            # Without `flush`, the residuals are dropped.
            for key in [] if flush else self._keys.values():
                key.encoder.reset()

    def _set_compression(self, policy: CompressionPolicy | None, flush: bool = True) -> None:
        """Flush earlier pushes, switch the job to `policy`, and choose each key's receiver for it.

        A replacement worker adopts the job's current compression instead of `policy`.
        """
        self._calls.flush()  # Rounds that were pushed earlier belong to the earlier setting.
        self._traffic.plans.clear()

        if self.replaces:
            self._settings.adopt_compression()
        else:
            self._settings.set_compression(policy, flush)

        for key in self._keys.values():
            key.choose_receiver(self._settings.compression)

    # --- the job --------------------------------------------------------------------------------------------------

    def barrier(self) -> None:
        with self._opened():
            self._calls.flush()
            self._settings.barrier()

    @property
    def group(self) -> Group:
        return self._group

    def group_at_round(self, deadline: float | None = None) -> Group:
        # Asynchronous workers are at different rounds, so only the order of their calls can pair them up.
        return self._group.at_round(self.round if self._sync else None, deadline)

    def expect_identical_pushes(self) -> None:
        """Declare that this worker is meant to push the same values as another. Call it before the first push."""
        self.expects_identical_pushes = True
        self._traffic.first_pushes.stop()

    def refuse_identical_pushes(self) -> None:
        """Have the job fail if its first pushes show that workers train on the same batches. This is for bindings."""
        self._member.refuses_identical = may_refuse()

    @property
    def chunk_elements(self) -> int:
        """The maximum number of elements in a chunk, which is the unit of encoding."""
        return self._config.chunk_elements

    @property
    def timings(self) -> Timings:
        return parse_timings(self._config.timings)

    def stats(self) -> dict[str, Any]:
        self._check_open()
        return collect_stats([*self._keys.values()], self._config.num_servers)

    def save(self, path: str | PathLike[str]) -> None:
        with self._opened():
            self._checkpoints.save(path)

    def load(self, path: str | PathLike[str]) -> None:
        with self._opened():
            self._counts.forget(self._keys)
            self._traffic.plans.clear()
            checkpoint = self._checkpoints.load(path, values=True)
            self.user_state = checkpoint.extra.get(USER_STATE, self.user_state)
        self._checkpoints.registry.finish_load(checkpoint, os.fspath(path), self.rank)

    def save_optimizer_states(self, path: str | PathLike[str], dump_optimizer: bool = False) -> None:
        with self._opened():
            self._checkpoints.save_optimizer(path, dump_optimizer)

    def load_optimizer_states(self, path: str | PathLike[str]) -> None:
        with self._opened():
            self._counts.forget(self._keys)
            self._traffic.plans.clear()
            self._checkpoints.load(path, values=False)

    def _leave(self, failed: bool) -> None:
        """Close the store: flush pending pushes unless the script `failed`, leave the job, and free the keys.

        With `failed`, the other processes are told that this worker has failed. The cleanup runs even if the flush
        raises.
        """
        try:
            if not failed:
                self._calls.flush()
                self._traffic.deliveries.write_arrived()
        finally:
            self._checkpoints.close()
            self._closed = True
            self._calls.close(leave=not failed)
            self._keys.clear()
            self._traffic.plans.clear()
            self._checkpoints.finish_writing()

    # --- for the sum within a machine (`hierarchy/`) ------------------------------------------------------------------

    @property
    def job_id(self) -> str:
        """The identifier that all processes of this job share."""
        return self._member.job

    @property
    def original_workers(self) -> list[int]:
        """The ranks among `workers` that are still held by the processes that began the job, by the last roster."""
        return [rank for rank in self.workers if self._member.roster.worker(rank).incarnation == 0]

    @property
    def timeout(self) -> float:
        """The seconds that a call may wait for other workers."""
        return self._config.timeout

    def deadline_of_wait(self, started: float) -> float:
        """Return the monotonic deadline of a wait for other workers that began at `started`.

        It is the store's timeout after `started` or after the job's latest progress, whichever is later.
        """
        return max(started + self.timeout, self._calls.extended_until())

    def feedback_of(self, key: Key) -> Feedback | None:
        return self._keys[key].feedback(self._settings.compression)

    def compression_of(self, key: Key) -> Params | None:
        """Return the codec settings of a key's pushes, or None if the store does not compress."""
        policy = self._settings.compression
        return None if policy is None else self._keys[key].params(policy)

    def expect_pushes(self, names: Iterable[Key]) -> None:
        """Give the next pushes of these keys one scheduled learning rate, although they come in several calls.

        This counts the pushes as one step of the schedule in advance, and may read the update counts from the servers.
        It does nothing if the optimizer has no schedule.
        """
        if self._settings.has_schedule:
            with self._opened():
                self._counts.before_push([self._keys[name] for name in names])

    def fingerprint_gradients(self, gradients: Mapping[Key, Any]) -> None:
        """Pass this worker's own NumPy gradients to the check for identical batches.

        Call this before pushing a `MachineSum`, which hides the single workers' gradients from that check.
        """
        self._check_open()
        with self._lock.pushes, self._lock.calls:
            pushes = ((key, self._keys[key].round + 1, array.reshape(-1)) for key, array in gradients.items())
            self._traffic.first_pushes.observe(pushes)

    # --- shared ---------------------------------------------------------------------------------------------------

    def _opened(self) -> AbstractContextManager[None]:
        """Return a context in which a call other than a push or pull runs alone. It raises if the store is closed."""
        return self._traffic.exclusive_call()
