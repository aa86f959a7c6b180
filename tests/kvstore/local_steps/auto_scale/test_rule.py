"""The rule of `auto_scale`, and the servers' part in it."""

import numpy as np
import pytest

import kvstore
from kvstore.local_steps.auto_scale.rule import Scaling, scaling_for
from kvstore.local_steps.outer.optimizer import AUTO_SCALED_DEFAULT, DEFAULT
from kvstore.optimizer.spec import create_optimizer
from kvstore.values.work import ChunkPushes, Work


def test_the_factors():
    assert scaling_for(1, 3) == Scaling()
    assert scaling_for(8, 3) == pytest.approx(Scaling(8, 1, 8, 0.5))
    assert scaling_for(8, 3, parts=8) == pytest.approx(Scaling(8, 8**-0.5, 8, 0.5))


@pytest.mark.parametrize("parts", [1, 8])
def test_rounds_of_more_than_six_whole_steps_have_less_momentum(parts):
    momenta = [scaling_for(8, length * parts, parts).outer_momentum for length in (1, 6, 12, 24)]
    assert momenta == pytest.approx([0.5, 0.5, 0.25, 0.0625])


class Server:
    def __init__(self, value, spec=AUTO_SCALED_DEFAULT):
        self.value, self.rule, self.state = value, create_optimizer(spec), None

    def round(self, changes, work):
        norms = [np.linalg.norm(change) for change in changes]
        rule = self.rule.for_round([ChunkPushes(slice(0, self.value.size), len(changes), norms, work)])
        shape, mean, before = self.value.shape, np.mean(changes, axis=0).ravel(), self.value
        value, self.state = rule.checked_update("w", shape, 0, before.ravel(), mean, self.state, 1)
        self.value = value.reshape(shape)
        return before - self.value


@pytest.mark.parametrize("steps", [(12, 1), (1, 12), (3, 0), (3, 3, 1, 0)])
def test_stragglers_do_not_dilute_the_step(steps):
    changes = [np.full(8, float(count)) for count in steps]
    step = Server(np.zeros(8), DEFAULT).round(changes, [Work(count, max(steps), False) for count in steps])
    np.testing.assert_allclose(step, max(steps))


def test_a_worker_on_standby_changes_nothing():
    rng = np.random.default_rng(0)
    changes, work = list(rng.standard_normal((3, 8, 8))), [Work(3, 3, True)] * 3
    expected = Server(np.zeros((8, 8))).round(changes, work)
    found = Server(np.zeros((8, 8))).round([*changes, np.zeros((8, 8))], [*work, Work(0, 3, True)])
    np.testing.assert_allclose(found, expected)


def test_the_momentum_follows_the_workers_of_each_round():
    server = Server(np.zeros(1))
    steps = [server.round(np.ones((count, 1)), [Work(3, 3, True)] * count).item() for count in (8, 8, 1)]
    assert steps == pytest.approx([1.5, 1.75, 1])


@pytest.mark.parametrize(("parts", "momentum"), [(1.0, 0.25), (8.0, 0.5)])
def test_the_momentum_counts_the_round_in_whole_steps(parts, momentum):
    step = Server(np.zeros(1)).round(np.ones((8, 1)), [Work(12, 12, True, parts)] * 8)
    assert step.item() == pytest.approx(1 + momentum)


@pytest.mark.parametrize(("gain", "momentum"), [(0.3, 0), (0.5, 0), (0.8, 0.375), (1.0, 0.5), (3.0, 0.5)])
def test_a_gain_below_one_reduces_the_momentum(gain, momentum):
    step = Server(np.zeros(1)).round(np.ones((8, 1)), [Work(3, 3, True, 1.0, gain)] * 8)
    assert step.item() == pytest.approx(1 + momentum)


@pytest.mark.parametrize("progress", [0.05, 0.5])
def test_a_converged_model_does_not_drift(progress):
    """The optimum is 0. A round takes each worker this share of the way there, with noise."""
    rng = np.random.default_rng(0)
    server, distances = Server(np.zeros((8, 16))), []
    for _ in range(900):
        server.round(progress * (server.value + rng.standard_normal((8, 8, 16))), [Work(3, 3, True)] * 8)
        distances.append(np.linalg.norm(server.value))
    assert np.mean(distances[600:]) == pytest.approx(np.mean(distances[300:600]), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every", "auto_scale", "expected"),
    [("auto", None, Scaling()), (6, True, scaling_for(2, 6)), ("auto", True, scaling_for(2, 3))],
)
def test_scripts_with_arrays_ask_for_it_and_read_the_factors(make_job, every, auto_scale, expected):
    def train(store):
        weights = {"w": np.zeros(1)}
        local = kvstore.LocalSteps(store, weights, every, auto_scale=auto_scale)
        weights["w"] += 1
        return local.scaling, local.finish(local.step(weights))["w"].item()

    job = make_job(2, 1, timings={"step": 1})
    assert job.parallel(train) == [(expected, pytest.approx(1 + expected.outer_momentum))] * 2
