"""The single-process stores: 'local' sums a list of arrays per key on the host, 'device' on the first one's device.

On 'device', compression applies: every array of the list, the first too, is quantized with a residual of its own,
dequantized and then summed in list order, so no sample is favored. An optimizer or updater computes on the host. A lock
serializes the calls of several threads.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from os import PathLike
from typing import TYPE_CHECKING, Any, cast

from kvstore.checkpoint.format import USER_STATE, Checkpoint, new_save
from kvstore.checkpoint.layouts import find_checkpoint
from kvstore.checkpoint.state import Extent, load_state, optimizer_part, own_optimizers, save_state, saved_table
from kvstore.compression.codec import CHUNK_ELEMENTS
from kvstore.compression.policy import CompressionPolicy
from kvstore.errors import CheckpointError, ConfigError, KVStoreError, NotSupportedError
from kvstore.local.key import LocalKey
from kvstore.local.rows import LocalRowKey
from kvstore.optimizer.spec import Optimizer, create_optimizer, make_spec, with_learning_rate, with_terms
from kvstore.optimizer.table import no_own_optimizer_error
from kvstore.shared_types import Key
from kvstore.store import Array, Keys, KVStore, Updater, role_to_count
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import Template, check_outs, host_view, is_cupy
from kvstore.values.contribution import PseudoGradient
from kvstore.values.counters import stats_of
from kvstore.values.cupy_batches import WriteBatch, can_compute, converted, downloaded, on_one_or_more_gpus
from kvstore.values.dtypes import is_float
from kvstore.values.feedback import Feedback
from kvstore.values.keys import (
    KeyTable,
    check_priority,
    mirrored,
    outs_in,
    pair_outs,
    pair_values,
    returns_rows,
    single_values,
)
from kvstore.values.rows import check_compression, describe_value
from kvstore.values.seeded import SeededTable
from kvstore.values.state import VALUE
from kvstore.values.trainable import is_trainable
from kvstore.values.update_terms import UpdateTerms

if TYPE_CHECKING:
    from kvstore.local.gpu_push import GpuPush

LOCAL = "local"
DEVICE = "device"


def _locked[C: Callable[..., Any]](call: C) -> C:
    """Decorate a method so that it holds the store's lock, and raises ClosedError once the store is closed."""

    @functools.wraps(call)
    def alone(self: LocalStore, *args: Any, **kwargs: Any) -> Any:
        """Call the method under the store's lock, after checking that the store is open."""
        with self._turn:
            self._check_open()
            return call(self, *args, **kwargs)

    return cast(C, alone)


class LocalStore(KVStore):
    """A `KVStore` within one process, which is rank 0 of 1 worker. Its methods are in the order of `KVStore`."""

    def __init__(self, kind: str = LOCAL, average: bool = False) -> None:
        """Create an empty store of the `kind` 'local' or 'device'. `average` has no effect with its single worker."""
        self._kind = kind
        self._average = average
        self._keys: KeyTable[LocalKey] = KeyTable(self.rank)
        self._policy: CompressionPolicy | None = None
        self._optimizer: Optimizer[Any] | None = None
        self._own_optimizers: dict[Key, Optimizer[Any]] = {}
        """The optimizers of single row-sparse keys."""
        self._updater: Updater | None = None
        """The user's update function, which applies only to keys that have no optimizer."""
        self._position = 0
        """The largest update count of the keys that follow the optimizer's schedule, for `schedule_position`."""
        self._turn = threading.RLock()  # It is reentrant, because an updater may call the store.
        self._key_table = self._keys

    @property
    def type(self) -> str:
        return self._kind

    @property
    def rank(self) -> int:
        return 0

    @property
    def num_slots(self) -> int:
        return 1

    @property
    def round(self) -> int:
        return max((key.counters.pushes for key in self._keys.values()), default=0)

    @_locked
    def num_dead_node(self, role: str | None = None, timeout: float | None = None) -> int:
        role_to_count(role)
        return 0

    def is_capable(self, capability: str) -> bool:
        offered = {"optimizer", "updater", "asynchronous"} | ({"compression"} if self._kind == DEVICE else set())
        return capability.lower() in offered

    @_locked
    def init(self, key: Keys, value: Array = None, *, trainable: bool = True) -> None:
        pairs = self._keys.new_values(key, value)
        self._keys.update([(name, self._new_key(name, array, trainable=trainable)) for name, array in pairs])

    @_locked
    def push(self, key: Keys, value: Array = None, priority: int = 0) -> None:
        check_priority(priority)
        self._push(self._keys.with_gradients(pair_values(key, value, "push"), "push"))

    @_locked
    def pull(self, key: Keys, out: Array = None, priority: int = 0) -> Any:
        check_priority(priority)
        out = outs_in(key, out)
        return self._pull(key, out, self._keys.with_outs(key, out, "pull"))

    @_locked
    def pushpull(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Any:
        check_priority(priority)
        pairs = pair_values(key, value, "pushpull")
        gradients = self._keys.with_gradients(pairs, "pushpull")
        outs = self._keys.with_outs(key, out, "pushpull")
        self._push(gradients)

        # A row-sparse key may return only the rows that this push has updated. All other keys are read whole.
        updated_rows = {
            local: local.read_rows(local.touched)
            for (local, targets), (_, values) in zip(outs, pairs, strict=True)
            if isinstance(local, LocalRowKey) and returns_rows(local.template, values, targets)
        }
        result_by_key = updated_rows | _read([(local, targets) for local, targets in outs if local not in updated_rows])
        results = [result_by_key[local] for local, _ in outs]
        return mirrored(key, results) if out is None else out

    @_locked
    def row_sparse_pull(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Any:
        check_priority(priority)
        out = outs_in(key, out)
        requests = self._keys.with_row_ids(key, out, row_ids)
        results = [cast(LocalRowKey, local).read_rows(ids, targets) for local, targets, ids in requests]
        return mirrored(key, results) if out is None else out

    @_locked
    def broadcast(
        self, key: Keys, value: Array = None, out: Array = None, priority: int = 0, *, trainable: bool | None = None
    ) -> Any:
        pairs = single_values(key, value, "broadcast")
        outs = pair_outs(key, out, "broadcast")
        check_priority(priority)

        # Build and validate all keys first, so that an error leaves the store unchanged.
        new_keys = {name: self._new_key(name, array, trainable=trainable) for name, array in pairs}
        check_outs(outs, {name: local.template for name, local in new_keys.items()})
        self._keys.update(new_keys)
        self._update_schedule_position()

        # A seeded table may be huge, so it is read only into an explicit `out`.
        seeded_keys = {name for name, array in pairs if isinstance(array, SeededTable)}
        result_by_key = _read(
            [(new_keys[name], targets) for name, targets in outs if targets or name not in seeded_keys]
        )
        results = [result_by_key.get(new_keys[name]) for name, _ in outs]
        return mirrored(key, results) if out is None else out

    @_locked
    def set_value(self, key: Keys, value: Array = None, *, reset_optimizer: bool = False) -> None:
        pairs = [(name, [array]) for name, array in single_values(key, value, "set_value")]
        for local, (array,) in self._keys.with_values(pairs):
            local.set_value(host_view(array, local.key, local.template.dtype))
            if reset_optimizer:
                local.restore_optimizer({}, 0)
        if reset_optimizer:
            self._update_schedule_position()

    @_locked
    def set_optimizer(self, optimizer: Any, *, keys: Keys | None = None, **params: Any) -> None:
        rule = create_optimizer(make_spec(optimizer, **params))

        # Without `keys`, the rule applies to the whole store, except for row-sparse keys that have their own.
        if keys is None:
            if self._policy is not None:
                self._policy.check_optimizer(rule.spec.params)
            self._optimizer = rule
            self._rescale_grad = None
            affected = [local for local in self._keys.values() if self._own_optimizer(local) is None]
        else:
            affected = self._keys.row_sparse(keys, "set_optimizer with keys")
            self._own_optimizers |= {local.key: rule for local in affected}

        # The affected keys start again, without optimizer state and with an update count of 0.
        for local in affected:
            local.restore_optimizer({}, 0)
        self._update_schedule_position()
        self._pattern_check.expect_optimizer(rule.spec.lr_mult, rule.spec.wd_mult, of_tables=keys is not None)

    def schedule_position(self) -> int:
        return self._position

    @_locked
    def set_learning_rate(
        self,
        learning_rate: float | None = None,
        multipliers: Mapping[str, float] | None = None,
        *,
        keys: Keys | None = None,
    ) -> None:
        if keys is None:
            spec = self._require_optimizer("set_learning_rate").spec
            self._optimizer = create_optimizer(with_learning_rate(spec, learning_rate, multipliers))
            self._pattern_check.expect_multipliers(multipliers, of_tables=False)
            return

        # Build all new rules before installing any, so that an error changes nothing.
        new_rules = {}
        for local in self._keys.row_sparse(keys, "set_learning_rate with keys"):
            if (rule := self._own_optimizer(local)) is None:
                raise no_own_optimizer_error(local.key)
            new_rules[local.key] = create_optimizer(with_learning_rate(rule.spec, learning_rate, multipliers))
        self._own_optimizers |= new_rules
        self._pattern_check.expect_multipliers(multipliers, of_tables=True)

    @_locked
    def set_updater(self, updater: Updater | None) -> None:
        if updater is not None and not callable(updater):
            raise wrong_parameter("set_updater", "updater", updater, "a function (key, gradient, value), or None")
        self._optimizer = None
        self._updater = updater
        self._update_schedule_position()

    @_locked
    def set_gradient_compression(
        self, params: Mapping[str, Any] | str, per_key: Mapping[str, Mapping[str, Any] | str] | None = None
    ) -> None:
        self._check_compressing("set_gradient_compression")
        policy = CompressionPolicy.parse(params, per_key)
        policy.check_without_servers(f"a {self.type!r} store")
        if self._optimizer is not None:
            policy.check_optimizer(self._optimizer.spec.params)
        for key, local in self._keys.items():
            check_compression(policy, key, local.template)
        self._policy = policy
        self._pattern_check.expect("per_key", per_key)

    def feedback_of(self, key: Key) -> Feedback | None:
        return self._keys[key].feedback(self._policy)

    @_locked
    def clear_gradient_compression(self, flush: bool = True) -> None:
        self._check_compressing("clear_gradient_compression")
        self._policy = None

        # With `flush`, the encoders stay, and the next push sends their residuals.
        if not flush:
            for local in self._keys.values():
                local.encoders = []

    @_locked
    def barrier(self) -> None:
        pass

    @_locked
    def stats(self) -> dict[str, Any]:
        return stats_of((key, local.counters, local.sent) for key, local in self._keys.items())

    @_locked
    def save(self, path: str | PathLike[str]) -> None:
        checkpoint = self._checkpoint()
        registry = self.checkpoints.registry
        checkpoint.extra[USER_STATE] = dict(self.checkpoints.user_state)
        checkpoint.registered = registry.states(replicated=True) | registry.states(replicated=False)
        save_state(path, checkpoint, self._optimizer.spec if self._optimizer else None)

    @_locked
    def load(self, path: str | PathLike[str]) -> None:
        source = find_checkpoint(os.fspath(path))
        registry = self.checkpoints.registry
        checkpoint, optimizer = load_state(source, self._extents(), self._optimizer, create=True, tables=self._tables())

        # Build all keys and restore the registered state first, so that an error leaves the store unchanged.
        keys = {key: self._restored(str(source), key, checkpoint) for key in checkpoint.arrays}
        with contextlib.suppress(CheckpointError):  # `finish_load` then warns of missing state.
            checkpoint.registered |= source.read_worker(0).registered if registry.in_use else {}
        with registry.restoring(checkpoint, str(source)):
            self.user_state = checkpoint.extra.get(USER_STATE, self.user_state)

        self._keys.update(keys)
        self._optimizer = optimizer
        self._own_optimizers |= own_optimizers(str(source), checkpoint)
        self._update_schedule_position()
        registry.finish_load(checkpoint, str(source), self.rank)

    @_locked
    def save_optimizer_states(self, path: str | PathLike[str], dump_optimizer: bool = False) -> None:
        # The store needs no optimizer if a row-sparse key has its own.
        has_own_optimizer = any(self._tables().values())
        optimizer = self._optimizer if has_own_optimizer else self._require_optimizer("save_optimizer_states")
        checkpoint = optimizer_part(self._checkpoint(dump_optimizer))
        save_state(path, checkpoint, optimizer.spec if optimizer else None, dump_optimizer)

    @_locked
    def load_optimizer_states(self, path: str | PathLike[str]) -> None:
        source = find_checkpoint(os.fspath(path))
        checkpoint, optimizer = load_state(
            source, self._extents(), self._optimizer, values=False, tables=self._tables()
        )
        for key, local in self._keys.items():
            local.restore_optimizer(checkpoint.arrays.get(key, {}), checkpoint.steps.get(key, 0))
        self._optimizer = optimizer
        self._own_optimizers |= own_optimizers(str(source), checkpoint)
        self._update_schedule_position()

    def _scheduled(self, keys: Iterable[LocalKey]) -> list[LocalKey]:
        """Return the keys among `keys` that follow the schedule of the store's optimizer; none if it has no schedule.

        These are the trainable floating-point keys that have no optimizer of their own.
        """
        if self._optimizer is None or self._optimizer.spec.schedule is None:
            return []
        optimized = (local for local in keys if local.trainable and is_float(local.template.dtype))
        return [local for local in optimized if self._own_optimizer(local) is None]

    def _update_schedule_position(self) -> None:
        """Set the schedule's position to the largest update count of the keys that follow the schedule.

        It is 0 if there are none, as when the optimizer has no schedule.
        """
        self._position = max((local.step for local in self._scheduled(self._keys.values())), default=0)

    def _own_optimizer(self, local: LocalKey) -> Optimizer[Any] | None:
        """Return the optimizer that was set for this row-sparse key alone, or None."""
        return self._own_optimizers.get(local.key) if local.template.row_sparse else None

    def _tables(self) -> dict[Key, Optimizer[Any] | None]:
        """Return all row-sparse keys, each with its own optimizer or None."""
        return {key: self._own_optimizer(local) for key, local in self._keys.items() if local.template.row_sparse}

    def _checkpoint(self, dump_optimizer: bool = True) -> Checkpoint:
        """Return a `Checkpoint` with every key's arrays, update count and round, under a new save identifier.

        `dump_optimizer` says whether it includes the settings of row-sparse keys' own optimizers.
        """
        return Checkpoint(
            arrays={key: local.arrays() for key, local in self._keys.items()},
            steps={key: local.step for key, local in self._keys.items()},
            rounds={key: local.counters.pushes for key, local in self._keys.items()},
            save=new_save(),
            untrainable={key for key, local in self._keys.items() if not local.trainable},
            tables={
                key: saved_table(rule.spec if rule else None, dump_optimizer) for key, rule in self._tables().items()
            },
        )

    def _extents(self) -> dict[Key, Extent]:
        """Return the shape and dtype of each key, against which a checkpoint is validated."""
        return {key: (local.template.shape, local.template.dtype) for key, local in self._keys.items()}

    def _restored(self, path: str, key: Key, checkpoint: Checkpoint) -> LocalKey:
        """Build and return a key from `checkpoint`, without adding it to the store.

        It gets the saved value, optimizer state, residuals, update count and number of pushes.

        An existing key's template is kept, so that pulls continue to return arrays of the same library.
        """
        arrays = checkpoint.arrays[key]
        value = arrays[VALUE]
        row_sparse = self._keys[key].template.row_sparse if key in self._keys else key in checkpoint.tables
        trainable = False if key in checkpoint.untrainable and not row_sparse else None
        local = self._new_key(key, value, Template(value.shape, value.dtype, row_sparse=row_sparse), trainable)
        if key in self._keys:
            local.template = self._keys[key].template

        local.counters.pushes = checkpoint.rounds.get(key, 0)
        local.restore(path, arrays, checkpoint.steps.get(key, 0))
        return local

    def _leave(self, failed: bool) -> None:
        """Mark the store as closed and free its keys. `failed` is ignored, since there are no other processes."""
        with self._turn:
            self._closed = True
            self._keys.clear()

    def _check_compressing(self, what: str) -> None:
        """Raise NotSupportedError for the call `what` if this is a 'local' store, which does not compress."""
        if self._kind == LOCAL:
            raise NotSupportedError(
                f"{what}: a 'local' store does not compress; use create('device') or a dist_* store"
            )

    def _require_optimizer(self, what: str) -> Optimizer[Any]:
        """Return the store's optimizer, or raise ConfigError for the call `what` if none is set."""
        if self._optimizer is None:
            raise ConfigError(f"{what}: no optimizer is set; call set_optimizer first")
        return self._optimizer

    def _new_key(
        self, key: Key, value: Any, template: Template | None = None, trainable: bool | None = None
    ) -> LocalKey:
        """Validate `value` and return a dense or row-sparse key with a copy of it, without adding it to the store.

        The key is row-sparse if `template`, by default that of `value`, says so. It has no optimizer state or
        residuals.

        If a key of this name exists, the new one inherits its counters, and its `trainable` unless that is given.
        """
        template = template or describe_value(value, key, CHUNK_ELEMENTS)
        old_key = self._keys.get(key)
        trainable = is_trainable(trainable, key, template, old_key)
        check_compression(self._policy, key, template)

        local = LocalRowKey(key, template, value) if template.row_sparse else LocalKey(key, value)
        local.trainable = trainable
        if old_key is not None:
            local.counters = replace(old_key.counters)
            local.raw = old_key.raw
        return local

    def _push(self, pairs: Sequence[tuple[LocalKey, list[Any]]]) -> None:
        """Sum each key's arrays, and apply the optimizer or updater to the sum, or else store the sum as the value.

        All keys are validated before any value changes. If encoding a pseudo-gradient fails, the error is raised as an
        aborted round.
        """
        if self._pattern_check.pending:
            self._pattern_check.before_push([local.key for local, _ in pairs])

        # A 'local' store sums on the host, so download the arrays first.
        if self._kind == LOCAL:
            pairs = list(zip(dict(pairs), downloaded([arrays for _, arrays in pairs]), strict=True))

        # Validate and prepare all keys: CuPy arrays in one batch where possible, and the others one by one.
        gpu_push = self._gpu_push(pairs)
        others = [pair for pair in pairs if gpu_push is None or pair[0] not in gpu_push.keys]
        prepared_by_key = {
            local: local.prepare_push(arrays, self._policy, on_device=self._kind == DEVICE) for local, arrays in others
        }

        # Warn of compression settings that do not suit the gradients.
        if self._policy is not None:
            first_prepared = [prepared[0] for _, prepared in prepared_by_key.values() if prepared]
            self._policy.watch.check(first_prepared if gpu_push is None else first_prepared + gpu_push.first_positions)

        # Advance the schedule first, so that all keys of one call get the same rate.
        for local in self._scheduled(local for local, _ in pairs):
            self._position = max(self._position, local.step + 1)

        totals = {} if gpu_push is None else gpu_push.reduce()
        if self._optimizer is not None or self._updater is not None:  # They compute on the host.
            totals = dict(zip(totals, downloaded([[*totals.values()]])[0], strict=True))

        for local, arrays in pairs:
            try:
                total = totals.pop(local) if local in totals else local.reduce(*prepared_by_key[local])
            except Exception as error:
                if not isinstance(arrays[0], PseudoGradient):
                    raise

                # A pseudo-gradient is the push of a round of local steps, whose caller can continue after an aborted
                # round.
                text = f"encoding key {local.key!r} failed ({error!r}), so this round is aborted"
                round_number = local.counters.pushes
                raise KVStoreError(f"{text}: continue with the next step", key=local.key, round=round_number) from error

            # Apply the sum. It replaces the value if the key is not trainable, or if no optimizer or updater applies.
            rule = self._own_optimizer(local) or self._optimizer
            if not local.trainable:
                local.replace(total)
            elif rule is not None and is_float(local.template.dtype):
                # A key whose own count lags behind the schedule is updated at the schedule's position. 0 means that it
                # does not lag.
                num_update = self._position if local.step + 1 < self._position else 0
                if rule is self._optimizer and (num_update or self._rescale_grad is not None):
                    rule = with_terms(rule, UpdateTerms(num_update, self._rescale_grad))
                local.update(rule, total)
            elif rule is None and self._updater is not None:
                local.update_by(self._updater, total)
            else:
                local.replace(total)

    def _gpu_push(self, pairs: Sequence[tuple[LocalKey, list[Any]]]) -> GpuPush | None:
        """Return a `GpuPush` for the keys whose arrays are CuPy arrays on GPUs, or None if there are none.

        Creating it already sums the uncompressed keys and prepares the others. If that raises MemoryError, the result
        is None too.
        """
        if not (on_gpus := [(local, arrays) for local, arrays in pairs if on_one_or_more_gpus(arrays)]):
            return None
        from kvstore.local.gpu_push import GpuPush  # It needs CuPy.

        try:
            return GpuPush(on_gpus, self._policy)
        except MemoryError:  # Summing one key at a time takes less memory.
            return None

    def _pull(self, key: Keys, out: Array, outs: Sequence[tuple[LocalKey, list[Any]]]) -> Any:
        """Read the keys in `outs`, and return `out` if it is given, or else new arrays in the structure of `key`."""
        results = [*_read(outs).values()]
        return mirrored(key, results) if out is None else out


def _read(outs: Sequence[tuple[LocalKey, list[Any]]]) -> dict[LocalKey, Any]:
    """Write each key's value into its output arrays, and return by key a new array, or None if it had outputs.

    Each key counts one pull.

    Half-precision keys on a GPU are converted from their float32 master copies in one batch.
    """
    half_keys = [local for local, _ in outs if is_cupy(local.master) and local.master.dtype != local.template.dtype]
    half_keys = [local for local in half_keys if can_compute(local.master)]
    values = converted([local.master for local in half_keys], [local.template.dtype for local in half_keys])

    writes = WriteBatch()
    converted_values = dict(zip(half_keys, values, strict=True))
    results = {local: local.read(targets, writes, converted_values.get(local)) for local, targets in outs}
    writes.flush()
    return results
