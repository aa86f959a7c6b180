"""The store's calls with C's pointers, called as the library calls them; `test_build` calls them from C."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import pytest

import kvstore
from kvstore.bindings import flat
from kvstore.bindings.c_api.calls import CALLS, _free_stores
from kvstore.bindings.c_api.ndarray import array_of, ffi, handle_of

alive: list[Any] = []
"""What C memory of the tests points to."""


def texts(*strings: str) -> Any:
    """A `char **`."""
    buffers = [ffi.new("char[]", text.encode()) for text in strings]
    pointers = ffi.new("char *[]", buffers)
    alive.append(buffers)
    return pointers


def arrays(*values: float) -> Any:
    """Handles of arrays of one element each."""
    return ffi.new("void *[]", [handle_of(np.full(1, value, np.float32)) for value in values])


@pytest.fixture
def store() -> Iterator[Any]:
    """A local store's handle."""
    out = ffi.new("void **")
    assert CALLS["MXKVStoreCreate"](ffi.new("char[]", b"local"), out) == 0
    yield out[0]
    assert CALLS["MXKVStoreFree"](out[0]) == 0


def test_text_and_int_keys_are_told_apart(store: Any) -> None:
    assert CALLS["MXKVStoreInit"](store, 2, ffi.new("int[]", [3, -1]), arrays(1, 2)) == 0
    assert CALLS["MXKVStoreInitEx"](store, 2, texts("3", "ü"), arrays(3, 4)) == 0
    outs = arrays(0, 0, 0)
    assert CALLS["MXKVStorePullEx"](store, 3, texts("ü", "3", "3"), outs, 0) == 0
    assert [array_of(out)[0] for out in outs] == [4, 3, 3]
    assert CALLS["MXKVStorePull"](store, 2, ffi.new("int[]", [-1, 3]), outs, 0) == 0
    assert [array_of(out)[0] for out in outs] == [2, 1, 3]


def test_broadcast_overwrites_and_pushpull_sums(store: Any) -> None:
    outs = arrays(0, 0)
    for value in (5, 6):
        assert CALLS["MXKVStoreBroadcastEx"](store, 1, texts("w"), 2, texts("w", "w"), arrays(value), outs, 0) == 0
        assert [array_of(out)[0] for out in outs] == [value, value]
    arguments = store, 3, texts("w", "w", "w"), 1, texts("w"), arrays(1, 2, 4), outs, 0
    assert CALLS["MXKVStorePushPullEx"](*arguments) == 0
    assert [array_of(out)[0] for out in outs] == [7, 6]


def test_an_updater_for_text_keys(store: Any) -> None:
    seen = []

    def update(key: Any, gradient: Any, value: Any, user_data: Any) -> None:
        seen.append((ffi.string(key), user_data))
        array_of(value)[:] -= array_of(gradient) / 2

    function = ffi.callback("void(char *, void *, void *, void *)", update)
    mine = ffi.cast("void *", 99)
    assert CALLS["MXKVStoreInitEx"](store, 1, texts("w"), arrays(10)) == 0
    assert CALLS["MXKVStoreInit"](store, 1, ffi.new("int[]", [1]), arrays(10)) == 0
    assert CALLS["MXKVStoreSetUpdaterEx"](store, ffi.NULL, function, mine) == 0
    out = arrays(0)
    assert CALLS["MXKVStorePushPullEx"](store, 1, texts("w"), 1, texts("w"), arrays(4), out, 0) == 0
    assert array_of(out[0])[0] == 8
    assert seen == [(b"w", mine)]
    assert CALLS["MXKVStorePush"](store, 1, ffi.new("int[]", [1]), arrays(4), 0) == -1
    assert "key 1 needs updater, which is NULL" in flat.last_error()


def test_numbers_and_names_come_by_pointer(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    number, name = ffi.new("int *", 7), ffi.new("char **")
    for call, wanted in (("GetRank", 0), ("GetGroupSize", 1)):
        assert CALLS[f"MXKVStore{call}"](store, number) == 0
        assert number[0] == wanted
    assert CALLS["MXKVStoreGetNumDeadNode"](store, 7, number, 60) == 0
    assert number[0] == 0
    assert CALLS["MXKVStoreGetType"](store, name) == 0
    assert ffi.string(name[0]) == b"local"
    monkeypatch.setenv("DMLC_ROLE", "")
    assert CALLS["MXInitPSEnv"](1, texts("DMLC_ROLE"), texts("server")) == 0
    assert os.environ["DMLC_ROLE"] == "server"
    roles = []
    for role in ("Worker", "Server", "Scheduler"):
        assert CALLS[f"MXKVStoreIs{role}Node"](number) == 0
        roles.append(number[0])
    assert roles == [0, 1, 0]


def test_a_failure_leaves_results_alone_and_has_a_text(store: Any) -> None:
    number = ffi.new("int *", 7)
    assert CALLS["MXKVStoreGetNumDeadNode"](store, 0, number, 60) == -1
    assert number[0] == 7
    assert b"'node_id' is 0" in ffi.string(CALLS["MXGetLastError"]())
    name = ffi.new("char **")
    assert CALLS["MXKVStoreGetType"](ffi.cast("void *", 10**9), name) == -1
    assert name[0] == ffi.NULL


def test_a_store_that_fails_to_close_at_exit_is_reported(monkeypatch, capsys):
    monkeypatch.setattr(flat, "_stores", {})
    flat.create("local")
    with mock.patch.object(type(kvstore.create("local")), "close", side_effect=OSError("the disk is full")):
        _free_stores()
    assert re.fullmatch("kvstore: .*the disk is full\n", capsys.readouterr().err)
