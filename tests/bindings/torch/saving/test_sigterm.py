"""A worker that gets SIGTERM has a checkpoint written, although none is due."""

import os
import re
import signal
import threading
from pathlib import Path

import numpy as np
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.runtime.termination import SigtermState
from tests.bindings.torch.saving.test_one_step import EVERY, SCHEDULES, Script, assert_counted_once, name, timings_for
from tests.kvstore.conftest import wait_for_snapshot
from tests.launched import GRADKV, Commands

pytestmark = pytest.mark.slow

NEVER = 1000
SCRIPT = str(Path(__file__).with_name("stopped.py"))


def save(store, has_program_ended=True):
    """Do what the signal's thread does."""
    stop = SigtermState()
    stop.has_program_ended = has_program_ended
    store.checkpoints.on_stop.save(stop)


def assert_resumes_at(make_job, folder, step, **settings):
    def resumed(store):
        script = Script(store, **settings)
        return [script.local.steps, store.user_state["count"], *script.positions()], script.train(30).counted()

    job = make_job(2, 1, resume=resume_text(latest_whole(folder)), timings=timings_for(settings))
    for positions, counted in job.parallel(resumed):
        assert positions == [step] * 6
        assert_counted_once(counted, 60)


@pytest.mark.parametrize("schedule", SCHEDULES, ids=name)
@pytest.mark.costly
def test_the_last_round_is_written_without_another_step(make_job, tmp_path, schedule):
    settings = {"scheduler_last": True, **schedule}
    job = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER, timings=timings_for(schedule))
    job.parallel(lambda store: Script(store, **settings).train(3 * EVERY - 1))
    assert not list(tmp_path.glob("round-*"))
    job.parallel(save)
    assert_resumes_at(make_job, tmp_path, 2 * EVERY, **settings)


@pytest.mark.parametrize("every", [NEVER, 2], ids=["not due", "due"])
@pytest.mark.parametrize(("scheduler_last", "step"), [(False, 2 * EVERY), (True, EVERY)], ids=["", "late scheduler"])
def test_a_round_counts_from_the_end_of_its_step(make_job, tmp_path, every, scheduler_last, step):
    """As in a long evaluation. The copy of a scheduler that steps after `local.step()` would be one step behind."""
    job = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=every)
    job.parallel(lambda store: Script(store, scheduler_last).train(2 * EVERY))
    job.parallel(save)
    assert_resumes_at(make_job, tmp_path, step, scheduler_last=scheduler_last)


def test_a_round_that_only_one_worker_has_pushed_is_left_out(make_job, tmp_path):
    job = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)
    ahead, behind = job.parallel(lambda store: Script(store, delay=2).train(3 * EVERY - 1))
    ahead.step()
    job.parallel(save)
    assert (ahead.store.round, behind.store.round) == (3, 2)
    assert_resumes_at(make_job, tmp_path, 2 * EVERY, delay=2)


@pytest.mark.parametrize("has_tensor_rate", [False, True])
def test_of_a_large_state_only_the_moments_are_newer(make_job, tmp_path, monkeypatch, has_tensor_rate):
    def first(store):
        script = Script(store, scheduler_last=True, delay=2)
        if has_tensor_rate:
            script.optimizer.param_groups[0]["lr"] = script.net[0].new_ones(())
        script.train(3 * EVERY + 1)

    def resumed(store):
        script = Script(store, scheduler_last=True, delay=2)
        group = script.optimizer.param_groups[0]
        group["lr"] = float(group["lr"])
        return script.positions(), script.train(30).counted()

    monkeypatch.setattr("kvstore.distributed.checkpoint.copies.LARGE_BYTES", 1)
    job = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)
    job.parallel(first)
    job.parallel(save)
    for (adam, *others), counted in make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(resumed):
        assert adam == 3 * EVERY and others == [2 * EVERY] * 3
        assert_counted_once(counted, 60)


def test_a_round_in_flight_is_written_too_if_it_completes(make_job, tmp_path):
    job = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)
    scripts = job.parallel(lambda store: Script(store, delay=2).train(3 * EVERY))
    savers = [threading.Thread(target=save, args=(store, False)) for store in job.stores]
    for saver in savers:
        saver.start()
    job.parallel(lambda store: scripts[store.rank].train(3 * EVERY + 3))
    for saver in savers:
        saver.join()
    assert_resumes_at(make_job, tmp_path, 3 * EVERY, delay=2)


@pytest.mark.parametrize("rank", [0, 1])
def test_one_worker_has_the_others_write_their_files(make_job, tmp_path, rank):
    job = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)
    scripts = job.parallel(lambda store: Script(store, scheduler_last=True).train(2 * EVERY))
    scripts[rank].step()  # only this one has completed its copy of the round
    save(job.stores[rank])
    job.stores[1 - rank].pull("0")  # the server has passed the request on before it answers this
    scripts[1 - rank].step()
    job.parallel(wait_for_snapshot)
    job.parallel(lambda store: scripts[store.rank].train(4 * EVERY + 1))
    assert {file.name.split(".")[0] for file in tmp_path.glob("round-*")} == {"round-2"}
    assert_resumes_at(make_job, tmp_path, 2 * EVERY)


def test_a_store_that_pushes_in_every_step_takes_a_checkpoint_for_any_worker(make_job, tmp_path):
    job = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=NEVER)

    def step(store):
        store.pushpull("w", np.ones(4, np.float32))

    job.parallel(lambda store: store.set_optimizer("sgd", learning_rate=1.0))
    job.parallel(lambda store: store.init("w", np.zeros(4, np.float32)))
    job.parallel(step)
    save(job.stores[1])  # not the leader
    job.stores[1].pull("w")
    job.stores[0].pull("w")  # the server has passed the request on before it answers this
    for _ in range(5):
        job.parallel(step)
        job.parallel(wait_for_snapshot)
    assert [file.name.split(".")[0] for file in tmp_path.glob("round-*")] == ["round-2"]
    assert latest_whole(tmp_path).read().arrays["w"]["value"].tolist() == [-4] * 4


@pytest.mark.parametrize(
    ("kind", "processes", "waits_at", "resumes_at"),
    [
        ("fork", 2, 7, 8),
        pytest.param("forkserver", 2, 7, 8, marks=pytest.mark.fresh_processes),
        ("replicas", 4, 10, 10),
    ],
    ids=["with the workers of a DataLoader", "with those of Python 3.14", "with followers, right after a round"],
)
def test_a_resumed_job_ends_as_an_undisturbed_one(preloaded, tmp_path, kind, processes, waits_at, resumes_at):
    command = [*preloaded, SCRIPT, kind]
    if kind == "replicas":
        torchrun = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --no-python --nproc-per-node 2"
        command = [*preloaded, *torchrun.split(), *command]

    def launch(folder, step):
        options = f"-n 2 --dashboard off --checkpoint-dir {tmp_path / folder} --checkpoint-every {NEVER}"
        words = [*GRADKV, "launch", *options.split(), "--", *command, str(step)]
        return commands.start(*words, KVSTORE_KERNELS="numpy", GLOO_SOCKET_IFNAME="lo")

    with Commands() as commands:
        undisturbed = set(re.findall(r"ends with (\w+)", launch("undisturbed", -1).finish()))
        stopped = launch("stopped", waits_at)
        pids = [int(pid) for _ in range(processes) for pid in stopped.expect(r"waits: ([\d ]+)")[1].split()]
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
        for _ in range(2):
            stopped.expect(r"worker \d got SIGTERM, and has written its part of the checkpoint")
        stopped.process.communicate()
        resumed = launch("stopped", -1).finish()
    assert len(pids) == (6 if kind == "forkserver" else 4)
    assert re.findall(r"begins at (\d+)", resumed) == [str(resumes_at)] * processes
    assert len(undisturbed) == 1 and set(re.findall(r"ends with (\w+)", resumed)) == undisturbed
