"""After `finish` all ranks have the same `state_dict`, whatever happened before."""

import copy
import math
import threading

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError, NonFiniteError, OperationTimeoutError
from kvstore.server.shard.schedule import AnnouncedPositions
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import WAIT, replace, together

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

tell_on_entering = wait_for = None  # of the prelude that every worker's script begins with
JOBS = pytest.mark.parametrize("job", [{}, {"min_workers": 1}], ids=["fixed", "elastic"])


class Run:
    """Its buffers and its frozen teacher follow the rank's own data. The first step resizes one buffer."""

    def __init__(self, store, **settings):
        nn, self.rank = torch.nn, store.rank
        self.net = nn.ModuleDict(
            {"student": nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)), "teacher": nn.Linear(4, 3)}
        )
        for weight in self.net.parameters():
            weight.data.copy_(torch.arange(weight.numel()).cos().view_as(weight))
        self.net.teacher.requires_grad_(False)
        self.net.register_buffer("last_inputs", torch.zeros(0))
        self.optimizer = torch.optim.SGD(self.net.student.parameters(), 0.05)
        self.local = LocalSteps(self.net, 4, store, optimizer=self.optimizer, **{"compression_params": None} | settings)
        self.local.register_state(self.optimizer)

    def train(self, until):
        while self.local.steps < until:
            inputs = (torch.arange(32) * (1 + self.local.steps + 20 * self.rank)).cos().view(8, 4)
            self.net.last_inputs.resize_(8, 4).copy_(inputs)
            self.optimizer.zero_grad()
            self.net.student(inputs).sub(inputs[:, :3]).square().mean().backward()
            self.optimizer.step()
            self.net.teacher.weight.data.lerp_(self.net.student[0].weight.data, 0.1)
            self.local.step()
        return self

    def values(self):
        return {name: value.tolist() for name, value in self.net.state_dict().items()}

    def finish(self):
        before = self.values()
        self.local.finish()
        return before, self.values()


def assert_all_equal(results, source=0):
    """The ranks differed, and now have pooled statistics, and the other buffers and the teacher of rank `source`."""
    before, after = zip(*results, strict=True)
    assert all(state == after[0] for state in after)
    for name in "teacher.weight", "last_inputs":
        assert after[0][name] == before[source][name] != before[source - 1][name]

    counts = torch.tensor([float(state["student.1.num_batches_tracked"]) for state in before])
    means = torch.tensor([state["student.1.running_mean"] for state in before])
    assert after[0]["student.1.running_mean"] == pytest.approx((counts @ means / counts.sum()).tolist(), abs=1e-6)


@JOBS
@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}, {"detect_edits": False}])
@pytest.mark.costly
def test_buffers_and_an_ema_teacher_become_those_of_rank_0(make_job, job, settings, caplog):
    def work(store):
        run = Run(store, **settings)
        return run.train(10).finish(), run.train(13).finish()

    for results in zip(*make_job(2, 2, **job).parallel(work), strict=True):
        assert_all_equal(results)
    assert "differs" not in caplog.text


@JOBS
def test_buffers_that_changed_between_two_calls(make_job, job):
    def work(store):
        run = Run(store).train(5)
        run.finish()
        run.net.last_inputs.resize_(2 + store.rank).fill_(5 + store.rank)
        return run.finish()[1]["last_inputs"]

    assert make_job(2, 1, **job).parallel(work) == [[5, 5], [5, 5]]


def test_after_rank_0_was_lost(make_job):
    def work(store):
        run = Run(store).train(4)
        return store.close() if store.rank == 0 else run.train(14).finish()

    assert_all_equal(make_job(3, 1, min_workers=1).parallel(work)[1:])


@JOBS
def test_after_an_aborted_round(make_job, job):
    def work(store):
        run = Run(store, compression_params={"type": "2bit", "threshold": 0.01}, detect_edits=False).train(11)
        good = copy.deepcopy(run.net.state_dict())
        if store.rank == 1:
            run.net.student[1].bias.data.fill_(math.nan)
        with pytest.raises(NonFiniteError):
            run.local.step()
        run.net.load_state_dict(good)
        return run.finish()

    assert_all_equal(make_job(2, 1, **job).parallel(work))


def test_after_a_resume_that_leaves_no_step_to_take(make_job, tmp_path):
    def first(store):
        Run(store).train(12)
        wait_for_snapshot(store)

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=2).parallel(first)
    results = make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(lambda s: Run(s).train(8).finish())
    assert_all_equal(results)
    before, after = results[0]
    assert after["student.0.weight"] == before["student.0.weight"]


@pytest.mark.parametrize("editor", [0, 1])
def test_after_one_rank_loaded_weights_since_the_last_round(make_job, editor):
    def work(store):
        run = Run(store).train(8)
        if store.rank == editor:
            run.net.student[0].bias.data.fill_(9)
        return run.finish()

    (first, final), (_, same) = make_job(2, 1).parallel(work)
    assert final == same == first


def test_an_elastic_job_equalizes_late_edits_and_buffers_of_any_size(make_job):
    def work(store):
        run = Run(store).train(8)
        run.net.student[0].bias.data.fill_(3 + store.rank)
        run.net.last_inputs.resize_(2**20 + store.rank).fill_(7 + store.rank)
        run.local.finish()
        return run.net.student[0].bias.tolist(), len(run.net.last_inputs), run.net.last_inputs.unique().tolist()

    assert make_job(2, 2, min_workers=1).parallel(work) == [([3, 3, 3], 2**20, [7])] * 2


@pytest.mark.real_clock
def test_waiting_for_a_rank_that_does_not_finish_ends(make_job):
    def work(store):
        run = Run(store).train(4)
        return run.finish() if store.rank else None

    _, error = make_job(2, 1, min_workers=1, timeout=3.0, peer_timeout=3.0).errors(work)
    assert isinstance(error, OperationTimeoutError) and error.rank == 0
    assert "not called yet by worker 0" in str(error) and "Call finish() on every rank" in str(error)


@JOBS
@pytest.mark.parametrize(
    ("ends", "settings", "last"),
    [
        ((5, 7, 6), {}, 7),
        ((5, 99, 99), {}, 8),
        ((99, 8, 8), {}, 12),
        ((5, 99, 7), {"delay": 2}, 10),
        ((5, 9, 9), {"delay": 2, "fragments": 2}, 9),
        ((5, 99, 99), {"round_deadline": 60}, 8),
    ],
)
@pytest.mark.costly
def test_a_loop_that_ends_early_stops_the_job_after_the_next_round(make_job, job, ends, settings, last):
    def work(store):
        run = Run(store, **settings)
        while run.local.steps < ends[store.rank] and not run.local.should_stop:
            run.train(run.local.steps + 1)
        stopped = run.finish()
        assert (run.local.steps, run.local.should_stop, run.local.times_left_out) == (last, False, 0)
        return stopped, run.train(last + 5).finish()

    for results in zip(*make_job(3, 1, heartbeat=0.05, **job).parallel(work), strict=True):
        assert_all_equal(results)


def train_until_stopped(run):
    """Return the number of steps that it takes."""
    for taken in range(50):
        if run.local.should_stop:
            run.finish()
            return taken
        run.local.step()
    return math.inf


@pytest.mark.parametrize("last", [8, 10])
def test_a_joiner_that_enters_after_an_early_stop_ends_at_once(make_job, last):
    job = make_job(2, 1, min_workers=1)
    first, _ = job.parallel(lambda store: Run(store).train(4))
    joiner = Run(replace(job, 1))
    first.train(last).finish()
    job.stores[0].close()
    assert (train_until_stopped(joiner), joiner.local.steps, joiner.local.should_stop) == (1, last, False)
    assert torch.equal(joiner.net.student[0].weight, first.net.student[0].weight)


@pytest.mark.parametrize(("last", "settings"), [(8, {}), (10, {}), (10, {"delay": 1})])
def test_a_joiner_that_the_scheduler_hears_of_too_late_returns_to_the_last_step(make_job, monkeypatch, last, settings):
    job = make_job(2, 1, min_workers=1)
    first, _ = job.parallel(lambda store: Run(store, **settings).train(5))
    joiner = Run(replace(job, 1), **settings)
    monkeypatch.setattr(job.stores[1]._member, "step", lambda: None)
    first.train(last)
    joiner.local.step()
    announced, announce = threading.Event(), AnnouncedPositions.announce
    monkeypatch.setattr(
        AnnouncedPositions, "announce", lambda *args: (announce(*args), args[1].final and announced.set())
    )
    _, taken = together(first.finish, lambda: announced.wait(WAIT) and train_until_stopped(joiner))
    assert (taken, joiner.local.steps, first.local.steps) == (4, last, last)
    assert torch.equal(joiner.net.student[0].weight, first.net.student[0].weight)


def test_a_loop_that_ignores_the_stop_runs_to_its_end(make_job, caplog):
    caplog.set_level("INFO", "kvstore")

    def work(store):
        run = Run(store).train((3, 18)[store.rank])
        return run.local.should_stop, run.finish(), run.local.steps

    stops, results, steps = zip(*make_job(2, 1, heartbeat=0.05).parallel(work), strict=True)
    assert (stops, steps) == ((False, True), (18, 18))
    assert_all_equal(results)
    assert caplog.text.count("worker 0 has ended its loop at step 3") == 1
    assert caplog.text.count("the job stops at step 18, because worker 0") == 1


def test_a_job_that_was_stopped_trains_on_when_it_resumes(make_job, tmp_path):
    def stop(store):
        Run(store).train((5, 10)[store.rank]).finish()
        wait_for_snapshot(store)

    def resume(store):
        run = Run(store)
        return run.local.steps, run.local.should_stop, run.train(12).local.should_stop

    make_job(2, 1, heartbeat=0.05, checkpoint_dir=str(tmp_path), checkpoint_every=2).parallel(stop)
    assert make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(resume) == [(8, False, False)] * 2


def test_a_worker_that_starts_over_alone_leaves_and_the_others_continue(make_job):
    def work(store):
        run = Run(store)
        if store.rank == 0:
            run.train(10).finish()
        else:
            with pytest.raises(ConfigError, match=r"given up its training at step 1 .* smaller batch size"):
                run.train(1).local.close()
            store.close()
        return run.local.steps

    assert make_job(2, 1, heartbeat=0.05, min_workers=1).parallel(work) == [10, 1]


def train_and_replace(lost):
    import os

    import torch

    from kvstore.bindings.torch import LocalSteps

    net = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    local = LocalSteps(net, sync_every=5, compression_params=None, optimizer=optimizer)
    kv = local.kvstore
    torch.manual_seed(kv.rank)
    tell_on_entering(kv, "back")
    while local.steps < 38:
        if kv.rank == lost and not kv.replaces and local.steps == 12:
            os.kill(os.getpid(), 9)
        if kv.rank != lost and local.steps == 20:
            wait_for("back")
        optimizer.zero_grad()
        net(torch.randn(8, 4)).sub(1).square().mean().backward()
        optimizer.step()
        local.step()
    local.finish()
    replaced = kv.replaces
    kv.close()
    return [replaced, {name: value.tolist() for name, value in net.state_dict().items()}]


def replace_rank_0():
    return train_and_replace(0)


def replace_rank_1():
    return train_and_replace(1)


@pytest.mark.parametrize("program", [replace_rank_0, replace_rank_1])
def test_after_a_worker_was_replaced(run_job, preloaded, program):
    with run_job.start(program, uses=[train_and_replace], options=["--max-restarts", "1"], python=preloaded) as job:
        (first_replaced, first), (second_replaced, second) = job.finish().ok()
    assert first_replaced != second_replaced
    assert first == second and first["1.num_batches_tracked"] == 38
