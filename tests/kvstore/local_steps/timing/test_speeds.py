"""Steps per round and the rounds' length, given the workers' speeds."""

import math

import numpy as np
import pytest

from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers, steps_per_round


@pytest.mark.parametrize(
    ("speeds", "length", "steps"),
    [
        (Speeds((1, 0.93)), 100, (100, 100)),
        (Speeds((1, 0.5, 0)), 3, (3, 1, 0)),
        (Speeds((1, 0.65)), 3, (3, 2)),
        (Speeds((1, 0.3)), 3, (3, 1)),
        (Speeds((1, 1, 1, 1, 0.3)), 3, (3, 3, 3, 3, 0)),
        (Speeds((1, 0.3), exchange=1), 3, (3, 0)),
        (Speeds((1, 0.1), fragments=3), 12, (12, 0)),
    ],
)
def test_steps_per_round(speeds, length, steps):
    assert steps_per_round(speeds, length) == steps


def test_another_machine_never_lowers_the_throughput():
    rng = np.random.default_rng(0)

    def throughput(speeds, length):
        steps = steps_per_round(Speeds(speeds), length)
        return sum(steps) / max(count / speed for count, speed in zip(steps, speeds, strict=True))

    for _ in range(1000):
        speeds, length = (1, *rng.uniform(0.02, 1, rng.integers(1, 8))), int(rng.choice([3, 6, 24]))
        assert throughput(speeds, length) >= throughput(speeds[:-1], length) - 1e-9


@pytest.mark.parametrize(
    ("speeds", "time"),
    [((1, 0.5), 3), ((1, 0.1), 10), ((1, 0.01), 3), ((1,) * 7 + (0.1,), 3), ((1, 1) + (0.2,) * 6, 5), ((0, 0), 3)],
)
def test_rounds_are_lengthened_only_where_stragglers_are_worth_it(speeds, time):
    assert round_for_stragglers(Speeds(speeds), 3, math.ceil) == time
