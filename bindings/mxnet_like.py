"""A drop-in module for scripts that use MXNet's KVStore: `import kvstore.bindings.mxnet_like as mx`.

    mx.kv.create         a store with MXNet's arguments and semantics
    mx.nd                `array`, `zeros`, `ones`, `full`, `empty`, `waitall`: NumPy arrays of float32 with `asnumpy()`
    mx.nd.sparse         `zeros` and `row_sparse_array`: row-sparse arrays, which `tostype` makes too
    mx.optimizer         `create("sgd", ...)`, `SGD(...)`, `Adam(...)`, ...: optimizers for `set_optimizer`
    mx.lr_scheduler      `FactorScheduler(...)` and the other three, for `lr_scheduler=` of an optimizer
    mx.cpu               device names, all of which refer to host memory

It has no operators, no `gluon` and no `Module`. docs/how_to/mxnet.md compares the APIs call by call.
"""

from __future__ import annotations

import logging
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

log = logging.getLogger("kvstore")

_DEFAULT_BASE_LR = 0.01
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
_ARITHMETIC = (np.add, np.subtract, np.multiply, np.true_divide, np.remainder, np.power, np.negative)


class NDArray(np.ndarray[Any, Any]):
    """A NumPy array with MXNet's methods, such as `asnumpy`. Indexing always gives an array, never a scalar."""

    stype = "default"

    def __getitem__(self, index: Any) -> Any:
        """Return an element as an array of shape (1,) that shares its memory, as MXNet does."""
        found = super().__getitem__(index)
        if isinstance(found, np.ndarray):
            return found
        element = super().__getitem__((*index, ...) if isinstance(index, tuple) else (index, ...))
        return element.reshape(1)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        """Compute as NumPy does, but in float32 where `_is_float32_arithmetic` holds."""
        outs = options.pop("out", ())
        options = {name: _plain(value) for name, value in options.items()}
        if method == "__call__" and not options and _is_float32_arithmetic(ufunc, inputs):
            options["dtype"] = np.float32
        if outs:
            options["out"] = tuple(map(_plain, outs))
        result = getattr(ufunc, method)(*map(_plain, inputs), **options)
        results = result if isinstance(result, tuple) else (result,)
        given = outs or (None,) * len(results)
        wrapped = [_as_ndarray(value) if out is None else out for value, out in zip(results, given, strict=True)]
        return tuple(wrapped) if isinstance(result, tuple) else wrapped[0]

    def __float__(self) -> float:
        return float(self.asscalar())

    def __int__(self) -> int:
        return int(self.asscalar())

    def __repr__(self) -> str:
        return repr(self.asnumpy())

    def __str__(self) -> str:
        return str(self.asnumpy())

    def __format__(self, form: str) -> str:
        return format(self.asscalar() if form else str(self), form)

    def asnumpy(self) -> np.ndarray[Any, Any]:
        """Return a copy as a plain NumPy array."""
        return np.array(self)

    def asscalar(self) -> Any:
        """Return the only element as a number. Raises ValueError unless there is exactly one."""
        if self.size != 1:
            text = f"asscalar: the array has {self.size} elements, shape {self.shape}; index one of them first"
            raise ValueError(text)
        return self.asnumpy().reshape(-1)[0]

    def as_in_context(self, context: str) -> NDArray:
        """Return the array itself, because all arrays are in host memory."""
        return self

    def copyto(self, other: NDArray | str) -> NDArray:
        """Copy the elements into `other`, and return that. For a device, return a new array."""
        if isinstance(other, str):
            return self.copy()
        other[...] = self
        return other

    def wait_to_read(self) -> None:
        """Return immediately, because all operations are synchronous."""

    def tostype(self, stype: str) -> NDArray | RowSparseNDArray:
        """Return a copy with this storage type. A 'row_sparse' one has the rows that are not all zero."""
        if not _is_sparse(stype):
            return self.copy()
        values = self.asnumpy()
        ids = np.flatnonzero(values.any(axis=tuple(range(1, values.ndim))))
        return RowSparseNDArray(ids, values[ids], self.shape)


class RowSparseNDArray(RowSparse):
    """A `kvstore.RowSparse` with the attributes of MXNet's class. Its only arithmetic is scaling by a number."""

    __slots__ = ()
    stype = "row_sparse"

    def __init__(self, indices: Any, values: Any, shape: Any) -> None:
        super().__init__(np.asarray(indices).view(NDArray), np.asarray(values).view(NDArray), shape)

    @property
    def data(self) -> NDArray:
        return cast(NDArray, self.values)

    @property
    def dtype(self) -> Any:
        return self.values.dtype

    def __mul__(self, factor: float) -> RowSparseNDArray:
        return RowSparseNDArray(self.indices.copy(), self.values * float(factor), self.shape)

    __rmul__ = __mul__

    def asnumpy(self) -> np.ndarray[Any, Any]:
        """Return the whole array, with zeros in the other rows."""
        return np.array(self.to_dense())

    def tostype(self, stype: str) -> NDArray | RowSparseNDArray:
        """Return a copy with this storage type."""
        return self.copy() if _is_sparse(stype) else self.asnumpy().view(NDArray)

    def copy(self) -> RowSparseNDArray:
        return RowSparseNDArray(self.indices.copy(), self.values.copy(), self.shape)

    def wait_to_read(self) -> None:
        """Return immediately, because all operations are synchronous."""

    def _assign(self, rows: RowSparse, key: Key) -> None:
        if (rows.shape, rows.values.dtype) != (self.shape, self.dtype):
            raise ArrayError(
                f"out of key {key!r} has shape {self.shape} and dtype {self.dtype}, but the key has shape "
                f"{rows.shape} and dtype {rows.values.dtype}",
                key=key,
            )
        self.indices, self.values = np.array(rows.indices).view(NDArray), np.array(rows.values).view(NDArray)


class KVStore:
    """A store with MXNet's calling conventions. Its other methods are those of `kvstore.KVStore`."""

    def __init__(self, store: Any) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def __contains__(self, key: object) -> bool:
        return key in self._store

    def __repr__(self) -> str:
        return f"mx.kv.KVStore({self._store!r})"

    @property
    def store(self) -> Any:
        return self._store

    def push(self, key: Any, value: Any = None, priority: int = 0) -> None:
        self._store.push(key, _plain(value), priority)

    def pull(self, key: Any, out: Any = None, priority: int = 0, ignore_sparse: bool = True) -> None:
        """Write values into `out`, which is required. A sparse `out` needs `ignore_sparse=False`, or it is an error."""
        if ignore_sparse:
            self._store.pull(key, _plain(_required_out(out)), priority)
            return
        for name, target in _by_key(key, _required_out(out)):
            if isinstance(target, RowSparseNDArray):
                target._assign(RowSparse.from_dense(self._store.pull(name, None, priority)), name)
            else:
                self._store.pull(name, target, priority)

    def row_sparse_pull(self, key: Any, out: Any = None, priority: int = 0, row_ids: Any = None) -> None:
        """Replace the row-sparse arrays `out` by the rows `row_ids`: one array of ids for all, or one for each."""
        targets = _by_key(key, _required_out(out))
        ids = _flattened(row_ids)
        if len(ids) not in (1, len(targets)) or row_ids is None:
            given = "no" if row_ids is None else len(ids)
            raise ArrayError(f"row_sparse_pull got {given} arrays of row_ids for {len(targets)} arrays of out")
        for name, target in targets:
            if not isinstance(target, RowSparseNDArray):
                text = f"out of key {name!r} is dense: create it with mx.nd.sparse.zeros('row_sparse', shape)"
                raise ArrayError(f"row_sparse_pull: {text}", key=name)
        if len(targets) == 1:  # a blocking call can be sent along with the push before it
            name, target = targets[0]
            target._assign(self._store.row_sparse_pull(name, row_ids=_integer_ids(ids[0]), priority=priority), name)
            return
        handles = [
            self._store.row_sparse_pull_async(name, row_ids=_integer_ids(own), priority=priority)
            for (name, _), own in zip(targets, ids * (len(targets) // len(ids)), strict=True)
        ]
        for (name, target), handle in zip(targets, handles, strict=True):
            target._assign(handle.wait(), name)

    def pushpull(self, key: Any, value: Any, out: Any = None, priority: int = 0) -> None:
        """Push `value`, then pull into `out`, or into `value` if `out` is not given."""
        self._store.pushpull(key, _plain(value), _plain(value if out is None else out), priority)

    def broadcast(self, key: Any, value: Any, out: Any, priority: int = 0, *, trainable: bool | None = None) -> None:
        """Create keys with rank 0's values and pull them."""
        options = {} if trainable is None else {"trainable": trainable}  # gossip stores and subclasses may lack it
        self._store.broadcast(key, value, _required_out(out), priority, **options)

    def _barrier(self) -> None:
        self._store.barrier()

    def _set_updater(self, updater: Callable[[Key, NDArray, NDArray], None]) -> None:
        self._store.set_updater(lambda key, grad, value: updater(key, grad.view(NDArray), value.view(NDArray)))


class Scheduler(NamedTuple):
    """A learning-rate schedule, and its base rate. Without `has_base_lr`, that is the default."""

    base_lr: float
    schedule: Schedule
    has_base_lr: bool = True


def _named(owner: str, positions: Sequence[str], values: Sequence[Any], keywords: dict[str, Any]) -> dict[str, Any]:
    """Return all arguments of a call by name."""
    if len(values) > len(positions):
        allowed = f"{len(positions)} positional arguments ({', '.join(positions)})" if positions else "only keywords"
        raise TypeError(f"{owner} takes {allowed}, but got {len(values)} positional ones")
    if twice := keywords.keys() & positions[: len(values)]:
        raise TypeError(f"{owner} got {min(twice)!r} both by position and as a keyword")
    return dict(zip(positions, values, strict=False)) | keywords


def _scheduler(name: str, *positions: str) -> Callable[..., Scheduler]:
    """What makes schedules of that name, as a class of `mx.lr_scheduler` would; `positions`: names of its arguments."""
    positions = (*positions, "warmup_steps", "warmup_begin_lr", "warmup_mode")

    def make(*values: Any, **numbers: Any) -> Scheduler:
        numbers = _named(f"the schedule {name!r}", positions, values, numbers)
        base_lr = numbers.pop("base_lr", None)
        schedule = make_schedule({"name": name, **numbers})
        return Scheduler(_DEFAULT_BASE_LR, schedule, False) if base_lr is None else Scheduler(base_lr, schedule)

    return make


def _scheduled(name: str, scheduler: Scheduler, params: dict[str, Any]) -> OptimizerSpec:
    """Return the optimizer with the rates that MXNet uses, if both it and its schedule have one.

    Cosine and polynomial decay, and every warm-up, keep the schedule's. Stepwise decay starts from the optimizer's.
    Unlike in MXNet, a default `base_lr` never replaces a rate that the script has given.
    """
    if not isinstance(scheduler, Scheduler):
        raise wrong_parameter(f"optimizer {name!r}", "lr_scheduler", scheduler, "a schedule of mx.lr_scheduler")
    spec = make_spec(name, **params)
    schedule = scheduler.schedule
    own_rate = spec.params["learning_rate"]
    is_given = "learning_rate" in own_names(name, params)
    base_rate = float(scheduler.base_lr)
    is_smooth = isinstance(schedule, Cosine | Poly)
    has_warmup = schedule.warmup_steps > 0 and schedule.warmup_mode == "linear" and schedule.warmup_final_lr is UNSET
    if own_rate == base_rate:
        return make_spec(spec, schedule=schedule)
    if is_given and not scheduler.has_base_lr:
        if is_smooth or has_warmup:
            text = "the schedule uses learning_rate=%g, where MXNet would use its default base_lr=%g: pass base_lr too"
            log.warning(text, own_rate, base_rate)
        return make_spec(spec, schedule=schedule)
    if is_smooth or (not is_given and spec.name in _WITHOUT_DEFAULT_RATE):
        if is_given:
            text = "as in MXNet, the schedule's base_lr=%g replaces the optimizer's learning_rate=%g: make them equal"
            log.warning(text, base_rate, own_rate)
        return make_spec(spec, schedule=schedule, learning_rate=base_rate)
    if has_warmup or scheduler.has_base_lr:
        log.warning(
            "as in MXNet, the optimizer's %slearning_rate=%g replaces the schedule's base_lr=%g%s: make them equal",
            "" if is_given else "default ",
            own_rate,
            base_rate,
            " after the warm-up" if has_warmup else "",
        )
    return make_spec(spec, schedule=replace(schedule, warmup_final_lr=base_rate) if has_warmup else schedule)


class _Optimizers:
    """Stands for `mx.optimizer`. `SGD(learning_rate=0.1)` means `create('SGD', learning_rate=0.1)`, and so on."""

    @staticmethod
    def create(name: str, lr_scheduler: Scheduler | None = None, **params: Any) -> OptimizerSpec:
        return make_spec(name, **params) if lr_scheduler is None else _scheduled(name, lr_scheduler, params)

    def __getattr__(self, name: str) -> Callable[..., OptimizerSpec]:
        if name.startswith("_"):
            raise AttributeError(name)

        def make(*values: Any, **params: Any) -> OptimizerSpec:
            if len(values) == 1 and isinstance(values[0], Scheduler | None):  # as `create` takes it
                return self.create(name, *values, **params)
            return self.create(name, **_named(name, _POSITIONS.get(name.lower(), ()), values, params))

        return make


def create(name: str = "local") -> KVStore:
    return KVStore(create_store(name))


def cpu(device_id: int = 0) -> str:
    """Return the name of a device, which the functions of `nd` accept and ignore."""
    return f"cpu({device_id})"


def gpu(device_id: int = 0) -> str:
    """Raise NotSupportedError. For devices, pass CuPy, torch or jax arrays to a store."""
    raise NotSupportedError(f"gpu({device_id}): arrays of mx.nd lie in host memory; give CuPy, torch or jax arrays")


def array(source: Any = None, ctx: str | None = None, dtype: Any = None, *, source_array: Any = None) -> NDArray:
    """Return a copy of numbers or of an array: float32, unless `source` is an NDArray or `dtype` says otherwise.

    `source_array` is MXNet's name for `source`.
    """
    if (source is None) == (source_array is None):
        raise TypeError("array needs its values once: as the first argument, or as source_array")
    source = source_array if source is None else source
    source_dtype = source.dtype if isinstance(source, NDArray) else np.float32
    return np.array(source, dtype or source_dtype).view(NDArray)


def full(shape: Any, val: float, ctx: str | None = None, dtype: Any = np.float32, out: Any = None) -> NDArray:
    """Return an array of that shape, filled with `val`: `out`, or a new one."""
    filled = np.full(shape, val, dtype or np.float32).view(NDArray)
    if out is not None and out.shape != filled.shape:
        raise ArrayError(f"full: out has the shape {out.shape}, but shape is {filled.shape}")
    return filled if out is None else filled.copyto(out)


def zeros(shape: Any, ctx: str | None = None, dtype: Any = np.float32, stype: str | None = None) -> Any:
    if stype is None or not _is_sparse(stype):
        return full(shape, 0, ctx, dtype)
    shape = (shape,) if isinstance(shape, int) else shape
    return RowSparseNDArray(np.empty(0, np.int64), full((0, *shape[1:]), 0, ctx, dtype), shape)


def sparse_zeros(stype: str, shape: Any, ctx: str | None = None, dtype: Any = np.float32) -> Any:
    """Return an array without rows; this is `mx.nd.sparse.zeros`."""
    return zeros(shape, ctx, dtype, stype)


def row_sparse_array(arg1: Any, shape: Any = None, ctx: str | None = None, dtype: Any = None) -> Any:
    """Return a row-sparse array from a tuple (rows, their ids), from a shape, or from a dense or row-sparse array."""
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
    return full(shape, 1, ctx, dtype)


def waitall() -> None:
    """Return immediately, because all operations are synchronous."""


def _is_sparse(stype: str) -> bool:
    if stype not in ("default", "row_sparse"):
        raise NotSupportedError(f"the storage type {stype!r} is not supported: use 'default' or 'row_sparse'")
    return stype == "row_sparse"


def _integer_ids(given: Any) -> np.ndarray[Any, Any]:
    """Convert float ids, which `nd.array` makes, as long as their dtype cannot have rounded them."""
    ids = np.array(given)
    if ids.dtype.kind != "f":
        return ids
    limit = 2 ** (np.finfo(ids.dtype).nmant + 1)
    if (wrong := ids[~((ids == np.floor(ids)) & (np.abs(ids) < limit))]).size:
        raise ArrayError(
            f"row id {wrong[0]} of dtype {ids.dtype} is not a whole number below {limit}, so it may have been rounded: "
            f"create the ids with dtype='int64'"
        )
    return ids.astype(np.int64)


def _flattened(arrays: Any) -> list[Any]:
    """Return the arrays of nested lists. A list of numbers counts as one array."""
    nested = isinstance(arrays, list | tuple) and not all(map(np.isscalar, arrays))
    return [array for inner in arrays for array in _flattened(inner)] if nested else [arrays]


def _by_key(key: Any, out: Any) -> list[tuple[Key, Any]]:
    """Pair each array of `out` with its key. A key may have a list of arrays, one for each device."""
    if not isinstance(key, list | tuple):
        return [(key, target) for target in _flattened(out)]
    if not isinstance(out, list | tuple) or len(out) != len(key):
        raise ArrayError(f"{len(key)} keys need a list of {len(key)} entries as out")
    return [pair for name, targets in zip(key, out, strict=True) for pair in _by_key(name, targets)]


def _plain(array: Any) -> Any:
    """Return an `NDArray`, or a list of them, as plain NumPy views, for which the store needs fewer checks."""
    if type(array) is list:
        return [one.view(np.ndarray) if isinstance(one, NDArray) else one for one in array]
    return array.view(np.ndarray) if isinstance(array, NDArray) else array


def _is_float32_arithmetic(ufunc: np.ufunc, operands: Sequence[Any]) -> bool:
    """Whether MXNet gives float32 where NumPy may give float64 or an error: for scalars, float32 and comparisons.

    Integers keep NumPy's rules. `argmax` and the sum of a comparison give them, so MXNet's truncating division would
    turn an accuracy into 0.
    """
    arrays = [value for value in operands if not isinstance(value, int | float | np.integer | np.floating)]
    if ufunc not in _ARITHMETIC or not all(isinstance(a, NDArray) and a.dtype in (np.float32, bool) for a in arrays):
        return False
    if len(arrays) == len(operands) and ufunc in (np.subtract, np.negative):
        return True
    return bool(arrays) and (ufunc is np.true_divide or np.result_type(*operands).kind == "f")


def _as_ndarray(value: Any) -> Any:
    """A reduction too gives an array, which has `asscalar`."""
    return np.asarray(value).view(NDArray) if type(value) is np.ndarray or isinstance(value, np.generic) else value


def _required_out(out: Any) -> Any:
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
