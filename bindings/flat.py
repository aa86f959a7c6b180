"""A flat API for other languages: plain functions over integer handles, lists of keys, and buffers.

    kv = flat.create("dist_sync")
    flat.set_gradient_compression(kv, 2, ["type", "threshold"], ["2bit", "0.5"])
    flat.init(kv, ["w"], [weights])
    flat.push(kv, ["w"], [gradient])
    if flat.pull(kv, ["w"], [weights]) < 0:
        print(flat.last_error())
    flat.free(kv)

**No function raises.** On success, a function returns the requested number, or 0. On failure it returns -1 (`type`
returns None), and `last_error()` has the message. Functions and arguments follow MXNet's C API, which `c_api/`
implements on top of them. `kvstore.store` documents their behavior.

**Keys** are a list of str or of int. As in MXNet, a key may occur several times, once for each device's array. Pushed
arrays are summed, and all pulled arrays receive the value.

**Buffers** are arrays of any supported library, or objects with Python's buffer protocol, such as `array.array`. Pulled
values are written into them.
"""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Any, ParamSpec, TypeVar, cast

import numpy as np

from kvstore import create as create_store
from kvstore.errors import ArrayError, ParameterError
from kvstore.shared_types import Key
from kvstore.store import KVStore, Updater
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import is_array
from kvstore.values.keys import check_key

P = ParamSpec("P")
R = TypeVar("R")

numbers = itertools.count(1)
"""The source of new handles. Numbers are never reused, so any use of a freed handle is detected."""
_stores: dict[int, KVStore] = {}
_failure = threading.local()


def reported(failed: Any) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that makes a function return `failed` instead of raising, and sets `last_error`."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return function(*args, **kwargs)
            except Exception as error:  # callers in other languages cannot catch exceptions
                _failure.text = f"{error.__class__.__name__}: {error}"
                return cast(R, failed)

        return call

    return decorate


def last_error() -> str:
    """Return the message of this thread's last failure, or '' if there was none. Successful calls do not reset it."""
    return getattr(_failure, "text", "")


@reported(-1)
def create(name: str) -> int:
    """Create a store as in `kvstore.create`, and return its positive handle. A distributed store joins its job."""
    store = create_store(name)
    handle = next(numbers)
    _stores[handle] = store
    return handle


@reported(-1)
def free(handle: int) -> int:
    """Complete pending pushes and leave the job. The handle is freed even if an earlier push's error is reported."""
    store = _store(handle)
    del _stores[handle]
    store.close()
    return 0


def free_all() -> int:
    """Free every store of this process. Return -1 if any `free` failed."""
    return min([free(handle) for handle in list(_stores)], default=0)


@reported(-1)
def init(handle: int, keys: Sequence[Key], values: Sequence[Any]) -> int:
    """Create keys with rank 0's values."""
    _store(handle).init(*_grouped(keys, values))
    return 0


@reported(-1)
def push(handle: int, keys: Sequence[Key], values: Sequence[Any], priority: int = 0) -> int:
    """Add values to the sums of the next round."""
    _store(handle).push(*_grouped(keys, values), priority)
    return 0


@reported(-1)
def pull(handle: int, keys: Sequence[Key], outs: Sequence[Any], priority: int = 0) -> int:
    """Write the values into `outs`."""
    _store(handle).pull(*_grouped(keys, outs), priority)
    return 0


@reported(-1)
def pushpull(
    handle: int,
    value_keys: Sequence[Key],
    out_keys: Sequence[Key],
    values: Sequence[Any],
    outs: Sequence[Any],
    priority: int = 0,
) -> int:
    """Push and then pull in one exchange. Both lists must contain the same keys, once for each array."""
    _store(handle).pushpull(*_grouped(value_keys, values), _by_key(out_keys, outs), priority)
    return 0


@reported(-1)
def broadcast(
    handle: int,
    value_keys: Sequence[Key],
    out_keys: Sequence[Key],
    values: Sequence[Any],
    outs: Sequence[Any],
    priority: int = 0,
) -> int:
    """Create or overwrite keys with rank 0's values, then pull them. The lists are as in `pushpull`."""
    _store(handle).broadcast(*_grouped(value_keys, values), _by_key(out_keys, outs), priority)
    return 0


@reported(-1)
def set_gradient_compression(handle: int, num_params: int, keys: Sequence[str], vals: Sequence[str]) -> int:
    """Set gradient compression. `keys` are 'type' and the codec's parameters, and `vals` their values as strings."""
    if num_params != len(keys):
        raise ParameterError(f"num_params is {num_params}, but there are {len(keys)} keys", parameter="num_params")
    _store(handle).set_gradient_compression(_parameters(keys, vals))
    return 0


@reported(-1)
def set_optimizer(handle: int, keys: Sequence[str], vals: Sequence[str]) -> int:
    """Set the optimizer. `keys` are 'name' and the optimizer's parameters, and `vals` their values as strings."""
    params = _parameters(keys, vals)
    if "name" not in params:
        raise ParameterError("set_optimizer requires the parameter 'name', such as 'sgd'", parameter="name")
    _store(handle).set_optimizer(params.pop("name"), **params)
    return 0


@reported(-1)
def set_learning_rate(handle: int, learning_rate: float) -> int:
    """Change the optimizer's learning rate before the next round."""
    _store(handle).set_learning_rate(learning_rate)
    return 0


@reported(-1)
def set_updater(handle: int, updater: Updater | None) -> int:
    """Set `updater(key, gradient, value)`, which updates values in place. Distributed stores do not support it."""
    _store(handle).set_updater(updater)
    return 0


@reported(None)
def type(handle: int) -> str | None:
    """Return the type of the store, or None if the handle is invalid."""
    return _store(handle).type


@reported(-1)
def rank(handle: int) -> int:
    """Return this worker's rank, from 0."""
    return _store(handle).rank


@reported(-1)
def group_size(handle: int) -> int:
    """Return the number of workers."""
    return _store(handle).num_workers


@reported(-1)
def barrier(handle: int) -> int:
    """Block until every worker has called it."""
    _store(handle).barrier()
    return 0


@reported(-1)
def num_dead_node(handle: int, role: str | None = None, timeout: float | None = None) -> int:
    """Return the number of dead processes in the job. `role` and `timeout` are as in `KVStore.num_dead_node`."""
    return _store(handle).num_dead_node(role, timeout)


def _store(handle: int) -> KVStore:
    store = _stores.get(handle)
    if store is None:
        raise wrong_parameter("kvstore", "handle", handle, "a handle that create returned and that has not been freed")
    return store


def _grouped(keys: Sequence[Key], buffers: Sequence[Any]) -> tuple[list[Key], list[list[Any]]]:
    """Return each key once, and for each key the list of its arrays."""
    groups = _by_key(keys, buffers)
    return list(groups), list(groups.values())


def _by_key(keys: Sequence[Key], buffers: Sequence[Any]) -> dict[Key, list[Any]]:
    if isinstance(keys, str) or len(keys) != len(buffers):
        raise ArrayError(f"keys and arrays must be lists of the same length, got {keys!r} and {len(buffers)} arrays")
    groups: dict[Key, list[Any]] = {}
    for key, buffer in zip(keys, buffers, strict=True):
        try:
            array = buffer if is_array(buffer) else np.asarray(memoryview(buffer))
        except (TypeError, ValueError) as error:
            raise ArrayError(f"the value for key {key!r} is a {buffer.__class__.__name__}: {error}", key=key) from error
        groups.setdefault(check_key(key), []).append(array)
    return groups


def _parameters(keys: Sequence[str], vals: Sequence[str]) -> dict[str, Any]:
    if len(keys) != len(vals) or len(set(keys)) != len(keys):
        raise ParameterError(
            f"every parameter must have one name and one value, got names {list(keys)} and {len(vals)} values"
        )
    return dict(zip(keys, vals, strict=True))
