"""Rounds overlap with training: `delay="auto"`, its advice, and the encoding in the background."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest

import kvstore
from kvstore.compression.encoder import KeyEncoder
from kvstore.local_steps import engine
from kvstore.local_steps.rounds.round import Stopwatch
from kvstore.local_steps.time_split import Flight, TimeSplit
from kvstore.local_steps.timing.advice import BlockingHint
from kvstore.local_steps.timing.auto_delay import AutoDelay, longest_delay
from tests.kvstore.conftest import make_job
from tests.kvstore.local_steps.timing.test_balance import Clock

__all__ = ["make_job"]

EVERY = 30


def delays_after(rounds, sync_every=EVERY):
    """Return each worker's policy and the delay after each round. A round lists its seconds on each worker."""
    times = [TimeSplit(0.0) for _ in rounds[0]]
    policies = [AutoDelay(sync_every, rank, len(times), time) for rank, time in enumerate(times)]
    delays = []
    for number, durations in enumerate(rounds, 1):
        for time in times:  # a step takes a second
            time.steps += sync_every
            time.training_seconds = number * sync_every
        table = sum(policy.before_round() for policy in policies)
        for policy, seconds in zip(policies, durations, strict=True):
            policy.table[:] = table
            policy.after_round()
            policy.note_round(Flight(seconds))
        (delay,) = {policy.steps for policy in policies}
        delays.append(delay)
    return policies, delays


@pytest.mark.parametrize(("sync_every", "longest"), [(1, 0), (2, 1), (4, 1), (10, 3), (40, 13), (100, 33)])
def test_the_longest_delay_is_about_a_third_of_a_round(sync_every, longest):
    assert longest_delay("auto", sync_every) == longest


def test_the_delay_rises_at_once_and_falls_after_two_short_rounds():
    _, delays = delays_after([[seconds] for seconds in (2, 2, 4, 0.01, 0.01, 100, 2)])
    assert delays == [10, 3, 3, 6, 6, 1, 10]


def test_the_slowest_link_decides():
    assert delays_after([[1, 4, 2]] * 3)[1] == [10, 6, 6]


def test_a_worker_that_joins_gets_the_delay_from_the_table():
    (policy, _), delays = delays_after([[2, 4]] * 3)
    joiner = AutoDelay(EVERY, 1, 2, TimeSplit(0.0))
    joiner.table[:] = policy.table
    joiner.after_round()
    assert joiner.steps == delays[-1] == 6


def test_a_slow_link_is_reported_once_with_the_interval_that_would_do():
    (policy, _), _ = delays_after([[24, 25]] * 3)
    assert "25 steps" in (warning := policy.take_warning()) and "sync_every=75 or more" in warning
    assert policy.take_warning() is None
    assert delays_after([[24, 25]] * 5, sync_every=75)[0][0].take_warning() is None


@pytest.mark.parametrize("rounds", [[[25, 2]] * 4, [[25, 25], [2, 2], [2, 2]], [[25, 25]] * 2])
def test_a_straggler_or_one_long_round_is_not_blamed_on_the_link(rounds):
    assert delays_after(rounds)[0][0].take_warning() is None


@pytest.mark.parametrize(
    ("training", "blocked", "hinted_round"),
    [(20, [5] * 6, 3), (20, [2] * 6, None), (20, [60, 1, 1, 1], None), (1, [1] * 10, None), (1, [1] * 20, 16)],
)
def test_the_hint_comes_once_if_rounds_block_for_a_tenth_of_the_time(training, blocked, hinted_round):
    time, hint, now, hinted = TimeSplit(0.0), BlockingHint(), 0.0, []
    for number, seconds in enumerate(blocked, 1):
        time.block(now + training)
        now += training + seconds
        time.unblock(now)
        if hint.after_round(time):
            hinted.append(number)
    assert hinted == ([hinted_round] if hinted_round else [])


@pytest.fixture
def clock(monkeypatch):
    """Each worker sets `now`, and `round_seconds` for the duration that its rounds seem to have."""
    clock = Clock()
    monkeypatch.setattr(engine, "time", clock)
    monkeypatch.setattr(Stopwatch, "seconds", property(lambda _: getattr(clock, "round_seconds", None)))
    return clock


@pytest.mark.slow
@pytest.mark.parametrize(("fragments", "delays"), [(1, [10, 10, 3, 3, 3, 10, 10]), (2, [10, 3, 3, 3, 3, 10, 10])])
def test_all_ranks_apply_each_round_in_the_same_step_and_lose_no_progress(make_job, clock, caplog, fragments, delays):
    """A round's duration is sent with the first fragment's next round, and sets the delay of the one after that."""

    def train(store):
        weights = {"w": np.zeros(1000, np.float32), "b": np.zeros(3, np.float32)}
        settings = {"outer_momentum": 0, "compression_params": None, "fragments": fragments}
        local = kvstore.LocalSteps(store, weights, EVERY, delay="auto", **settings)
        clock.round_seconds, applied = (1.0, 2.0)[store.rank], []
        while local.steps < 8 * EVERY:
            clock.now += 1.0
            if local.steps == 3 * EVERY + 20:
                clock.round_seconds = (20.0, 22.0)[store.rank]
            for array in weights.values():
                array += 1.0 + 2 * store.rank
            before = weights["w"][0]
            local.step(weights)
            if weights["w"][0] != before:
                applied.append(local.steps % EVERY)
        local.finish(weights)
        return applied, np.concatenate(list(weights.values()))

    for applied, weights in make_job(2, 1).parallel(train):
        assert applied == delays
        assert (weights == 2 * 8 * EVERY).all()
    (warning,) = [text for text in caplog.messages if "delay" in text]
    assert "sync_every=66 or more" in warning


@pytest.mark.slow
def test_only_one_rank_gives_the_hint(make_job, clock, caplog, monkeypatch):
    def train(store):
        weights = {"w": np.zeros(10, np.float32)}
        local, pushpull = kvstore.LocalSteps(store, weights, 8), store.pushpull_async

        def slow(*given, **named):
            clock.now += 2.0
            return pushpull(*given, **named)

        monkeypatch.setattr(store, "pushpull_async", slow)
        for _ in range(80):
            clock.now += 1.0
            weights["w"] += store.rank
            local.step(weights)

    make_job(2, 1).parallel(train)
    (hint,) = [text for text in caplog.messages if "delay='auto'" in text]
    assert "20 % of the time" in hint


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

    settings = {"snapshot_dir": str(tmp_path)} if has_checkpoints else {}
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


@pytest.mark.slow
def test_a_round_is_timed_until_its_result_arrives_not_until_it_is_applied(make_job, may_encode, monkeypatch):
    now, durations = [0.0], []
    monkeypatch.setattr("kvstore.local_steps.rounds.round.time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(AutoDelay, "note_round", lambda _, flight: durations.append(flight.seconds))

    def train(store):
        weights = {"w": np.zeros(10, np.float32)}
        local = kvstore.LocalSteps(store, weights, 3, delay="auto", compression_params=None)
        for _ in range(3):
            local.step(weights)
        now[0] = 2.0
        may_encode.set()
        store.barrier()  # waits for the round, and then for an answer of its own
        now[0] = 9.0
        local.step(weights)

    make_job(1, 1).parallel(train)
    assert durations == [2.0]
