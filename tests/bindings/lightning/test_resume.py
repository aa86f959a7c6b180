"""A machine that was lost while Lightning wrote a checkpoint returns with the same script, or is told what to do."""

import dataclasses
import shutil
import threading

import msgspec
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.config import ENVIRONMENT
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from tests.bindings.lightning.test_one_worker import net_class, pl, pytestmark, torch  # noqa: F401
from tests.bindings.lightning.threads import in_threads
from tests.kvstore.conftest import wait_for_snapshot

STEPS = 12


@pytest.fixture
def fit(pl, net_class, tmp_path, monkeypatch):  # noqa: F811
    """Runs one machine's script, which calls `action` before each step. Returns those steps and the final weight."""
    from kvstore.bindings.lightning import LocalStepsCallback

    def run(store, ckpt_path="last", action=lambda step: None, share_data=True, divides=False):
        def before_step(trainer, *_):
            steps.append(trainer.global_step)
            action(trainer.global_step)

        steps, net = [], net_class()
        callback = LocalStepsCallback(2, share_data=share_data, divide_accumulation=divides, compression_params=None)
        callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
        saver = pl.callbacks.ModelCheckpoint(
            tmp_path / str(store.rank), "{step}", save_last=True, save_top_k=-1, every_n_train_steps=2
        )
        trainer = pl.Trainer(
            accelerator="cpu", max_steps=STEPS, logger=False, enable_progress_bar=False, enable_model_summary=False,
            callbacks=[callback, saver, pl.callbacks.LambdaCallback(on_train_batch_start=before_step)],
        )  # fmt: skip
        try:
            trainer.fit(net, torch.utils.data.DataLoader(range(40)), ckpt_path=ckpt_path)
        except InterruptedError:
            store.close()
        return steps, net.weight.item()

    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
    yield run
    TRAINING_UNFINISHED.clear()


def fail_at(last_step, store=None):
    def action(step):
        if store is not None:
            wait_for_snapshot(store)
        if step == last_step:
            raise InterruptedError

    return action


def truncate(file):
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


@pytest.mark.parametrize("share_data", [True, False])
def test_the_periodic_checkpoint_replaces_a_truncated_one(fit, make_job, tmp_path, caplog, share_data):
    [store] = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
    fit(store, action=fail_at(7, store), share_data=share_data)

    for ckpt_path in ("last", tmp_path / "0/last.ckpt"):
        truncate(tmp_path / "0/last.ckpt")
        caplog.clear()
        [store] = make_job(resume=resume_text(latest_whole(tmp_path))).stores
        assert fit(store, ckpt_path, share_data=share_data)[0] == list(range(6, STEPS))
        assert "0/last.ckpt is incomplete" in caplog.text


def test_without_other_state_all_machines_are_told_what_helps(fit, make_job, tmp_path):
    def refused(store):
        with pytest.raises(
            CheckpointError, match=r"0/last\.ckpt is incomplete .*: move that checkpoint out of its folder"
        ):
            fit(store)

    in_threads(lambda store: fit(store, action=fail_at(5)), make_job(2).stores)
    truncate(tmp_path / "0/last.ckpt")
    in_threads(refused, make_job(2).stores)

    shutil.move(tmp_path / "0/last.ckpt", tmp_path)
    first, second = in_threads(lambda store: fit(store, tmp_path / f"{store.rank}/step=2.ckpt"), make_job(2).stores)
    assert first == second and first[0] == list(range(2, STEPS))


def test_only_the_first_machine_needs_a_whole_checkpoint(fit, make_job, tmp_path):
    in_threads(lambda store: fit(store, action=fail_at(5)), make_job(2).stores)
    truncate(tmp_path / "1/last.ckpt")
    first, second = in_threads(fit, make_job(2).stores)
    assert first == second and first[0] == list(range(4, STEPS))


def test_lightning_reports_other_faults_of_a_checkpoint_itself(fit, make_job, tmp_path):
    [store] = make_job().stores
    with pytest.raises(FileNotFoundError, match=r"absent\.ckpt") as raised:
        fit(store, tmp_path / "absent.ckpt")
    assert not isinstance(raised.value, CheckpointError)


@pytest.mark.parametrize("rank", [0, 1], ids=["in place of worker 0", "worker 1"])
def test_a_machine_returns_to_the_running_job(fit, make_job, tmp_path, rank):
    job = make_job(2, max_workers=2, initial_workers=2, min_workers=1, heartbeat=0.05)
    is_alone, has_returned = threading.Event(), threading.Event()

    def wait_at_step_6(step):
        if step == 6:
            is_alone.set()
            assert has_returned.wait(60)

    def machine(store):
        if store.rank != rank:
            return fit(store, action=wait_at_step_6)
        try:
            fit(store, action=fail_at(3))
            truncate(tmp_path / f"{rank}/last.ckpt")
            assert is_alone.wait(60)
            job.stores[rank] = DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=rank))
            return fit(job.stores[rank], action=lambda step: has_returned.set())
        finally:
            has_returned.set()

    results = in_threads(machine, list(job.stores))
    steps, weight = results[rank]
    assert (steps[0], weight) == (6, results[1 - rank][1])


@pytest.mark.parametrize("share_data", [True, False])
def test_by_default_a_resumed_job_reads_its_data_as_it_did(fit, make_job, share_data):
    """Its `max_steps` also continues to count the steps of every machine."""
    in_threads(lambda store: fit(store, action=fail_at(5), share_data=share_data), make_job(2).stores)
    stores = make_job(2).stores
    first, second = in_threads(lambda store: fit(store, share_data=None, divides=None), stores)
    assert first == second and first[0] == list(range(4, STEPS))
    assert bool(stores[0].checkpoints.library_state.ledger) == share_data


def test_max_steps_that_stand_for_data_still_do_after_a_resume(fit, make_job):
    in_threads(lambda store: fit(store, action=fail_at(3), divides=True), make_job(2).stores)
    first, second = in_threads(lambda store: fit(store, divides=True), make_job(2).stores)
    assert first == second and first[0] == list(range(2, STEPS // 2))
