"""The store functions of the C API, which convert C's pointers and call `flat`. `kvstore.h` documents each one.

`CALLS` has every function of the header by its name; `build` makes a library that calls them.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping
from functools import cache
from types import MappingProxyType
from typing import Any

import numpy as np

from kvstore.bindings import flat
from kvstore.bindings.c_api import ndarray
from kvstore.bindings.c_api.ndarray import address, array_of, ffi, forget, handle_of, number
from kvstore.bindings.flat import reported
from kvstore.config import role_in
from kvstore.errors import ParameterError
from kvstore.shared_types import Key, Role
from kvstore.validation import wrong_parameter
from kvstore.values.dtypes import NDArray

NODES = {1: Role.SCHEDULER, 2: Role.SERVER, 4: Role.WORKER}
"""The role that each bit of MXKVStoreGetNumDeadNode's `node_id` stands for."""

_shown = threading.local()


def _last_error() -> Any:
    _shown.text = ffi.new("char[]", flat.last_error().encode(errors="replace"))  # kept: C reads it after this returns
    return _shown.text


def _create(type: Any, out: Any) -> int:
    address(out, "out")  # raises if it is NULL
    handle = flat.create(_text(type, "type"))
    if handle > 0:
        out[0] = ffi.cast("void *", handle)
    return min(handle, 0)


def _set_updater(store: int, updater: Any, str_updater: Any, updater_handle: Any) -> int:
    def update(key: Key, gradient: NDArray, value: NDArray) -> None:
        if isinstance(key, str):
            function = str_updater
            name = "str_updater"
            c_key = ffi.new("char[]", key.encode())
        else:
            function = updater
            name = "updater"
            c_key = key
        handles = handle_of(np.ascontiguousarray(gradient)), handle_of(value)
        try:
            address(function, f"key {key!r} needs {name}, which")(c_key, *handles, updater_handle)
        finally:
            for handle in handles:
                forget(handle)

    return flat.set_updater(store, update)


def _get_type(store: int, type: Any) -> int:
    name = flat.type(store)
    if name is None:
        return -1
    address(type, "type")[0] = _lasting(name)
    return 0


def _get_num_dead_node(store: int, node_id: int, ret: Any, timeout_sec: int) -> int:
    if not 1 <= node_id <= sum(NODES):
        allowed = "a sum of 1 (scheduler), 2 (servers) and 4 (workers)"
        raise wrong_parameter("MXKVStoreGetNumDeadNode", "node_id", node_id, allowed)
    roles = [role for bit, role in NODES.items() if node_id & bit]
    counts = [flat.num_dead_node(store, role, timeout_sec or None) for role in roles]
    return _give(ret, -1 if -1 in counts else sum(counts))


def _give(ret: Any, value: int) -> int:
    """Write a result where C asked for it; a negative one means that the call failed."""
    if value < 0:
        return -1
    address(ret, "the pointer to the result")[0] = value
    return 0


def _has_role(role: Role) -> bool:
    return (role_in(os.environ) or Role.WORKER) == role


def _text(pointer: Any, name: str) -> str:
    raw = bytes(ffi.string(address(pointer, name)))
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise ParameterError(f"{name} is {raw!r}, which is not valid UTF-8", parameter=name, given=repr(raw)) from error


def _texts(num: int, pointers: Any, name: str) -> list[str]:
    return [_text(address(pointers, name)[index], f"{name}[{index}]") for index in range(num)]


def _keys(num: int, keys: Any, name: str) -> list[int] | list[str]:
    """`keys` is an `int *` or, in the calls that end in Ex, a `char **`."""
    if ffi.typeof(keys).item.kind == "pointer":
        return _texts(num, keys, name)
    return list(ffi.unpack(address(keys, name), num)) if num else []


def _arrays(num: int, handles: Any, name: str) -> list[Any]:
    return [array_of(address(handles, name)[index]) for index in range(num)]


def _parameters(num: int, keys: Any, vals: Any) -> tuple[list[str], list[str]]:
    return _texts(num, keys, "keys"), _texts(num, vals, "vals")


def _pairs(num: int, keys: Any, vals: Any, *priority: int) -> tuple[Any, ...]:
    return _keys(num, keys, "keys"), _arrays(num, vals, "vals"), *priority


def _both(vnum: int, vkeys: Any, onum: int, okeys: Any, vals: Any, outs: Any, priority: int) -> tuple[Any, ...]:
    keys = _keys(vnum, vkeys, "vkeys"), _keys(onum, okeys, "okeys")
    return *keys, _arrays(vnum, vals, "vals"), _arrays(onum, outs, "outs"), priority


@cache  # keeps the string alive, since C holds a pointer to it
def _lasting(text: str) -> Any:
    return ffi.new("char[]", text.encode())


_WITH_KEYS: dict[str, Callable[..., int]] = {
    "MXKVStoreInit": lambda store, *arguments: flat.init(store, *_pairs(*arguments)),
    "MXKVStorePush": lambda store, *arguments: flat.push(store, *_pairs(*arguments)),
    "MXKVStorePull": lambda store, *arguments: flat.pull(store, *_pairs(*arguments)),
    "MXKVStorePushPull": lambda store, *arguments: flat.pushpull(store, *_both(*arguments)),
    "MXKVStoreBroadcast": lambda store, *arguments: flat.broadcast(store, *_both(*arguments)),
}
"""Each has a variant whose name ends in Ex and whose keys are strings; `_keys` handles both."""

_OF_STORES: dict[str, Callable[..., int]] = {
    **_WITH_KEYS,
    **{f"{name}Ex": call for name, call in _WITH_KEYS.items()},
    "MXKVStoreFree": flat.free,
    "MXKVStoreSetGradientCompression": lambda store, num, keys, vals: flat.set_gradient_compression(
        store, num, *_parameters(num, keys, vals)
    ),
    "MXKVStoreSetOptimizer": lambda store, *arguments: flat.set_optimizer(store, *_parameters(*arguments)),
    "MXKVStoreSetLearningRate": flat.set_learning_rate,
    "MXKVStoreSetUpdater": lambda store, updater, closure: _set_updater(store, updater, ffi.NULL, closure),
    "MXKVStoreSetUpdaterEx": _set_updater,
    "MXKVStoreGetType": _get_type,
    "MXKVStoreGetRank": lambda store, ret: _give(ret, flat.rank(store)),
    "MXKVStoreGetGroupSize": lambda store, ret: _give(ret, flat.group_size(store)),
    "MXKVStoreBarrier": flat.barrier,
    "MXKVStoreGetNumDeadNode": _get_num_dead_node,
}
_OTHERS: dict[str, Callable[..., int | None]] = {
    **{name: call for name, call in vars(ndarray).items() if name.startswith("MX")},
    "MXInitPSEnv": lambda *arguments: os.environ.update(zip(*_parameters(*arguments), strict=True)),
    "MXKVStoreCreate": _create,
    "MXKVStoreIsWorkerNode": lambda ret: _give(ret, _has_role(Role.WORKER)),
    "MXKVStoreIsServerNode": lambda ret: _give(ret, _has_role(Role.SERVER)),
    "MXKVStoreIsSchedulerNode": lambda ret: _give(ret, _has_role(Role.SCHEDULER)),
}


def _as_c(name: str) -> Callable[..., int]:
    """Return what C calls: it gives 0 where the call returns nothing, and -1 where that raises."""

    @reported(-1)
    def call(*arguments: Any) -> int:
        if name in _OTHERS:
            return _OTHERS[name](*arguments) or 0
        return _OF_STORES[name](number(arguments[0]), *arguments[1:])

    return call


CALLS: Mapping[str, Callable[..., Any]] = MappingProxyType(
    {name: _as_c(name) for name in (*_OF_STORES, *_OTHERS)} | {"MXGetLastError": _last_error}
)
"""Name in `kvstore.h` -> function."""


def connect(library: Any, functions: Any) -> None:
    """Bind the library's C functions to `CALLS`. The arguments are the `ffi` and `lib` of its cffi module."""

    def create(type: Any, out: Any) -> int:
        code = int(CALLS["MXKVStoreCreate"](type, out))
        if code == 0:  # not earlier: exit handlers run in reverse, and the store needs libraries it has just loaded
            functions.free_stores_at_exit()
        return code

    for name, call in {**CALLS, "MXKVStoreCreate": create}.items():
        library.def_extern(name=name, error=ffi.NULL if name == "MXGetLastError" else -1)(call)
    library.def_extern(name="free_stores")(_free_stores)


def _free_stores() -> None:
    if flat.free_all() < 0:  # the process is exiting, so nobody can call MXGetLastError any more
        sys.stderr.write(f"kvstore: {flat.last_error()}\n")
