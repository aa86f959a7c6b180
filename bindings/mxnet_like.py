"""A drop-in module for scripts that use MXNet's KVStore: `import kvstore.bindings.mxnet_like as mx`.

- `mx.kv.create` returns a store with MXNet's arguments and semantics.
- `mx.nd` has `array`, `zeros`, `ones`, `full`, `empty` and `waitall`. Its arrays are NumPy arrays with `asnumpy()`, by
  default of float32.
- `mx.nd.sparse` has `zeros` and `row_sparse_array`, for row-sparse arrays. `tostype` makes those too.
- `mx.optimizer` has `create("sgd", ...)`, `SGD(...)`, `Adam(...)` and so on, for `set_optimizer`.
- `mx.lr_scheduler` has `FactorScheduler`, `MultiFactorScheduler`, `PolyScheduler` and `CosineScheduler`, for the
  argument `lr_scheduler` of an optimizer.
- `mx.cpu` returns device names, all of which refer to host memory.

It has no operators, no `gluon` and no `Module`. docs/how_to/mxnet.md compares the APIs call by call.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from kvstore import create as create_store
from kvstore.errors import ArrayError, NotSupportedError
from kvstore.optimizer.schedules import Cosine, Poly, Schedule, make_schedule
from kvstore.optimizer.spec import OptimizerSpec, make_spec, own_names
from kvstore.shared_types import Key
from kvstore.validation import wrong_parameter
from kvstore.values.rows import RowSparse

_DEFAULT_BASE_LR = 0.01
"""The `base_lr` of an MXNet schedule that is given none."""
_POSITIONS = {
    "sgd": ("momentum", "lazy_update"),
    "nag": ("momentum",),
    "adam": ("learning_rate", "beta1", "beta2", "epsilon", "lazy_update"),
    "adagrad": ("eps",),
    "rmsprop": ("learning_rate", "gamma1", "gamma2", "epsilon", "centered", "clip_weights"),
    "signum": ("learning_rate", "momentum", "wd_lh"),
}
"""The positional arguments of MXNet's optimizers."""
_WITHOUT_DEFAULT_RATE = ("sgd", "nag", "adagrad", "test")
"""The optimizers that take their schedule's `base_lr` if the script passes no `learning_rate`."""
_ARITHMETIC = (np.add, np.subtract, np.multiply, np.true_divide, np.remainder, np.power, np.negative)
"""The ufuncs that `NDArray` may compute in float32, as MXNet does."""


class NDArray(np.ndarray[Any, Any]):
    """A NumPy array with MXNet's methods, such as `asnumpy`. Indexing always gives an array, never a scalar.

    Create one with `array`, `zeros`, `ones` or `full`. The constructor is that of `numpy.ndarray`.

    Args:
        shape: The shape of the array.
        dtype: The dtype of the elements. Default: None, which is float64.
        buffer: The memory to use. Default: None, which allocates uninitialized memory.
        offset: The position of the first element in `buffer`, in bytes. Default: 0.
        strides: The strides of the dimensions, in bytes. Default: None, which is contiguous.
        order: "C" for row-major, or "F" for column-major. Default: None, which is row-major.

    Example:
        import kvstore.bindings.mxnet_like as mx

        values = mx.nd.array([[1, 2], [3, 4]])
        print(values.asnumpy(), values.sum().asscalar())
    """

    stype = "default"

    def __getitem__(self, index: Any) -> Any:
        """Index as NumPy does, but return a single element as a view of shape (1,), as MXNet does."""
        result = super().__getitem__(index)
        if isinstance(result, np.ndarray):
            return result

        # With `...` at the end of the index, NumPy returns a view instead of a scalar.
        element = super().__getitem__((*index, ...) if isinstance(index, tuple) else (index, ...))
        return element.reshape(1)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        """Apply a NumPy ufunc and return `NDArray`s. Compute in float32 where `_is_float32_arithmetic` holds."""
        outs = options.pop("out", ())
        options = {name: _plain(value) for name, value in options.items()}
        if method == "__call__" and not options and _is_float32_arithmetic(ufunc, inputs):
            options["dtype"] = np.float32
        if outs:
            options["out"] = tuple(map(_plain, outs))

        # Plain views keep NumPy from calling this method again.
        result = getattr(ufunc, method)(*map(_plain, inputs), **options)
        results = result if isinstance(result, tuple) else (result,)

        # A result that was written into an `out` array is returned as that array.
        targets = outs or (None,) * len(results)
        wrapped = [_as_ndarray(value) if out is None else out for value, out in zip(results, targets, strict=True)]
        return tuple(wrapped) if isinstance(result, tuple) else wrapped[0]

    def __float__(self) -> float:
        """Return the only element as a float. Raise ValueError unless there is exactly one."""
        return float(self.asscalar())

    def __int__(self) -> int:
        """Return the only element as an int. Raise ValueError unless there is exactly one."""
        return int(self.asscalar())

    def __repr__(self) -> str:
        """Return the `repr` of the values as a plain NumPy array, without MXNet's line of shape and device."""
        return repr(self.asnumpy())

    def __str__(self) -> str:
        """Return the `str` of the values as a plain NumPy array."""
        return str(self.asnumpy())

    def __format__(self, form: str) -> str:
        """Format the array's only element if there is a format spec `form`, and otherwise return `str(self)`."""
        return format(self.asscalar() if form else str(self), form)

    def asnumpy(self) -> np.ndarray[Any, Any]:
        """Return a copy as a plain NumPy array."""
        return np.array(self)

    def asscalar(self) -> Any:
        """Return the only element of the array.

        Returns:
            The element, as a NumPy scalar.

        Raises:
            ValueError: The array does not have exactly one element.
        """
        if self.size != 1:
            text = f"asscalar: the array has {self.size} elements, shape {self.shape}; index one of them first"
            raise ValueError(text)
        return self.asnumpy().reshape(-1)[0]

    def as_in_context(self, context: str) -> NDArray:
        """Return the array itself, because all arrays are in host memory.

        Args:
            context: A device name, which is ignored.

        Returns:
            This array, not a copy.
        """
        return self

    def copyto(self, other: NDArray | str) -> NDArray:
        """Copy the elements into another array, or into a new one.

        Args:
            other: The array to overwrite, or a device name such as `cpu()`.

        Returns:
            `other` if it is an array, otherwise a new array.
        """
        if isinstance(other, str):
            return self.copy()
        other[...] = self
        return other

    def wait_to_read(self) -> None:
        """Return immediately, because all operations are synchronous."""

    def tostype(self, stype: str) -> NDArray | RowSparseNDArray:
        """Return a copy with the given storage type.

        Args:
            stype: "default" for a dense array, or "row_sparse".

        Returns:
            An `NDArray`, or a `RowSparseNDArray` with the rows that are not all zero.

        Raises:
            NotSupportedError: `stype` is another storage type.
        """
        if not _is_sparse(stype):
            return self.copy()
        values = self.asnumpy()
        row_axes = tuple(range(1, values.ndim))
        ids = np.flatnonzero(values.any(axis=row_axes))
        return RowSparseNDArray(ids, values[ids], self.shape)


class RowSparseNDArray(RowSparse):
    """A `kvstore.RowSparse` with the attributes of MXNet's class. Its only arithmetic is scaling by a number.

    Args:
        indices: The integer ids of the stored rows.
        values: The stored rows, one for each id.
        shape: The shape of the whole array.

    Example:
        import kvstore.bindings.mxnet_like as mx

        rows = mx.nd.sparse.row_sparse_array(([[1, 2]], [3]), shape=(5, 2))
        print(rows.indices, (2 * rows).asnumpy())
    """

    __slots__ = ()
    stype = "row_sparse"

    def __init__(self, indices: Any, values: Any, shape: Any) -> None:
        """Hold `indices` and `values` as `NDArray` views, without copying NumPy arrays."""
        super().__init__(np.asarray(indices).view(NDArray), np.asarray(values).view(NDArray), shape)

    @property
    def data(self) -> NDArray:
        """The stored rows, one for each entry of `indices`."""
        return cast(NDArray, self.values)

    @property
    def dtype(self) -> Any:
        """The dtype of the elements."""
        return self.values.dtype

    def __mul__(self, factor: float) -> RowSparseNDArray:
        """Return a new row-sparse array with the same row ids, and the values multiplied by `factor`."""
        return RowSparseNDArray(self.indices.copy(), self.values * float(factor), self.shape)

    __rmul__ = __mul__

    def asnumpy(self) -> np.ndarray[Any, Any]:
        """Return the whole array as a plain NumPy array, with zeros in the rows that are not stored."""
        return np.array(self.to_dense())

    def tostype(self, stype: str) -> NDArray | RowSparseNDArray:
        """Return a copy with the given storage type.

        Args:
            stype: "default" for a dense array, or "row_sparse".

        Returns:
            An `NDArray` with zeros in the rows that are not stored, or a `RowSparseNDArray`.

        Raises:
            NotSupportedError: `stype` is another storage type.
        """
        return self.copy() if _is_sparse(stype) else self.asnumpy().view(NDArray)

    def copy(self) -> RowSparseNDArray:
        """Return a copy that shares no memory with this array."""
        return RowSparseNDArray(self.indices.copy(), self.values.copy(), self.shape)

    def wait_to_read(self) -> None:
        """Return immediately, because all operations are synchronous."""

    def _assign(self, rows: RowSparse, key: Key) -> None:
        """Replace this array's rows by a copy of `rows`. Raise ArrayError, naming `key`, if shape or dtype differ."""
        if (rows.shape, rows.values.dtype) != (self.shape, self.dtype):
            raise ArrayError(
                f"out of key {key!r} has shape {self.shape} and dtype {self.dtype}, but the key has shape "
                f"{rows.shape} and dtype {rows.values.dtype}",
                key=key,
            )

        self.indices = np.array(rows.indices).view(NDArray)
        self.values = np.array(rows.values).view(NDArray)


class KVStore:
    """A store with MXNet's calling conventions. Its other methods are those of `kvstore.KVStore`.

    Create one with `mx.kv.create`.

    Args:
        store: The `kvstore.KVStore` to wrap.

    Example:
        import kvstore.bindings.mxnet_like as mx

        kv = mx.kv.create("local")
        kv.init(3, mx.nd.ones((2, 3)))
        kv.set_optimizer(mx.optimizer.SGD(learning_rate=0.1))
        kv.push(3, mx.nd.ones((2, 3)))

        weights = mx.nd.zeros((2, 3))
        kv.pull(3, out=weights)
        print(weights.asnumpy())  # 0.9 everywhere
    """

    def __init__(self, store: Any) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to the wrapped store."""
        return getattr(self._store, name)

    def __contains__(self, key: object) -> bool:
        return key in self._store

    def __repr__(self) -> str:
        return f"mx.kv.KVStore({self._store!r})"

    @property
    def store(self) -> Any:
        """The wrapped `kvstore.KVStore`."""
        return self._store

    def push(self, key: Any, value: Any = None, priority: int = 0) -> None:
        """Add this worker's values to the sums of the next round.

        Args:
            key: A key, a list of keys, or a mapping from keys to arrays.
            value: For each key, an array or a list of arrays (one per device), which are summed. Default: None, for a
                mapping as `key`.
            priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

        Raises:
            KeyNotInitializedError: This worker has not initialized a key.
            ArrayError: A shape or dtype differs from the key's.
        """
        self._store.push(key, _plain(value), priority)

    def pull(self, key: Any, out: Any = None, priority: int = 0, ignore_sparse: bool = True) -> None:
        """Write the values of keys into `out`.

        Args:
            key: A key, or a list of keys.
            out: For each key, an array or a list of arrays that receive the value. It is required, as in MXNet.
            priority: Messages with a higher priority are sent first. It never affects results. Default: 0.
            ignore_sparse: False allows row-sparse arrays in `out`, which get all rows. With True, such an array is an
                error. Default: True.

        Raises:
            TypeError: `out` is missing.
            KeyNotInitializedError: This worker has not initialized a key.
            ArrayError: A shape or dtype differs from the key's.
        """
        if ignore_sparse:
            self._store.pull(key, _plain(_required_out(out)), priority)
            return

        for name, target in _by_key(key, _required_out(out)):
            if isinstance(target, RowSparseNDArray):
                target._assign(RowSparse.from_dense(self._store.pull(name, None, priority)), name)
            else:
                self._store.pull(name, target, priority)

    def row_sparse_pull(self, key: Any, out: Any = None, priority: int = 0, row_ids: Any = None) -> None:
        """Fetch some rows of row-sparse keys. They replace the contents of the arrays in `out`.

        Args:
            key: A key, or a list of keys.
            out: For each key, a `RowSparseNDArray` or a list of them. It is required, as in MXNet.
            priority: Messages with a higher priority are sent first. It never affects results. Default: 0.
            row_ids: The ids of the rows: one array for all arrays of `out`, or a list with one array for each. It is
                required.

        Raises:
            TypeError: `out` is missing.
            ArrayError: An array of `out` is dense, `row_ids` does not match `out`, or an id is invalid.
            NotSupportedError: A key is dense.
        """
        targets = _by_key(key, _required_out(out))
        ids = _flattened(row_ids)
        if len(ids) not in (1, len(targets)) or row_ids is None:
            given = "no" if row_ids is None else len(ids)
            raise ArrayError(f"row_sparse_pull got {given} arrays of row_ids for {len(targets)} arrays of out")
        for name, target in targets:
            if not isinstance(target, RowSparseNDArray):
                text = f"out of key {name!r} is dense: create it with mx.nd.sparse.zeros('row_sparse', shape)"
                raise ArrayError(f"row_sparse_pull: {text}", key=name)

        # A blocking call can be sent in the same message as the push before it.
        if len(targets) == 1:
            name, target = targets[0]
            target._assign(self._store.row_sparse_pull(name, row_ids=_integer_ids(ids[0]), priority=priority), name)
            return

        # Start all pulls before waiting for the first. A single array of ids is repeated for all targets.
        ids_per_target = ids * (len(targets) // len(ids))
        handles = [
            self._store.row_sparse_pull_async(name, row_ids=_integer_ids(target_ids), priority=priority)
            for (name, _), target_ids in zip(targets, ids_per_target, strict=True)
        ]
        for (name, target), handle in zip(targets, handles, strict=True):
            target._assign(handle.wait(), name)

    def pushpull(self, key: Any, value: Any, out: Any = None, priority: int = 0) -> None:
        """Push values and then pull the results, in one exchange.

        Args:
            key: A key, or a list of keys.
            value: For each key, an array or a list of arrays (one per device), which are summed.
            out: For each key, an array or a list of arrays that receive the result. Default: None, which overwrites
                `value`.
            priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

        Raises:
            KeyNotInitializedError: This worker has not initialized a key.
            ArrayError: A shape or dtype differs from the key's.
        """
        self._store.pushpull(key, _plain(value), _plain(value if out is None else out), priority)

    def broadcast(self, key: Any, value: Any, out: Any, priority: int = 0, *, trainable: bool | None = None) -> None:
        """Create or overwrite keys with rank 0's values, and pull them into `out`. Every rank must call it.

        Args:
            key: A key, or a list of keys.
            value: One array for each key. Rank 0's are stored.
            out: For each key, an array or a list of arrays that receive rank 0's value.
            priority: Messages with a higher priority are sent first. It never affects results. Default: 0.
            trainable: False exempts the keys from the optimizer and from compression. Default: None, with which a new
                key is trainable and an existing key keeps its setting.

        Raises:
            TypeError: `out` is None.
        """
        options = {} if trainable is None else {"trainable": trainable}  # Gossip stores and subclasses may lack it.
        self._store.broadcast(key, value, _required_out(out), priority, **options)

    def _barrier(self) -> None:
        """Block until all workers have called it, by the store's `barrier`. Scripts know it by MXNet's private name."""
        self._store.barrier()

    def _set_updater(self, updater: Callable[[Key, NDArray, NDArray], None]) -> None:
        """Set the store's updater, and have it called with `NDArray` views of the gradient and the value."""
        self._store.set_updater(lambda key, grad, value: updater(key, grad.view(NDArray), value.view(NDArray)))


class Scheduler(NamedTuple):
    """A learning-rate schedule with its base rate, as the constructors in `mx.lr_scheduler` return it.

    Args:
        base_lr: The learning rate from which the schedule starts.
        schedule: The decay and the warm-up.
        has_base_lr: Whether the script has passed `base_lr`. If not, that is MXNet's default of 0.01. Default: True.

    Example:
        import kvstore.bindings.mxnet_like as mx

        schedule = mx.lr_scheduler.FactorScheduler(step=100, factor=0.5, base_lr=0.1)
        kv = mx.kv.create("local")
        kv.set_optimizer(mx.optimizer.SGD(learning_rate=0.1, lr_scheduler=schedule))
    """

    base_lr: float
    schedule: Schedule
    has_base_lr: bool = True


def _named(owner: str, positions: Sequence[str], values: Sequence[Any], keywords: dict[str, Any]) -> dict[str, Any]:
    """Merge a call's positional `values`, whose names are `positions`, with its `keywords` into one dict.

    Raises TypeError, naming `owner`, if there are too many values or an argument is given twice.
    """
    if len(values) > len(positions):
        allowed = f"{len(positions)} positional arguments ({', '.join(positions)})" if positions else "only keywords"
        raise TypeError(f"{owner} takes {allowed}, but got {len(values)} positional ones")
    if twice := keywords.keys() & positions[: len(values)]:
        raise TypeError(f"{owner} got {min(twice)!r} both by position and as a keyword")
    return dict(zip(positions, values, strict=False)) | keywords


def _scheduler(name: str, *positions: str) -> Callable[..., Scheduler]:
    """Return a constructor of the schedule `name` that is called like the matching class of `mx.lr_scheduler`.

    `positions` are the names of its positional arguments. The three warm-up arguments follow them.
    """
    positions = (*positions, "warmup_steps", "warmup_begin_lr", "warmup_mode")

    def make(*values: Any, **numbers: Any) -> Scheduler:
        """Return a `Scheduler` from MXNet's positional and keyword arguments. `base_lr` defaults to 0.01."""
        numbers = _named(f"the schedule {name!r}", positions, values, numbers)
        base_lr = numbers.pop("base_lr", None)
        schedule = make_schedule({"name": name, **numbers})
        return Scheduler(_DEFAULT_BASE_LR, schedule, False) if base_lr is None else Scheduler(base_lr, schedule)

    return make


def _scheduled(name: str, scheduler: Scheduler, params: dict[str, Any]) -> OptimizerSpec:
    """Return the spec of the optimizer `name` with a schedule, choosing between their two rates as MXNet does.

    Cosine and polynomial decay, and every warm-up, keep the schedule's `base_lr`. Stepwise decay starts from the
    optimizer's `learning_rate`, unless none is given and the optimizer is in `_WITHOUT_DEFAULT_RATE`. Unlike in MXNet,
    a default `base_lr` never replaces a rate that the script has given.

    Raises ParameterError if `scheduler` is not a `Scheduler`.
    """
    if not isinstance(scheduler, Scheduler):
        raise wrong_parameter(f"optimizer {name!r}", "lr_scheduler", scheduler, "a schedule of mx.lr_scheduler")

    spec = make_spec(name, **params)
    schedule = scheduler.schedule
    optimizer_rate = spec.params["learning_rate"]
    has_given_rate = "learning_rate" in own_names(name, params)
    base_rate = float(scheduler.base_lr)
    is_smooth = isinstance(schedule, Cosine | Poly)
    has_warmup = schedule.warmup_steps > 0 and schedule.warmup_mode == "linear" and schedule.warmup_final_lr is UNSET

    # The rates agree, or only the optimizer was given one.
    if optimizer_rate == base_rate or (has_given_rate and not scheduler.has_base_lr):
        return make_spec(spec, schedule=schedule)

    # The schedule's rate wins.
    if is_smooth or (not has_given_rate and spec.name in _WITHOUT_DEFAULT_RATE):
        return make_spec(spec, schedule=schedule, learning_rate=base_rate)

    # The optimizer's rate wins, except during the warm-up.
    return make_spec(spec, schedule=replace(schedule, warmup_final_lr=base_rate) if has_warmup else schedule)


class _Optimizers:
    """The `mx.optimizer` namespace. `SGD(learning_rate=0.1)` means `create('SGD', learning_rate=0.1)`."""

    @staticmethod
    def create(name: str, lr_scheduler: Scheduler | None = None, **params: Any) -> OptimizerSpec:
        """Return the spec of the store optimizer `name`, with the schedule of `lr_scheduler` if one is given."""
        return make_spec(name, **params) if lr_scheduler is None else _scheduled(name, lr_scheduler, params)

    def __getattr__(self, name: str) -> Callable[..., OptimizerSpec]:
        """Return a constructor of the optimizer `name` that accepts MXNet's positional arguments.

        A name that starts with an underscore raises AttributeError. Other names are validated only when the constructor
        is called.
        """
        if name.startswith("_"):
            raise AttributeError(name)

        def make(*values: Any, **params: Any) -> OptimizerSpec:
            """Return the optimizer's spec from MXNet's positional and keyword arguments.

            A single positional argument that is a `Scheduler` or None is taken as `lr_scheduler`.
            """
            # A single positional argument may be the schedule, as in `create`.
            if len(values) == 1 and isinstance(values[0], Scheduler | None):
                return self.create(name, *values, **params)
            return self.create(name, **_named(name, _POSITIONS.get(name.lower(), ()), values, params))

        return make


def create(name: str = "local") -> KVStore:
    """Create a store with MXNet's calling conventions. This is `mx.kv.create`.

    Args:
        name: The type of the store, such as "local", "device", "dist_sync" or "dist_async". A distributed store joins
            its job. Default: "local".

    Returns:
        The store.

    Raises:
        UnknownNameError: There is no store of this name.
        JoinError: A distributed store cannot join its job.
    """
    return KVStore(create_store(name))


def cpu(device_id: int = 0) -> str:
    """Return the name of a CPU device, which the functions of `mx.nd` accept and ignore.

    Args:
        device_id: The number of the device. Default: 0.

    Returns:
        A string such as "cpu(0)".
    """
    return f"cpu({device_id})"


def gpu(device_id: int = 0) -> str:
    """Refuse a GPU device, because the arrays of `mx.nd` are in host memory.

    To train on a GPU, pass CuPy, torch or jax arrays to a store.

    Args:
        device_id: The number of the device, for the message. Default: 0.

    Raises:
        NotSupportedError: Always.
    """
    raise NotSupportedError(f"gpu({device_id}): arrays of mx.nd lie in host memory; give CuPy, torch or jax arrays")


def array(source: Any = None, ctx: str | None = None, dtype: Any = None, *, source_array: Any = None) -> NDArray:
    """Return a new array with a copy of the given values. This is `mx.nd.array`.

    Args:
        source: An array, or nested lists of numbers. Default: None, if `source_array` is given.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the result. Default: None, which is the dtype of an `NDArray`, and float32 for any other
            source.
        source_array: MXNet's name for `source`. Default: None.

    Returns:
        The new array.

    Raises:
        TypeError: Both or neither of `source` and `source_array` are given.
    """
    if (source is None) == (source_array is None):
        raise TypeError("array needs its values exactly once: as the first argument, or as source_array")
    source = source_array if source is None else source
    source_dtype = source.dtype if isinstance(source, NDArray) else np.float32
    return np.array(source, dtype or source_dtype).view(NDArray)


def full(shape: Any, val: float, ctx: str | None = None, dtype: Any = np.float32, out: Any = None) -> NDArray:
    """Return an array that is filled with one value. This is `mx.nd.full`.

    Args:
        shape: The shape, as a tuple or an integer.
        val: The value of all elements.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the elements. Default: float32.
        out: An array of this shape to overwrite. Default: None, which creates a new array.

    Returns:
        `out`, or the new array.

    Raises:
        ArrayError: `out` has another shape.
    """
    filled = np.full(shape, val, dtype or np.float32).view(NDArray)
    if out is not None and out.shape != filled.shape:
        raise ArrayError(f"full: out has the shape {out.shape}, but shape is {filled.shape}")
    return filled if out is None else filled.copyto(out)


def zeros(shape: Any, ctx: str | None = None, dtype: Any = np.float32, stype: str | None = None) -> Any:
    """Return a new array of zeros. This is `mx.nd.zeros` and `mx.nd.empty`.

    Args:
        shape: The shape, as a tuple or an integer.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the elements. Default: float32.
        stype: The storage type, "default" or "row_sparse". Default: None, which is dense.

    Returns:
        An `NDArray`, or a `RowSparseNDArray` without rows.

    Raises:
        NotSupportedError: `stype` is another storage type.
    """
    if stype is None or not _is_sparse(stype):
        return full(shape, 0, ctx, dtype)
    shape = (shape,) if isinstance(shape, int) else shape
    return RowSparseNDArray(np.empty(0, np.int64), full((0, *shape[1:]), 0, ctx, dtype), shape)


def sparse_zeros(stype: str, shape: Any, ctx: str | None = None, dtype: Any = np.float32) -> Any:
    """Return a new array of zeros with the given storage type. This is `mx.nd.sparse.zeros`.

    Args:
        stype: The storage type, "row_sparse" or "default".
        shape: The shape, as a tuple or an integer.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the elements. Default: float32.

    Returns:
        A `RowSparseNDArray` without rows, or an `NDArray` for "default".

    Raises:
        NotSupportedError: `stype` is another storage type.
    """
    return zeros(shape, ctx, dtype, stype)


def row_sparse_array(arg1: Any, shape: Any = None, ctx: str | None = None, dtype: Any = None) -> Any:
    """Return a new row-sparse array. This is `mx.nd.sparse.row_sparse_array`.

    Args:
        arg1: A tuple of the rows and their ids, a shape, a dense array, or a row-sparse array. A shape gives an array
            without rows. Of a dense array, the rows that are not all zero are kept.
        shape: The shape of the whole array. Default: None, which takes it from `arg1`. Given rows and ids, the array
            then ends at the largest id.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the elements. Default: None, which is the dtype of the given array, or float32 if there is
            none.

    Returns:
        A `RowSparseNDArray`.

    Raises:
        ArrayError: `shape` contradicts `arg1`, or a floating-point id is not an exact whole number.
    """
    # `arg1` is a row-sparse array, a dense array, a shape, or a pair of rows and ids.
    result: Any
    if isinstance(arg1, RowSparseNDArray):
        result = row_sparse_array((arg1.data, arg1.indices), arg1.shape, ctx, dtype)
    elif not isinstance(arg1, tuple):
        result = array(arg1, ctx, dtype or getattr(arg1, "dtype", None)).tostype("row_sparse")
    elif all(isinstance(size, int | np.integer) for size in arg1):
        result = zeros(arg1, ctx, dtype, "row_sparse")
    else:
        values = array(arg1[0], ctx, dtype or getattr(arg1[0], "dtype", None))
        ids = _integer_ids(arg1[1])
        return RowSparseNDArray(ids, values, shape or (int(ids.max(initial=-1)) + 1, *values.shape[1:]))

    if shape and tuple(np.atleast_1d(shape)) != result.shape:
        raise ArrayError(f"row_sparse_array: shape is {shape}, but the first argument gives {result.shape}; omit shape")
    return result


def ones(shape: Any, ctx: str | None = None, dtype: Any = np.float32) -> NDArray:
    """Return a new array of ones. This is `mx.nd.ones`.

    Args:
        shape: The shape, as a tuple or an integer.
        ctx: A device name, which is ignored, because all arrays are in host memory. Default: None.
        dtype: The dtype of the elements. Default: float32.

    Returns:
        The new array.
    """
    return full(shape, 1, ctx, dtype)


def waitall() -> None:
    """Return immediately, because all operations are synchronous."""


def _is_sparse(stype: str) -> bool:
    """Return whether `stype` is "row_sparse". Raise NotSupportedError unless it is that or "default"."""
    if stype not in ("default", "row_sparse"):
        raise NotSupportedError(f"the storage type {stype!r} is not supported: use 'default' or 'row_sparse'")
    return stype == "row_sparse"


def _integer_ids(given: Any) -> np.ndarray[Any, Any]:
    """Return row ids as a NumPy array, converting floating-point ids, which `nd.array` makes, to int64.

    Raises ArrayError if an id is not a whole number, or is so large that its dtype may have rounded it.
    """
    ids = np.array(given)
    if ids.dtype.kind != "f":
        return ids

    # Below this limit, which the mantissa's bits give, the dtype represents every whole number exactly.
    limit = 2 ** (np.finfo(ids.dtype).nmant + 1)
    is_exact = (ids == np.floor(ids)) & (np.abs(ids) < limit)
    if (wrong := ids[~is_exact]).size:
        raise ArrayError(
            f"row id {wrong[0]} of dtype {ids.dtype} is not a whole number below {limit}, so it may have been rounded: "
            f"create the ids with dtype='int64'"
        )
    return ids.astype(np.int64)


def _flattened(arrays: Any) -> list[Any]:
    """Return a flat list of the arrays in nested lists or tuples. The arrays themselves are unchanged.

    A list of numbers, an empty list, or a value that is no list or tuple counts as one array.
    """
    nested = isinstance(arrays, list | tuple) and not all(map(np.isscalar, arrays))
    return [array for inner in arrays for array in _flattened(inner)] if nested else [arrays]


def _by_key(key: Any, out: Any) -> list[tuple[Key, Any]]:
    """Return a flat list of (key, array) pairs, one for each array of `out`.

    A key may have a list of arrays, one for each device. Raises ArrayError if a list of keys lacks an equally long
    `out`.
    """
    if not isinstance(key, list | tuple):
        return [(key, target) for target in _flattened(out)]
    if not isinstance(out, list | tuple) or len(out) != len(key):
        raise ArrayError(f"{len(key)} keys need a list of {len(key)} entries as out")
    return [pair for name, targets in zip(key, out, strict=True) for pair in _by_key(name, targets)]


def _plain(array: Any) -> Any:
    """Return an `NDArray`, or those in a list, as plain NumPy views. Other values are returned unchanged.

    The store needs fewer checks for plain arrays.
    """
    if type(array) is list:
        return [item.view(np.ndarray) if isinstance(item, NDArray) else item for item in array]
    return array.view(np.ndarray) if isinstance(array, NDArray) else array


def _is_float32_arithmetic(ufunc: np.ufunc, operands: Sequence[Any]) -> bool:
    """Return whether MXNet would compute this ufunc in float32, where NumPy may give float64 or an error.

    That holds for arithmetic on scalars, float32 arrays and the bool results of comparisons. Integer arrays keep
    NumPy's rules: `argmax` and the sum of a comparison give integers, so MXNet's truncating division would turn an
    accuracy into 0.
    """
    arrays = [value for value in operands if not isinstance(value, int | float | np.integer | np.floating)]
    if ufunc not in _ARITHMETIC or not all(
        isinstance(operand, NDArray) and operand.dtype in (np.float32, bool) for operand in arrays
    ):
        return False

    # NumPy refuses to subtract or negate bool arrays.
    if len(arrays) == len(operands) and ufunc in (np.subtract, np.negative):
        return True
    return bool(arrays) and (ufunc is np.true_divide or np.result_type(*operands).kind == "f")


def _as_ndarray(value: Any) -> Any:
    """Return a NumPy array or scalar as an `NDArray`, and any other value unchanged.

    So the result of a reduction has `asscalar` too.
    """
    return np.asarray(value).view(NDArray) if type(value) is np.ndarray or isinstance(value, np.generic) else value


def _required_out(out: Any) -> Any:
    """Return `out`, or raise TypeError if it is None."""
    if out is None:
        raise TypeError(
            "pull, row_sparse_pull and broadcast need `out`, as in MXNet; a store of kvstore.create returns new arrays"
        )
    return out


kv = kvstore = SimpleNamespace(create=create, KVStore=KVStore)
nd = SimpleNamespace(
    NDArray=NDArray,
    array=array,
    zeros=zeros,
    ones=ones,
    full=full,
    empty=zeros,
    waitall=waitall,
    sparse=SimpleNamespace(RowSparseNDArray=RowSparseNDArray, zeros=sparse_zeros, row_sparse_array=row_sparse_array),
)
optimizer = _Optimizers()
lr_scheduler = SimpleNamespace(
    FactorScheduler=_scheduler("factor", "step", "factor", "stop_factor_lr", "base_lr"),
    MultiFactorScheduler=_scheduler("multi_factor", "step", "factor", "base_lr"),
    PolyScheduler=_scheduler("poly", "max_update", "base_lr", "pwr", "final_lr"),
    CosineScheduler=_scheduler("cosine", "max_update", "base_lr", "final_lr"),
)
