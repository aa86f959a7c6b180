"""Released settings give the weights that gradkv 0.5.0 gave. `trajectories.json` has its results of `trajectory`."""

import json
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.gate]

RECORDED = Path(__file__).with_name("trajectories.json")
FAST_LINK = {"step": 1, "exchange": 0.1}
CASES = {
    "default, two workers": (2, {"sync_every": 3, "auto_scale": False}),
    "default, delayed": (3, {"sync_every": 3, "delay": 1, "auto_scale": False}),
    "scaled, with momentum": (3, {"sync_every": 3, "outer_merge": "scaled", "outer_momentum": 0.4}),
    "scaled, automatic": (3, {"sync_every": 6, "outer_merge": "scaled"}),
    "spectral": (3, {"sync_every": 3, "outer_merge": "spectral"}),
    "mean": (3, {"sync_every": 3, "outer_merge": "mean"}),
    "DiLoCo, automatic": (3, {"sync_every": 6, "outer_lr": 0.7, "outer_momentum": 0.9}),
}
"""The automatic rounds of that release had 6 steps, and its default had no `auto_scale`."""


class Regression:
    def __init__(self, store, optimizer=torch.optim.AdamW, **settings):
        self.weight = torch.nn.Parameter(torch.zeros(2, 3, dtype=torch.float64))
        self.optimizer = optimizer([self.weight], lr=0.05)
        parameters = [("weight", self.weight)]
        self.local = LocalSteps(
            parameters, kvstore=store, compression_params=None, optimizer=self.optimizer, **settings
        )
        self.local.register_state(self.optimizer)

    def train(self, until):
        while self.local.steps < until:
            noise = np.random.default_rng([self.local.kvstore.rank, self.local.steps]).standard_normal((2, 3))
            self.weight.grad = self.weight.detach() - torch.from_numpy(1 + noise)
            self.optimizer.step()
            self.local.step()
        return self.weight.flatten().tolist()


def trajectory(store, **settings):
    script = Regression(store, **settings)
    weights = [script.train(until) for until in (6, 12, 18)]
    script.local.finish()
    return weights


def recorded(case):
    return json.loads(RECORDED.read_text())[case]


@pytest.mark.parametrize("case", CASES)
def test_the_weights_follow_the_recorded_trajectory(make_job, case):
    workers, settings = CASES[case]
    found = make_job(workers, 1).parallel(lambda store: trajectory(store, **settings))
    np.testing.assert_allclose(found[0], recorded(case), rtol=1e-9)


@pytest.mark.parametrize("case", [case for case, (_, settings) in CASES.items() if settings["sync_every"] == 3])
def test_automatic_rounds_on_a_fast_link_follow_the_trajectory_of_three_steps(make_job, case):
    workers, settings = CASES[case]
    settings = settings | {"sync_every": "auto", "delay": "auto" if "delay" in settings else 0, "auto_scale": False}
    found = make_job(workers, 1, timings=FAST_LINK).parallel(lambda store: trajectory(store, **settings))
    np.testing.assert_allclose(found[0], recorded(case), rtol=1e-9)
