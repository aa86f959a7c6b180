"""Files that fit a store's keys and optimizer, and what the refusal of all others says."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.format import Checkpoint, read_checkpoint, write_checkpoint
from kvstore.checkpoint.layouts import OuterFile, SavedFile, read_for_resume
from kvstore.checkpoint.state import (
    Extent,
    filled_encoder,
    load_state,
    note_rounds,
    optimizer_part,
    save_state,
)
from kvstore.compression.encoder import KeyEncoder
from kvstore.errors import CheckpointError, ConfigError
from kvstore.optimizer.spec import Optimizer, create_optimizer, make_spec, spec_to_json
from kvstore.shared_types import Key

MakeJob = Callable[..., Any]
F4 = np.dtype(np.float32)
KEYS: dict[Key, Extent] = {"w": ((2, 3), F4), "h": ((4,), np.dtype(np.float16))}


def installed(name: str, **params: Any) -> Optimizer[Any]:
    return create_optimizer(make_spec(name, **params))


NAG = installed("nag", momentum=0.9)


def saved() -> Checkpoint:
    return Checkpoint(
        {
            "w": {"value": np.zeros((2, 3), F4), "state/momentum": np.zeros(6, F4)},
            "h": {"value": np.zeros(4, np.float16), "master": np.zeros(4, F4), "state/momentum": np.zeros(4, F4)},
        },
        optimizer_name="nag",
        steps={"w": 1, "h": 1},
    )


@pytest.fixture
def load(tmp_path: Path) -> Callable[..., tuple[Checkpoint, Optimizer[Any] | None]]:
    """load(checkpoint, optimizer, keys=KEYS, values=True, create=False): write the file and load it."""

    def load(checkpoint: Checkpoint, optimizer: Optimizer[Any] | None, keys: Any = KEYS, **options: bool) -> Any:
        write_checkpoint(tmp_path / "file", checkpoint)
        return load_state(SavedFile(tmp_path / "file"), keys, optimizer, **options)

    return load


def test_what_fits_passes(load: Any) -> None:
    checkpoint, optimizer = load(saved(), NAG)
    assert (checkpoint.steps, optimizer) == ({"w": 1, "h": 1}, NAG)
    assert load(Checkpoint(), None, {})[1] is None
    unused = Checkpoint(optimizer_name="adam", steps={"w": 0, "unknown here, but never updated": 0})
    load(unused, installed("adam"), values=False)
    load(saved(), NAG, {"w": KEYS["w"]}, create=True)


def test_sums_are_no_steps_of_an_optimizer(load: Any) -> None:
    """Files counted them: Adam's first step after a load was half as large as it should be, or the file refused."""
    checkpoint = Checkpoint({"w": {"value": np.ones(4, np.float32)}}, steps={"w": 20})
    keys = {"w": ((4,), np.dtype(np.float32))}
    assert load(checkpoint, installed("adam"), keys)[0].steps == {}
    assert load(checkpoint, None, keys)[0].steps == {"w": 20}, "pulled sums are encoded by this number"
    integers = Checkpoint({"n": {"value": np.ones(4, np.int64)}}, steps={"n": 20}, optimizer_name="adam")
    assert load(integers, installed("adam"), {"n": ((4,), np.dtype(np.int64))})[0].steps == {"n": 20}


def test_values_of_any_floating_type_may_approximate_a_master(load: Any) -> None:
    checkpoint = saved()
    checkpoint.arrays["w"]["master"] = np.ones((2, 3), F4)
    assert load(checkpoint, NAG)[0].arrays["w"]["master"].all()
    integers = Checkpoint({"i": {"value": np.zeros(2, np.int32), "master": np.zeros(2, np.int32)}})
    with pytest.raises(CheckpointError, match="key 'i' has a master copy, which is invalid for dtype int32"):
        load(integers, None, {"i": ((2,), np.dtype(np.int32))})


def test_the_optimizers_state_alone(load: Any) -> None:
    checkpoint, _ = load(saved(), NAG, values=False)
    assert {key: set(arrays) for key, arrays in checkpoint.arrays.items()} == {key: {"state/momentum"} for key in "wh"}
    assert checkpoint.steps == {"w": 1, "h": 1}


@pytest.mark.parametrize(
    ("key", "arrays", "text"),
    [
        ("h", None, "key 'h' is not in the file"),
        ("v", {"value": np.zeros(1)}, "key 'v' is not in this store: call init"),
        ("w", {"value": np.zeros((3, 2), F4)}, r"'w' has shape \(3, 2\) of float32 .*\(2, 3\)"),
        ("w", {"value": np.zeros((2, 3))}, "'w' .* of float64 in the file, .* of float32 in this store"),
        ("x", {"master": np.zeros(1, F4)}, "key 'x' is not in the file"),
        ("x", {"residual": np.zeros(1, F4)}, "key 'x' is not in the file"),
    ],
)
def test_values_that_do_not_fit(load: Any, tmp_path: Path, key: str, arrays: Any, text: str) -> None:
    checkpoint = saved()
    checkpoint.arrays[key] = arrays
    if arrays is None:
        del checkpoint.arrays[key]
    with pytest.raises(CheckpointError, match=f"file: .*{text}") as caught:
        load(checkpoint, NAG)
    assert caught.value.path == str(tmp_path / "file")


@pytest.mark.parametrize("here", [installed("sgd", momentum=0.9), installed("adam")], ids=["sgd", "adam"])
def test_state_of_another_optimizer_is_refused_also_where_its_arrays_would_fit(load: Any, here: Optimizer[Any]) -> None:
    with pytest.raises(
        CheckpointError, match=rf"'nag', but this store has '{here.spec.name}': call set_optimizer\('nag'"
    ):
        load(saved(), here)
    with pytest.raises(CheckpointError, match="'nag'"):
        load(Checkpoint(optimizer_name="nag"), here, {})


def test_state_without_an_optimizer_is_refused(load: Any) -> None:
    with pytest.raises(ConfigError, match=r"no optimizer is set: call set_optimizer\('nag'"):
        load(saved(), None)
    checkpoint = saved()
    checkpoint.optimizer_name = None
    with pytest.raises(CheckpointError, match="None"):
        load(checkpoint, NAG)
    with pytest.raises(CheckpointError, match="contains no optimizer state"):
        load(checkpoint, NAG, values=False)


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ({}, r"the optimizer state \[\] does not match key 'w'.* expects \[momentum \(6,\) of float32\]"),
        ({"momentum": np.zeros(5, F4)}, r"\[momentum \(5,\) of float32\]"),
        ({"momentum": np.zeros(6)}, r"\[momentum \(6,\) of float64\]"),
        ({"momentum": np.zeros(6, F4), "variance": np.zeros(6, F4)}, "variance"),
        ({"mean": np.zeros(6, F4)}, "mean"),
    ],
)
def test_state_arrays_that_do_not_fit(load: Any, tmp_path: Path, state: dict[str, Any], text: str) -> None:
    checkpoint = optimizer_part(saved())
    checkpoint.arrays["w"] = {f"state/{name}": array for name, array in state.items()}
    with pytest.raises(CheckpointError, match=text) as caught:
        load(checkpoint, NAG, values=False)
    assert (caught.value.path, caught.value.key) == (str(tmp_path / "file"), "w")


def test_state_of_a_key_that_is_not_here(load: Any) -> None:
    with pytest.raises(CheckpointError, match="'h', which is not initialized: call init for it first"):
        load(saved(), NAG, {"w": KEYS["w"]}, values=False)


def test_the_optimizer_of_a_file_takes_the_place_of_the_stores(load: Any, tmp_path: Path) -> None:
    rule = installed("nag", learning_rate=0.5, momentum=0.9)
    save_state(tmp_path / "file", saved(), rule.spec)
    for here in (None, installed("adam")):
        _, found = load_state(SavedFile(tmp_path / "file"), KEYS, here)
        assert found is not None and found.spec == rule.spec and type(found) is type(rule)
    save_state(tmp_path / "file", saved(), rule.spec, dump_optimizer=False)
    assert load_state(SavedFile(tmp_path / "file"), KEYS, NAG)[1] is NAG
    for wrong in ({"name": "nobodys", "params": {}}, {"name": "adam"}, {"name": "adam", "params": {"x": 1}}):
        with pytest.raises(CheckpointError, match="file contains an optimizer that cannot be used"):
            load(Checkpoint(optimizer=wrong), None, {})
    assert load(Checkpoint(optimizer=json.loads(spec_to_json(rule.spec))), None, {})[1].spec == rule.spec


def test_encoders_are_filled_or_refused_by_path() -> None:
    filled = filled_encoder("file", KeyEncoder("w", 2, F4), {"residual": np.ones(2, F4)})
    assert filled.state()["residual"].tolist() == [1, 1]
    for wrong in (np.ones(3, F4), np.full(2, np.nan, F4)):
        with pytest.raises(CheckpointError, match="file: key 'w'") as caught:
            filled_encoder("file", KeyEncoder("w", 2, F4), {"residual": wrong})
        assert (caught.value.path, caught.value.key) == ("file", "w")


# --- files of a job that lost a worker within a step: what they say, and that loading them warns ----------------------


def test_rounds_that_differ_are_noted_and_named(load: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    checkpoint = Checkpoint({"w": {"value": np.zeros(2, np.float32)}})
    rounds: dict[int | str, set[int]] = {"w": {9}, 3: {8}, "torn": {8, 9}, "never pushed": {0}}
    rounds.update({f"k{number}": {9} for number in range(6)})
    note_rounds(checkpoint, rounds)
    save_state(tmp_path / "saved", checkpoint, None)
    saved, caplog_of_save = read_checkpoint(tmp_path / "saved"), caplog.text
    assert saved.extra["uneven"] == {"8": [3], "8 to 9": ["torn"], "9": ["w", "k0", "k1", "k2", "k3", "k4", "k5"]}
    caplog.clear()
    load(saved, None, {}, create=True)
    for text in (caplog_of_save, caplog.text):
        assert "round 8: 3; round 8 to 9: 'torn'; round 9: 'w', 'k0', 'k1', 'k2', 'k3' and 2 more" in text


@pytest.mark.parametrize("rounds", [{"a": {7}, "b": {7}, "c": {0}}, {}])
def test_equal_rounds_are_no_news(load: Any, rounds: Any, caplog: pytest.LogCaptureFixture) -> None:
    checkpoint = Checkpoint()
    note_rounds(checkpoint, rounds)
    assert checkpoint.extra == {}
    load(checkpoint, None, {})
    assert caplog.text == ""


@pytest.mark.slow
def test_every_store_warns(make_job: MakeJob, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    checkpoint = Checkpoint({"w": {"value": np.ones(2, np.float32)}}, save="x")
    note_rounds(checkpoint, {"w": {1, 2}})
    write_checkpoint(tmp_path / "file", checkpoint)
    for store in (kvstore.create("local"), make_job().stores[0]):
        caplog.clear()
        store.init("w", np.zeros(2, np.float32))
        store.load(tmp_path / "file")
        assert "contains a step that was interrupted when a worker was lost" in caplog.text
        np.testing.assert_array_equal(store.pull("w"), np.ones(2))


def test_a_key_that_no_store_can_have_is_not_created(load):
    with pytest.raises(CheckpointError, match="contains invalid keys"):
        load(Checkpoint({2**63: {"value": np.zeros(1, F4)}}, {2**63: 0}), None, {}, create=True)


def test_the_servers_file_of_another_checkpoint_is_refused(tmp_path):
    write_checkpoint(tmp_path / "one", saved())
    write_checkpoint(tmp_path / "other", Checkpoint())
    with pytest.raises(CheckpointError, match="belongs to another checkpoint"):
        OuterFile.verify(tmp_path / "other", OuterFile.summary_of(tmp_path / "one"))


def test_a_table_that_holds_only_a_sum_is_not_resumed(tmp_path):
    kv, ones = kvstore.create("local"), np.ones((3, 1), F4)
    kv.init({"table": kvstore.RowSparse.from_dense(ones), "dense": ones})
    kv.push({"table": ones, "dense": ones})
    kv.save(tmp_path / "saved")
    assert read_for_resume(SavedFile(tmp_path / "saved")).arrays == {"dense": {}}
