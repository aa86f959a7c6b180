"""The interface that every store implements."""

import inspect
import pydoc
from typing import Any

import pytest

from kvstore.distributed.store import DistStore
from kvstore.errors import NotSupportedError, ParameterError
from kvstore.gossip.store import GossipStore
from kvstore.local.store import LocalStore
from kvstore.store import BaseStore, KVStore

PUBLIC = [name for name in dir(KVStore) if not name.startswith("_")]


@pytest.mark.parametrize("name", PUBLIC)
def test_every_call_says_what_it_does_and_is_annotated(name: str) -> None:
    call = inspect.getattr_static(KVStore, name)
    function = call.fget if isinstance(call, property) else call
    assert function is not None
    assert inspect.getdoc(call)
    signature = inspect.signature(function)
    assert signature.return_annotation is not inspect.Signature.empty
    annotations = [parameter.annotation for parameter in signature.parameters.values() if parameter.name != "self"]
    assert inspect.Parameter.empty not in annotations


@pytest.mark.parametrize("name", PUBLIC)
def test_stores_take_what_the_interface_says(name: str) -> None:
    said, done = inspect.getattr_static(KVStore, name), getattr(LocalStore, name)
    if isinstance(said, property):
        assert isinstance(done, property)
    else:
        assert inspect.signature(done).parameters == inspect.signature(said).parameters


def test_an_incomplete_store_cannot_be_made() -> None:
    class Half(KVStore):
        """Lacks everything."""

    with pytest.raises(TypeError, match="abstract"):
        Half()  # type: ignore[abstract]


def test_the_end_of_a_with_block_closes_the_store_also_on_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    closed: list[Any] = []
    monkeypatch.setattr(LocalStore, "_leave", lambda self, failed: closed.append((self, failed)))
    with pytest.raises(ZeroDivisionError), LocalStore() as kv:
        _ = 1 // 0
    assert closed == [(kv, True)]


@pytest.mark.parametrize("store", [LocalStore, DistStore, GossipStore])
def test_help_shows_what_a_call_does_on_every_store(store: type[BaseStore]) -> None:
    for name in (name for name in dir(store) if not name.startswith("_")):
        text = inspect.getdoc(getattr(store, name))
        assert text and "See `KVStore" not in text, name
    assert "Add this worker's values" in pydoc.render_doc(LocalStore().push)
    assert "See `KVStore" not in pydoc.render_doc(store)


def test_a_store_without_a_job_answers_a_binding_with_nothing():
    kv = LocalStore()
    assert kv.checkpoints.lacks_own_checkpoint is kv.checkpoints.periodic_due is False
    assert kv.checkpoints.latest_worker_state([0]) is None
    assert kv.take_pulled_differences("w") is None
    assert kv.participation.catch_up({}) is None
    assert kv.group.transfer(None, {}, [0], "state") == {}


def test_a_subclass_need_not_support_rows():
    class Dense(LocalStore):
        row_sparse_pull = KVStore.row_sparse_pull

    with pytest.raises(NotSupportedError, match="row_sparse_pull is not supported"):
        Dense().row_sparse_pull("w", row_ids=[0])


def test_on_change_takes_a_function():
    with pytest.raises(ParameterError, match="a function that takes the ranks"):
        LocalStore().on_change(None)
