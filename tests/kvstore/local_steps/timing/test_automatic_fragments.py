"""On a link that is too slow for whole rounds, `delay="auto"` splits the model into fragments."""

import threading

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.local_steps import engine
from kvstore.local_steps.rounds.round import Stopwatch
from kvstore.local_steps.time_split import Flight, TimeSplit
from kvstore.local_steps.timing.auto_delay import AutoDelay
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together
from tests.kvstore.local_steps.timing.test_balance import Clock

pytestmark = pytest.mark.slow

EVERY = 9
NAMES = "abcdefgh"
SPLIT_AT = 4 * EVERY
"""Two rounds are measured, and the third carries the decision."""


def split_steps(durations, step_seconds=1.0):
    """Return the first step with fragments on each worker, or None. `durations` are their rounds', in steps."""
    times = [TimeSplit(0.0) for _ in durations]
    policies = [AutoDelay(EVERY, rank, len(times), time, may_split=True) for rank, time in enumerate(times)]
    for number in range(1, 7):
        for policy, time in zip(policies, times, strict=True):
            policy.job_step = time.steps = number * EVERY
            time.training_seconds = number * EVERY * step_seconds
        table = sum(policy.before_round() for policy in policies)
        for policy, steps in zip(policies, durations, strict=True):
            policy.table[:] = table
            policy.after_round()
            policy.note_round(Flight(steps * step_seconds))
    return {next((step for step in range(99) if policy.fragments_at(step) == 3), None) for policy in policies}


def test_only_a_slow_link_splits_the_model():
    assert split_steps([6, 7]) == {SPLIT_AT}
    assert split_steps([3, 3]) == {None}, "the delay hides these rounds"
    assert split_steps([7, 1]) == {None}, "the second worker is a straggler"
    assert split_steps([6, 7], step_seconds=0.1) == {None}, "three round trips would block longer than one"


class Trainer:
    """A step takes a second, and adds 1 to rank 0's weights and 3 to rank 1's. `written`: when each array changed."""

    def __init__(self, store, clock, sync_every=EVERY, **settings):
        self.store, self.clock = store, clock
        self.weights = {name: np.zeros(100, np.float32) for name in NAMES}
        self.written = {name: [] for name in NAMES}
        clock.now = 0.0
        settings = {"delay": "auto", "outer_momentum": 0, "compression_params": None} | settings
        self.local = kvstore.LocalSteps(store, self.weights, sync_every, **settings)
        self.now, self.step_seconds = 0.0, 1.0

    def train(self, total):
        while self.local.steps < total:
            self.step()
        return self

    def step(self):
        self.clock.now = self.now = self.now + self.step_seconds
        for array in self.weights.values():
            array += 1.0 + 2 * self.store.rank
        before = {name: array[0] for name, array in self.weights.items()}
        self.local.step(self.weights)
        for name, array in self.weights.items():
            if array[0] != before[name]:
                self.written[name].append(self.local.steps)

    def finish(self, total):
        self.train(total).local.finish(self.weights)
        return self

    def phases(self, since):
        """Return the steps within a round at which results have been applied."""
        return {step % EVERY for steps in self.written.values() for step in steps if step > since}


@pytest.fixture
def clock(monkeypatch):
    """Every round seems to take 6 steps."""
    clock = Clock()
    monkeypatch.setattr(engine, "time", clock)
    monkeypatch.setattr(Stopwatch, "seconds", property(lambda _: 6.0))
    return clock


def assert_no_progress_is_lost(trainers, steps):
    for trainer in trainers:
        np.testing.assert_array_equal(np.stack(list(trainer.weights.values())), 2 * steps)


@pytest.mark.parametrize("total", [SPLIT_AT - 1, SPLIT_AT, SPLIT_AT + 4, 8 * EVERY])
def test_all_ranks_split_in_the_same_step_and_lose_no_progress(make_job, clock, total):
    first, second = make_job(2, 2).parallel(lambda store: Trainer(store, clock).finish(total))
    assert first.written == second.written
    assert_no_progress_is_lost([first, second], total)
    together(lambda: first.finish(10 * EVERY), lambda: second.finish(10 * EVERY))
    assert first.phases(since=8 * EVERY) == {0, 3, 6}
    assert_no_progress_is_lost([first, second], 10 * EVERY)


def test_the_warning_waits_for_the_fragments_own_rounds(make_job, clock, caplog):
    job = make_job(2, 1)
    trainers = job.parallel(lambda store: Trainer(store, clock).train(SPLIT_AT + EVERY))
    assert "sync_every" not in caplog.text
    job.parallel(lambda store: trainers[store.rank].finish(8 * EVERY))
    assert caplog.text.count("sync_every=18 or more") == 1


def test_one_fragment_stays_one_if_it_was_asked_for(make_job, clock):
    first, _ = make_job(2, 1).parallel(lambda store: Trainer(store, clock, fragments=1).finish(8 * EVERY))
    assert first.phases(since=0) == {3}


def test_it_works_with_a_balanced_straggler(make_job, clock):
    def train(store):
        trainer = Trainer(store, clock, balance=True)
        trainer.step_seconds = (1.0, 1.5)[store.rank]
        return trainer.finish(8 * EVERY)

    first, second = make_job(2, 1).parallel(train)
    assert second.now / 1.5 < 7 * EVERY, "the straggler has skipped steps"
    assert first.phases(since=5 * EVERY) == {0, 3, 6}
    assert all(first.weights[name].tobytes() == second.weights[name].tobytes() for name in NAMES)


@pytest.mark.parametrize("lost_at", [SPLIT_AT - EVERY + 1, SPLIT_AT - 1, SPLIT_AT + 4])
def test_a_worker_that_joins_has_the_same_fragments(make_job, clock, lost_at):
    job = make_job(2, 2, min_workers=2)
    other, _ = job.parallel(lambda store: Trainer(store, clock).train(lost_at))
    joiner, has_entered = Trainer(replace(job, 1), clock), threading.Event()

    def join():
        joiner.step()
        has_entered.set()
        joiner.finish(8 * EVERY)

    together(lambda: other.finish(8 * EVERY), join)
    assert has_entered.is_set() and joiner.phases(since=6 * EVERY) == {0, 3, 6}
    assert all(joiner.weights[name].tobytes() == other.weights[name].tobytes() for name in NAMES)


@pytest.mark.parametrize("saved_at", [EVERY + 1, SPLIT_AT - 1, SPLIT_AT + 4])
@pytest.mark.parametrize("is_new_job", [False, True])
def test_a_checkpoint_loads_whatever_the_fragments_are(make_job, clock, tmp_path, saved_at, is_new_job):
    def save(store):
        trainer = Trainer(store, clock).train(saved_at)
        saved = trainer.local.state_dict(), {name: array.copy() for name, array in trainer.weights.items()}
        store.save(tmp_path / "store")
        return trainer.finish(6 * EVERY), saved

    def load(store):
        trainer, (state, weights) = earlier[store.rank]
        if is_new_job:
            trainer = Trainer(store, clock)
        store.load(tmp_path / "store")
        trainer.local.load_state_dict(state)
        trainer.weights = weights
        return trainer.finish(10 * EVERY)

    job = make_job(2, 1)
    earlier = job.parallel(save)
    assert_no_progress_is_lost((make_job(2, 1) if is_new_job else job).parallel(load), 10 * EVERY)


def test_a_resumed_job_has_the_progress_that_the_fragments_had_not_sent(make_job, clock, tmp_path):
    def train(store):
        Trainer(store, clock).train(6 * EVERY + 5)
        wait_for_snapshot(store)

    make_job(2, 1, snapshot_dir=str(tmp_path), snapshot_every=1).parallel(train)
    resumed = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)))
    trainers = resumed.parallel(lambda store: Trainer(store, clock))
    assert trainers[0].local.steps > SPLIT_AT
    assert_no_progress_is_lost(resumed.parallel(lambda store: trainers[store.rank].finish(8 * EVERY)), 8 * EVERY)


def test_an_array_that_is_added_after_the_split_gets_the_fragment_of_its_name(make_job, clock):
    def work(store):
        trainer = Trainer(store, clock).train(SPLIT_AT + 2 * EVERY)
        phases = {name: steps[-1] % EVERY for name, steps in trainer.written.items()}
        trainer.local.rebind({"a": trainer.weights["a"]})
        trainer.local.rebind(trainer.weights)
        trainer.train(SPLIT_AT + 4 * EVERY)
        assert {name: steps[-1] % EVERY for name, steps in trainer.written.items()} == phases
        assert len(set(phases.values())) == 3

    make_job(2).parallel(work)
