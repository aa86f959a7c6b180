"""A round leaves out a pseudo-gradient that is not finite or far too large, and its worker recovers."""

import numpy as np
import pytest

import kvstore
from kvstore.errors import MismatchError, NonFiniteError, ParameterError
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

pytestmark = pytest.mark.slow

EVERY = 4
AVERAGING = {"outer_lr": 1.0, "outer_momentum": 0.0}
TOP_K = {"type": "topk", "ratio": 0.25, "min_elements": 0}


def train(make_job, workers, update, steps=3 * EVERY, **settings):
    """Return each worker's weights and `times_left_out`. Keys have several chunks on two servers."""

    def run(store):
        weights = {"a": np.zeros((20, 32), "f4"), "b": np.zeros(300, "f4")}
        local = kvstore.LocalSteps(store, weights, EVERY, **{"compression_params": None, **AVERAGING, **settings})
        for step in range(1, steps + 1):
            update(weights, store.rank, step)
            local.step(weights)
        local.finish(weights)
        return np.concatenate([array.ravel() for array in weights.values()]), local.times_left_out

    return make_job(workers, 2, chunk_elements=256).parallel(run)


def faulty(ranks, value, at=6):
    """Rank r moves by r + 1 in each step. The fault is one element of the last chunk of one key."""

    def update(weights, rank, step):
        for array in weights.values():
            array += rank + 1
        if rank in ranks and step == at:
            weights["a"][-1, -1] = value

    return update


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e6, 1e30])
@pytest.mark.parametrize("rank", [0, 2])
def test_all_chunks_are_the_mean_of_the_others(make_job, caplog, rank, value):
    results = train(make_job, 3, faulty([rank], value))
    for weights, _ in results:
        assert set(weights.tolist()) == {8 + (10 if rank == 0 else 6) + 8}
    assert [times for _, times in results] == [int(other == rank) for other in range(3)]
    assert (
        caplog.text.count("was left out") == caplog.text.count(f"worker {rank} was left out of a round at step 8") == 1
    )


@pytest.mark.parametrize("value", [np.nan, 1e6])
@pytest.mark.parametrize(
    "codec", ["auto", TOP_K, {"type": "powersgd", "rank": 2, "min_elements": 0, "warmup_rounds": 0}]
)
def test_a_compressed_job_keeps_nothing_of_the_fault(make_job, codec, value):
    """With error feedback, the residual would deliver it in later rounds."""

    def update(weights, rank, step):
        for array in weights.values():
            array += np.random.default_rng([rank, step]).normal(size=array.shape).astype("f4")
        if rank == 1 and step == 6:
            weights["a"] += value * np.random.default_rng(0).normal(size=(20, 32))

    results = train(make_job, 3, update, 5 * EVERY, compression_params=codec)
    assert [times for _, times in results] == [0, 1, 0]
    assert all(np.array_equal(weights, results[0][0]) for weights, _ in results)
    assert 1 < np.abs(results[0][0]).max() < 50


@pytest.mark.parametrize(("delay", "fragments"), [(2, 1), (0, 2), (3, 2)])
def test_nan_does_not_return_from_other_fragments_or_later_steps(make_job, delay, fragments):
    def update(weights, rank, step):
        spread = 0 * sum(array.sum() for array in weights.values())
        for array in weights.values():
            array += 1 + spread + (np.nan if (rank, step) == (1, 7) else 0)

    results = train(make_job, 3, update, 6 * EVERY, delay=delay, fragments=fragments)
    assert [times for _, times in results] == [0, 1, 0]
    for weights, _ in results:
        assert np.array_equal(weights, results[0][0]) and weights.min() > 22 and weights.max() <= 24


def test_half_of_the_workers_may_be_non_finite(make_job):
    results = train(make_job, 4, faulty([0, 3], np.nan))
    assert set(results[0][0].tolist()) == {30} and [times for _, times in results] == [1, 0, 0, 1]


@pytest.mark.parametrize(("ranks", "factor", "codec"), [([1, 2], 30, None), ([1, 2], 30, "auto"), ([1], None, "auto")])
def test_all_raise_if_most_are_non_finite_or_the_check_is_off(make_job, ranks, factor, codec):
    def run(store):
        weights = {"w": np.zeros(5000, "f4")}
        local = kvstore.LocalSteps(store, weights, 1, compression_params=codec, outlier_factor=factor, **AVERAGING)
        weights["w"][0] = np.nan if store.rank in ranks else 0
        with pytest.raises(NonFiniteError, match="the weights 'w' of worker 1 contain NaN"):
            local.step(weights)
        weights["w"][:] = 1
        return float(local.step(weights)["w"].mean())

    assert make_job(3, 1).parallel(run) == pytest.approx([1] * 3, abs=0.05)


@pytest.mark.parametrize("factor", [None, 1e6])
def test_a_large_pseudo_gradient_counts_if_the_factor_allows_it(make_job, factor):
    weights, times = train(make_job, 3, faulty([1], 1e6), outlier_factor=factor)[1]
    assert weights.max() > 3e5 and times == 0


@pytest.mark.parametrize("codec", [None, "auto", TOP_K])
@pytest.mark.parametrize("scales", [(1, 0, 0), (1, 1, 1, 10, 0.001, 0, 1)])
@pytest.mark.costly
def test_healthy_runs_are_bit_identical(make_job, codec, scales):
    def update(weights, rank, step):
        for array in weights.values():
            array += scales[rank] * np.random.default_rng([rank, step]).normal(size=array.shape).astype("f4")

    on, off = (train(make_job, len(scales), update, compression_params=codec, outlier_factor=f) for f in (30, None))
    assert on[0][0].tobytes() == off[0][0].tobytes() and not any(times for _, times in on)


def test_a_worker_that_takes_many_more_steps_is_no_outlier(make_job):
    def run(store):
        weights = {"w": np.zeros(4, "f4")}
        local = kvstore.LocalSteps(store, weights, 100, balance=True, compression_params=None, **AVERAGING)
        while local.steps < 200:
            weights["w"] += 1
            local.step(weights)
        return weights["w"][0], local.times_left_out, sorted(local.state_dict())

    entries = ["checksum", "dtypes", "loaded", "sent", "steps", "synced"]
    assert make_job(3, 1, timings={"step": [1, 100]}).parallel(run) == [(100 + 34, 0, entries)] * 3


def test_the_worker_reports_it(make_job):
    def run(store):
        weights = {"w": np.zeros(4, "f4")}
        local = kvstore.LocalSteps(store, weights, 1)
        for step in range(4):
            weights["w"] += np.nan if store.rank == 2 and step in (0, 2) else 1
            local.step(weights)
        return store._member.report._build_report(0.0).left_out

    first, _, last = make_job(3, 1).parallel(run)
    assert first is None
    assert (
        last.describe(2)
        == "worker 2 was left out of 2 rounds, most recently round 3: its pseudo-gradient was NaN or infinite"
    )


@pytest.mark.parametrize("factor", [1, 0, -3, float("nan"), "large", False])
def test_a_wrong_factor_is_refused(factor):
    with pytest.raises(ParameterError, match="outlier_factor"):
        kvstore.LocalSteps(kvstore.create("local"), {"w": np.zeros(1, "f4")}, outlier_factor=factor)


def test_all_workers_must_have_the_same_factor(make_job):
    errors = make_job(2, 1).errors(lambda kv: kvstore.LocalSteps(kv, {"w": np.zeros(1)}, outlier_factor=5 + kv.rank))
    assert all(isinstance(error, MismatchError) and "outlier_factor" in str(error) for error in errors)


def test_no_worker_is_left_out_under_a_codec_that_sends_increments(make_job):
    results = train(make_job, 3, faulty([2], 1e6), compression_params=TOP_K | {"type": "ef21"})
    assert [times for _, times in results] == [0, 0, 0]
