"""Edits of `kv.user_state` reach the checkpoint, next to the library's hidden entries."""

import copy
import json
import operator
import pickle
import weakref

import msgspec
import numpy as np
import pytest

import kvstore
from kvstore.errors import ParameterError
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

START = {"epoch": 1, "phase": "warm-up"}
EDITS = {
    "item": lambda state: operator.setitem(state, "epoch", 3),
    "del": lambda state: operator.delitem(state, "epoch"),
    "|=": lambda state: operator.ior(state, {"best": 0.5}),
    "update": lambda state: state.update(iter([("best", 0.5)]), epoch=3),
    "setdefault": lambda state: state.setdefault("best", 0.5),
    "pop": lambda state: state.pop("epoch"),
    "popitem": lambda state: state.popitem(),
    "clear": lambda state: state.clear(),
}


def started(kv):
    kv.init("w", np.zeros(2, np.float32))
    kv.user_state = START
    kv.checkpoints.library_state.last_round = "2 12"
    return kv


def reloaded(kv, folder):
    kv.save(folder / "saved")
    kv.checkpoints.user_state.clear()
    kv.load(folder / "saved")
    return kv.user_state


@pytest.fixture
def kv():
    return started(kvstore.create("local"))


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_an_edit_acts_as_on_a_dict_and_is_saved(kv, tmp_path, edit):
    expected, state = dict(START), kv.user_state
    assert edit(state) == edit(expected)
    assert state == reloaded(kv, tmp_path) == expected
    assert kv.checkpoints.user_state == expected | {"gradkv/local steps": "2 12"}


@pytest.mark.slow
def test_a_job_saves_an_edit(make_job, tmp_path):
    def work(store):
        started(store).user_state["epoch"] += 2
        assert type(store.user_state) is dict
        return reloaded(store, tmp_path)

    assert make_job(2).parallel(work) == [START | {"epoch": 3}] * 2


each_bad_value = pytest.mark.parametrize("value", [[], {}, None, float("nan"), 2**63, np.zeros(2)], ids=repr)
REFUSAL = r"user_state\['best'\] is .*numbers and strings"


@each_bad_value
def test_an_assignment_with_a_bad_value_is_refused_at_once_and_changes_nothing(kv, tmp_path, value):
    with pytest.raises(ParameterError, match=REFUSAL):
        kv.user_state = {"epoch": 2, "best": value}
    assert reloaded(kv, tmp_path) == START


@each_bad_value
def test_a_bad_edit_is_refused_once_by_the_next_read_and_undoes_no_other(kv, tmp_path, value):
    state = kv.user_state
    state["best"] = value
    state["epoch"] = 2
    with pytest.raises(ParameterError, match=REFUSAL):
        dict(kv.user_state)
    assert kv.user_state == reloaded(kv, tmp_path) == START | {"epoch": 2}


def test_a_bad_edit_that_is_assigned_is_refused_once(kv):
    with pytest.raises(ParameterError, match=REFUSAL):
        kv.user_state |= {"best": []}
    assert kv.user_state == START


def test_a_checkpoint_leaves_a_bad_edit_out_with_a_warning(kv, tmp_path, caplog):
    kv.user_state.update(epoch=2, best=[])
    assert reloaded(kv, tmp_path) == START | {"epoch": 2}
    assert caplog.text.count("user_state['best'] is []") == 1


def test_the_size_limit_covers_all_edits(kv):
    kv.user_state["first"] = "x" * 3000
    kv.user_state["second"] = "x" * 3000
    with pytest.raises(ParameterError, match="at most 4096 bytes"):
        dict(kv.user_state)
    assert kv.user_state.keys() == {*START, "first"}


def test_an_earlier_result_keeps_its_values_and_its_edits_undo_no_others(kv):
    earlier = kv.user_state
    kv.user_state = {"epoch": 2, "best": 0.5}
    kv.user_state["best"] = 0.25
    assert earlier == START
    earlier["epoch"] = 3
    assert kv.user_state == {"epoch": 3, "best": 0.25}


def test_a_dictionary_that_the_script_holds_reaches_the_store_after_many_reads_and_a_load(kv, tmp_path):
    held = kv.user_state
    for step in range(100):
        kv.user_state["step"] = step
    reloaded(kv, tmp_path)
    held["epoch"] = 2
    assert reloaded(kv, tmp_path) == START | {"epoch": 2, "step": 99}


def test_the_later_of_two_edits_wins(kv):
    held = kv.user_state
    kv.user_state["epoch"] = 2
    held["epoch"] = 3
    assert kv.user_state["epoch"] == 3
    held["epoch"] = 4
    kv.user_state = START
    assert kv.user_state == START


def test_a_dictionary_that_the_script_has_dropped_is_freed(kv):
    array = np.zeros(2)
    reference = weakref.ref(array)
    kv.user_state["scratch"] = array
    del array
    kv.user_state = START
    assert reference() is None


def test_it_is_a_plain_dict_for_every_serializer(kv):
    state = kv.user_state
    assert type(state) is type(copy.copy(state)) is dict
    assert pickle.dumps(state) == pickle.dumps(START)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(state)) == START


@pytest.mark.slow  # the frameworks bring PyYAML
@pytest.mark.parametrize("dump", ["safe_dump", "dump"])
def test_it_is_plain_yaml(kv, dump):
    yaml = pytest.importorskip("yaml")
    assert getattr(yaml, dump)(kv.user_state) == "epoch: 1\nphase: warm-up\n"


@pytest.mark.parametrize(
    "duplicate", [dict, copy.copy, copy.deepcopy, lambda one: type(one)(one), lambda one: json.loads(json.dumps(one))]
)
def test_a_copy_is_independent_of_the_store(kv, duplicate):
    state = duplicate(kv.user_state)
    state["losses"] = [0.5]
    assert (state, kv.user_state) == (START | {"losses": [0.5]}, START)


@pytest.mark.slow
def test_a_script_can_keep_it_in_its_own_checkpoint(kv, tmp_path):
    torch = pytest.importorskip("torch")
    torch.save(kv.user_state, tmp_path / "own.pt")
    assert torch.load(tmp_path / "own.pt", weights_only=True) == START
