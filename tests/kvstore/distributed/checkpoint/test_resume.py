"""A store that goes on from a snapshot, and one whose servers write snapshots, against a job in this process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import CapturedChunk, PeriodicCheckpoint, latest_whole, named, resume_text, write_part
from kvstore.config import Config
from kvstore.distributed.store import DistStore
from kvstore.errors import ArrayError, CheckpointError, ConfigError
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow

MakeJob = Callable[..., Any]


@pytest.fixture
def saved(tmp_path: Path) -> str:
    """A checkpoint of round 40 by two servers: key 'w' is [1, 2, 3, 4], its momentum 1, the learning rate 0.5."""
    snapshot = PeriodicCheckpoint(tmp_path, 40, "00000000", 2)
    optimizer = {"name": "sgd", "params": {"learning_rate": 0.5, "momentum": 0.5}}
    for server, value in enumerate(([1, 2], [3, 4])):
        arrays = {"value": np.array(value, np.float32), "state/momentum": np.ones(2, np.float32)}
        write_part(snapshot, server, [CapturedChunk("w", (4,), 2 * server, 40, arrays)], optimizer, {"epoch": 3})
    return resume_text(snapshot)


def test_files_keep_the_names_by_which_older_snapshots_are_found(saved: str, tmp_path: Path) -> None:
    assert latest_whole(tmp_path).part(1).name == "round-40.00000000.server-1-of-2"


@pytest.mark.parametrize("optimizer_first", [True, False])
def test_values_state_and_learning_rate_go_on(
    make_job: MakeJob, saved: str, optimizer_first: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The momentum m becomes 0.5 m - 0.5 g. This script makes g the mean of two workers."""

    def work(store: Any) -> Any:
        calls = [
            lambda: store.set_optimizer("sgd", learning_rate=0.25, momentum=0.5, rescale_grad=0.5),
            lambda: store.init("w", np.zeros(4, np.float32)),
        ]
        for call in calls if optimizer_first else reversed(calls):
            call()
        first = store.pull("w")
        return store.user_state, first, store.pushpull("w", np.full(4, 3, np.float32))

    for state, first, second in make_job(2, 3, resume=saved).parallel(work):
        assert state == {"epoch": 3}
        np.testing.assert_array_equal(first, [1, 2, 3, 4])
        np.testing.assert_array_equal(second - first, np.full(4, -1))
    assert any("resuming with the learning rate from the checkpoint of round 40" in text for text in caplog.messages)


def test_only_the_first_broadcast_takes_the_saved_value(make_job: MakeJob, saved: str) -> None:
    store = make_job(resume=saved).stores[0]
    ones = np.ones(4, np.float32)
    np.testing.assert_array_equal(store.broadcast("w", ones), [1, 2, 3, 4])
    np.testing.assert_array_equal(store.broadcast("w", ones), ones)


def test_another_shape_is_refused(make_job: MakeJob, saved: str) -> None:
    with pytest.raises(ArrayError, match="the value in the checkpoint of round 40"):
        make_job(resume=saved).stores[0].init("w", np.zeros(5, np.float32))


def test_another_optimizer_is_refused(make_job: MakeJob, saved: str) -> None:
    store = make_job(resume=saved).stores[0]
    with pytest.raises(CheckpointError, match=r"of the optimizer 'sgd', but this store has 'adam'"):
        store.set_optimizer("adam")
    store.set_optimizer("sgd", learning_rate=0.5, momentum=0.5)
    store.init("w", np.zeros(4, np.float32))
    np.testing.assert_array_equal(store.pushpull("w", np.ones(4, np.float32)), [1, 2, 3, 4])


def test_a_named_checkpoint_may_have_other_keys(make_job: MakeJob, saved: str) -> None:
    store = make_job(resume=named(saved)).stores[0]
    store.init("weight", np.zeros(4, np.float32))
    assert store.pushpull("weight", np.ones(4, np.float32)).tolist() == [1] * 4


def test_a_resumed_job_counts_on(make_job: MakeJob, saved: str, tmp_path: Path) -> None:
    store = make_job(resume=saved, checkpoint_dir=str(tmp_path), checkpoint_every=3).stores[0]
    store.set_optimizer("sgd", learning_rate=0.5, momentum=0.5)
    store.init("w", np.zeros(4, np.float32))
    for _ in range(4):  # the snapshot is taken as the next round begins
        store.pushpull("w", np.ones(4, np.float32))
    store._checkpoints._writer._writing.wait(20)
    assert latest_whole(tmp_path).round == 42


def train(codec: str, total: int = 6) -> Callable[[Any], bytes]:
    def work(store: Any) -> bytes:
        store.set_optimizer("sgd", learning_rate=0.1)
        store.set_gradient_compression({"type": codec})
        weights = store.broadcast("w", np.zeros((100, 100), np.float32))
        while store.round < total:
            noise = np.random.default_rng([store.round, store.rank]).standard_normal((100, 100), np.float32)
            store.pushpull("w", weights + noise, out=weights)
            wait_for_snapshot(store)
        return bytes(weights.tobytes())

    return work


@pytest.mark.parametrize("codec", ["2bit", "dgc", "powersgd", "randomk"])
def test_compression_goes_on_bit_for_bit(
    make_job: MakeJob, tmp_path: Path, codec: str, caplog: pytest.LogCaptureFixture
) -> None:
    undisturbed = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(train(codec))
    caplog.clear()  # kernels may have been compiled
    assert make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(train(codec)) == undisturbed
    assert not caplog.messages


def test_all_ranks_write_when_the_clock_of_rank_0_says_so(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvstore.distributed.checkpoint.periodic.MIN_INTERVAL_SECONDS", 30.0
    )  # no other one, however slow this is
    job = make_job(3, 2, checkpoint_dir=str(tmp_path))
    job.parallel(train("2bit", 2))
    job.stores[0]._checkpoints._writer._last_time -= 30
    job.parallel(train("2bit"))
    snapshot = latest_whole(tmp_path)
    assert (snapshot.round, snapshot.ranks()) == (3, {0, 1, 2})


def test_files_of_workers_that_are_damaged_missing_or_left_over(
    make_job: MakeJob, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(train("2bit", 5))
    assert {path.name.partition(".")[0] for path in tmp_path.iterdir()} == {"round-3", "round-4"}
    caplog.clear()
    latest = latest_whole(tmp_path)
    latest.worker_file(1).write_bytes(latest.worker_file(1).read_bytes()[:-1])
    before = latest_whole(tmp_path)
    assert before.round == 3
    assert caplog.messages == [f"skipping the checkpoint of round 4: {latest.worker_file(1)} is missing or corrupt"]
    before.worker_file(1).unlink()
    assert latest_whole(tmp_path) == latest
    caplog.clear()
    for workers in (1, 3):
        assert len(set(make_job(workers, resume=resume_text(latest)).parallel(train("2bit", 8)))) == 1
    left_over, damaged, missing = sorted(caplog.messages)
    assert "worker 1 is resuming without its local state" in damaged and "is corrupt" in damaged
    assert "worker 2 is resuming without its local state" in missing and "cannot be read" in missing
    assert "this job has no worker 1" in left_over


def test_a_snapshot_follows_where_its_round_is_left_out(make_job: MakeJob, tmp_path: Path) -> None:
    """So it is with every second round of a GAN's critic, which gets gradients in the generator's step too."""

    def work(store: Any) -> None:
        train("2bit", 3)(store)
        store.leave_out(["w"], "made no step")
        store.pushpull("w", np.ones((100, 100), np.float32))
        wait_for_snapshot(store)

    make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(work)
    assert latest_whole(tmp_path).round == 4


def test_a_worker_that_has_sent_its_whole_residual_has_not_lost_its_file(make_job: MakeJob, tmp_path: Path) -> None:
    store = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=2).stores[0]
    train("2bit", 3)(store)
    store.clear_gradient_compression()
    for _ in range(2):
        store.pushpull("w", np.ones((100, 100), np.float32))
    wait_for_snapshot(store)
    assert latest_whole(tmp_path).round == 4


def test_a_learning_rate_that_the_script_changes_before_its_first_push_wins(make_job, saved):
    (store,) = make_job(resume=saved).stores
    store.init("w", np.zeros(4, np.float32))
    for rate in (0.25, 2):
        store.set_optimizer("sgd", learning_rate=rate, momentum=0.5)
    assert store.pushpull("w", np.ones(4, np.float32)).tolist() == [-0.5, 0.5, 1.5, 2.5]


def test_an_asynchronous_store_cannot_resume(saved):
    with pytest.raises(ConfigError, match="cannot resume from a checkpoint: use 'dist_sync'"):
        DistStore("dist_async", Config(resume=saved))


def test_the_state_of_a_codec_that_is_no_longer_installed_does_not_prevent_resuming(make_job, saved, tmp_path):
    own = Checkpoint({"w": {"codec/state/uninstalled/0/mean": np.ones(4, np.float32)}})
    write_checkpoint(latest_whole(tmp_path).worker_file(0), own)
    (store,) = make_job(resume=saved).stores
    assert store.broadcast("w", np.zeros(4, np.float32)).tolist() == [1, 2, 3, 4]
