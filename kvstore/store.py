"""`KVStore`: the interface of the stores that aggregate gradients. Names and semantics follow MXNet's KVStore."""

from __future__ import annotations

import functools
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any
from weakref import proxy

from kvstore.base import BaseStore as BaseStore
from kvstore.errors import NotSupportedError, public
from kvstore.group.group import Group, SingleProcessGroup
from kvstore.runtime.handle import Handle, done_at_once
from kvstore.shared_types import Key, Role
from kvstore.timings import Timings, timings_in_environment
from kvstore.validation import canonical, wrong_parameter
from kvstore.values.feedback import Feedback
from kvstore.values.participation import Participation
from kvstore.values.patterns import PatternCheck
from kvstore.values.progress import UserState, replaced_user_state, without_own
from kvstore.values.user_state import ScriptState, register_with_yaml

if TYPE_CHECKING:  # launcher and scheduler do without NumPy, which takes half of the time in which they start
    import numpy as np

    from kvstore.checkpoint.interface import Checkpoints
    from kvstore.compression.copies import EncodedDifference
    from kvstore.optimizer.spec import OptimizerSpec
    from kvstore.values.dtypes import DType

type Keys = Key | Sequence[Key] | Mapping[Any, Any]
"""One key, a list of keys, or a mapping from keys to arrays."""

type Array = Any
"""An array of any supported library, or a list of them, one per device."""

type Updater = "Callable[[Key, np.ndarray[Any, Any], np.ndarray[Any, Any]], None]"
"""A function (key, summed gradient, value) that updates the value in place."""


class KVStore(BaseStore):
    """A key-value store for data-parallel training: workers push gradients and pull values.

    Create one with `create`. Names and semantics follow MXNet's KVStore.

    **Keys** are `int` (-2**63 to 2**63 - 1) or `str` (including ''); 3 and '3' are different keys. The argument `key`
    is one key, a list or tuple of keys, a `range` or NumPy vector of integers, or a mapping from keys to arrays. A
    mapping replaces `value` (in `pull`, `out`). Mappings may be nested, like the parameters of a JAX model:
    `{'dense': {'bias': b}}` names the key 'dense/bias'.

    **Arrays** may come from NumPy, CuPy, torch or jax, or be any object with DLPack, `__array_interface__`,
    `__cuda_array_interface__` or `__array__`. They may have any shape (including () and (0,)) and any strides, and may
    be read-only. The dtypes are float16, bfloat16, float32, float64, (u)int8 to (u)int64, and bool. Python numbers and
    nested lists are converted to arrays, in `push` to the key's dtype. Results never share memory with arguments or
    with the store.

    **A value** is one array per key, or a list with one array per device, which are summed in list order. All arrays of
    a key must have the shape and dtype passed to `init`. All keys of a call are validated before any of them takes
    effect.

    **Row-sparse keys** are initialized with a `RowSparse`, a `SeededTable` or a torch COO tensor. A push sends only its
    rows, uncompressed, an optimizer updates only those, and `row_sparse_pull` fetches rows by id.

    **Sums, not means**: without an optimizer or updater, the sum replaces the value; with one, value <- update(value,
    sum). A store created with `average=True` divides the sum by the number of contributing workers. Float16 and
    bfloat16 keys are sent in their own dtype, but summed and stored in float32. Integer keys are summed in their own
    dtype and wrap on overflow; bool keys are combined by logical or. A mean of integers is rounded down, with a
    warning.

    **Patterns** in `per_key`, `lr_mult`, `wd_mult` and `multipliers` that match no key get one warning, on rank 0. Keys
    may be created during the first step after the setting, so the warning comes when a key is pushed again, or else at
    `close`.

    **MXNet's keywords** are accepted too: `compression_params` for `params`, `fname` for the `path` of optimizer
    states, and `ignore_sparse` in `pull`, which has no effect.

    **Errors**: besides those that each method lists, a call on a closed store raises `ClosedError`, and a malformed key
    or priority raises `ParameterError`. A call that waits for other processes may raise `PeerLostError`,
    `PeerLeftError` or `OperationTimeoutError`.

    Example:
        # gradkv launch -n 2 -- python example.py
        import numpy as np
        import kvstore

        with kvstore.create("dist_sync") as kv:
            kv.set_optimizer("sgd", learning_rate=0.1)
            kv.init("w", np.ones(3, np.float32))
            kv.push("w", np.ones(3, np.float32))  # each worker's gradient
            print(kv.pull("w"))  # 1 - 0.1 * (1 + 1) = [0.8 0.8 0.8]
    """

    _on_change: Callable[[tuple[int, ...]], object] | None = None
    _rescale_grad: float | None = None
    _extrapolated: frozenset[Key] = frozenset()
    _float16_means: frozenset[Key] = frozenset()
    _checkpoints: Checkpoints | None = None
    _participation = Participation()

    @property
    def participation(self) -> Participation:
        """The interface through which `LocalSteps` catches up with rounds that this worker has missed.

        A single-process store has a shared `Participation` that never misses a round.
        """
        return self._participation

    @property
    def group(self) -> Group:
        """The group for collectives among the workers that began the job, which bindings use.

        On a single-process store, this process is its only member. On a replacement worker, its collectives do not wait
        for the other workers.
        """
        return SingleProcessGroup()

    def group_at_round(self, deadline: float | None = None) -> Group:
        """Return a group for collectives among the current workers, including replacement workers.

        All workers must be at the same `round`. A single-process store returns `group`, and ignores `deadline`.

        Args:
            deadline: The seconds after which an all-gather completes without the workers that are late. No later
                collective at this round waits for them, and they get its result when they arrive. A group with a
                deadline must not be used for transfers. Default: None, which waits for all workers.

        Returns:
            The group. On a single-process store, this process is its only member.
        """
        return self.group

    @property
    def checkpoints(self) -> Checkpoints:
        """The interface through which bindings take part in this store's checkpoints.

        A single-process store creates it on first use, and keeps it.
        """
        if self._checkpoints is None:
            from kvstore.checkpoint.interface import Checkpoints  # it needs NumPy

            # The proxy is weak, so that the store and its `Checkpoints` form no reference cycle.
            store = proxy(self)
            self._checkpoints = Checkpoints(lambda path: store.save(path))
        return self._checkpoints

    @property
    def timings(self) -> Timings:
        """The job's `timings` setting: a model that replaces measured times in tests and benchmarks.

        A single-process store parses KVSTORE_TIMINGS from the environment on each access.
        """
        return timings_in_environment()

    def restore_optimizer_settings(self) -> None:
        """In a resumed job, replace the settings of the optimizer that was just set by the checkpoint's settings.

        It does nothing in a new job, or on a single-process store.
        """

    def server_optimizer(self) -> OptimizerSpec | None:
        """Return the specification of the servers' optimizer, which may have come from a checkpoint.

        A distributed store asks server 0 for it, so the result has the current learning rate.

        Returns:
            The `OptimizerSpec`, or None if no optimizer is set or the store has no servers.
        """
        return None

    def schedule_position(self) -> int:
        """Return the position of the optimizer's learning-rate schedule.

        Every built-in store overrides this default, which returns 0.

        Returns:
            The largest update count of the optimizer's keys, or 0 if the optimizer has no schedule.
        """
        return 0

    def rescale_gradients(self, rescale_grad: float) -> None:
        """Replace the optimizer's `rescale_grad` for this worker's pushes, until the next `set_optimizer`.

        The call changes no optimizer state, and the factor is not saved. If the ranks of a round have different
        factors, their harmonic mean applies.

        Args:
            rescale_grad: The factor by which the optimizer multiplies the gradient after decompression, such as 1 /
                batch size.
        """
        self._rescale_grad = rescale_grad

    def differing_dtypes(self, arrays: Mapping[Any, Any]) -> dict[Any, DType]:
        """Find the floating-point arrays whose precision on this rank differs from rank 0's.

        Every rank calls it just before it broadcasts these keys, so that it can convert the arrays.

        Args:
            arrays: This rank's arrays, by key.

        Returns:
            Rank 0's dtype for each key that differs. The result is empty on a single-process store.
        """
        return {}

    def borrow_pulled_copy(self, key: Key) -> Any:
        """Borrow this worker's copy of a key's value, which compressed pulls update with differences.

        A single-process store keeps no copies, and always returns None.

        Call it after `broadcast`. `HeldCopy.lend` has the rules for the borrower.

        Args:
            key: One initialized key.

        Returns:
            The flat copy, or None if the store keeps none for this key.
        """
        return None

    def take_pulled_differences(self, key: Key) -> list[EncodedDifference] | None:
        """Return and forget the differences that pulls have added to the copy from `borrow_pulled_copy`.

        A single-process store always returns None.

        Args:
            key: The key whose copy was borrowed.

        Returns:
            The differences since the last call, or None if they do not account for all changes of the copy.
        """
        return None

    def mark_averaged(self, *keys: Key) -> None:
        """Mark keys whose sums a binding divides by `num_workers`.

        This only records the keys in this process, and validates nothing.

        Only servers know which workers took part in a round. If some are missing, the servers scale the sums of these
        keys up to all workers.

        Args:
            *keys: The keys to mark, which must not have been initialized yet.
        """
        self._extrapolated = self._extrapolated.union(keys)

    def mark_float16_means(self, *keys: Key) -> None:
        """Have those of the keys that are float16 hold the workers' mean, as with `average=True`.

        Their sum might overflow before a binding could divide it.

        Args:
            *keys: The keys to mark, which must not have been initialized yet.
        """
        self._float16_means = self._float16_means.union(keys)

    def feedback_of(self, key: Key) -> Feedback | None:
        """Give access to the codec's state of a key, so that a binding can take back a discarded gradient.

        Args:
            key: An initialized key.

        Returns:
            The key's `Feedback`, or None if its pushes leave no state.
        """
        return None

    @property
    def user_state(self) -> UserState:
        """Application state that is saved with checkpoints, such as `{"epoch": 3}`. It is initially empty.

        Set it between two steps, to the same value on all ranks. It is saved with each periodic checkpoint
        (`gradkv launch --checkpoint-dir`), and restored on every rank when the job resumes. A replacement worker gets
        the state from the last checkpoint; use `round` for the current position.

        It maps names to numbers and strings, at most 4096 bytes as JSON. Anything else raises `ParameterError`. Assign
        a dictionary, or edit it in place: `kv.user_state["epoch"] = 3`.
        """
        # The script sees only its own entries, not gradkv's. The copy refers to the store, to write edits back.
        register_with_yaml()
        state = ScriptState(without_own(self.checkpoints.user_state))
        state.store = self
        return state

    @user_state.setter
    def user_state(self, state: UserState) -> None:
        """Validate `state`, and make it the script's entries in this process. The library's hidden entries are kept."""
        self.checkpoints.user_state = replaced_user_state(self.checkpoints.user_state, state)

    @property
    def workers(self) -> tuple[int, ...]:
        """The ranks of the active workers: all except those that were lost or have left.

        A single-process store returns all ranks below `num_workers`.

        Check it between two steps to decide whether to reshard the data.
        """
        return tuple(range(self.num_slots))

    @public
    def on_change(self, callback: Callable[[tuple[int, ...]], object]) -> None:
        """Call `callback(kv.workers)` whenever the active workers change. This replaces any earlier callback.

        The callback runs at the start of this worker's next push, in the pushing thread. If it raises, nothing is
        pushed. Workers may learn of a change in different rounds, so it must not make collective calls such as
        `barrier`.

        Args:
            callback: A function that takes the tuple of active ranks. Its result is ignored.

        Raises:
            ParameterError: `callback` is not callable.
        """
        if not callable(callback):
            raise wrong_parameter("on_change", "callback", callback, "a function that takes the ranks")
        self._known_workers = self.workers
        self._on_change = callback

    def _report_change_of_workers(self) -> None:
        """Call the `on_change` callback if the active workers have changed since it was set or last called."""
        if self._on_change is not None and (workers := self.workers) != self._known_workers:
            self._known_workers = workers
            self._on_change(workers)

    @functools.cached_property
    def _pattern_check(self) -> PatternCheck:
        """The checker that warns, on rank 0 only, of glob patterns in settings that match no key."""
        return PatternCheck(() if self._key_table is None else self._key_table, enabled=self.rank == 0)

    def _end(self, failed: bool) -> None:
        """Log any pending warnings of unmatched patterns, unless the worker has `failed`, and close the store."""
        # A script with a single step has not had its warnings of unmatched patterns yet.
        is_open_here = not self._closed and self._process in (None, os.getpid())
        if is_open_here and not failed and self._key_table is not None:
            self._pattern_check.finish()
        super()._end(failed)

    # --- values ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def init(self, key: Keys, value: Array = None, *, trainable: bool = True) -> None:
        """Create keys with rank 0's values. Other ranks supply only shape and dtype, and wait for rank 0.

        Args:
            key: A new key, a list of them, or a mapping from new keys to arrays.
            value: One array per key. `pull` returns arrays of the same library, on the same device. A `RowSparse`, a
                `SeededTable` or a torch COO tensor makes the key row-sparse. Default: None, for a mapping as `key`.
            trainable: If False, a key always holds the sum of its last round, or the mean with `average=True`. No
                optimizer, updater or codec applies to it, so it suits a loss or a metric. Files do not record this, so
                create such a key before `load`. Default: True.

        Raises:
            NotSupportedError: `trainable=False` for a row-sparse key, or on an asynchronous store.
            MismatchError: `trainable` differs from rank 0's.
            KeyExistsError: A key is already initialized. Its value is unchanged; use `broadcast` to overwrite it.
            ArrayError: A value is not a single array of a supported dtype, or differs from rank 0's in shape or dtype.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.zeros((2, 3), np.float32))
            kv.init({"dense": {"bias": np.zeros(3)}})
            kv.init("loss", 0.0, trainable=False)
            print(kv.keys())  # ['w', 'dense/bias', 'loss']
        """

    @abstractmethod
    def push(self, key: Keys, value: Array = None, priority: int = 0) -> None:
        """Add this worker's values to the sums of the next round. The arrays may be overwritten once it returns.

        Args:
            key: A key, a list of keys, or a mapping from keys to their values.
            value: For each key, an array or a list of arrays (one per device), with the key's shape and dtype. Default:
                None, for a mapping as `key`.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: A shape or dtype differs from the key's.
            NonFiniteError: A gradient that is to be compressed contains NaN or infinity (see `on_nonfinite`).

        After any of these errors, nothing was sent, and no value or residual has changed. `NonFiniteError` also aborts
        the round for all keys of the call, on every rank: each rank that pulls gets the same error once, and the next
        push starts the next round. So push all gradients of a step in one call.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.zeros(3))
            kv.push("w", [np.ones(3), np.ones(3)])  # the gradients of two devices
            print(kv.pull("w"))  # [2. 2. 2.]
        """

    @abstractmethod
    def pull(self, key: Keys, out: Array = None, priority: int = 0) -> Any:
        """Fetch the values of keys, at the version that includes all pushes of this worker.

        Args:
            key: A key, a list of keys, or a mapping from keys to the arrays that receive their values.
            out: For each key, an array or a list of arrays that receive the value. They must be writable and have the
                key's shape and dtype. Memory between the elements of a strided array is not modified. Default: None,
                which allocates new arrays.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            `out` if it is given. Otherwise a new writable array, of the library and on the device passed to `init`. A
            list of keys gives a list, and a mapping gives a dict with the same nesting. A mapping of jax arrays, which
            are immutable, also returns new arrays.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: An array in `out` is read-only, or its shape or dtype differs from the key's.
            KVStoreError: The error's `round` was aborted, for the reason in the message. Each rank gets this error
                once.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init(["a", "b"], [np.ones(2), np.zeros(2)])
            a, b = kv.pull(["a", "b"])  # new arrays
            kv.pull("a", out=b)  # in place
            print(b)  # [1. 1.]
        """

    @abstractmethod
    def pushpull(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Any:
        """Push values, and pull the result of that round, in one exchange.

        Args:
            key: A key, a list of keys, or a mapping from keys to their values.
            value: For each key, an array or a list of arrays (one per device), with the key's shape and dtype. Default:
                None, for a mapping as `key`.
            out: For each key, a writable array or a list of them that receive the result. It may be `value` itself.
                Default: None, which allocates new arrays.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            `out` if it is given. Otherwise a new array, a list for a list of keys, or a dict for a mapping. A
            row-sparse key that was pushed sparse values gives a `RowSparse` with the rows of the round.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: A shape or dtype differs from the key's, or an array in `out` is read-only.
            NonFiniteError: A gradient that is to be compressed contains NaN or infinity, on any rank.
            KVStoreError: The error's `round` was aborted for another reason. Each rank gets this error once.

        Example:
            # gradkv launch -n 2 -- python example.py
            import numpy as np
            import kvstore

            kv = kvstore.create("dist_sync", average=True)
            gradients = {"w": np.full(3, float(kv.rank))}
            kv.init(gradients)
            kv.pushpull(gradients, out=gradients)  # an all-reduce, in place
            print(gradients["w"])  # [0.5 0.5 0.5]
        """

    @abstractmethod
    def broadcast(
        self, key: Keys, value: Array = None, out: Array = None, priority: int = 0, *, trainable: bool | None = None
    ) -> Any:
        """Create or overwrite keys with rank 0's values, then pull them. Every rank must call it, and waits for all.

        It resets the keys' residuals and optimizer state on every rank. A different shape or dtype redefines the key.
        Values are compared by digest, so a rank downloads only the values that differ from its own.

        Args:
            key: A key, a list of keys, or a mapping from keys to arrays.
            value: One array per key. Default: None, for a mapping as `key`.
            out: For each key, a writable array or a list of them that receive rank 0's value. It may be `value` itself.
                Default: None, which allocates new arrays.
            priority: Higher priorities are sent first. It never affects results. Default: 0.
            trainable: If False, no optimizer, updater or codec applies to the keys, which hold the sum of their last
                round. Default: None, which keeps an existing key's setting and makes a new key trainable.

        Returns:
            `out` if it is given. Otherwise a new array, a list for a list of keys, or a dict for a mapping. A
            `SeededTable` is not pulled without `out`, and gives None.

        Raises:
            ArrayError: A value is not a single array of a supported dtype or differs from rank 0's in shape or dtype,
                or an array in `out` does not match it.
            NotSupportedError: `trainable=False` for a row-sparse key, or on an asynchronous store.
            MismatchError: `trainable` differs from rank 0's.

        Example:
            # gradkv launch -n 2 -- python example.py
            import numpy as np
            import kvstore

            kv = kvstore.create("dist_sync")
            weights = {"w": np.full(3, kv.rank + 1.0)}
            kv.broadcast(weights, out=weights)
            print(weights["w"])  # [1. 1. 1.] on both ranks
        """

    def sync_initial_values(self, names: Sequence[Key], values: Sequence[Any], in_place: bool) -> list[Any]:
        """Broadcast rank 0's values for a binding that does not pull them again.

        A single-process store just calls `broadcast`.

        Unlike with `broadcast`, a value that all ranks share need not be sent: the store may hold zeros in its place.

        Args:
            names: The keys to create or overwrite.
            values: This rank's array for each key.
            in_place: Whether to write rank 0's values into `values` instead of into new arrays.

        Returns:
            Rank 0's values, in the order of `names`.
        """
        return list(self.broadcast(names, values, out=values if in_place else None))

    @abstractmethod
    def set_value(self, key: Keys, value: Array = None, *, reset_optimizer: bool = False) -> None:
        """Overwrite the values of existing keys. A single rank may call it; residuals and rounds are not affected.

        Call it after this rank has pulled its last round. Other ranks see the new values from their next round on.

        Args:
            key: A key, a list of keys, or a mapping from keys to their new values.
            value: One array per key, with the key's shape and dtype. Default: None, for a mapping as `key`.
            reset_optimizer: Whether to clear the optimizer state of these keys too. Default: False.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: A shape or dtype differs from the key's.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.zeros(2))
            kv.set_value("w", np.ones(2))
            print(kv.pull("w"))  # [1. 1.]
        """

    def push_async(self, key: Keys, value: Array = None, priority: int = 0) -> Handle:
        """Start a `push` without waiting for it. The arrays may be modified as soon as this returns.

        A distributed store raises the errors below immediately, and all others in `Handle.wait`. A single-process store
        completes the push before it returns, and raises all errors in `Handle.wait`.

        Args:
            key: A key, a list of keys, or a mapping from keys to their values.
            value: For each key, an array or a list of arrays (one per device), with the key's shape and dtype. Default:
                None, for a mapping as `key`.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            A handle that completes when the servers have received the push. Its result is None.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: A shape or dtype differs from the key's.
            OperationTimeoutError: The send queue stayed full for KVSTORE_TIMEOUT seconds.
        """
        return done_at_once("push", lambda: self.push(key, value, priority))

    def pull_async(self, key: Keys, out: Array = None, priority: int = 0) -> Handle:
        """Start a `pull` without waiting for it.

        A single-process store completes the pull before it returns, and raises its errors in `Handle.wait`.

        Args:
            key: A key, a list of keys, or a mapping from keys to the arrays that receive their values.
            out: For each key, a writable array or a list of them, with the key's shape and dtype. Do not use them until
                `Handle.wait` has returned. Default: None, which allocates new arrays.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            A handle whose `wait` returns the result of the pull, or raises its error.
        """
        return done_at_once("pull", lambda: self.pull(key, out, priority))

    def pushpull_async(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Handle:
        """Start a `pushpull` without waiting for it.

        A distributed store raises the errors below immediately, and all others in `Handle.wait`. A single-process store
        completes the call before it returns, and raises all errors in `Handle.wait`.

        Args:
            key: A key, a list of keys, or a mapping from keys to their values.
            value: For each key, an array or a list of arrays (one per device), with the key's shape and dtype. Default:
                None, for a mapping as `key`.
            out: For each key, a writable array or a list of them that receive the result. Do not use them until
                `Handle.wait` has returned. Default: None, which allocates new arrays.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            A handle whose `wait` returns `out`, or the new arrays.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: A shape or dtype differs from the key's, or an array in `out` is read-only.
            OperationTimeoutError: The send queue stayed full for KVSTORE_TIMEOUT seconds.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init(["first", "last"], [np.zeros(2), np.zeros(2)])
            last = kv.pushpull_async("last", np.ones(2))  # the backward pass can continue meanwhile
            first = kv.pushpull_async("first", np.ones(2), priority=1)  # the next step needs it first
            print(first.wait(), last.wait())
        """
        return done_at_once("pushpull", lambda: self.pushpull(key, value, out, priority))

    def row_sparse_pull(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Any:
        """Fetch rows of row-sparse keys, at the version that `pull` returns. Each worker may ask for different rows.

        Every built-in `KVStore` overrides this default, which raises NotSupportedError.

        Args:
            key: A row-sparse key, a list of them, or a mapping from such keys to the arrays that receive the rows.
            out: For each key, a writable dense array of the key's shape and dtype, or a list of them. They get the
                requested rows and keep their other rows. Default: None, which returns only the rows.
            row_ids: The rows to fetch, as integers in any shape and order, possibly repeated or empty. For several
                keys, a list or mapping of them. Required.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            `out` if it is given. Otherwise, for each key, a `RowSparse` with each requested row once, in ascending
            order.

        Raises:
            KeyNotInitializedError: This worker has not called `init` or `broadcast` for a key.
            ArrayError: `row_ids` is missing, or a row id is not an integer or is out of range.
            NotSupportedError: A key is dense.

        Example:
            import kvstore

            kv = kvstore.create("local")
            kv.init("items", kvstore.SeededTable((1000, 8)))
            rows = kv.row_sparse_pull("items", row_ids=[7, 3, 7])
            print(rows.indices, rows.values.shape)  # [3 7] (2, 8)
        """
        raise NotSupportedError(f"row_sparse_pull is not supported by the {self.type!r} store")

    def row_sparse_pull_async(self, key: Keys, out: Array = None, row_ids: Array = None, priority: int = 0) -> Handle:
        """Start a `row_sparse_pull` without waiting for it.

        A single-process store completes the pull before it returns, and raises its errors in `Handle.wait`.

        Args:
            key: A row-sparse key, a list of them, or a mapping from such keys to the arrays that receive the rows.
            out: For each key, a writable dense array of the key's shape and dtype, or a list of them. They get the
                requested rows and keep their other rows. Default: None, which returns only the rows.
            row_ids: The rows to fetch, as integers in any shape and order, possibly repeated or empty. For several
                keys, a list or mapping of them. Required.
            priority: Higher priorities are sent first. It never affects results. Default: 0.

        Returns:
            A handle whose `wait` returns `out` or a `RowSparse` for each key, or raises the error of the pull.
        """
        return done_at_once("row_sparse_pull", lambda: self.row_sparse_pull(key, out, row_ids, priority))

    # --- updates --------------------------------------------------------------------------------------------------

    @abstractmethod
    def set_optimizer(self, optimizer: Any, *, keys: Keys | None = None, **params: Any) -> None:
        """Update values with an optimizer from the next push on: value <- update(value, sum, state).

        The optimizer starts with fresh state, and replaces any updater. Integer keys and those created with
        `trainable=False` are not updated: they still hold the sum of their last round. Every rank must call it with the
        same arguments.

        Args:
            optimizer: An `OptimizerSpec`, or a registered name. Built in are 'sgd', 'nag', 'adam', 'adamw', 'adagrad',
                'rmsprop', 'signum' and 'diloco'.
            keys: Existing row-sparse keys that get this optimizer as their own. Calls without `keys` then leave them
                alone, and other keys are not affected. Default: None, which sets the store's optimizer.
            **params: The optimizer's parameters, named as in MXNet. PyTorch's names, such as `lr`, `betas` and
                `weight_decay`, work too.

        Keyword Args:
            learning_rate: The learning rate. Default: 0.001 for 'adam', 'adamw' and 'rmsprop', 0.01 for 'sgd', 'nag',
                'adagrad' and 'signum', and 0.7 for 'diloco'. On an asynchronous store with the settings `staleness` and
                `smoothness`, 'theory' selects the largest rate that is proven to converge.
            wd: The weight decay. Default: 0.
            rescale_grad: The factor of the summed gradient, such as 1 / batch size. Default: 1.
            clip_gradient: The limit for the magnitude of each element after rescaling. Default: None, for no clipping.
            lr_mult: A mapping from keys or glob patterns to factors of the learning rate. Default: None.
            wd_mult: A mapping from keys or glob patterns to factors of the weight decay. Default: None.
            schedule: A learning-rate schedule, such as `{'name': 'cosine', 'max_update': 1000}`. The names are
                'constant', 'factor', 'multi_factor', 'poly' and 'cosine'. Default: None.
            lazy_update: If False, all rows of a row-sparse key are updated, not only the pushed rows. Default: True.
            momentum: The momentum of 'sgd', 'nag', 'signum' and 'diloco'. Default: 0, but 0.9 for the last two.
            beta1: The decay rate of the first moment of 'adam' and 'adamw'. Default: 0.9.
            beta2: The decay rate of their second moment. Default: 0.999.
            epsilon: The term for numerical stability in 'adam', 'adamw' and 'rmsprop'. Default: 1e-8.
            eps: That term in 'adagrad'. Default: 1e-7. For 'adam' and 'adamw', it replaces `epsilon` and is added after
                the bias correction, as in PyTorch.
            gamma1: The decay rate of the averages of 'rmsprop'. Default: 0.9.
            gamma2: The decay rate of its step, if it is `centered`. Default: 0.9.
            centered: Whether 'rmsprop' divides by the gradient's standard deviation instead of its root mean square.
                Default: False.
            clip_weights: The limit for the magnitude of the values that 'rmsprop' produces. Default: None.
            wd_lh: The decoupled weight decay of 'signum'. Default: 0.

        Raises:
            UnknownNameError: The optimizer or the schedule is unknown.
            ParameterError: A parameter is unknown or out of range. Nothing has changed.
            MismatchError: This rank's arguments differ from rank 0's. The other ranks do not raise it.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init({"weight": np.ones(2), "bias": np.ones(2)})
            kv.set_optimizer("sgd", learning_rate=0.1, momentum=0.9, lr_mult={"bias": 2})
            print(kv.pushpull({"weight": np.ones(2), "bias": np.ones(2)}))  # 0.9 and 0.8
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
            learning_rate: A finite number >= 0. Default: None, which leaves it unchanged.
            multipliers: A mapping from keys, or glob patterns of string keys, to factors. Default: None, which leaves
                them unchanged.
            keys: Row-sparse keys whose own optimizers, from `set_optimizer(..., keys=...)`, are changed instead.
                Default: None, for the store's optimizer.

        Raises:
            ConfigError: No optimizer is set.
            ParameterError: A number is negative or not finite.
            NotSupportedError: `learning_rate` is given, but the optimizer has a schedule.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.ones(2))
            kv.set_optimizer("sgd", learning_rate=0.1)
            kv.set_learning_rate(0.5)
            print(kv.pushpull("w", np.ones(2)))  # [0.5 0.5]
        """

    @abstractmethod
    def set_updater(self, updater: Updater | None) -> None:
        """Update values with a Python function from the next push on. It replaces any optimizer.

        Args:
            updater: A function `updater(key, gradient, value)` that updates `value` in place. It gets NumPy arrays of
                the key's shape. For half-precision keys, `value` is the float32 master copy. With None, sums replace
                the values again.

        Raises:
            ParameterError: `updater` is neither callable nor None.
            NotSupportedError: The store is distributed; use `set_optimizer` there.

        Example:
            import numpy as np
            import kvstore

            def update(key, gradient, value):
                value -= 0.5 * gradient

            kv = kvstore.create("local")
            kv.init("w", np.ones(2))
            kv.set_updater(update)
            print(kv.pushpull("w", np.ones(2)))  # [0.5 0.5]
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
            params: The codec's name and parameters, as a mapping such as `{'type': 'topk', 'ratio': 0.01}` or as text
                such as `'topk,ratio=0.01'`. Values may be strings. `Params` lists the parameters that all codecs take.
                MXNet's keyword `compression_params` works too.
            per_key: A mapping from glob patterns of keys to such settings, of which the first match applies.
                `{'type': 'none'}` sends the matching keys uncompressed. Default: None.

        Raises:
            NotSupportedError: The store is 'local'; use 'device'.
            UnknownNameError: The codec is not registered.
            ParameterError: A parameter is invalid. Nothing has changed.
            MismatchError: The ranks passed different settings.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("device")
            kv.init({"weight": np.zeros(2, np.float32), "bias": np.zeros(2, np.float32)})
            kv.set_gradient_compression({"type": "2bit", "threshold": 0.5}, per_key={"bias": {"type": "none"}})
            print(kv.pushpull("weight", [0.7, 0.1]))  # [0.5 0. ], and the rest stays in the residual
            print(kv.pushpull("bias", [0.7, 0.1]))  # [0.7 0.1]
        """

    @abstractmethod
    def clear_gradient_compression(self, flush: bool = True) -> None:
        """Disable compression of pushes and pulls. Every rank must call it.

        Args:
            flush: If True, the residuals are added to the next push of each key, and the compression error of earlier
                pulled sums is added to the next sum. If False, both are discarded. Default: True.

        Raises:
            NotSupportedError: The store is 'local', which never compresses.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("device")
            kv.init("w", np.zeros(2, np.float32))
            kv.set_gradient_compression({"type": "2bit", "threshold": 0.5})
            kv.push("w", [0.75, 0.25])  # sends [0.5 0. ]
            kv.clear_gradient_compression()
            print(kv.pushpull("w", [0.0, 0.0]))  # the residual, [0.25 0.25]
        """

    # --- counters and files ---------------------------------------------------------------------------------------

    @abstractmethod
    def stats(self) -> dict[str, Any]:
        """Return counters since the store was created.

        Each key has these counters. Seconds and shares are floats, and all other counters are integers.

        - `pushes`, `pulls`: the number of each.
        - `raw_bytes`: the uncompressed size of the pushed arrays.
        - `sent_bytes`: the bytes sent for them over the network, or between devices on a 'device' store.
        - `pulled_bytes`: the bytes received for pulled values.
        - `sent_share`: the fraction of pushed elements that were sent as nonzero, sampled from some pushes.
        - `encode_seconds`, `decode_seconds`: the time spent in codecs. On distributed stores `decode_seconds` is 0,
          because the servers decode the pushes.
        - `wait_seconds`: how long callers were blocked.

        Returns:
            A dictionary in which 'keys' maps each key to its counters, and 'total' has their sums. 'servers' maps each
            server's rank to its `raw_bytes` and `sent_bytes`.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.zeros(1000, np.float32))
            kv.push("w", np.ones(1000, np.float32))
            print(kv.stats()["keys"]["w"]["raw_bytes"])  # 4000
        """

    @abstractmethod
    def save(self, path: str | PathLike[str]) -> None:
        """Atomically save the values, optimizer, residuals, rounds, `user_state` and registered state.

        On a distributed store, every rank must call it. If a worker has left or was lost, a warning says whose state is
        missing.

        Args:
            path: The file to write. On a distributed store, the lowest live rank writes `path`, and each rank that
                has local state, such as residuals, writes it to `path.rankN`.

        Raises:
            CheckpointError: A rank cannot write its file or serialize a registered object. Every rank raises it, and
                the previous checkpoint is unchanged.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.ones(2))
            kv.user_state["epoch"] = 3
            kv.save("model.ckpt")

            restored = kvstore.create("local")
            restored.load("model.ckpt")
            print(restored.pull("w"), restored.user_state["epoch"])  # [1. 1.] 3
        """

    @abstractmethod
    def load(self, path: str | PathLike[str]) -> None:
        """Load a checkpoint, which may come from a job with any number of servers or workers.

        Loading never runs code from the file. If the file has an optimizer, it replaces the store's.

        On a distributed store, every rank must call it, after `init` of the keys. Rank 0 reads the values from `path`,
        and each rank reads its residuals from `path.rankN`, if that belongs to the same save. A single-process store
        creates any missing keys, and restores everything except residuals from a distributed job's file.

        Args:
            path: A file written by `save`, or a checkpoint directory.

        Raises:
            CheckpointError: The file is missing or corrupt, has an unknown format or does not match the store. The
                state is unchanged.
        """

    @abstractmethod
    def save_optimizer_states(self, path: str | PathLike[str], dump_optimizer: bool = False) -> None:
        """Save the optimizer's state and step counters, without the values.

        On a distributed store, every rank must call it, and the lowest live rank writes the file.

        Args:
            path: The file to write. MXNet's keyword `fname` works too.
            dump_optimizer: Whether to save the optimizer's name and parameters too. Default: False.

        Raises:
            ConfigError: No optimizer is set.
            CheckpointError: The file cannot be written.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("local")
            kv.init("w", np.ones(2))
            kv.set_optimizer("adam")
            kv.push("w", np.ones(2))
            kv.save_optimizer_states("adam.states")
            kv.load_optimizer_states("adam.states")
        """

    @abstractmethod
    def load_optimizer_states(self, path: str | PathLike[str]) -> None:
        """Load the optimizer's state and step counters. On a distributed store, every rank must call it.

        Args:
            path: A file written by `save_optimizer_states`. MXNet's keyword `fname` works too.

        Raises:
            CheckpointError: The file is missing or corrupt, has an unknown format or does not match the store. The
                state is unchanged.
            ConfigError: No optimizer is set, and the file contains none.
        """


def role_to_count(role: str | None) -> Role | None:
    """Convert the `role` argument of `num_dead_node` to a `Role`. None, which means all roles, is passed through.

    Raises ParameterError for an unknown role.
    """
    roles = list(map(str, Role))
    if role is not None and (role := canonical(role, roles)) not in roles:
        raise wrong_parameter("num_dead_node", "role", role, ", ".join(roles))
    return None if role is None else Role(role)
