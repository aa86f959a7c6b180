"""`KVStore`: the interface of the stores that aggregate gradients. Names and semantics follow MXNet's KVStore.

**Keys** are `int` (-2**63 to 2**63 - 1) or `str` (including ''); 3 and '3' are different keys. The argument `key` is
one key, a list or tuple of keys, a `range` or NumPy vector of integers, or a mapping from keys to arrays. A mapping
replaces `value` (in `pull`, `out`). Mappings may be nested, like the parameters of a JAX model: {'dense': {'bias': b}}
names the key 'dense/bias'.

**Arrays** may come from NumPy, CuPy, torch or jax, or be any object with DLPack, `__array_interface__`,
`__cuda_array_interface__` or `__array__`. They may have any shape (including () and (0,)) and any strides, and may be
read-only. The dtypes are float16, bfloat16, float32, float64, (u)int8 to (u)int64, and bool. Python numbers and nested
lists are converted to arrays, in `push` to the key's dtype. Results never share memory with arguments or with the
store.

**A value** is one array per key, or a list with one array per device, which are summed in list order. All arrays of a
key must have the shape and dtype passed to `init`. All keys of a call are validated before any of them takes effect.

**Row-sparse keys** are initialized with a `RowSparse`, a `SeededTable` or a torch COO tensor. A push sends only its
rows, uncompressed, an optimizer updates only those, and `row_sparse_pull` fetches rows by id.

**Sums, not means**: without an optimizer or updater, the sum replaces the value; with one, value <- update(value, sum).
A store created with `average=True` divides the sum by the number of contributing workers. Float16 and bfloat16 keys are
sent in their own dtype, but summed and stored in float32. Integer keys are summed in their own dtype and wrap on
overflow; bool keys are combined by logical or. A mean of integers is rounded down, with a warning.

**Patterns** in `per_key`, `lr_mult`, `wd_mult` and `multipliers` that match no key get one warning, on rank 0. Keys may
be created during the first step after the setting, so it comes when a key is pushed again, or else at `close`.

**MXNet's keywords** are accepted too: `compression_params` for `params`, `fname` for the `path` of optimizer states,
and `ignore_sparse` in `pull`, which has no effect.
"""

from __future__ import annotations

import functools
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any, TypeAlias
from weakref import proxy

from kvstore.base import BaseStore as BaseStore
from kvstore.errors import NotSupportedError, public
from kvstore.group.group import Group, SingleProcessGroup
from kvstore.runtime.handle import Handle, done_at_once
from kvstore.shared_types import Key, Role
from kvstore.timings import Timings, timings_in_environment
from kvstore.validation import canonical, wrong_parameter
from kvstore.values.participation import Participation
from kvstore.values.patterns import PatternCheck
from kvstore.values.progress import UserState, replaced_user_state, without_own
from kvstore.values.user_state import ScriptState, register_with_yaml

if TYPE_CHECKING:  # launcher and scheduler do without NumPy, which takes half of the time in which they start
    import numpy as np

    from kvstore.checkpoint.interface import Checkpoints
    from kvstore.compression.copies import Difference
    from kvstore.optimizer.spec import OptimizerSpec
    from kvstore.values.dtypes import DType

Keys: TypeAlias = Key | Sequence[Key] | Mapping[Any, Any]
"""One key, a list of keys, or a mapping from keys to arrays."""

Array: TypeAlias = Any
"""An array of any supported library, or a list of them, one per device."""

Updater: TypeAlias = "Callable[[Key, np.ndarray[Any, Any], np.ndarray[Any, Any]], None]"
"""A function (key, summed gradient, value) that updates the value in place."""


class KVStore(BaseStore):
    """A key-value store for data-parallel training: workers push gradients and pull values."""

    _on_change: Callable[[tuple[int, ...]], object] | None = None
    _rescale_grad: float | None = None
    _extrapolated: frozenset[Key] = frozenset()
    _checkpoints: Checkpoints | None = None
    _participation = Participation()

    @property
    def participation(self) -> Participation:
        """The interface through which `LocalSteps` catches up with rounds that this worker has missed."""
        return self._participation

    @property
    def group(self) -> Group:
        """Collectives among the workers that began the job, for bindings. A replacement worker waits for none."""
        return SingleProcessGroup()

    def group_at_round(self, deadline: float | None = None) -> Group:
        """Return collectives among the current workers, including replacements. All must be at the same `round`.

        With a `deadline` in seconds, an all-gather completes without the workers that miss it. No later collective
        at this round waits for them, and they get its result when they arrive. Such a group is not for transfers.
        """
        return self.group

    @property
    def checkpoints(self) -> Checkpoints:
        """The interface through which bindings take part in this store's checkpoints."""
        if self._checkpoints is None:
            from kvstore.checkpoint.interface import Checkpoints  # it needs NumPy

            store = proxy(self)
            self._checkpoints = Checkpoints(lambda path: store.save(path))
        return self._checkpoints

    @property
    def timings(self) -> Timings:
        """The job's setting of this name."""
        return timings_in_environment()

    def restore_optimizer_settings(self) -> None:
        """In a resumed job, replace the settings of the optimizer that was just set by those of the checkpoint."""

    def server_optimizer(self) -> OptimizerSpec | None:
        """Return the optimizer that the servers have, which may be a checkpoint's. None if there are no servers."""
        return None

    def schedule_position(self) -> int:
        """Return the largest update count of the optimizer's keys, which its schedule follows; 0 without a schedule."""
        return 0

    def rescale_gradients(self, rescale_grad: float) -> None:
        """Replace the optimizer's `rescale_grad` for this worker's pushes, until the next `set_optimizer`.

        The factor applies after decompression. It changes no optimizer state, and is not saved. If the ranks of a round
        have different factors, their harmonic mean applies.
        """
        self._rescale_grad = rescale_grad

    def differing_dtypes(self, arrays: Mapping[Any, Any]) -> dict[Any, DType]:
        """Return rank 0's dtypes, by key, of the floating-point arrays that have another precision on this rank.

        Every rank calls it just before it broadcasts these keys, so that it can convert the arrays.
        """
        return {}

    def borrow_pulled_copy(self, key: Key) -> Any:
        """After `broadcast`, return the flat copy that compressed pulls build on, if any; see `HeldCopy.lend`."""
        return None

    def take_pulled_differences(self, key: Key) -> list[Difference] | None:
        """Return what pulls have added to the borrowed copy since the last call; None if that is not all."""
        return None

    def mark_averaged(self, *keys: Key) -> None:
        """Mark keys whose sums a binding divides by `num_workers`. The binding calls this before their `init`.

        Only servers know who took part in a round. Where workers are missing, they scale these sums up to all workers.
        """
        self._extrapolated = self._extrapolated.union(keys)

    @property
    def user_state(self) -> UserState:
        """Application state that is saved with checkpoints, such as `{"epoch": 3}`. It is initially empty.

        Set it between two steps, to the same value on all ranks. It is saved with each periodic checkpoint (`gradkv
        launch --checkpoint-dir`), and restored on every rank when the job resumes. A replacement worker gets the state
        from the last checkpoint; use `round` for the current position.

        It maps names to numbers and strings, at most 4096 bytes as JSON. Anything else raises ParameterError.
        Assign a dictionary, or edit it in place: `kv.user_state["epoch"] = 3`.
        """
        register_with_yaml()
        state = ScriptState(without_own(self.checkpoints.user_state))
        state.store = self
        return state

    @user_state.setter
    def user_state(self, state: UserState) -> None:
        self.checkpoints.user_state = replaced_user_state(self.checkpoints.user_state, state)

    @property
    def workers(self) -> tuple[int, ...]:
        """The ranks of the active workers: all except those that were lost or have left.

        Check it between two steps to decide whether to reshard the data.
        """
        return tuple(range(self.num_workers))

    @public
    def on_change(self, callback: Callable[[tuple[int, ...]], object]) -> None:
        """Call `callback(kv.workers)` whenever the active workers change. This replaces any earlier callback.

        The callback runs at the start of this worker's next push, in the pushing thread. If it raises, nothing is
        pushed. Workers may learn of a change in different rounds, so it must not make collective calls such as
        `barrier`.
        """
        if not callable(callback):
            raise wrong_parameter("on_change", "callback", callback, "a function that takes the ranks")
        self._known_workers = self.workers
        self._on_change = callback

    def _report_change_of_workers(self) -> None:
        if self._on_change is not None and (workers := self.workers) != self._known_workers:
            self._known_workers = workers
            self._on_change(workers)

    @functools.cached_property
    def _pattern_check(self) -> PatternCheck:
        return PatternCheck(() if self._key_table is None else self._key_table, enabled=self.rank == 0)

    def _end(self, failed: bool) -> None:
        # A script with a single step has not had its warnings of unmatched patterns yet.
        is_open_here = not self._closed and self._process in (None, os.getpid())
        if is_open_here and not failed and self._key_table is not None:
            self._pattern_check.finish()
        super()._end(failed)

    # --- values ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def init(self, key: Keys, value: Array = None, *, trainable: bool = True) -> None:
        """Create keys with rank 0's values. Other ranks supply only shape and dtype, and wait for rank 0.

        `value` is one array per key. `pull` returns arrays of the same library, on the same device.

        With `trainable=False`, a key always holds the sum of its last round, or the mean with `average=True`. No
        optimizer, updater or codec applies to it, so it suits a loss or a metric. Files do not record this, so create
        such a key before `load`.

        Raises:
            NotSupportedError: `trainable=False` for a row-sparse key, or on an asynchronous store.
            MismatchError: `trainable` differs from rank 0's.
            KeyExistsError: a key is already initialized. Its value is unchanged; use `broadcast` to overwrite it.
            ArrayError: a value is not a single array of a supported dtype, or differs from rank 0's in shape or dtype.
        """

    @abstractmethod
    def push(self, key: Keys, value: Array = None, priority: int = 0) -> None:
        """Add this worker's values to the sums of the next round. The arrays may be overwritten once it returns.

            kv.init("w", np.zeros(3, np.float32))
            kv.push("w", np.ones(3, np.float32))
            value = kv.pull("w")                  # the sum of all workers' pushes

        Args:
            value: for each key, an array or a list of arrays (one per device), with the key's shape and dtype.
            priority: higher priorities are sent first. It never affects results.

        Raises:
            KeyNotInitializedError: this worker has not called `init` or `broadcast` for a key.
            ArrayError: a shape or dtype differs from the key's.
            NonFiniteError: a gradient that is to be compressed contains NaN or infinity (see `on_nonfinite`).

        After any of these errors, nothing was sent, and no value or residual has changed. NonFiniteError also aborts
        the round for all keys of the call, on every rank: each rank that pulls gets the same error once, and the next
        push starts the next round. So push all gradients of a step in one call.
        """

    @abstractmethod
    def pull(self, key: Keys, out: Array = None, priority: int = 0) -> Any:
        """Fetch the values, at the version that includes all pushes of this worker.

        Args:
            out: None, or for each key an array or a list of arrays that receive the value. They must be writable and
                have the key's shape and dtype. Memory between the elements of a strided array is not modified.
            priority: as in `push`.

        Returns:
            `out` if it is given. Otherwise a new writable array, of the library and on the device passed to `init`: a
                list for a list of keys, and a dict with the same nesting for a mapping. A mapping of jax arrays, which
                are immutable, also returns new arrays.

        Raises:
            KeyNotInitializedError, ArrayError: as in `push`. A read-only `out` raises ArrayError.
            KVStoreError: its `round` was aborted, for the reason in the message. Each rank gets this error once.
        """

    @abstractmethod
    def pushpull(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Any:
        """Push and then pull in one exchange. See `push` and `pull` for the arguments; `out` may be `value` itself."""

    @abstractmethod
    def broadcast(
        self, key: Keys, value: Array = None, out: Array = None, priority: int = 0, *, trainable: bool | None = None
    ) -> Any:
        """Create or overwrite keys with rank 0's values, then pull them. Every rank must call it, and waits for all.

        It resets the keys' residuals and optimizer state on every rank. A different shape or dtype redefines the key.
        Values are compared by digest, so a rank downloads only those that differ from its own `value`. Arguments and
        result are as in `init` and `pull`. Without `trainable`, an existing key keeps that setting.
        """

    def sync_initial_values(self, names: Sequence[Key], values: Sequence[Any], in_place: bool) -> list[Any]:
        """`broadcast` for a binding that does not pull these values again. Returns rank 0's, in `values` if `in_place`.

        A value that all ranks share need not be sent: the store may hold zeros in its place.
        """
        return list(self.broadcast(names, values, out=values if in_place else None))

    @abstractmethod
    def set_value(self, key: Keys, value: Array = None, *, reset_optimizer: bool = False) -> None:
        """Overwrite values. A single rank may call it; optimizer state, residuals and rounds are not affected.

        Call it after this rank has pulled its last round. Other ranks see the new values from their next round on.
        `value` is one array per key, with the key's shape and dtype. `reset_optimizer` also clears the keys' optimizer
        state. Errors are as in `push`.
        """

    def push_async(self, key: Keys, value: Array = None, priority: int = 0) -> Handle:
        """Start a `push`, and return a handle that completes when the servers have received it.

        `value` may be modified as soon as this returns. It raises immediately if an argument is invalid, or if the send
        queue stays full for KVSTORE_TIMEOUT seconds. Other errors are raised by `wait`.
        """
        return done_at_once("push", lambda: self.push(key, value, priority))

    def pull_async(self, key: Keys, out: Array = None, priority: int = 0) -> Handle:
        """Start a `pull` and return a handle, whose `wait` returns the result or raises the error."""
        return done_at_once("pull", lambda: self.pull(key, out, priority))

    def pushpull_async(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Handle:
        """Start a `pushpull` and return a handle, whose `wait` returns the result. Errors are as in `push_async`."""
        return done_at_once("pushpull", lambda: self.pushpull(key, value, out, priority))

    def row_sparse_pull(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Any:
        """Fetch rows of row-sparse keys, at the version that `pull` returns. Each worker may ask for different rows.

        Args:
            out: None, or dense arrays as for `pull`. They get the requested rows and keep their other rows.
            row_ids: integers in any shape and order, possibly repeated or empty. For several keys, a list or mapping.

        Returns:
            `out`, or else per key a `RowSparse` with each requested row once, in ascending order.

        Raises:
            ArrayError: a row id is not an integer, or is out of range.
            NotSupportedError: a key is dense.
        """
        raise NotSupportedError(f"row_sparse_pull is not supported by the {self.type!r} store")

    def row_sparse_pull_async(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Handle:
        """`row_sparse_pull` that returns immediately; `wait` returns its result or raises its error."""
        return done_at_once("row_sparse_pull", lambda: self.row_sparse_pull(key, out, row_ids, priority))

    # --- updates --------------------------------------------------------------------------------------------------

    @abstractmethod
    def set_optimizer(self, optimizer: Any, *, keys: Keys | None = None, **params: Any) -> None:
        """Update values with an optimizer from the next push on: value <- update(value, sum, state).

        The optimizer starts with fresh state, and replaces any updater. Integer keys and those created with
        `trainable=False` are not updated: they still hold the sum of their last round. Every rank must call it with the
        same arguments; a mismatch raises an error on all ranks.

        Args:
            optimizer: a registered name ('sgd', 'adam', ...) or an optimizer specification.
            keys: existing row-sparse keys that get this optimizer as their own. Calls without `keys` then leave them
                alone, and other keys are not affected.
            params: its parameters, named as in MXNet: `learning_rate`, `momentum`, `wd`, `rescale_grad`, ...
                With `lazy_update=False`, all rows of a row-sparse key are updated, not only those that were pushed.

        Raises:
            UnknownNameError: the name is not registered.
            ParameterError: a parameter is unknown or out of range. Nothing has changed.
        """

    @abstractmethod
    def set_learning_rate(
        self,
        learning_rate: float | None = None,
        multipliers: Mapping[str, float] | None = None,
        *,
        keys: Keys | None = None,
    ) -> None:
        """Change the optimizer's learning rate and its per-key multipliers before the next round.

        On a distributed store, any rank's call takes effect immediately. Call it after the round's pull, with the same
        arguments on all ranks.

        Args:
            learning_rate: a finite number >= 0. None leaves it unchanged.
            multipliers: a mapping from keys, or glob patterns of string keys, to factors. None leaves them unchanged.
            keys: change the optimizers that these row-sparse keys got from `set_optimizer(..., keys=...)` instead.

        Raises:
            ConfigError: no optimizer is set.
            ParameterError: a number is negative or not finite.
        """

    @abstractmethod
    def set_updater(self, updater: Updater | None) -> None:
        """Set `updater(key, gradient, value)`, which updates values in place. It gets NumPy arrays of the key's shape.

        It replaces any optimizer. For half-precision keys, `value` is the float32 master copy. With None, sums replace
        the values again. Distributed stores raise NotSupportedError; use `set_optimizer` there.
        """

    # --- compression ----------------------------------------------------------------------------------------------

    @abstractmethod
    def set_gradient_compression(
        self, params: Mapping[str, Any] | str, per_key: Mapping[str, Mapping[str, Any] | str] | None = None
    ) -> None:
        """Compress gradients from the next push on.

        Every rank must call it with the same arguments, and waits for the others. Residuals are preserved when the
        setting changes, so nothing is lost; `ef21` keeps no residuals.

        Args:
            params: the codec's name and parameters, such as {'type': '2bit'}. Values may be strings. MXNet's
                keyword `compression_params` works too.
            per_key: a mapping from glob patterns to params, of which the first match applies. {'type': 'none'} sends
                the matching keys uncompressed.

        Raises:
            NotSupportedError: the store is 'local'; use 'device'.
            UnknownNameError: the codec is not registered.
            ParameterError: a parameter is invalid. Nothing has changed.
            MismatchError: the ranks passed different settings.
        """

    @abstractmethod
    def clear_gradient_compression(self, flush: bool = True) -> None:
        """Disable compression of pushes and pulls. Every rank must call it.

        With `flush`, the residuals are added to the next push of each key, and the compression error of earlier pulled
        sums is added to the next sum. Without it, both are discarded.
        """

    # --- counters and files ---------------------------------------------------------------------------------------

    @abstractmethod
    def stats(self) -> dict[str, Any]:
        """Return counters since the store was created.

        'keys' maps each key to its counters, and 'total' has their sums. 'servers' maps each server's rank to its
        `raw_bytes` and `sent_bytes`. Seconds and shares are floats, and all other counters are integers.

        - `pushes`, `pulls`: the number of each.
        - `raw_bytes`: the uncompressed size of the pushed arrays.
        - `sent_bytes`: the bytes sent for them over the network, or between devices on a 'device' store.
        - `pulled_bytes`: the bytes received for pulled values.
        - `sent_share`: the fraction of pushed elements that were sent as nonzero, sampled from some pushes.
        - `encode_seconds`, `decode_seconds`: the time spent in codecs. On distributed stores `decode_seconds` is 0,
          because the servers decode the pushes.
        - `wait_seconds`: how long callers were blocked.
        """

    @abstractmethod
    def save(self, path: str | PathLike[str]) -> None:
        """Atomically save the values, optimizer, residuals, rounds, `user_state` and registered state.

        On a distributed store, every rank must call it. The lowest live rank writes `path`, and each rank writes its
        local state to `path.rankN`. If a worker has left or was lost, a warning says whose state is missing.

        Raises:
            CheckpointError: on every rank, if one cannot write its file or serialize a registered object. The previous
                checkpoint is unchanged.
        """

    @abstractmethod
    def load(self, path: str | PathLike[str]) -> None:
        """Load a file written by `save`, or a checkpoint directory, with any number of servers or workers.

        Loading never runs code from the file. If the file has an optimizer, it replaces the store's.

        On a distributed store, every rank must call it, after `init` of the keys. Rank 0 reads the values from `path`,
        and each rank reads its residuals from `path.rankN`, if that belongs to the same save. A single-process store
        creates any missing keys, and restores everything except residuals from a distributed job's file.

        Raises:
            CheckpointError: the file is corrupt, has an unknown format or does not match the store. The state is
                unchanged.
        """

    @abstractmethod
    def save_optimizer_states(self, path: str | PathLike[str], dump_optimizer: bool = False) -> None:
        """Save the optimizer's state and step counters, and with `dump_optimizer` also its name and parameters.

        On a distributed store, every rank must call it, and the lowest live rank writes the file.

        Raises:
            ConfigError: no optimizer is set.
        """

    @abstractmethod
    def load_optimizer_states(self, path: str | PathLike[str]) -> None:
        """Load a file written by `save_optimizer_states`. On a distributed store, every rank must call it.

        Raises:
            CheckpointError: as in `load`.
            ConfigError: no optimizer is set, and the file contains none.
        """


def role_to_count(role: str | None) -> Role | None:
    """Read the `role` of `num_dead_node`. Raises ParameterError."""
    roles = list(map(str, Role))
    if role is not None and (role := canonical(role, roles)) not in roles:
        raise wrong_parameter("num_dead_node", "role", role, ", ".join(roles))
    return None if role is None else Role(role)
