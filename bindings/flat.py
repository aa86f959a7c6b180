"""A flat API for other languages: plain functions over integer handles, lists of keys, and buffers.

**No function raises.** On success, a function returns the requested number, or 0. On failure it returns -1 (`type`
returns None), and `last_error()` has the message. Functions and arguments follow MXNet's C API, which `c_api/`
implements on top of them. `kvstore.store` documents their behavior.

**Keys** are a list of str or of int. As in MXNet, a key may occur several times, once for each device's array. Pushed
arrays are summed, and all pulled arrays receive the value.

**Buffers** are arrays of any supported library, or objects with Python's buffer protocol, such as `array.array`. Pulled
values are written into them.

Example:
    from array import array
    from kvstore.bindings import flat

    kv = flat.create("device")
    flat.set_gradient_compression(kv, 2, ["type", "threshold"], ["2bit", "0.5"])
    weights = array("f", [0.0, 0.0])
    flat.init(kv, ["w"], [weights])
    flat.push(kv, ["w"], [array("f", [0.7, -0.7])])
    if flat.pull(kv, ["w"], [weights]) < 0:
        print(flat.last_error())
    flat.free(kv)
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
"""Each thread's last error message, in the attribute `text`."""


def reported(failed: Any) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that makes a function return `failed` instead of raising, and sets `last_error`.

    Args:
        failed: The value that the decorated function returns after an exception.

    Returns:
        The decorator.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        """Wrap `function`, so that an exception is recorded for `last_error` and `failed` is returned."""

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            """Return the result of `function`.

            If it raises, record the message for `last_error` and return `failed`.
            """
            try:
                return function(*args, **kwargs)
            except Exception as error:  # Callers in other languages cannot catch exceptions.
                _failure.text = f"{error.__class__.__name__}: {error}"
                return cast(R, failed)

        return call

    return decorate


def last_error() -> str:
    """Return the message of this thread's last failure, or '' if there was none. Successful calls do not reset it."""
    return getattr(_failure, "text", "")


@reported(-1)
def create(name: str) -> int:
    """Create a store, and return its handle. A distributed store joins its job.

    Args:
        name: The type of the store, such as "local", "device", "dist_sync" or "dist_async". `kvstore.create` lists the
            types.

    Returns:
        A positive handle, or -1 on failure.
    """
    store = create_store(name)
    handle = next(numbers)
    _stores[handle] = store
    return handle


@reported(-1)
def free(handle: int) -> int:
    """Complete the pending pushes, close the store, and leave the job.

    The handle is freed even if the error of an earlier push is reported.

    Args:
        handle: The handle that `create` returned.

    Returns:
        0 on success, or -1 on failure.
    """
    store = _store(handle)
    del _stores[handle]
    store.close()
    return 0


def free_all() -> int:
    """Free every store that this process has created with `create`.

    Returns:
        0 on success, or -1 if any `free` failed.
    """
    return min([free(handle) for handle in list(_stores)], default=0)


@reported(-1)
def init(handle: int, keys: Sequence[Key], values: Sequence[Any]) -> int:
    """Create keys with rank 0's values.

    Args:
        handle: The handle that `create` returned.
        keys: The keys to create.
        values: One buffer for each key. Other ranks than 0 supply only its shape and dtype.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).init(*_grouped(keys, values))
    return 0


@reported(-1)
def push(handle: int, keys: Sequence[Key], values: Sequence[Any], priority: int = 0) -> int:
    """Add values to the sums of the next round.

    Args:
        handle: The handle that `create` returned.
        keys: The key of each buffer. The buffers of a repeated key are summed.
        values: The buffers to push, each with its key's shape and dtype.
        priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).push(*_grouped(keys, values), priority)
    return 0


@reported(-1)
def pull(handle: int, keys: Sequence[Key], outs: Sequence[Any], priority: int = 0) -> int:
    """Write the values of keys into buffers. The values include all earlier pushes of this worker.

    Args:
        handle: The handle that `create` returned.
        keys: The key of each buffer. All buffers of a repeated key receive its value.
        outs: The writable buffers, each with its key's shape and dtype.
        priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

    Returns:
        0 on success, or -1 on failure.
    """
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
    """Push values and then pull the results, in one exchange.

    Args:
        handle: The handle that `create` returned.
        value_keys: The key of each buffer in `values`.
        out_keys: The key of each buffer in `outs`. Both lists must contain the same keys.
        values: The buffers to push. The buffers of a repeated key are summed.
        outs: The writable buffers that receive the results.
        priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

    Returns:
        0 on success, or -1 on failure.
    """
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
    """Create or overwrite keys with rank 0's values, and then pull them. Every rank must call it.

    Args:
        handle: The handle that `create` returned.
        value_keys: The key of each buffer in `values`.
        out_keys: The key of each buffer in `outs`. Both lists must contain the same keys.
        values: One buffer for each key. Rank 0's are stored.
        outs: The writable buffers that receive rank 0's values.
        priority: Messages with a higher priority are sent first. It never affects results. Default: 0.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).broadcast(*_grouped(value_keys, values), _by_key(out_keys, outs), priority)
    return 0


@reported(-1)
def set_gradient_compression(handle: int, num_params: int, keys: Sequence[str], vals: Sequence[str]) -> int:
    """Compress gradients from the next push on. Every rank must call it with the same arguments.

    Args:
        handle: The handle that `create` returned.
        num_params: The length of `keys`.
        keys: "type", and the names of the codec's parameters.
        vals: The value of each name in `keys`, as a string.

    Returns:
        0 on success, or -1 on failure.
    """
    if num_params != len(keys):
        raise ParameterError(f"num_params is {num_params}, but there are {len(keys)} keys", parameter="num_params")
    _store(handle).set_gradient_compression(_parameters(keys, vals))
    return 0


@reported(-1)
def set_optimizer(handle: int, keys: Sequence[str], vals: Sequence[str]) -> int:
    """Update values with an optimizer from the next push on. Every rank must call it with the same arguments.

    Args:
        handle: The handle that `create` returned.
        keys: "name", and the names of the optimizer's parameters.
        vals: The value of each name in `keys`, as a string, such as "sgd" for "name".

    Returns:
        0 on success, or -1 on failure.
    """
    params = _parameters(keys, vals)
    if "name" not in params:
        raise ParameterError("set_optimizer requires the parameter 'name', such as 'sgd'", parameter="name")
    _store(handle).set_optimizer(params.pop("name"), **params)
    return 0


@reported(-1)
def set_learning_rate(handle: int, learning_rate: float) -> int:
    """Change the optimizer's learning rate before the next round.

    Args:
        handle: The handle that `create` returned.
        learning_rate: A finite number >= 0.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).set_learning_rate(learning_rate)
    return 0


@reported(-1)
def set_updater(handle: int, updater: Updater | None) -> int:
    """Set a function that updates the values, in place of an optimizer. Distributed stores do not support it.

    Args:
        handle: The handle that `create` returned.
        updater: A function `updater(key, gradient, value)` that changes `value` in place. It gets NumPy arrays. With
            None, sums replace the values again.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).set_updater(updater)
    return 0


@reported(None)
def type(handle: int) -> str | None:
    """Return the type of the store, such as "dist_sync".

    Args:
        handle: The handle that `create` returned.

    Returns:
        The type, or None if the handle is invalid.
    """
    return _store(handle).type


@reported(-1)
def rank(handle: int) -> int:
    """Return this worker's rank.

    Args:
        handle: The handle that `create` returned.

    Returns:
        The rank, counted from 0, or -1 on failure.
    """
    return _store(handle).rank


@reported(-1)
def group_size(handle: int) -> int:
    """Return the number of workers in the job.

    Args:
        handle: The handle that `create` returned.

    Returns:
        The number of workers, or -1 on failure.
    """
    return _store(handle).num_workers


@reported(-1)
def barrier(handle: int) -> int:
    """Block until every live worker has called this function.

    Args:
        handle: The handle that `create` returned.

    Returns:
        0 on success, or -1 on failure.
    """
    _store(handle).barrier()
    return 0


@reported(-1)
def num_dead_node(handle: int, role: str | None = None, timeout: float | None = None) -> int:
    """Return the number of dead processes in the job.

    Args:
        handle: The handle that `create` returned.
        role: Count only this role: "scheduler", "server" or "worker". Default: None, which counts all roles.
        timeout: The seconds without a heartbeat after which a process counts as dead. Default: None, which uses the
            job's setting.

    Returns:
        The number of dead processes, or -1 on failure.
    """
    return _store(handle).num_dead_node(role, timeout)


def _store(handle: int) -> KVStore:
    """Return the store of `handle`. Raise ParameterError if the handle is unknown or has been freed."""
    store = _stores.get(handle)
    if store is None:
        raise wrong_parameter("kvstore", "handle", handle, "a handle that create returned and that has not been freed")
    return store


def _grouped(keys: Sequence[Key], buffers: Sequence[Any]) -> tuple[list[Key], list[list[Any]]]:
    """Return each key once, and for each key the list of its arrays."""
    groups = _by_key(keys, buffers)
    return list(groups), list(groups.values())


def _by_key(keys: Sequence[Key], buffers: Sequence[Any]) -> dict[Key, list[Any]]:
    """Group `buffers` by the key at the same position, viewing plain buffers as NumPy arrays without a copy.

    Raises ArrayError if the lists differ in length, or if an entry is neither an array nor a buffer.
    """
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
    """Pair parameter names with their values. Raise ParameterError if a name repeats or the lengths differ."""
    if len(keys) != len(vals) or len(set(keys)) != len(keys):
        raise ParameterError(
            f"every parameter must have one name and one value, got names {list(keys)} and {len(vals)} values"
        )
    return dict(zip(keys, vals, strict=True))
