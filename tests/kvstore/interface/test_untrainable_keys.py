"""A key with `trainable=False` holds the sum of its last round, whatever optimizer and codec the store has."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from msgspec import structs

import kvstore
from kvstore.bindings import mxnet_like as mx
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, MismatchError, NotSupportedError, ParameterError
from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import wait_for_snapshot

SIZE = 20_000
METRIC = np.linspace(0, 1, SIZE, dtype=np.float32)
"""Large enough for every codec, and no codec reproduces it."""
HALVING = {"name": "factor", "step": 1, "factor": 0.5}


@pytest.fixture(params=["device", pytest.param("dist_sync", marks=pytest.mark.slow)])
def make_store(request):
    if request.param == "device":
        return lambda: kvstore.create("device")
    return lambda: request.getfixturevalue("make_job")(1, 2).stores[0]


def begin(kv):
    kv.set_optimizer("adam", learning_rate=0.1)
    kv.init("w", np.zeros(3, np.float32))
    kv.init("loss", 0.0, trainable=False)


def step(kv, loss=3.0):
    pulled = kv.pushpull({"w": np.full(3, loss, np.float32), "loss": loss})
    return pulled["w"].tolist(), float(pulled["loss"])


@pytest.mark.slow
@pytest.mark.parametrize("average", [False, True])
def test_ranks_sum_a_loss_and_gather_a_metric_beside_an_optimizer(make_job, average):
    def train(kv):
        kv.set_optimizer("sgd", learning_rate=1.0)
        kv.init("w", np.zeros(1, np.float32))
        kv.init({"loss": np.zeros(1, np.float32), "slots": np.zeros(2)}, trainable=False)
        slots = np.zeros(2)
        slots[kv.rank] = 10 + kv.rank
        values = {"w": np.ones(1, np.float32), "loss": np.full(1, 3 + kv.rank, np.float32), "slots": slots}
        return [{key: value.tolist() for key, value in kv.pushpull(values).items()} for _ in range(3)]

    scale = 0.5 if average else 1.0
    expected = [{"w": [-2 * n * scale], "loss": [7 * scale], "slots": [10 * scale, 11 * scale]} for n in (1, 2, 3)]
    assert make_job(2, 2, average=average).parallel(train) == [expected, expected]


@pytest.mark.parametrize("codec_first", [True, False])
@pytest.mark.parametrize(
    "codec", [{"type": "2bit", "threshold": 0.5}, {"type": "qsgd", "pull": "fp16"}, {"type": "powersgd"}], ids=str
)
def test_no_codec_applies_in_either_direction(make_store, codec, codec_first):
    kv, metric = make_store(), np.tile(METRIC, (15, 1)) ** np.arange(15, dtype=np.float32)[:, None]  # two chunks
    if codec_first:
        kv.set_gradient_compression(codec)
    kv.init("metric", np.zeros_like(metric), trainable=False)
    if not codec_first:
        kv.set_gradient_compression(codec)

    for _ in range(2):
        np.testing.assert_array_equal(kv.pushpull("metric", metric), metric)


def test_an_updater_never_sees_it():
    kv, seen = kvstore.create("local"), []
    kv.set_updater(lambda key, gradient, value: seen.append(key))
    kv.init("w", 0.0)
    kv.init("loss", 0.0, trainable=False)
    assert kv.pushpull(["w", "loss"], [1.0, 2.0]) == [0.0, 2.0]
    assert seen == ["w"]


def test_its_pushes_do_not_advance_a_schedule(make_store):
    kv = make_store()
    kv.set_optimizer("sgd", learning_rate=1.0, schedule=HALVING)
    kv.init("w", 0.0)
    kv.init("loss", 0.0, trainable=False)
    for _ in range(3):
        kv.pushpull("loss", 1.0)
    assert kv.schedule_position() == 0
    assert kv.pushpull("w", 1.0) == -1.0
    assert kv.schedule_position() == 1


def test_a_broadcast_keeps_the_setting_unless_it_names_another(make_store):
    kv = make_store()
    kv.set_optimizer("sgd", learning_rate=1.0)
    for options, expected in [({"trainable": False}, 2), ({}, 2), ({"trainable": True}, 3), ({"trainable": False}, 2)]:
        kv.broadcast("x", 5.0, **options)
        assert kv.pushpull("x", 2.0) == expected


@pytest.mark.parametrize("suffix", ["", "_optimizer_states"])
def test_a_saved_training_continues_exactly(make_store, tmp_path, suffix):
    first, second = make_store(), make_store()
    begin(first)
    step(first)
    getattr(first, f"save{suffix}")(tmp_path / "saved")

    begin(second)
    getattr(second, f"load{suffix}")(tmp_path / "saved")
    if suffix:
        second.set_value("w", first.pull("w"))
    else:
        assert second.pull("loss") == 3.0
    expected = step(first, 5.0)
    assert step(second, 5.0) == expected and expected[1] == 5.0


@pytest.mark.slow
def test_a_job_resumes_from_a_periodic_checkpoint(make_job, tmp_path):
    def train(kv):
        begin(kv)
        results = []
        while kv.round < 5:
            results.append(step(kv, 1.0 + kv.round))
            wait_for_snapshot(kv)
        return results

    whole, _ = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(train)
    assert [loss for _, loss in whole] == [2, 4, 6, 8, 10]
    assert make_job(2, 2, resume=find_starting_point(str(tmp_path), "").resume).parallel(train) == [whole[3:]] * 2


@pytest.mark.slow
def test_a_joiner_adds_to_the_sum(make_job):
    job = make_job(2, initial_workers=1, min_workers=1, max_workers=2)
    begin(job.stores[0])
    step(job.stores[0])

    joiner = DistStore("dist_sync", structs.replace(job.config, worker_id=1))
    job.stores.append(joiner)
    with pytest.raises(MismatchError, match="trainable"):
        joiner.init("loss", 0.0)
    begin(joiner)
    assert joiner.pull("loss") == 3.0

    joiner.push("loss", 4.0)
    assert job.stores[0].pushpull("loss", 1.0) == 5.0


@pytest.mark.slow
@pytest.mark.parametrize("call", ["init", "broadcast"])
def test_a_rank_that_differs_from_rank_0_is_told(make_job, call):
    _, error = make_job(2).errors(lambda kv: getattr(kv, call)("loss", 0.0, trainable=kv.rank == 1))
    assert isinstance(error, MismatchError)
    assert "key 'loss': rank 1 has trainable=True, but rank 0 has trainable=False" in str(error)


@pytest.mark.slow
def test_an_asynchronous_store_refuses_it(make_job):
    (kv,) = make_job(1, 1, "dist_async").stores
    with pytest.raises(NotSupportedError, match="use 'dist_sync'"):
        kv.init("loss", 0.0, trainable=False)
    assert kv.keys() == []


def test_rows_and_other_values_than_bools_are_refused(make_store):
    kv = make_store()
    with pytest.raises(NotSupportedError, match="row-sparse"):
        kv.init(["loss", "table"], [0.0, kvstore.RowSparse.from_dense(np.ones((2, 2)))], trainable=False)
    with pytest.raises(ParameterError, match="True or False"):
        kv.init("loss", 0.0, trainable="false")
    assert kv.keys() == []


def test_mxnet_scripts_can_use_it():
    kv, out = mx.kv.create("local"), mx.nd.zeros(1)
    kv.set_optimizer(mx.optimizer.SGD(learning_rate=0.1))
    kv.init("a", mx.nd.zeros(1), trainable=False)
    kv.broadcast("b", mx.nd.zeros(1), out, trainable=False)
    for key in "abab":
        kv.pushpull(key, mx.nd.ones(1), out)
        assert out.tolist() == [1.0]


@pytest.mark.parametrize("has_key", [False, True])
def test_a_load_restores_the_setting(make_store, tmp_path, has_key):
    saver = make_store()
    saver.set_optimizer("sgd")
    saver.init("loss", 0.0, trainable=False)
    saver.save(tmp_path / "saved")

    for path in (tmp_path / "saved", Path(__file__).parents[1] / "old_files/untrainable/saved"):
        kv = kvstore.create("device")
        if has_key:
            kv.init("loss", 0.0)
        kv.load(path)
        assert kv.pushpull("loss", 2.0) == 2.0


@pytest.mark.slow
@pytest.mark.parametrize("source", ["", "saved"], ids=["periodic", "file"])
def test_a_job_refuses_to_train_a_key_that_was_saved_as_not_trainable(make_job, tmp_path, source):
    (kv,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
    kv.set_optimizer("sgd")
    kv.init("loss", 0.0, trainable=False)
    for _ in range(2):
        kv.pushpull("loss", 2.0)
    wait_for_snapshot(kv)
    kv.save(tmp_path / "saved")

    text = "key 'loss' was saved with trainable=False"
    (kv,) = make_job(resume=find_starting_point("", str(tmp_path / source)).resume).stores
    with pytest.raises(CheckpointError, match=text):
        kv.init("loss", 0.0)
    kv.init("loss", 0.0, trainable=False)
    assert kv.pull("loss") == 2.0

    (kv,) = make_job().stores
    kv.init("loss", 0.0)
    with pytest.raises(CheckpointError, match=text):
        kv.load(tmp_path / source)
