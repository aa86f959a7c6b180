"""Row-sparse keys in `save`, `load`, periodic checkpoints and resumed jobs."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import kvstore
from kvstore import CheckpointError, SeededTable
from kvstore.checkpoint.format import read_checkpoint
from kvstore.checkpoint.layouts import SavedFile, resume_text_of
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.optimizer.spec import create_optimizer, make_spec
from kvstore.optimizer.table import Table
from kvstore.values.arrays import Template
from kvstore.values.rows import Rows
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.values.rows.tables import column, ones, rows

VERSION_3 = Path(__file__).parents[2] / "old_files/golden/rows"
"""`saved.ckpt` and `periodic/`, as the fixture `written` wrote them when the format was introduced."""
SGD = {"learning_rate": 0.5, "wd": 0.5, "momentum": 0.5}
ROUNDS = [{0: 1}, {1: 1}, {0: 1}]
HALF = SeededTable((101, 3), like=np.empty(0, np.float16))


def start(kv, rate=0.5):
    """'e' has the store's optimizer. 'own' has its own, which is not lazy. 'half' has float32 masters."""
    kv.init({"e": ones(), "own": ones(), "half": HALF, "dense": np.ones((3, 1), np.float32)})
    kv.set_optimizer("sgd", **SGD)
    kv.set_optimizer("sgd", keys=["own"], **SGD | {"learning_rate": rate, "lazy_update": False})
    kv.set_optimizer("adam", keys=["half"], learning_rate=1e-4)


def train(kv, rounds):
    for pushed in rounds:
        half = rows(dict.fromkeys(range(min(pushed), 101, 3), 1), (101, 3), np.float16)
        kv.pushpull({"e": rows(pushed), "own": rows(pushed), "half": half, "dense": rows(pushed)})


def check_last_round(kv, tmp_path):
    assert kv.round == 2 and column(kv.row_sparse_pull("e", row_ids=range(3)).values) == [0.25, 0.25, 1]
    train(kv, ROUNDS[2:])
    assert column(kv.pull("e")) == [-0.6875, 0.25, 1]
    assert column(kv.pull("own")) == column(kv.pull("dense")) == [-0.859375, -0.453125, 0.171875]
    reference = kvstore.create("local")
    start(reference)
    train(reference, ROUNDS)
    saved = []
    for store in (kv, reference):
        store.save(tmp_path / "end")
        saved.append(
            {name: np.asarray(array) for name, array in read_checkpoint(tmp_path / "end").arrays["half"].items()}
        )
    assert saved[0].keys() == {"value", "master", "state/mean", "state/var"}
    np.testing.assert_equal(*saved)


@pytest.fixture
def written(make_job, tmp_path):
    """Both kinds of checkpoint after round 2, by two servers. Round 3 has run since."""
    folder = tmp_path / "periodic"
    folder.mkdir()
    kv = make_job(1, 2, chunk_elements=64, checkpoint_dir=str(folder), checkpoint_every=2).stores[0]
    start(kv)
    train(kv, ROUNDS[:2])
    kv.save(tmp_path / "saved.ckpt")
    train(kv, ROUNDS[2:])
    wait_for_snapshot(kv)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("name", ["saved.ckpt", "periodic"])
def test_a_job_with_other_servers_loads_or_resumes_a_checkpoint(make_job, written, tmp_path, name):
    path = written / name
    kv = make_job(1, 3, chunk_elements=128).stores[0]
    kv.init({"e": rows({}), "own": rows({}), "half": HALF, "dense": np.ones((3, 1), np.float32)})
    kv.load(path)
    check_last_round(kv, tmp_path)

    resume = resume_text(latest_whole(path)) if path.is_dir() else resume_text_of(SavedFile(path))
    kv = make_job(1, 1 if path.is_dir() else 3, resume=resume).stores[0]
    start(kv)
    check_last_round(kv, tmp_path)

    kv = make_job(resume=resume).stores[0]
    start(kv, rate=9)  # a rate that the script has changed wins
    train(kv, ROUNDS[2:])
    assert column(kv.pull("own")) == [-8.5625, -0.1875, -1.6875]


@pytest.mark.parametrize("name", ["saved.ckpt", "periodic"])
def test_a_local_store_creates_the_keys_of_a_version_3_file(tmp_path, name):
    kv = kvstore.create("local")
    kv.load(VERSION_3 / name)
    assert kv.round == 2 and column(kv.row_sparse_pull("e", row_ids=range(3)).values) == [0.25, 0.25, 1]
    train(kv, ROUNDS[2:])
    assert column(kv.pull("e")) == [-0.6875, 0.25, 1]
    assert column(kv.pull("own")) == [-0.859375, -0.453125, 0.171875]


@pytest.mark.slow
def test_a_resumed_table_keeps_its_own_optimizer_even_if_the_script_omits_it(make_job, tmp_path):
    local = kvstore.create("local")
    local.init("e", ones())
    local.set_optimizer("sgd", keys=["e"], **SGD)
    for pushed in ROUNDS[:2]:
        local.push("e", rows(pushed))
    local.save(tmp_path / "saved")
    kv = make_job(1, 2, resume=resume_text_of(SavedFile(tmp_path / "saved"))).stores[0]
    kv.init("e", ones())
    with pytest.raises(CheckpointError, match="'sgd'"):
        kv.set_optimizer("adam", keys=["e"])
    assert column(kv.pushpull("e", rows(ROUNDS[2]))) == {0: -0.6875}


@pytest.mark.slow
def test_an_existing_key_keeps_its_storage_type_and_optimizer_states_load_alone(kv, tmp_path):
    other = kvstore.create("local")
    other.init({"a": ones(), "b": ones().values})
    other.set_optimizer("sgd", **SGD)
    other.push({"a": rows({0: 1}), "b": rows({0: 1})})
    other.save(tmp_path / "saved")
    kv.init({"a": ones().values, "b": ones()})
    kv.load(tmp_path / "saved")
    kv.push({"a": rows({1: 1}), "b": rows({1: 1})})
    assert (column(kv.pull("a")), column(kv.pull("b"))) == ([-0.1875, 0.25, 0.75], [0.25, -0.0625, 0.75])

    kv.set_optimizer("adagrad", keys=["b"], learning_rate=0.5)
    kv.push("b", rows({2: 3}))
    kv.save_optimizer_states(tmp_path / "states")
    kv.set_optimizer("adagrad", keys=["b"], learning_rate=0.25)
    kv.load_optimizer_states(tmp_path / "states")
    assert column(kv.pushpull("b", rows({2: 4}))) == {2: pytest.approx(0.75 - 0.5 - 0.25 * 4 / 5)}
    kv.save(tmp_path / "own")
    with pytest.raises(CheckpointError, match="'b' has its own optimizer"):
        other.load(tmp_path / "own")
    kv.set_optimizer("adam", keys=["b"])
    with pytest.raises(CheckpointError, match="'adagrad'"):
        kv.load_optimizer_states(tmp_path / "states")


@pytest.mark.parametrize("lazy", [True, False])
def test_a_frozen_table_does_not_see_later_rounds(lazy):
    table = Table("t", Template((5, 2), np.dtype(np.float32)))
    rule = create_optimizer(make_spec("adam", lazy_update=lazy))
    views = []
    for step, ids in enumerate(([0, 1], [1, 2], [0, 1, 4]), 1):
        table.update(rule, Rows(np.array(ids), np.ones((len(ids), 2), np.float32)), step)
        views.append((table.frozen(), {name: array.flatten() for name, array in table.arrays().items()}))
    table.replace(Rows(np.array([3]), np.ones((1, 2), np.float32)))
    for frozen, expected in views:
        np.testing.assert_equal({name: np.asarray(array) for name, array in frozen.items()}, expected)


@pytest.mark.slow
def test_no_step_holds_a_second_copy_of_a_table(make_job, tmp_path, monkeypatch):
    """The servers run in this process, so the peak covers them too. Their tables exist before it is measured."""
    monkeypatch.setattr("kvstore.values.streamed.PIECE", 1 << 16)
    table = SeededTable((50_000, 64))
    kv = make_job(1, 2, chunk_elements=1 << 14).stores[0]
    kv.init("t", table)
    kv.set_optimizer("sgd", learning_rate=1)
    before = kv.row_sparse_pull("t", row_ids=[49_999]).values
    tracemalloc.start()
    try:
        kv.save(tmp_path / "saved")
        kv.pushpull("t", rows({49_999: 1}, table.shape))
        kv.load(tmp_path / "saved")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 12.8e6 / 3
    assert np.array_equal(kv.row_sparse_pull("t", row_ids=[49_999]).values, before)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "keys", "expected"),
    [(ones().to_dense(), None, [-0.6875, -0.1875, 0.75]), (ones(), ["e"], [-0.6875, 0.25, 1])],
    ids=["as a dense key", "with its own optimizer"],
)
def test_a_table_of_the_stores_optimizer_resumes_with_its_momentum(make_job, tmp_path, value, keys, expected):
    local = kvstore.create("local")
    start(local)
    train(local, ROUNDS[:2])
    local.save(tmp_path / "saved")
    (kv,) = make_job(resume=resume_text_of(SavedFile(tmp_path / "saved"))).stores
    kv.init("e", value)
    kv.set_optimizer("sgd", keys=keys, **SGD)
    kv.push("e", rows(ROUNDS[2]))
    assert column(kv.pull("e")) == expected
