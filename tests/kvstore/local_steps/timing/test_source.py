"""The job setting `timings`: its model, and jobs that run on it."""

import json

import numpy as np
import pytest

import kvstore
from kvstore.config import environment_of, read_config
from kvstore.errors import MismatchError, ParameterError
from kvstore.local_steps.timing import source
from kvstore.server.launch.remote.token import read_token, write_token
from kvstore.timings import parse_timings
from tests.kvstore.conftest import make_job
from tests.kvstore.local_steps.resume.test_catch_up import together

__all__ = ["make_job"]


def train(store, steps, **settings):
    """Return the length and the delay after each step, and the seconds that the job has taken."""
    weights = {name: np.zeros(100, np.float32) for name in "abc"}
    local, choices = kvstore.LocalSteps(store, weights, compression_params=None, **settings), {}
    while local.steps < steps:
        for array in weights.values():
            array += 1 + store.rank
        local.step(weights)
        choices[local.steps] = local.sync_every, local.delay
    local.finish(weights)
    return choices, local._engine.clock()


def test_durations_are_by_rank_and_change_at_steps():
    timings = parse_timings('{"step": [1, 2], "exchange": 4, "changes": {"20": {"step": 5}, "10": {"step": [3, 4]}}}')
    assert [timings.seconds("step", rank, 9) for rank in range(3)] == [1, 2, 2]
    assert [timings.seconds("step", 1, step) for step in (10, 19, 20)] == [4, 4, 5]
    assert (timings.seconds("exchange", 1, 20), timings.seconds("latency", 1, 20)) == (4, 0)


@pytest.mark.parametrize(
    ("text", "counted"), [("", 0.3), ('{"scale": 2}', 0.3), ('{"step": 1}', 0), ('{"round_trip": 0.1}', 0.1)]
)
def test_a_model_decides_how_far_a_link_is(text, counted):
    assert parse_timings(text).round_trip_of(0.3) == counted


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("slow", "malformed"),
        ('{"steps": 1}', "unknown field `steps`"),
        ('{"step": 0}', r"\$\.step"),
        ('{"step": []}', r"\$\.step"),
        ('{"exchange": 1}', "need a `step`"),
        ('{"step": 1, "scale": 2}', "excludes a `step`"),
        ('{"step": 1, "changes": {"5": {"scale": 2}}}', "unknown field `scale`"),
    ],
)
def test_a_wrong_model_is_refused_with_the_settings(text, reason):
    with pytest.raises(ParameterError, match=f"KVSTORE_TIMINGS.*{reason}"):
        read_config({"KVSTORE_TIMINGS": text}, required=())


def test_the_join_token_carries_the_model():
    joined = read_token(write_token(environment_of(timings={"step": [1, 2]})))
    assert json.loads(joined["KVSTORE_TIMINGS"]) == {"step": [1, 2]}


def test_a_scale_multiplies_the_measured_time():
    real, scaled = (source.source_for(parse_timings(text), 0, 1) for text in ("", '{"scale": 4}'))
    assert 4 * real.now() <= scaled.now() <= 4 * real.now()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timings", "seconds"),
    [
        ({"step": 1}, 12),
        ({"step": 1, "exchange": 2, "latency": 1}, 12 + 3 * 3),
        ({"step": 1, "overhead": 0.5}, 12 + 3 * 0.5),
        ({"step": [1, 3], "exchange": 2}, 36 + 3 * 2),
    ],
)
def test_a_blocking_round_waits_for_the_slowest_worker_and_the_exchange(make_job, timings, seconds):
    results = make_job(2, 1, timings=timings).parallel(lambda store: train(store, 12, sync_every=4))
    assert [ended for _, ended in results] == [seconds] * 2


@pytest.mark.slow
def test_a_delay_hides_the_exchange_and_fragments_divide_it(make_job):
    def seconds(**settings):
        job = make_job(2, 1, timings={"step": 1, "exchange": 6})
        return job.parallel(lambda store: train(store, 60, sync_every=6, delay=2, **settings))[0][1]

    assert seconds() == 60 + 9 * 4 + 6 + 6
    assert seconds(fragments=3) == 60 + 2 + 2  # only `finish` waits: for the round in flight, and for a last one


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timings", "choice"),
    [({"exchange": 1}, (6, 2)), ({"exchange": 2}, (15, 5)), ({"exchange": 0.5, "overhead": 0.5}, (15, 2))],
)
@pytest.mark.costly
def test_the_automatic_length_follows_the_model(make_job, timings, choice):
    job = make_job(2, 1, timings={"step": 0.5} | timings)
    for choices, _ in job.parallel(lambda store: train(store, 90, sync_every="auto")):
        assert choices[90] == choice


@pytest.mark.slow
def test_jitter_is_seeded(make_job):
    timings = {"step": 1, "exchange": 2, "jitter": 0.5}
    first, second = (
        make_job(2, 1, timings=timings).parallel(lambda kv: train(kv, 30, sync_every="auto")) for _ in "12"
    )
    assert first == second and first[0][1] % 1


def test_a_local_store_reads_the_variable(monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"step": 2}')
    assert train(kvstore.create("device"), 5, sync_every=2)[1] == 10


@pytest.mark.slow
def test_workers_with_different_sources_refuse_each_other(make_job, monkeypatch):
    measured, modelled = make_job(2, 1).stores
    monkeypatch.setattr(modelled, "_config", read_config({}, (), timings={"step": 1}))

    def refused(store):
        with pytest.raises(MismatchError, match="timings"):
            train(store, 1)

    together(lambda: refused(measured), lambda: refused(modelled))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "pins"),
    [
        ({"sync_every": "auto"}, "sync_every=6, delay=2, fragments=3"),
        ({"sync_every": "auto", "fragments": 1}, "sync_every=15, delay=5"),
        ({"sync_every": "auto", "auto_scale": True}, "sync_every=6, delay=2, fragments=3"),
        ({"sync_every": "auto", "balance": True}, "sync_every=6, delay=2, fragments=3, balance=False"),
        ({"sync_every": 30, "delay": "auto", "auto_scale": True}, "sync_every=30, delay=6"),
        ({"sync_every": 6, "delay": "auto"}, "sync_every=6, delay=2, fragments=3"),
        ({"sync_every": "auto", "delay": 0, "outer_lr": 1}, "sync_every=51, delay=0, outer_momentum=0"),
        ({"sync_every": 6, "delay": 2}, None),
    ],
    ids=str,
)
@pytest.mark.costly
def test_a_job_says_once_what_pins_its_choice(make_job, caplog, settings, pins):
    make_job(2, 1, timings={"step": 1, "exchange": 4}).parallel(lambda store: train(store, 240, **settings))
    said = [text.partition("bit for bit, set ")[2] for text in caplog.messages if "bit for bit" in text]
    assert said == ([pins] if pins else [])
