"""A periodic checkpoint of `LocalSteps` holds the state of one step, whatever the schedule of its rounds."""

import threading
from functools import partial

import numpy as np
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import ElasticSampler, LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

SIZE, EVERY = 600, 6
SCHEDULES = [
    {},
    {"delay": 2},
    {"fragments": 3},
    {"delay": 1, "fragments": 3},
    {"delay": 2, "fragments": 3},
    {"delay": 5, "fragments": 3},
    {"delay": "auto", "fragments": 3},
]


def timings_for(schedule):
    """With these, the automatic delay falls from two steps to one."""
    return {"step": 1} if schedule.get("delay") == "auto" else None


def name(schedule):
    return ",".join(f"{setting}={value}" for setting, value in schedule.items()) or "plain"


class Count:
    value = 0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Script:
    """A step on sample i adds 1 to element i of each parameter, so the final weights say which samples counted."""

    def __init__(self, store, scheduler_last=False, **schedule):
        self.store, self.scheduler_last = store, scheduler_last
        self.net = torch.nn.ParameterList(torch.zeros(SIZE) for _ in range(3))
        # Adam only keeps state here, since the gradients are zero.
        self.optimizer = torch.optim.Adam(self.net.parameters(), lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.count = Count()
        exact = {"outer_lr": 1.0, "outer_momentum": 0.0, "detect_edits": False}
        self.local = LocalSteps(self.net, EVERY, store, None, optimizer=self.optimizer, **exact, **schedule)
        self.local.register_state(self.scheduler, self.optimizer, self.count)
        self.samples = iter(ElasticSampler(range(SIZE), self.local, samples_per_step=1))

    def step(self):
        sample = next(self.samples)
        for weight in self.net:
            weight.grad = torch.zeros(SIZE)
            weight.data[sample] += 1
        self.optimizer.step()
        self.count.value += 1
        self.store.user_state["count"] = self.count.value
        for stepping in (self.local, self.scheduler) if self.scheduler_last else (self.scheduler, self.local):
            stepping.step()
        wait_for_snapshot(self.store)

    def train(self, steps):
        while self.local.steps < steps:
            self.step()
        return self

    def positions(self):
        """Return how many steps each kind of state has seen."""
        adam = int(self.optimizer.state[self.net[0]]["step"])
        rate = -np.log2(self.optimizer.param_groups[0]["lr"])
        return [adam, self.scheduler.last_epoch, rate, self.count.value]

    def counted(self):
        self.local.finish()
        return np.stack([weight.detach().numpy() for weight in self.net]) * self.store.num_workers


def assert_counted_once(counted, total):
    assert np.array_equal(counted[0], counted[1]) and np.array_equal(counted[0], counted[2])
    assert set(counted[0]) == {0, 1} and counted[0].sum() == total


@pytest.mark.parametrize("scheduler_last", [False, True], ids=["", "as under accelerate"])
@pytest.mark.parametrize("schedule", SCHEDULES, ids=name)
@pytest.mark.costly
def test_all_state_is_of_the_same_step(make_job, tmp_path, schedule, scheduler_last):
    has_taken = [threading.Event() for _ in range(25)]

    def first(store):
        script = Script(store, scheduler_last, **schedule)
        for step in range(1, 25):
            if store.rank == 0 and step % EVERY == 0 and schedule == {"delay": 2}:
                assert has_taken[step].wait(60)  # so what rank 0 sends in this step comes too late for rank 1's
            script.step()
            has_taken[step].set()

    def resumed(store):
        script = Script(store, scheduler_last, **schedule)
        return [script.local.steps, store.user_state["count"], *script.positions()], script.train(30).counted()

    make_job = partial(make_job, timings=timings_for(schedule))
    make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(first)
    for positions, counted in make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(resumed):
        assert positions == [18] * 6
        assert_counted_once(counted, 60)


@pytest.mark.parametrize("schedule", [{}, {"delay": 2, "fragments": 3}, {"delay": 5}], ids=name)
def test_a_slower_worker_saves_its_state_at_the_same_round(make_job, tmp_path, schedule):
    def first(store):
        script = Script(store, balance=True, **schedule)
        positions = script.train(18).positions()
        script.train(25)
        assert positions[1] == 18  # the schedule follows the job's step, also on the slower worker
        return positions

    def resumed(store):
        script = Script(store, balance=True, **schedule)
        return script.local.steps, script.positions(), script.train(30).counted(), script.count.value

    make_job = partial(make_job, timings={"step": [1, 3]})
    expected = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(first)
    steps, positions, counted, taken = zip(
        *make_job(2, resume=resume_text(latest_whole(tmp_path))).parallel(resumed), strict=True
    )
    assert steps == (18, 18) and list(positions) == expected and expected[1][0] < 18
    assert_counted_once(counted[0], sum(taken))


def test_load_restores_the_unsent_progress_of_fragments(make_job, tmp_path, caplog):
    def loaded(store):
        script = Script(store, fragments=3)
        store.load(tmp_path)
        return script.counted()

    job = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3)
    job.parallel(lambda store: Script(store, fragments=3).train(20))
    assert_counted_once(make_job(2).parallel(loaded)[0], 36)
    assert "more objects than are registered" not in caplog.text


def test_a_worker_that_is_left_out_of_a_delayed_round_saves_no_corrupt_state(make_job, tmp_path):
    def first(store):
        script = Script(store, delay=2).train(17)
        if store.rank == 1:
            script.net[0].data.fill_(float("nan"))
        return script.train(22).local.times_left_out

    assert make_job(3, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(first) == [0, 1, 0]
    assert latest_whole(tmp_path).ranks() == {0, 2}


def test_a_resumed_worker_without_its_file_gets_the_jobs_schedule(make_job, tmp_path):
    make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(lambda store: Script(store).train(20))
    latest_whole(tmp_path).worker_file(1).unlink()
    job = make_job(2, resume=resume_text(latest_whole(tmp_path)))
    assert job.parallel(lambda store: Script(store).train(24).scheduler.last_epoch) == [24, 24]
