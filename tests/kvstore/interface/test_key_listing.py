"""`kv.keys()`, `key in kv` and `repr(kv)`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

import numpy as np
import pytest

import kvstore
from kvstore.bindings import mxnet_like as mx
from kvstore.errors import ClosedError
from kvstore.local.store import LocalStore
from kvstore.store import KVStore


@pytest.fixture(params=["local", pytest.param("dist_sync", marks=pytest.mark.slow)])
def kv(request):
    return kvstore.create("local") if request.param == "local" else request.getfixturevalue("make_job")(1).stores[0]


def test_keys_are_listed_in_order_and_can_be_pulled(kv):
    assert kv and kv.keys() == []
    kv.init({"b": 1.0, 1: 2.0, "a": {"w": 3.0}})
    listed = kv.keys()
    assert listed == ["b", 1, "a/w"]
    assert kv.pull(listed) == [1.0, 2.0, 3.0]

    listed.clear()
    assert all(key in kv for key in ("b", 1, np.int64(1), "a/w"))
    assert not any(key in kv for key in ("a", "1", True, 1.0, None, ["b"], np.ones(2)))


def test_a_store_is_no_mapping(kv):
    kv.init("w", 0.0)
    assert not isinstance(kv, Mapping | Iterable)
    with pytest.raises(TypeError):
        dict(kv)


def test_repr_describes_an_open_and_a_closed_store(kv):
    start = "<local store: " if kv.type == "local" else "<dist_sync store: rank 0 of 1, "
    kv.init("w", 0.0)
    assert repr(kv) == f"{start}1 key>"
    kv.close()
    assert repr(kv) == f"{start}closed>"
    with pytest.raises(ClosedError):
        kv.keys()
    with pytest.raises(ClosedError):
        _ = "w" in kv


@pytest.mark.slow
def test_repr_in_a_forked_child_names_the_owner(make_job, monkeypatch):
    (kv,), parent = make_job(1).stores, os.getpid()
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: parent + 1)
        assert repr(kv) == f"<dist_sync store: rank 0 of 1, 0 keys, owned by process {parent}>"


def test_repr_works_before_the_constructor_has_finished():
    assert "LocalStore object" in repr(LocalStore.__new__(LocalStore))


def test_a_users_own_store_needs_no_new_method():
    methods = dict.fromkeys(KVStore.__abstractmethods__ - {"keys"}, lambda *_: None)
    own = type("Own", (KVStore,), methods | {"stats": lambda self: {"keys": {"w": {}}}})()
    assert own.keys() == ["w"] and "w" in own and "Own object" in repr(own)
    own.close()


def test_a_subclass_may_have_its_own_attribute_named_keys():
    class Own(LocalStore):
        def __init__(self):
            super().__init__()
            self.keys = ["mine"]

    kv = Own()
    kv.init("w", 0.0)
    assert "w" in kv and repr(kv) == "<local store: 1 key>"


def test_the_store_of_mxnet_scripts_has_them_too():
    kv = mx.kv.create("local")
    assert kv
    kv.init(3, mx.nd.zeros(1))
    assert kv.keys() == [3] and 3 in kv and "3" not in kv
    assert repr(kv) == "mx.kv.KVStore(<local store: 1 key>)"
