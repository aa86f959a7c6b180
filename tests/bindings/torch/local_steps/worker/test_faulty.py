"""A replica that is left out of a round trains on: its optimizer and buffers are repaired too."""

import json
from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.local_steps.settings import OUTLIER_FACTOR  # noqa: E402
from scripts.tools.pseudo_gradient_norms import SCENARIOS, largest_ratio  # noqa: E402
from tests.launched import GRADKV, run_to_end  # noqa: E402

pytestmark = pytest.mark.slow

OPTIMIZERS = {
    "adamw": lambda parameters: torch.optim.AdamW(parameters, 0.01),
    "momentum": lambda parameters: torch.optim.SGD(parameters, 0.01, momentum=0.9),
    "adagrad": lambda parameters: torch.optim.Adagrad(parameters, 0.05),
}


@pytest.mark.parametrize(
    ("name", "factor"),
    [("adamw", float("nan")), ("adagrad", float("nan")), ("momentum", float("inf")), ("momentum", 1e6)],
)
@pytest.mark.costly
def test_a_worker_with_an_unregistered_optimizer_recovers(make_job, name, factor):
    def train(store):
        net = torch.nn.Sequential(torch.nn.Linear(5, 16), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 1))
        optimizer = OPTIMIZERS[name](net.parameters())
        local = LocalSteps(net, 4, store, optimizer=optimizer)
        generator = torch.Generator().manual_seed(store.rank)
        for step in range(16):
            inputs = torch.randn(16, 5, generator=generator)
            loss = torch.nn.functional.mse_loss(net(inputs), inputs.sum(1, keepdim=True))
            (loss * (factor if (store.rank, step) == (0, 6) else 1)).backward()
            optimizer.step()
            optimizer.zero_grad()
            local.step()
        local.finish()
        return local.times_left_out, torch.cat([tensor.flatten() for tensor in net.state_dict().values()])

    times, states = zip(*make_job(3).parallel(train), strict=True)
    assert times == (1, 0, 0)
    assert states[0].abs().max() < 100 and all(torch.equal(state, states[0]) for state in states)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_healthy_workers_stay_far_below_the_default_factor(scenario):
    assert 1 <= max(largest_ratio(scenario, optimizer, rounds=2) for optimizer in ("AdamW", "SGD")) < OUTLIER_FACTOR / 4


def test_three_replicas_of_two_processes_with_loader_processes(tmp_path, preloaded):
    """Replica 1 gets NaN in its second round. Each of the six processes reports its samples."""
    program = str(Path(__file__).with_name("faulty_replica.py"))
    output = run_to_end(*GRADKV, "launch", "-n", "3", "--", *preloaded, program, tmp_path)
    assert "worker 1 was left out of a round at step 8" in output, output
    results = [json.loads((tmp_path / f"result{rank}").read_text()) for rank in range(6)]
    assert [result["left_out"] for result in results] == [0, 0, 1, 1, 0, 0]
    assert len({result["weights"] for result in results}) == 1
    for result in results[2:4]:
        del result["seen"][4:8]
    assert {index for result in results for step in result["seen"] for index in step} == set(range(1000))
    early = [index for result in results for step in result["seen"][:24] for index in step]
    assert len(set(early)) == len(early)


def test_recovery_repairs_buffers_and_names_an_excluded_parameter(make_job, caplog):
    def train(store):
        net = torch.nn.Linear(1, 1)
        net.register_buffer("range", torch.tensor([1, torch.inf]))
        local = LocalSteps(net, 1, store, None, optimizer=(), exclude="bias")
        for tensor in net.state_dict().values() if store.rank == 0 else ():
            tensor[0] = torch.nan
        local.step()
        return net.range.tolist()

    assert make_job(3).parallel(train) == [[0, torch.inf], [1, torch.inf], [1, torch.inf]]
    assert caplog.text.count("the excluded parameter 'bias' is NaN or infinite") == 1
