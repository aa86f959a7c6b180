"""`sync_every="auto"` with real stores, in threads: joins, fragments, balance and checkpoints."""

from functools import partial

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, MismatchError, ParameterError
from kvstore.local_steps.timing.auto_length_rule import SECONDS_PER_PARAMETER
from kvstore.local_steps.timing.first_length import LARGE_MODEL
from tests.kvstore.conftest import LARGE_SIZE, LARGE_STEP, wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together
from tests.kvstore.local_steps.timing.test_automatic_fragments import Trainer, assert_no_progress_is_lost

pytestmark = pytest.mark.slow

each_setting = pytest.mark.parametrize("settings", [{}, {"fragments": 1}, {"fragments": 4}, {"delay": 0}], ids=str)

TIMINGS = {"step": 1, "exchange": 9, "changes": {150: {"exchange": 0.3}}}
LARGE_TIMINGS = {
    "parameters": LARGE_SIZE,
    "step": LARGE_STEP,
    "exchange": 9 * LARGE_STEP,
    "changes": {150: {"exchange": 0.3 * LARGE_STEP}},
}


@pytest.fixture
def make_job(make_job):
    return partial(make_job, timings=TIMINGS)


class Auto(Trainer):
    def __init__(self, store, **settings):
        super().__init__(store, sync_every="auto", **{"delay": None} | settings)
        self.lengths = {}

    def step(self):
        super().step()
        self.lengths[self.local.steps] = self.local.sync_every


def assert_agree(first, second):
    assert second.lengths.items() <= first.lengths.items()
    assert first.store.round == second.store.round
    assert all(array.tobytes() == second.weights[name].tobytes() for name, array in first.weights.items())


@each_setting
@pytest.mark.costly
def test_rounds_grow_and_shrink_on_all_ranks_and_lose_no_progress(make_job, caplog, settings):
    trainers = make_job(2, 2).parallel(lambda store: Auto(store, **settings).finish(20).finish(37).finish(901))
    assert_agree(*trainers)
    assert_no_progress_is_lost(trainers, 901)
    lengths = trainers[0].lengths
    assert lengths[1] < lengths[100] > lengths[901]
    assert caplog.text.count(f"chose rounds of {lengths[100]} steps") == 1


def test_a_balanced_straggler_meets_the_others_at_every_round(make_job):
    job = make_job(2, 1, timings=TIMINGS | {"step": [1, 2]})
    fast, slow = job.parallel(lambda store: Auto(store, balance=True, fragments=1).finish(402))
    assert_agree(fast, slow)
    assert fast.lengths[100] >= 3 * 9 and fast.lengths[400] == 3
    assert [step for step in slow.lengths if step > 390] == [393, 396, 399, 402]
    assert 2 * slow.taken <= fast.taken


def assert_a_joiner_agrees(job, lost_at, total, **settings):
    other, _ = job.parallel(lambda store: Auto(store, **settings).train(lost_at))
    joiner = Auto(replace(job, 1), **settings)
    together(lambda: other.finish(total), lambda: joiner.finish(total))
    assert_agree(other, joiner)
    return joiner


@each_setting
@pytest.mark.parametrize("lost_at", [2, 3, 10, 11, 19, 23, 29, 190])
@pytest.mark.costly
def test_a_worker_that_joins_has_the_same_rounds(make_job, settings, lost_at):
    assert_a_joiner_agrees(make_job(2, 2, min_workers=2), lost_at, 300, **settings)


@each_setting
@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.costly
def test_a_resumed_job_begins_with_its_rounds(make_job, tmp_path, settings, workers):
    def train(store):
        trainer = Auto(store, **settings)
        while trainer.local.steps < 90:
            trainer.step()
            wait_for_snapshot(store)
        return trainer.lengths[90]

    length, _ = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(train)
    resumed = make_job(workers, 1, resume=resume_text(latest_whole(tmp_path)))
    trainers = resumed.parallel(lambda store: Auto(store, **settings).finish(140))
    assert length > 6 and set(trainers[-1].lengths.values()) == {length}
    assert_agree(trainers[0], trainers[-1])
    if workers == 2:
        assert_no_progress_is_lost(trainers, 140)


def assert_a_loaded_job_continues(job, loading_job, path, saved_at, **settings):
    def save(store):
        trainer = Auto(store, **settings).train(saved_at)
        saved = trainer.local.state_dict(), {name: array.copy() for name, array in trainer.weights.items()}
        store.save(path)
        return trainer.finish(230), saved

    def load(store):
        before, (state, weights) = earlier[store.rank]
        trainer = before if loading_job is job else Auto(store, **settings)
        store.load(path)
        trainer.local.load_state_dict(state)
        trainer.weights = weights
        assert trainer.local.sync_every == before.lengths[saved_at]
        return trainer.finish(100)

    earlier = job.parallel(save)
    assert_no_progress_is_lost(loading_job.parallel(load), 100)


@pytest.mark.parametrize("saved_at", [2, 10, 19, 23, 49])
@pytest.mark.parametrize("is_new_job", [False, True])
@pytest.mark.costly
def test_a_saved_job_continues_with_its_rounds(make_job, tmp_path, saved_at, is_new_job):
    job = make_job(2, 1)
    assert_a_loaded_job_continues(job, make_job(2, 1) if is_new_job else job, tmp_path / "store", saved_at)


def test_a_large_model_overlaps_even_its_first_round(make_job):
    def train(store):
        trainer = Auto(store).train(3)
        assert (trainer.local.sync_every, trainer.local.delay) == (39, 13), "by the slower worker's steps"
        assert not trainer.train(14).local.writes_next and trainer.train(15).local.writes_next
        return trainer.finish(500)

    after_compiling = {1: {"step": [LARGE_STEP / 2, LARGE_STEP]}}
    timings = LARGE_TIMINGS | {"step": 50 * LARGE_STEP, "changes": LARGE_TIMINGS["changes"] | after_compiling}
    trainers = make_job(2, 1, timings=timings).parallel(train)
    assert_agree(*trainers)
    assert_no_progress_is_lost(trainers, 500)
    assert trainers[0].lengths[500] == 3


def test_eight_distant_machines_hide_their_first_rounds_and_then_split_the_model(make_job):
    timings = {"parameters": 40_000_000, "step": 1.5, "exchange": 7.2, "latency": 0.8}
    trainers = make_job(8, 1, timings=timings).parallel(lambda store: Auto(store).train(120))
    schedule = trainers[0].local._engine.run.schedule
    assert (trainers[0].lengths[3], trainers[0].lengths[120], schedule.fragments) == (21, 12, 3)
    assert schedule.time.blocked_seconds == 0


@pytest.mark.costly
def test_a_large_model_that_restarts_at_a_later_step_gets_the_estimate_too(make_job):
    def train(store):
        trainer = Auto(store, untrained=LARGE_MODEL)
        trainer.local.restart(trainer.weights, 99)
        return trainer.train(102).lengths[102]

    timings = {"step": SECONDS_PER_PARAMETER * LARGE_MODEL / 10}  # the exchange is assumed to take 10 steps
    assert make_job(2, 1, timings=timings).parallel(train) == [39, 39]


@pytest.mark.parametrize(
    ("settings", "length"), [({}, 39), ({"fragments": 1}, 39), ({"fragments": 4}, 12), ({"delay": 0}, 99)], ids=str
)
@pytest.mark.parametrize("lost_at", [1, 3, 8])
@pytest.mark.costly
def test_a_joiner_has_the_first_rounds_of_a_large_model(make_job, settings, length, lost_at):
    job = make_job(2, 2, min_workers=2, timings=LARGE_TIMINGS)
    joiner = assert_a_joiner_agrees(job, lost_at, 300, **settings)
    assert joiner.lengths[min(step for step in joiner.lengths if step > 6)] == length


@pytest.mark.parametrize("saved_at", [2, 3, 8])
@pytest.mark.costly
def test_a_large_model_is_saved_in_its_first_round(make_job, tmp_path, saved_at):
    jobs = [make_job(2, 1, timings=LARGE_TIMINGS) for _ in range(2)]
    assert_a_loaded_job_continues(*jobs, tmp_path / "store", saved_at)


def alone(**settings):
    return kvstore.LocalSteps(kvstore.create("device"), {"w": np.zeros(3, "f4")}, **{"sync_every": "auto"} | settings)


def loaded(saved, path):
    writer, local = alone(), alone()
    writer.kvstore.checkpoints.user_state["gradkv/round length"] = saved
    writer.kvstore.save(path)
    local.kvstore.load(path)
    return local


def test_a_second_run_measures_its_own_rounds(make_job):
    def train(store):
        return Auto(store).finish(50).lengths, Auto(store).finish(50).lengths

    for first, second in make_job(2, 1).parallel(train):
        assert first == second


def test_format_1_of_the_saved_state_is_read(tmp_path):
    local = loaded('{"format":1,"agreement":[36,12,21,24,0,0,2]}', tmp_path / "store")
    local.steps = 36
    assert (local.sync_every, local._engine.run.schedule.auto.fragments_at(36), local.kvstore.user_state) == (21, 3, {})
    assert local._engine.run.schedule.auto.agreement.backoff == 2


def test_format_2_of_the_saved_state_is_read(tmp_path):
    local = loaded('{"format":2,"agreement":[36,12,21,0,0,0,2,1,3500,8000,4000,8000]}', tmp_path / "store")
    assert [local._engine.run.schedule.parts_at(step) for step in (35, 36)] == [8, 4]


def test_format_3_of_the_saved_state_is_read(tmp_path):
    local = loaded('{"format":3,"agreement":[36,12,9,36,0,0,2,2,3500,8000,8000,8000,17]}', tmp_path / "store")
    agreement = local._engine.run.schedule.auto.agreement
    assert (agreement.parts_after, agreement.fragment_seed) == (8, 17)


def test_format_4_of_the_saved_state_is_read(tmp_path):
    text = '{"format":4,"agreement":[36,3,6,0,0,0,1,3,1500,1000,2000,2000,17,2900,961656599,1],"direction":"%s"}'
    agreement = loaded(text % ("f4EA" * 341 + "fw=="), tmp_path / "store")._engine.run.schedule.auto.agreement
    assert (agreement.length_after, agreement.parts_after, agreement.fragment_seed) == (6, 2, 17)
    assert agreement.gain == 2.706 and agreement.learning_rate == np.float32(2e-4)


def test_format_5_of_the_saved_state_is_read(tmp_path):
    text = '{"format":5,"agreement":[36,3,6,0,0,0,1,1000,2000,17,2900,961656599],"direction":"%s"}'
    agreement = loaded(text % ("f4EA" * 341 + "fw=="), tmp_path / "store")._engine.run.schedule.auto.agreement
    assert (agreement.length_after, agreement.parts_after, agreement.fragment_seed, agreement.gain) == (6, 2, 17, 2.9)
    assert agreement.learning_rate == np.float32(2e-4)
    for unknown in (text % "f4EA", '{"format":6,"agreement":[36,12,21]}'):
        with pytest.raises(CheckpointError, match="sync_every"):
            loaded(unknown, tmp_path / "store")


def test_wrong_settings_are_refused(make_job):
    with pytest.raises(ParameterError, match=r"'sync_every'.*'often'.*'auto'"):
        alone(sync_every="often")
    with pytest.raises(ParameterError, match=r"'delay'.*'auto' or 0"):
        alone(delay=2)
    with pytest.raises(MismatchError, match="sync_every"):
        make_job(2, 1).parallel(lambda kv: kvstore.LocalSteps(kv, {"w": np.zeros(3)}, ("auto", 6)[kv.rank]))


@pytest.mark.parametrize(("sync_every", "delay"), [(10, 10), (10, -1), (10, "auto"), ("auto", 1)])
def test_a_wrong_delay_cannot_be_set_later(sync_every, delay):
    local = alone(sync_every=sync_every)
    with pytest.raises(ParameterError, match="'delay'"):
        local.delay = delay


def test_checkpoints_are_announced_a_round_ahead_once_a_delay_is_set(make_job, tmp_path, monkeypatch):
    def train(store):
        trainer, announced = Trainer(store, delay=0), []
        monkeypatch.setattr(store.checkpoints.steps, "announce", lambda _, step, rounds_ahead: announced.append(step))
        trainer.train(9).local.delay = 2
        trainer.train(20)
        return announced

    assert make_job(1, 1, checkpoint_dir=str(tmp_path)).parallel(train) == [[9, 27]]
