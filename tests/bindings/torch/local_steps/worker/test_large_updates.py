"""A job of two names a worker with far larger updates, which its servers cannot leave out."""

import re

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("gradients", "settings", "is_named"),
    [
        ((100, 100), {}, True),
        ((100, 1), {"fragments": 2, "delay": 1}, True),
        ((1, 100), {"fragments": 2, "delay": 1}, True),
        ((100, 100), {"outlier_factor": None}, False),
        ((100, 100), {"outlier_factor": 1000}, False),
        ((1, 1), {"balance": True}, False),
        ((1, 1), {"balance": True, "fragments": 2, "delay": 1}, False),
    ],
)
@pytest.mark.costly
def test_only_a_faulty_worker_is_named(make_job, caplog, gradients, settings, is_named):
    """Under `balance`, worker 1 takes 12 steps for each of worker 0."""

    def train(store):
        net = torch.nn.ParameterDict({"weight": torch.zeros(1), "bias": torch.zeros(1)})
        optimizer = torch.optim.SGD(net.parameters(), 0.01)
        local = LocalSteps(net, 12, store, None, optimizer=optimizer, **settings)
        while local.steps < 84:
            for parameter, gradient in zip(net.parameters(), gradients if store.rank else (1, 1), strict=True):
                parameter.grad = torch.tensor([float(gradient)])
            optimizer.step()
            local.step()
        local.finish()

    make_job(2, 1, timings={"step": [12, 1]}).parallel(train)
    assert re.findall(r"worker (\d) may be faulty", caplog.text) == ["1", "1"] * is_named
