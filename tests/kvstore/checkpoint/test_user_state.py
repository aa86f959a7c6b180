"""Edits of `kv.user_state` reach the checkpoint, next to the library's hidden entries."""

import copy
import json
import operator
import subprocess
import sys

import numpy as np
import pytest
import yaml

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
        return reloaded(store, tmp_path)

    assert make_job(2).parallel(work) == [START | {"epoch": 3}] * 2


@pytest.mark.parametrize("value", [[], {}, None, float("nan"), 2**63, np.zeros(2)], ids=repr)
def test_a_value_that_cannot_be_stored_is_refused_by_name_and_changes_nothing(kv, tmp_path, value):
    state = kv.user_state
    with pytest.raises(ParameterError, match=r"user_state\['best'\] is .*numbers and strings"):
        state.update(epoch=2, best=value)
    assert state == reloaded(kv, tmp_path) == START


def test_the_size_limit_covers_all_edits(kv):
    kv.user_state["first"] = "x" * 3000
    with pytest.raises(ParameterError, match="at most 4096 bytes"):
        kv.user_state["second"] = "x" * 3000


def test_an_earlier_result_keeps_its_values_and_its_edits_undo_no_others(kv):
    earlier = kv.user_state
    kv.user_state = {"epoch": 2, "best": 0.5}
    assert earlier == START
    earlier["epoch"] = 1
    assert kv.user_state == {"epoch": 1, "best": 0.5}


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


@pytest.mark.parametrize("dump", [yaml.safe_dump, yaml.dump])
@pytest.mark.parametrize("duplicate", [lambda state: state, copy.copy, copy.deepcopy])
def test_it_is_plain_yaml(kv, dump, duplicate):
    assert dump({"state": duplicate(kv.user_state)}) == "state:\n  epoch: 1\n  phase: warm-up\n"


def test_a_script_may_import_yaml_after_it_has_read_the_state():
    program = "import kvstore; state = kvstore.create('local').user_state; import yaml; print(yaml.safe_dump(state))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "{}"
