"""On a link that is too slow for whole rounds, `delay="auto"` splits the model into fragments."""

import threading
from functools import partial

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together
from tests.kvstore.local_steps.timing.test_auto_delay import PinnedJob

pytestmark = pytest.mark.slow

EVERY = 9
NAMES = "abcdefgh"
SPLIT_AT = 4 * EVERY
"""Two rounds are measured, and the third carries the decision."""
TIMINGS = {"step": 1, "latency": 6}
"""Every round takes 6 steps, also that of a fragment."""


def split_steps(durations, step_seconds=1.0):
    """Return the first step with fragments on each worker, or None. `durations` are their rounds', in steps."""
    schedules = PinnedJob([durations] * 6, EVERY, fragments=None, step_seconds=step_seconds).schedules
    return {next((step for step in range(99) if one.auto.fragments_at(step) == 3), None) for one in schedules}


def test_only_a_slow_link_splits_the_model():
    assert split_steps([6, 7]) == {SPLIT_AT}
    assert split_steps([3, 3]) == {None}, "the delay hides these rounds"
    assert split_steps([7, 1]) == {None}, "the second worker is a straggler"
    assert split_steps([6, 7], step_seconds=0.1) == {None}, "three round trips would block longer than one"


class Trainer:
    """A step adds 1 to rank 0's weights and 3 to rank 1's. `written`: when each array changed.

    The model has `untrained` further parameters.
    """

    def __init__(self, store, sync_every=EVERY, untrained=0, **settings):
        self.store, self.taken = store, 0
        self.weights = {name: np.zeros(100, np.float32) for name in NAMES}
        if untrained:
            self.weights |= {f"untrained {number}": np.zeros(untrained // 4, np.float32) for number in range(4)}
        self.written = {name: [] for name in NAMES}
        settings = {"delay": "auto", "outer_momentum": 0, "compression_params": None} | settings
        self.local = kvstore.LocalSteps(store, self.weights, sync_every, **settings)

    def train(self, total):
        while self.local.steps < total:
            self.step()
        return self

    def step(self):
        self.taken += 1
        for name in NAMES:
            self.weights[name] += 1.0 + 2 * self.store.rank
        before = {name: self.weights[name][0] for name in NAMES}
        self.local.step(self.weights)
        for name in NAMES:
            if self.weights[name][0] != before[name]:
                self.written[name].append(self.local.steps)

    def finish(self, total):
        self.train(total).local.finish(self.weights)
        return self

    def phases(self, since):
        """Return the steps within a round at which results have been applied."""
        return {step % EVERY for steps in self.written.values() for step in steps if step > since}


@pytest.fixture
def make_job(make_job):
    return partial(make_job, timings=TIMINGS)


def assert_no_progress_is_lost(trainers, steps):
    for trainer in trainers:
        np.testing.assert_array_equal(np.stack([trainer.weights[name] for name in NAMES]), 2 * steps)


@pytest.mark.parametrize("total", [SPLIT_AT - 1, SPLIT_AT, SPLIT_AT + 4, 8 * EVERY])
def test_all_ranks_split_in_the_same_step_and_lose_no_progress(make_job, total):
    first, second = make_job(2, 2).parallel(lambda store: Trainer(store).finish(total))
    assert first.written == second.written
    assert_no_progress_is_lost([first, second], total)
    together(lambda: first.finish(10 * EVERY), lambda: second.finish(10 * EVERY))
    assert first.phases(since=8 * EVERY) == {0, 3, 6}
    assert_no_progress_is_lost([first, second], 10 * EVERY)


def test_one_fragment_stays_one_if_it_was_asked_for(make_job):
    first, _ = make_job(2, 1).parallel(lambda store: Trainer(store, fragments=1).finish(8 * EVERY))
    assert first.phases(since=0) == {3}


def test_it_works_with_a_balanced_straggler(make_job):
    job = make_job(2, 1, timings=TIMINGS | {"step": [1, 1.5]})
    first, second = job.parallel(lambda store: Trainer(store, balance=True).finish(8 * EVERY))
    assert second.taken < 7 * EVERY, "the straggler has skipped steps"
    assert first.phases(since=5 * EVERY) == {0, 3, 6}
    assert all(first.weights[name].tobytes() == second.weights[name].tobytes() for name in NAMES)


@pytest.mark.parametrize("lost_at", [SPLIT_AT - EVERY + 1, SPLIT_AT - 1, SPLIT_AT + 4])
def test_a_worker_that_joins_has_the_same_fragments(make_job, lost_at):
    job = make_job(2, 2, min_workers=2)
    other, _ = job.parallel(lambda store: Trainer(store).train(lost_at))
    joiner, has_entered = Trainer(replace(job, 1)), threading.Event()

    def join():
        joiner.step()
        has_entered.set()
        joiner.finish(8 * EVERY)

    together(lambda: other.finish(8 * EVERY), join)
    assert has_entered.is_set() and joiner.phases(since=6 * EVERY) == {0, 3, 6}
    assert all(joiner.weights[name].tobytes() == other.weights[name].tobytes() for name in NAMES)


@pytest.mark.parametrize("saved_at", [EVERY + 1, SPLIT_AT - 1, SPLIT_AT + 4])
@pytest.mark.parametrize("is_new_job", [False, True])
@pytest.mark.costly
def test_a_checkpoint_loads_whatever_the_fragments_are(make_job, tmp_path, saved_at, is_new_job):
    def save(store):
        trainer = Trainer(store).train(saved_at)
        saved = trainer.local.state_dict(), {name: array.copy() for name, array in trainer.weights.items()}
        store.save(tmp_path / "store")
        return trainer.finish(6 * EVERY), saved

    def load(store):
        trainer, (state, weights) = earlier[store.rank]
        if is_new_job:
            trainer = Trainer(store)
        store.load(tmp_path / "store")
        trainer.local.load_state_dict(state)
        trainer.weights = weights
        return trainer.finish(10 * EVERY)

    job = make_job(2, 1)
    earlier = job.parallel(save)
    assert_no_progress_is_lost((make_job(2, 1) if is_new_job else job).parallel(load), 10 * EVERY)


def test_a_resumed_job_has_the_progress_that_the_fragments_had_not_sent(make_job, tmp_path):
    def train(store):
        Trainer(store).train(6 * EVERY + 5)
        wait_for_snapshot(store)

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(train)
    resumed = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)))
    trainers = resumed.parallel(lambda store: Trainer(store))
    assert trainers[0].local.steps > SPLIT_AT
    assert_no_progress_is_lost(resumed.parallel(lambda store: trainers[store.rank].finish(8 * EVERY)), 8 * EVERY)


def test_an_array_that_is_added_after_the_split_gets_the_fragment_of_its_name(make_job):
    def work(store):
        trainer = Trainer(store).train(SPLIT_AT + 2 * EVERY)
        phases = {name: steps[-1] % EVERY for name, steps in trainer.written.items()}
        trainer.local.rebind({"a": trainer.weights["a"]})
        trainer.local.rebind(trainer.weights)
        trainer.train(SPLIT_AT + 4 * EVERY)
        assert {name: steps[-1] % EVERY for name, steps in trainer.written.items()} == phases
        assert len(set(phases.values())) == 3

    make_job(2).parallel(work)
