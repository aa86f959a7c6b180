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
"""The role for each bit of the `node_id` of `MXKVStoreGetNumDeadNode`."""

_shown = threading.local()
"""Keeps each thread's last error string alive while C reads it."""


def _last_error() -> Any:
    """Return this thread's last error as a C string, which stays valid until the thread's next call of this."""
    # Keep the string, because C reads it after this function returns.
    _shown.text = ffi.new("char[]", flat.last_error().encode(errors="replace"))
    return _shown.text


def _create(type: Any, out: Any) -> int:
    """Create the store named by the C string `type`, and write its handle to `out`. Return 0, or -1 on failure."""
    address(out, "out")  # This raises if it is NULL.
    handle = flat.create(_text(type, "type"))
    if handle > 0:
        out[0] = ffi.cast("void *", handle)

    # `flat` returns a positive handle or -1, and C expects 0 or -1.
    return min(handle, 0)


def _set_updater(store: int, updater: Any, str_updater: Any, updater_handle: Any) -> int:
    """Set a store's updater to C callbacks: `updater` for integer keys, and `str_updater` for string keys.

    `updater_handle` is the C caller's own pointer, which each callback gets as its last argument. Returns 0, or -1 on
    failure.
    """

    def update(key: Key, gradient: NDArray, value: NDArray) -> None:
        """Call the C callback for this kind of key, with temporary handles of `gradient` and `value`."""
        if isinstance(key, str):
            callback = str_updater
            name = "str_updater"
            c_key = ffi.new("char[]", key.encode())
        else:
            callback = updater
            name = "updater"
            c_key = key

        handles = handle_of(np.ascontiguousarray(gradient)), handle_of(value)
        try:
            # `address` raises if the callback is NULL. Its message continues this name with "is NULL".
            address(callback, f"key {key!r} needs {name}, which")(c_key, *handles, updater_handle)
        finally:
            for handle in handles:
                forget(handle)

    return flat.set_updater(store, update)


def _get_type(store: int, type: Any) -> int:
    """Write a C string with the store's type to the pointer `type`. Return 0, or -1 on failure."""
    name = flat.type(store)
    if name is None:
        return -1
    address(type, "type")[0] = _lasting(name)
    return 0


def _get_num_dead_node(store: int, node_id: int, ret: Any, timeout_sec: int) -> int:
    """Write the number of dead processes in the roles of the bit mask `node_id` to `ret`.

    A `timeout_sec` of 0 uses the job's setting. Returns 0, or -1 if the store fails. An invalid mask raises
    ParameterError.
    """
    if not 1 <= node_id <= sum(NODES):
        allowed = "a sum of 1 (scheduler), 2 (servers) and 4 (workers)"
        raise wrong_parameter("MXKVStoreGetNumDeadNode", "node_id", node_id, allowed)

    roles = [role for bit, role in NODES.items() if node_id & bit]
    counts = [flat.num_dead_node(store, role, timeout_sec or None) for role in roles]
    return _write_result(ret, -1 if -1 in counts else sum(counts))


def _write_result(ret: Any, value: int) -> int:
    """Write `value` to the C pointer `ret`, and return 0.

    A negative value means a failure: nothing is written, and the result is -1. A NULL pointer raises ParameterError.
    """
    if value < 0:
        return -1
    address(ret, "the pointer to the result")[0] = value
    return 0


def _has_role(role: Role) -> bool:
    """Return whether the environment gives this process `role`. Without a role, a process counts as a worker."""
    return (role_in(os.environ) or Role.WORKER) == role


def _text(pointer: Any, name: str) -> str:
    """Decode the C string at `pointer`. Raise ParameterError, naming `name`, if it is NULL or not UTF-8."""
    raw = bytes(ffi.string(address(pointer, name)))
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise ParameterError(f"{name} is {raw!r}, which is not valid UTF-8", parameter=name, given=repr(raw)) from error


def _texts(num: int, pointers: Any, name: str) -> list[str]:
    """Decode a C array of `num` strings. `name` is the argument's name in errors."""
    return [_text(address(pointers, name)[index], f"{name}[{index}]") for index in range(num)]


def _keys(num: int, keys: Any, name: str) -> list[int] | list[str]:
    """Read `num` keys from `keys`, which is an `int *` or, in the calls that end in Ex, a `char **`."""
    if ffi.typeof(keys).item.kind == "pointer":
        return _texts(num, keys, name)
    return list(ffi.unpack(address(keys, name), num)) if num else []


def _arrays(num: int, handles: Any, name: str) -> list[Any]:
    """Return the NumPy arrays behind a C array of `num` handles."""
    return [array_of(address(handles, name)[index]) for index in range(num)]


def _parameters(num: int, keys: Any, vals: Any) -> tuple[list[str], list[str]]:
    """Decode two C arrays of `num` strings: the names of parameters, and their values."""
    return _texts(num, keys, "keys"), _texts(num, vals, "vals")


def _pairs(num: int, keys: Any, vals: Any, *priority: int) -> tuple[Any, ...]:
    """Convert the C arguments of an init, push or pull into those of `flat`: keys, arrays and any priority."""
    return _keys(num, keys, "keys"), _arrays(num, vals, "vals"), *priority


def _exchange_arguments(
    vnum: int, vkeys: Any, onum: int, okeys: Any, vals: Any, outs: Any, priority: int
) -> tuple[Any, ...]:
    """Convert the C arguments of a pushpull or broadcast into those of `flat`.

    The result is the keys of the values, the keys of the outputs, the values, the outputs and the priority.
    """
    keys = _keys(vnum, vkeys, "vkeys"), _keys(onum, okeys, "okeys")
    return *keys, _arrays(vnum, vals, "vals"), _arrays(onum, outs, "outs"), priority


@cache
def _lasting(text: str) -> Any:
    """Return `text` as a C string. The cache keeps it alive forever, since C holds a pointer to it."""
    return ffi.new("char[]", text.encode())


_WITH_KEYS: dict[str, Callable[..., int]] = {
    "MXKVStoreInit": lambda store, *arguments: flat.init(store, *_pairs(*arguments)),
    "MXKVStorePush": lambda store, *arguments: flat.push(store, *_pairs(*arguments)),
    "MXKVStorePull": lambda store, *arguments: flat.pull(store, *_pairs(*arguments)),
    "MXKVStorePushPull": lambda store, *arguments: flat.pushpull(store, *_exchange_arguments(*arguments)),
    "MXKVStoreBroadcast": lambda store, *arguments: flat.broadcast(store, *_exchange_arguments(*arguments)),
}
"""The functions that take keys. Each has a variant whose name ends in Ex and whose keys are strings."""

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
    "MXKVStoreGetRank": lambda store, ret: _write_result(ret, flat.rank(store)),
    "MXKVStoreGetGroupSize": lambda store, ret: _write_result(ret, flat.group_size(store)),
    "MXKVStoreBarrier": flat.barrier,
    "MXKVStoreGetNumDeadNode": _get_num_dead_node,
}
"""The functions whose first argument is a store's handle, which they get as an integer."""
_OTHERS: dict[str, Callable[..., int | None]] = {
    **{name: call for name, call in vars(ndarray).items() if name.startswith("MX")},
    "MXInitPSEnv": lambda *arguments: os.environ.update(zip(*_parameters(*arguments), strict=True)),
    "MXKVStoreCreate": _create,
    "MXKVStoreIsWorkerNode": lambda ret: _write_result(ret, _has_role(Role.WORKER)),
    "MXKVStoreIsServerNode": lambda ret: _write_result(ret, _has_role(Role.SERVER)),
    "MXKVStoreIsSchedulerNode": lambda ret: _write_result(ret, _has_role(Role.SCHEDULER)),
}
"""The functions that take no store's handle."""


def _as_c(name: str) -> Callable[..., int]:
    """Return the implementation of the C function `name`, with C's conventions.

    It converts a store's handle to an integer, and returns 0 instead of None, and -1 instead of raising.
    """

    @reported(-1)
    def call(*arguments: Any) -> int:
        """Call the Python function behind `name` with C's arguments, and return its status code, or 0 for None."""
        if name in _OTHERS:
            return _OTHERS[name](*arguments) or 0
        return _OF_STORES[name](number(arguments[0]), *arguments[1:])

    return call


CALLS: Mapping[str, Callable[..., Any]] = MappingProxyType(
    {name: _as_c(name) for name in (*_OF_STORES, *_OTHERS)} | {"MXGetLastError": _last_error}
)
"""The Python function behind each name in `kvstore.h`."""


def connect(library: Any, functions: Any) -> None:
    """Bind the library's C functions to `CALLS`. The arguments are the `ffi` and `lib` of its cffi module.

    It also wraps `MXKVStoreCreate`, so that each success registers an exit handler that frees all stores.
    """

    def create(type: Any, out: Any) -> int:
        """Run `MXKVStoreCreate`, and on success register the exit handler that frees the stores."""
        code = int(CALLS["MXKVStoreCreate"](type, out))

        # Register it only now: exit handlers run in reverse order, and the store needs libraries that it has just
        # loaded.
        if code == 0:
            functions.free_stores_at_exit()
        return code

    # `error` is the value that cffi returns to C if the Python function raises.
    for name, call in {**CALLS, "MXKVStoreCreate": create}.items():
        library.def_extern(name=name, error=ffi.NULL if name == "MXGetLastError" else -1)(call)
    library.def_extern(name="free_stores")(_free_stores)


def _free_stores() -> None:
    """Free all stores when the process exits, and print any error."""
    # The process is exiting, so the program can no longer call MXGetLastError.
    if flat.free_all() < 0:
        sys.stderr.write(f"kvstore: {flat.last_error()}\n")
