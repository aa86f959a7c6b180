"""Rounds overlap with training: `delay="auto"`, and the encoding in the background."""

import threading
import time

import numpy as np
import pytest

import kvstore
from kvstore.compression.encoder import KeyEncoder
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import RoundTiming
from kvstore.local_steps.timing.source import Stopwatch
from kvstore.runtime.handle import Handle
from tests.kvstore.conftest import make_job
from tests.kvstore.local_steps.schedules import new_schedule, pulled_by, receive, summed_reports

__all__ = ["make_job"]

EVERY = 30


class PinnedJob:
    """The schedules of a fixed length with `delay="auto"`. `delays` has an entry for each round."""

    def __init__(self, rounds, sync_every=EVERY, fragments=1, step_seconds=1.0):
        """Each of the `rounds` lists its duration on each worker, in steps."""
        settings, workers = Settings(sync_every, "auto", fragments=fragments), len(rounds[0])
        self.schedules = [new_schedule(settings, rank, workers, 0.0) for rank in range(workers)]
        self.delays = []
        for durations in rounds:
            for schedule in self.schedules:
                for _ in range(sync_every):
                    schedule.count_step()
                schedule.time.block(schedule.steps * step_seconds)
                schedule.time.unblock(schedule.steps * step_seconds)
            tables = summed_reports(self.schedules)
            for schedule, steps in zip(self.schedules, durations, strict=True):
                receive(schedule, tables)
                schedule.note_round(RoundTiming(steps * step_seconds))
            (delay,) = {schedule.delay_at(schedule.steps) for schedule in self.schedules}
            self.delays.append(delay)


@pytest.mark.parametrize(("sync_every", "longest"), [(1, 0), (2, 1), (4, 1), (10, 3), (40, 13), (100, 33)])
def test_the_longest_delay_is_about_a_third_of_a_round(sync_every, longest):
    assert new_schedule(Settings(sync_every, "auto"), 0, 1, 0.0).max_delay == longest


def test_the_delay_rises_at_once_and_falls_after_three_short_rounds():
    """A duration is sent with the next round, and the first one alone does not count."""
    job = PinnedJob([[steps] for steps in (2, 2, 4, 0.01, 0.01, 0.01, 100, 2)])
    assert job.delays == [10, 10, 3, 6, 6, 6, 1, 10]


def test_the_slowest_link_decides():
    assert PinnedJob([[1, 4, 2]] * 4).delays == [10, 10, 6, 6]


def test_a_worker_that_joins_gets_the_delay_from_the_table():
    job, joiner = PinnedJob([[2, 4]] * 3), new_schedule(Settings(EVERY, "auto", fragments=1), 1, 2, 0.0)
    joiner.move_to(3 * EVERY)
    receive(joiner, pulled_by(job.schedules[0]))
    assert joiner.delay_at(joiner.steps) == job.delays[-1] == 6


@pytest.mark.slow
@pytest.mark.parametrize(("fragments", "delays"), [(1, [10, 10, 10, 3, 3, 10, 10]), (2, [10, 10, 3, 3, 3, 10, 10])])
def test_all_ranks_apply_each_round_in_the_same_step_and_lose_no_progress(make_job, fragments, delays):
    """A round's duration is sent with the first fragment's next round, and sets the delay of the one after that."""

    def train(store):
        weights = {"w": np.zeros(1000, np.float32), "b": np.zeros(3, np.float32)}
        settings = {"outer_momentum": 0, "compression_params": None, "fragments": fragments}
        local = kvstore.LocalSteps(store, weights, EVERY, delay="auto", **settings)
        applied = []
        while local.steps < 8 * EVERY:
            for array in weights.values():
                array += 1.0 + 2 * store.rank
            before = weights["w"][0]
            local.step(weights)
            if weights["w"][0] != before:
                applied.append(local.steps % EVERY)
        local.finish(weights)
        return applied, np.concatenate(list(weights.values()))

    timings = {"step": 1, "exchange": [1, 2], "changes": {3 * EVERY + 20: {"exchange": [20, 22]}}}
    for applied, weights in make_job(2, 1, timings=timings).parallel(train):
        assert applied == delays
        assert (weights == 2 * 8 * EVERY).all()


@pytest.mark.parametrize("delay", ["always", 10, -1, 1.5])
def test_a_wrong_delay_is_refused_with_both_choices(delay):
    with pytest.raises(kvstore.ParameterError, match=r"'delay'.*'auto', or an integer in \[0, 10\)"):
        kvstore.LocalSteps(kvstore.create("local"), {"w": np.zeros(3, np.float32)}, 10, delay=delay)


def test_a_state_dict_keeps_its_snapshot_while_later_rounds_reuse_memory():
    weights = {"w": np.zeros(10, np.float32)}
    local, states = kvstore.LocalSteps(kvstore.create("device"), weights, 2, delay=1, outer_momentum=0), []
    for step in range(1, 11):
        weights["w"] += 1.0
        local.step(weights)
        if step in (4, 8):
            states.append(local.state_dict())
    assert [state["sent"]["w"][0] for state in states] == [4, 8]


@pytest.fixture
def may_encode(monkeypatch):
    """No chunk is encoded until this event is set."""
    event, encode = threading.Event(), KeyEncoder._encode_chunk

    def held_back(*arguments):
        assert event.wait(20), "the step has waited for the encoding"
        return encode(*arguments)

    monkeypatch.setattr(KeyEncoder, "_encode_chunk", held_back)
    return event


@pytest.mark.slow
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_training_continues_while_the_snapshot_is_encoded(make_job, may_encode, tmp_path, has_checkpoints):
    def train(store):
        weights = {"w": np.zeros(100_000, np.float32)}
        local = kvstore.LocalSteps(store, weights, 4, delay=3, outer_lr=0.5, outer_momentum=0, compression_params=None)
        for _ in range(6):
            weights["w"] += 1.0
            local.step(weights)
        assert store.round == 1
        may_encode.set()
        assert (store.pull("w") == 2).all(), "a later call reaches the servers after the push"
        local.step(weights)
        return weights["w"]

    settings = {"checkpoint_dir": str(tmp_path)} if has_checkpoints else {}
    (weights,) = make_job(1, 1, chunk_elements=4096, queue_bytes=65536, **settings).parallel(train)
    assert (weights == 2 + 2).all()


@pytest.mark.slow
def test_a_codec_that_fails_in_the_background_fails_the_round_on_all_ranks(make_job, monkeypatch, caplog):
    encode = KeyEncoder._encode_chunk

    def failing(encoder, prepared, ctx):
        if (encoder.rank, encoder.key, prepared.round) == (1, "w", 1):
            raise ValueError("a fault of the codec")
        return encode(encoder, prepared, ctx)

    monkeypatch.setattr(KeyEncoder, "_encode_chunk", failing)

    def train(store):
        weights = {"w": np.zeros(10, np.float32)}
        local = kvstore.LocalSteps(store, weights, 2, delay=1, outer_momentum=0, compression_params=None)
        failed_at = []
        for step in range(1, 7):
            weights["w"] += 1.0 + 2 * store.rank
            try:
                local.step(weights)
            except kvstore.KVStoreError:
                failed_at.append(step)
        local.finish(weights)
        return failed_at, weights["w"].tolist()

    assert make_job(2, 1).parallel(train) == [([3], [12.0] * 10)] * 2
    assert "a fault of the codec" in caplog.text


def test_a_round_is_timed_until_its_result_arrives_not_until_it_is_applied():
    stopwatch, handle = Stopwatch(), Handle("a round")
    before_start = time.monotonic()
    stopwatch.start(handle)
    after_start = time.monotonic()
    time.sleep(0.01)  # the exchange
    handle.idle_seconds, handle.push_seconds = 0.002, 0.003
    before_result = time.monotonic()
    handle.resolve(None)
    after_result = time.monotonic()
    time.sleep(0.01)  # the rest of the delay
    flight = stopwatch.flight()
    assert before_result - after_start <= flight.seconds <= after_result - before_start
    assert (flight.idle_seconds, flight.push_seconds) == (0.002, 0.003)


@pytest.mark.slow
def test_a_job_without_a_model_measures_its_rounds(make_job, caplog):
    """The third round carries two measurements, whatever their values are."""

    def train(store):
        weights = {"w": np.zeros(10, np.float32)}
        local = kvstore.LocalSteps(store, weights, "auto", compression_params=None)
        for _ in range(10):
            local.step(weights)

    make_job(2, 1).parallel(train)
    assert caplog.text.count("sync_every='auto' chose rounds of") == 1
