"""The scaled merge, the default outer step: its rule, its stability, and real jobs."""

import ml_dtypes
import numpy as np
import pytest

import kvstore
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from tests.kvstore.local_steps.outer.test_optional_spectral_merge import bits, first_step, trained
from tests.kvstore.local_steps.outer.test_spectrum import error, with_spectrum

norm = np.linalg.norm


def merged(changes):
    step = np.mean(changes, axis=0)
    scaled_merge(step.reshape(-1), step.shape, 0, len(changes), [norm(change) for change in changes])
    return step


@pytest.mark.parametrize("workers", [1, 2, 8])
@pytest.mark.parametrize("shape", [(2, 2), (16, 300), (300, 16), (100, 128)])
def test_singular_values_become_their_nth_roots(workers, shape):
    change = with_spectrum(np.random.default_rng(0), np.geomspace(1, 0.1, min(shape)), *shape)
    left, values, right = np.linalg.svd(change, full_matrices=False)
    expected = (left * values ** (1 / workers)) @ right
    expected *= np.vdot(change, change) / np.vdot(expected, change)
    assert error(merged([change] * workers), expected) < 0.01


@pytest.mark.parametrize(
    ("changes", "step"),
    [
        (np.eye(4), [0.5] * 4),  # independent: as long as one of them
        (np.eye(2), [0.6] * 2),
        ([[1.0, 0], [3.0, 0]], [2, 0]),  # they agree: the mean
        ([[4.0], [0.0], [0.0], [0.0]], [1]),
        ([[9.0], [-8.0], [9.0], [-8.0]], [1]),  # they cancel: at most twice the mean
        ([[1.0], [-1.0]], [0]),
    ],
)
def test_the_length_of_a_step(changes, step):
    np.testing.assert_allclose(merged(np.array(changes)), step)


@pytest.mark.parametrize("shape", [(100, 70), (8, 100), (300, 400)])
@pytest.mark.parametrize("scale", [1e-30, 1e-12, 1, 1e30])
def test_zeros_stay_and_nothing_overflows(shape, scale):
    change = np.random.default_rng(0).standard_normal(shape, "f4") * np.float32(scale)
    change[::3], change[:, 1::4] = 0, 0
    step = change.copy()
    scaled_merge(step.reshape(-1), shape, 0, 8, [])
    assert np.isfinite(step).all() and ((step == 0) == (change == 0)).all()


@pytest.mark.parametrize("workers", [2, 8, 32])
@pytest.mark.parametrize("progress", [0.05, 1.0])
@pytest.mark.parametrize("shape", [(500,), (24, 40)])
def test_a_converged_model_does_not_drift(workers, progress, shape):
    """The optimum is 0. A round takes each worker this share of the way there, with noise."""
    rng = np.random.default_rng(0)

    def distances(workers):
        weights, found = 30 + rng.standard_normal(shape), []
        for _ in range(600):
            weights -= merged(progress * (weights + rng.standard_normal((workers, *shape))))
            found.append(norm(weights))
        return np.mean(found[300:450]), np.mean(found[450:])

    (earlier, later), (_, alone) = distances(workers), distances(1)
    assert later == pytest.approx(earlier, rel=0.05) and later < alone


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2", ml_dtypes.bfloat16])
@pytest.mark.costly
def test_all_ranks_get_identical_bits_from_any_number_of_servers(make_job, dtype):
    jobs = [make_job(3, servers) for servers in (1, 3)]
    (before, weights), *others = (
        found for job in jobs for found in job.parallel(lambda kv: trained(kv, dtype, outer_merge=None))
    )
    assert all(bits(other) == bits(weights) for _, other in others)
    assert weights["embedding"][::3].tobytes() == before["embedding"][::3].tobytes()


def step_in(job, change_of, dtype="f4", **settings):
    """Return the result of one round, for two arrays of several chunks."""

    def train(store):
        weights = {name: np.zeros(40_000, dtype) for name in "ab"}
        local = kvstore.LocalSteps(store, weights, 2, **settings)
        for array in weights.values():
            array += change_of(store.rank).astype(dtype)
        local.step(weights)
        return np.stack(list(local.finish(weights).values())).astype("f8")

    return job.parallel(train)[0]


def noise(seed):
    return np.random.default_rng(seed).standard_normal(40_000) * np.geomspace(1, 10, 40_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"dtype": ml_dtypes.bfloat16}, {"fragments": 2}, {"balance": True, "delay": 1}], ids=str
)
def test_four_independent_workers_go_twice_as_far_as_their_mean(make_job, settings):
    mean = np.mean([noise(rank) for rank in range(4)], axis=0)
    steps = step_in(make_job(4, 2, chunk_elements=16384, timings={"step": 1}), noise, **settings)
    np.testing.assert_allclose(steps @ mean / (mean @ mean), 2, rtol=0.08)


@pytest.mark.slow
def test_only_the_workers_of_the_round_count(make_job):
    def change_of(rank):
        return noise(rank) * (1000 if rank == 4 else 1)

    steps = step_in(make_job(5, 1, chunk_elements=16384), change_of, compression_params=None)
    assert error(steps[0], 2 * np.mean([noise(rank) for rank in range(4)], axis=0)) < 0.02


@pytest.mark.slow
@pytest.mark.costly
def test_a_codecs_noise_is_not_taken_for_disagreement(make_job):
    change = noise(0)
    steps = step_in(make_job(4, 1), lambda _: change, compression_params={"type": "qsgd", "bits": 2})
    np.testing.assert_allclose(steps @ change / (change @ change), 1, rtol=0.05)


def test_error_feedback_is_refused():
    with pytest.raises(kvstore.ParameterError, match=r"topk.*scaled merge"):
        first_step(outer_merge="scaled", compression_params={"type": "topk"})


def test_a_chunk_that_changes_only_outside_of_its_whole_rows_is_unchanged():
    step = np.zeros(16 * 16 + 1)
    step[-1] = 2
    scaled_merge(step, (32, 16), 0, 2, [2, 2])
    assert step.tolist() == [0] * 256 + [2]
