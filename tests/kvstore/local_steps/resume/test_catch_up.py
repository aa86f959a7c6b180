"""`LocalSteps` on workers that are late or join a running job; real stores, in threads."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest
from msgspec import structs

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.checkpoint.registry import Entry
from kvstore.distributed.store import DistStore
from kvstore.errors import MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow

EVERY, WAIT = 4, 60.0
SCHEDULES = [{}, {"delay": 3}, {"fragments": 2}, {"delay": 3, "fragments": 2}, {"balance": True, "fragments": 2}]
each_schedule = pytest.mark.parametrize("schedule", SCHEDULES, ids=lambda schedule: "+".join(schedule) or "plain")


class Trainer:
    """One worker's loop. `seen` has its step count after each call of `step`."""

    def __init__(self, store, **settings):
        self.store, self.seen = store, []
        self.random = np.random.default_rng(store.rank)
        self.weights = {name: np.zeros(8192, np.float32) for name in "ab"}
        self.local = kvstore.LocalSteps(store, self.weights, sync_every=EVERY, **settings)

    def step(self):
        for array in self.weights.values():
            array += self.random.standard_normal(array.size, np.float32)
        self.local.step(self.weights)
        self.seen.append(self.local.steps)

    def train(self, total):
        while self.local.steps < total:
            self.step()
        return self

    def finish(self, total):
        self.train(total).local.finish(self.weights)
        return self

    @property
    def pulled_bytes(self):
        return self.store.stats()["total"]["pulled_bytes"]


def timings_for(schedule):
    """With `balance`, rank 1 takes every second step."""
    return {"step": [1, 2]} if "balance" in schedule else None


def together(*calls):
    with ThreadPoolExecutor(len(calls)) as pool:
        return [future.result() for future in [pool.submit(call) for call in calls]]


def assert_same_end(trainers, steps):
    first = trainers[0]
    assert first.weights["a"].any()
    for trainer in trainers:
        assert (trainer.local.steps, trainer.store.round) == (steps, first.store.round)
        assert all(trainer.weights[name].tobytes() == array.tobytes() for name, array in first.weights.items())


def replace(job, rank):
    """End a worker as a crash does, and return the store of its replacement."""
    job.stores[rank]._leave(failed=True)
    job.stores[rank] = DistStore("dist_sync", structs.replace(job.config, worker_id=rank))
    assert job.stores[rank].replaces
    return job.stores[rank]


@each_schedule
@pytest.mark.costly
def test_late_worker_catches_up_from_compressed_updates_and_takes_part_again(make_job, caplog, schedule):
    job = make_job(2, 2, chunk_elements=4096, timings=timings_for(schedule))
    settings = {"round_deadline": "300ms", "compression_params": "auto,bits=2"}
    punctual, late = job.parallel(lambda store: Trainer(store, **schedule, **settings))
    punctual.train(16)
    assert "worker 1 missed the round deadline of 0.3 s" in caplog.text
    punctual.local.round_deadline = late.local.round_deadline = WAIT  # nobody is late again, however slow the machine
    before = late.pulled_bytes
    while not late.local.catch_ups:
        late.step()
    assert late.local.steps >= 12 and "worker 1 was late for a round" in caplog.text
    assert late.pulled_bytes - before < 2 * 8192 * 4 / 2, "half of the uncompressed weights"
    together(lambda: punctual.finish(24), lambda: late.finish(24))
    assert_same_end([punctual, late], 24)
    assert late.local.catch_ups == 1 and punctual.local.catch_ups == 0


@each_schedule
def test_worker_that_is_late_until_the_end_gets_the_final_weights(make_job, schedule):
    job = make_job(2, 2, chunk_elements=4096, timings=timings_for(schedule))
    punctual, late = job.parallel(lambda store: Trainer(store, round_deadline=0.1, **schedule))
    end = punctual.finish(14).local.steps
    job.stores[0].close()
    late.finish(14)
    assert late.local.steps == end and all(np.array_equal(late.weights[n], punctual.weights[n]) for n in "ab")


def test_worker_that_is_late_only_for_the_last_round_gets_its_result(make_job):
    job = make_job(2)
    trainers = job.parallel(lambda store: Trainer(store, round_deadline=0.1).train(2))
    assert_same_end([trainer.finish(2) for trainer in trainers], 2)


def test_deadline_does_not_complete_a_round_with_fewer_than_min_workers(make_job):
    job = make_job(2, min_workers=2)
    first, second = job.parallel(lambda store: Trainer(store, round_deadline=0.01))
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(first.train, 4)
        with pytest.raises(TimeoutError):
            waiting.result(0.5)
        second.train(4)
    assert_same_end([first, second], 4)
    assert second.local.catch_ups == 0


def test_periodic_checkpoint_has_the_weights_and_step_of_a_round_that_a_worker_missed(make_job, tmp_path):
    job = make_job(2, 2, chunk_elements=4096, checkpoint_dir=str(tmp_path), checkpoint_every=3)
    punctual, late = job.parallel(lambda store: Trainer(store, round_deadline=0.1))
    expected = {name: array.copy() for name, array in punctual.train(12).weights.items()}
    wait_for_snapshot(punctual.train(16).store)
    late.train(16)
    punctual.local.round_deadline = late.local.round_deadline = WAIT
    copy = np.zeros(1, np.uint8).copy
    entry = Entry("position", replicated=False, serialize=copy, serialize_periodic=copy)
    late.store.checkpoints.register("position", entry)
    together(lambda: punctual.train(20), lambda: late.train(20))
    wait_for_snapshot(late.store)
    assert not list(tmp_path.glob("round-4.*")), "the late worker took the checkpoint of round 3 in round 4"
    resumed = Trainer(make_job(1, 2, chunk_elements=4096, resume=resume_text(latest_whole(tmp_path))).stores[0])
    assert resumed.local.steps == 12 and all(np.array_equal(resumed.weights[n], expected[n]) for n in "ab")


def test_deadline_ends_with_the_local_steps_that_set_it(make_job):
    job = make_job(2)
    job.parallel(lambda store: Trainer(store, round_deadline=0.05).finish(1))
    first, second = job.parallel(Trainer)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(first.train, 4)
        with pytest.raises(TimeoutError):
            waiting.result(0.5)
        second.train(4)
    assert second.local.catch_ups == 0


@each_schedule
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.costly
def test_joiner_enters_while_rounds_continue(make_job, schedule, lost):
    job = make_job(2, 2, chunk_elements=4096, min_workers=1, timings=timings_for(schedule))
    trainers = job.parallel(lambda store: Trainer(store, **schedule).train(8))
    other, joiner = trainers[1 - lost], Trainer(replace(job, lost), **schedule)
    other.train(24)  # it waits neither for the download, nor until the joiner's first step
    end, has_end = [], threading.Event()

    def keep_training():
        while not (has_end.is_set() and other.local.steps >= end[0]):
            other.step()
        other.finish(end[0])

    def join():
        joiner.step()
        end.append((joiner.local.steps // EVERY + 4) * EVERY)
        has_end.set()
        joiner.finish(end[0])

    together(keep_training, join)
    assert joiner.seen[0] >= 20 and joiner.seen[0] % (EVERY // schedule.get("fragments", 1)) == 0
    assert_same_end([other, joiner], end[0])


@each_schedule
@pytest.mark.parametrize("total", [16, 19])
@pytest.mark.costly
def test_joiner_runs_no_round_after_the_others_have_finished(make_job, schedule, total):
    job = make_job(2, 2, chunk_elements=4096, min_workers=1, timings=timings_for(schedule))
    other, _ = job.parallel(lambda store: Trainer(store, **schedule).train(8))
    joiner = Trainer(replace(job, 1), **schedule)
    other.finish(total)
    joiner.finish(total)
    assert len(joiner.seen) == 1
    assert_same_end([other, joiner], other.local.steps)


@pytest.mark.parametrize("finished", [False, True])
def test_joiner_that_steps_before_it_checks_the_target_does_not_pass_it(make_job, finished):
    job = make_job(2, min_workers=1)
    other, _ = job.parallel(lambda store: Trainer(store).train(8))
    store = replace(job, 1)
    other.finish(12) if finished else other.train(12)
    joiner = Trainer(store)
    joiner.step()
    assert_same_end([other.finish(12), joiner.finish(12)], 12)


@pytest.mark.parametrize(("steps", "after_first_step"), [(1, 1), (7, 6)])
def test_joiner_starts_at_the_last_round_and_keeps_its_first_step_only_at_step_0(make_job, steps, after_first_step):
    job = make_job(2, min_workers=2)
    job.parallel(lambda store: Trainer(store, fragments=2).train(steps))
    joiner = Trainer(replace(job, 1), fragments=2)
    assert joiner.local.steps == steps - 1
    joiner.step()
    assert joiner.seen == [after_first_step]


@pytest.mark.parametrize("given", [90, "90s", "1.5 min", timedelta(seconds=90)])
def test_deadline_is_a_duration(given):
    local = kvstore.LocalSteps(kvstore.create("device"), {"w": np.zeros(2)}, round_deadline=given)
    assert local.round_deadline == 90.0


@pytest.mark.parametrize(
    "settings",
    [
        *({"round_deadline": value} for value in (0, -1, "soon", float("nan"))),
        {"round_deadline": 1, "compression_params": "ef21"},
    ],
)
def test_wrong_deadline_is_refused(settings):
    with pytest.raises(ParameterError, match="round_deadline"):
        kvstore.LocalSteps(kvstore.create("device"), {"w": np.zeros(2)}, **settings)


def test_deadline_must_be_equal_on_all_ranks(make_job):
    errors = make_job(2).errors(lambda store: Trainer(store, round_deadline=store.rank or None))
    assert all(isinstance(error, MismatchError) and "round_deadline" in str(error) for error in errors)


def test_a_late_worker_that_finishes_follows_those_that_have_trained_on(make_job):
    first, late = make_job(2).parallel(lambda store: Trainer(store, delay=3, round_deadline=0.05))
    first.finish(5).finish(10)
    assert_same_end([first, late.finish(5)], 10)
