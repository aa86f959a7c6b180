"""A store resumes only the job that wrote its checkpoint, unless `--resume` names that."""

import base64
import json
from functools import partial

import numpy as np
import pytest

from kvstore import RowSparse
from kvstore.checkpoint.periodic import CapturedChunk, PeriodicCheckpoint, write_part
from kvstore.errors import CheckpointError, MismatchError, PeerLostError
from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow


@pytest.fixture
def launch(make_job, tmp_path):
    def start(workers=2, is_named=False):
        resume = find_starting_point(str(tmp_path), str(tmp_path) * is_named).resume
        return make_job(workers, checkpoint_dir=str(tmp_path), checkpoint_every=1, resume=resume)

    return start


def train(store, initial, until, rate=1.0, call="broadcast", key="w"):
    """Each round subtracts `rate` for each worker. The checkpoint of the last round is not written."""
    store.set_optimizer("sgd", learning_rate=rate)
    getattr(store, call)(key, np.full(4, initial, np.float32))
    while store.round < until:
        store.pushpull(key, np.ones(4, np.float32))
        wait_for_snapshot(store)
    return float(store.pull(key)[0])


def test_other_initial_weights_are_refused_on_all_ranks_after_any_number_of_resumes(launch, tmp_path):
    for until in (4, 8):
        assert launch().parallel(lambda store, until=until: train(store, 0, until)) == [-2 * until] * 2
    job = launch()
    before = {path: path.read_bytes() for path in tmp_path.glob("round-*")}
    for error in job.errors(lambda store: train(store, 5, 12)):
        assert isinstance(error, MismatchError)
        assert "1 of 1 compared tensors differ, such as 'w'" in str(error) and "--resume" in str(error)
    job.close()
    assert before == {path: path.read_bytes() for path in tmp_path.glob("round-*")}


def test_the_other_ranks_fail_when_rank_0_refuses_in_init(launch):
    launch().parallel(lambda store: train(store, 0, 4, call="init"))

    def script(store):
        with store:
            train(store, 5, 8, call="init")

    assert list(map(type, launch().errors(script))) == [MismatchError, PeerLostError]


def test_only_the_weights_of_rank_0_count_and_every_rank_records_them(launch):
    job = launch()
    job.parallel(lambda store: train(store, store.rank, 4))
    first, second = (store.checkpoints.library_state.initial_weights for store in job.stores)
    assert first and first == second
    assert launch().parallel(lambda store: train(store, 7 * store.rank, 8)) == [-16] * 2


def test_resume_accepts_other_weights_which_then_are_the_jobs(launch):
    launch().parallel(lambda store: train(store, 0, 4))
    assert launch(is_named=True).parallel(lambda store: train(store, 5, 8)) == [-16] * 2
    assert launch().parallel(lambda store: train(store, 5, 12)) == [-24] * 2


def test_a_file_that_the_script_loads_does_not_replace_the_record(launch, make_job, tmp_path_factory):
    other = tmp_path_factory.mktemp("other")
    make_job(checkpoint_dir=str(other)).parallel(lambda store: (train(store, 9, 1), store.save(other / "file")))

    def loads(store):
        train(store, 0, 0)
        store.load(other / "file")
        while store.round < 4:
            store.pushpull("w", np.ones(4, np.float32))
            wait_for_snapshot(store)

    launch(1).parallel(loads)
    assert launch(1).errors(lambda store: train(store, 0, 0)) == [None]


def test_other_keys_are_refused(launch):
    launch(1).parallel(lambda store: train(store, 0, 4))
    [error] = launch(1).errors(lambda store: train(store, 0, 8, key="v"))
    assert isinstance(error, MismatchError) and "not initialized: 'w'. It lacks the script's 'v'" in str(error)


def test_a_push_without_the_optimizer_is_refused_and_may_be_repeated(launch):
    launch(1).parallel(lambda store: train(store, 0, 4))
    [store] = launch(1).stores
    store.init("w", np.zeros(4, np.float32))
    store.init("loss", 0.0, trainable=False)
    with pytest.raises(CheckpointError, match="no optimizer is set, so this push would overwrite it"):
        store.pushpull("w", np.ones(4, np.float32))
    assert store.pushpull("loss", 2.0) == 2
    store.set_optimizer("sgd", learning_rate=1.0)
    assert store.pushpull("w", np.ones(4, np.float32))[0] == -4


@pytest.mark.parametrize(("rate", "applied"), [(1.0, 0.5), (0.25, 0.25)])
def test_the_saved_rate_applies_unless_the_script_has_changed_its_own(launch, caplog, rate, applied):
    def lowers_its_rate(store):
        train(store, 0, 1)
        store.set_learning_rate(0.5)
        for _ in range(3):
            store.pushpull("w", np.ones(4, np.float32))
            wait_for_snapshot(store)

    launch(1).parallel(lowers_its_rate)
    assert launch(1).parallel(lambda store: train(store, 0, 4, rate)) == [-2 - applied]
    assert not caplog.records


@pytest.mark.parametrize("initial", [0, 5])
def test_format_1_opens(launch, tmp_path, initial):
    zeros = [4, base64.b64encode(bytes(16)).decode(), 0.0, 0.0, 0.0, 1]
    record = json.dumps({"format": 1, "tensors": {"121099053": zeros}, "settings": [1]})
    chunk = CapturedChunk("w", (4,), 0, 3, {"value": np.full(4, -3, np.float32)})
    optimizer = {"name": "sgd", "params": {"learning_rate": 1.0}}
    write_part(
        PeriodicCheckpoint(tmp_path, 3, "00000000", 1), 0, [chunk], optimizer, {"gradkv/initial weights": record}
    )
    [error] = launch(1).errors(lambda store: train(store, initial, 4))
    assert isinstance(error, MismatchError) if initial else error is None


@pytest.mark.parametrize("is_initialized", [True, False])
def test_a_key_that_a_resumed_job_has_not_reached_stays_in_its_checkpoints(launch, caplog, is_initialized):
    def script(store, steps_by_key):
        store.set_optimizer("sgd", learning_rate=1.0, momentum=0.5)
        for key in steps_by_key:
            store.init(key, np.zeros((2, 2), np.float32))
        for step in range(max(steps_by_key.values())):
            for key in [key for key, steps in steps_by_key.items() if step < steps]:
                store.pushpull(key, np.ones((2, 2), np.float32))
                wait_for_snapshot(store)
        return store.pull("v").tolist() if "v" in steps_by_key else None

    launch(1).parallel(lambda store: script(store, {"w": 4, "v": 2}))
    launch(1).parallel(lambda store: script(store, {"w": 4} | ({"v": 0} if is_initialized else {})))
    assert launch(1).parallel(lambda store: script(store, {"v": 1, "w": 1})) == [[[-1 - 1.5 - 1.75] * 2] * 2]
    assert not caplog.records


def test_a_table_that_a_resumed_job_has_not_initialized_stays_in_its_checkpoints(launch):
    def script(store, steps, has_table):
        store.set_optimizer("sgd", learning_rate=1.0)
        store.init("w", np.zeros(4, np.float32))
        if has_table:
            store.init("table", RowSparse([2], np.ones((1, 2), np.float32), (3, 2)))
        for _ in range(steps):
            store.pushpull("w", np.ones(4, np.float32))
            wait_for_snapshot(store)
            if has_table and store.round == 1:
                store.pushpull("table", RowSparse([0], np.ones((1, 2), np.float32), (3, 2)))
        return store.row_sparse_pull("table", row_ids=[0, 1, 2]).values[:, 0].tolist() if has_table else None

    for steps, has_table in [(4, True), (5, False), (0, True)]:
        [rows] = launch(1).parallel(partial(script, steps=steps, has_table=has_table))
    assert rows == [-1, 0, 1]
