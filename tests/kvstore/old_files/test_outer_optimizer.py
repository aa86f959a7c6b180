"""A job that began when the default outer optimizer was 0.7, 0.9 continues with it, from a snapshot or a checkpoint.

`golden/outer/` holds both, written by that version after two rounds of `train` with two workers and two servers.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text

pytestmark = pytest.mark.slow

GOLDEN = Path(__file__).parent / "golden" / "outer"


def train(local, weights, rounds):
    """The mean pseudo-gradient of every round is 1.5."""
    while local.steps < 50 * rounds:
        weights["w"] -= (1 + local.kvstore.rank) / 50
        local.step(weights)
    return weights["w"]


@pytest.mark.parametrize("source", ["snapshot", "checkpoint"])
def test_a_resumed_job_keeps_the_earlier_default(make_job, source):
    def resume(store):
        weights = {"w": np.zeros(3, "f4")}
        local = kvstore.LocalSteps(store, weights, 50, compression_params=None)
        if source == "checkpoint":
            store.load(GOLDEN / "servers.ckpt")
            local.load_state_dict({"steps": 100, "sent": {}})
            store.pull(weights)
        assert local.steps == 100
        return train(local, weights, 5)

    expected = momentum = 0.0
    for _ in range(5):
        momentum = 0.9 * momentum + 1.5
        expected -= 0.7 * (1.5 + 0.9 * momentum)
    settings = {"resume": resume_text(latest_whole(GOLDEN))} if source == "snapshot" else {}
    np.testing.assert_allclose(make_job(2, 1, **settings).parallel(resume), expected, rtol=1e-5)
