"""Compressed pulls under the outer optimizer of local steps, which continues from the workers' weights."""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest

from tests.server.clusters.test_pulls import SHAPE, chunks, gradient

DTYPES = [np.float32, np.float64, np.float16, ml_dtypes.bfloat16]


def started(make_cluster, dtype, pull="auto", start=1.0, **outer):
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_optimizer("diloco", **outer)
    cluster.set_compression({"type": "2bit", "pull": pull})
    cluster.init("w", np.full(SHAPE, start, dtype))
    cluster.pull_all("w")
    return cluster


def after_round(cluster, pseudo_gradients):
    """Push uncompressed, and return the weights that both ranks pull."""
    cluster.wait([worker.push("w", part) for worker, part in zip(cluster.workers, pseudo_gradients, strict=True)])
    first, second = cluster.pull_all("w")
    assert first.tobytes() == second.tobytes()
    return first.reshape(SHAPE).copy()


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize("pull", ["auto", "eden"])
@pytest.mark.parametrize(("rate", "momentum", "gain"), [(1.0, 0.0, 1.0), (1.0, 0.5, 2.5), (0.7, 0.9, 1.92)])
def test_converged_weights_stay_at_the_noise_floor(make_cluster, dtype, pull, rate, momentum, gain):
    """In each round, local steps reach the optimum, zero, up to noise of variance 1 in the workers' mean.

    Uncompressed, the weights' variance is then the `gain` of the outer optimizer: its squared impulse response. Two
    bits add an error of 0.13 times the squared step, which makes it 1.3 to 1.65 times as large. With error feedback
    it would be 2.4 times as large without momentum, and diverge with momentum 0.5.
    """
    variances = {}
    for name in ("none", pull):
        cluster = started(make_cluster, dtype, name, start=0.0, learning_rate=rate, momentum=momentum)
        weights, squares = np.zeros(SHAPE, dtype), []
        for number in range(40):
            noisy = [(weights - 2**0.5 * gradient(rank, number)).astype(dtype) for rank in range(2)]
            weights = after_round(cluster, noisy)
            squares.append(np.square(weights.astype(np.float64)).mean())
        variances[name] = np.mean(squares[20:])
    assert variances["none"] == pytest.approx(gain, rel=0.05)
    assert variances[pull] < 1.75 * gain


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("pull", ["auto", "eden", "int8"])
def test_a_round_without_an_update_changes_no_weight(make_cluster, dtype, pull):
    cluster = started(make_cluster, dtype, pull, learning_rate=1.0, momentum=0.0)
    trained = after_round(cluster, [gradient(rank, 1, dtype) for rank in range(2)])
    assert (trained != 1).mean() > 0.9
    assert after_round(cluster, 2 * [np.zeros(SHAPE, dtype)]).tobytes() == trained.tobytes()


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_row_changes_only_in_rounds_that_update_it(make_cluster, dtype):
    cluster = started(make_cluster, dtype, learning_rate=1.0, momentum=0.0)
    before = np.ones(SHAPE, dtype)
    for row in (3, 4, 17):
        only = (np.arange(SHAPE[0]) == row)[:, None]
        after = after_round(cluster, [gradient(rank, row, dtype) * only for rank in range(2)])
        assert np.flatnonzero((after != before).any(axis=1)).tolist() == [row]
        before = after


@pytest.mark.parametrize(("dtype", "spacing"), [(np.float16, 2**-10), (ml_dtypes.bfloat16, 2**-7)])
def test_updates_below_half_precision_add_up(make_cluster, dtype, spacing):
    cluster = started(make_cluster, dtype, {"type": "eden", "bits": 4}, start=1.5, learning_rate=1.0, momentum=0.0)
    for _ in range(16):
        weights = after_round(cluster, 2 * [np.full(SHAPE, spacing / 8, dtype)])
    assert (weights == 1.5 - 2 * spacing).all()


def test_servers_keep_one_array_for_master_weights_and_value(make_cluster):
    cluster = started(make_cluster, np.float32)
    after_round(cluster, [gradient(rank, 1) for rank in range(2)])
    assert all(chunk.difference is not None and chunk.master is chunk.value for chunk in chunks(cluster))


def test_the_compression_error_in_an_older_checkpoint_is_sent_once(make_cluster):
    cluster = started(make_cluster, np.float32, "int8", learning_rate=1.0, momentum=0.0)
    for chunk in chunks(cluster):
        chunk.set_value(chunk.value + 0.25, chunk.value)
    nothing = 2 * [np.zeros(SHAPE, np.float32)]
    first = after_round(cluster, nothing)
    np.testing.assert_allclose(first, 1.25, rtol=1e-6)
    assert np.array_equal(after_round(cluster, nothing), first)
