"""`round_deadline` in a job of real processes under `launch`, without further options."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

pytestmark = [pytest.mark.slow, pytest.mark.real_clock]

tell = wait_for = None  # of the prelude that every worker's script begins with


def train_with_a_late_worker():
    """Rank 1 stalls at step 2 until rank 0 is at step 25. Return the steps that it took, its rate and its model."""
    import torch

    from kvstore.bindings.torch import LocalSteps

    net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.BatchNorm1d(64))
    adam = torch.optim.Adam(net.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LinearLR(adam, 1.0, 0.1, 100)
    local = LocalSteps(net, sync_every=5, round_deadline="2s", optimizer=adam)
    local.register_state(adam, schedule)
    rank, taken = local.kvstore.rank, []
    torch.manual_seed(rank)
    while local.steps < 42:
        if (rank, local.steps) == (0, 25):
            tell("ahead")
            wait_for("back")
        elif rank == 1 and local.steps >= 25:
            tell("back")
        elif (rank, local.steps) == (1, 2):
            wait_for("ahead")
        adam.zero_grad()
        net(torch.randn(8, 64)).sin().sum().backward()
        for stepping in (adam, schedule, local):
            stepping.step()
        taken.append(local.steps)
    local.finish()
    return [taken, adam.param_groups[0]["lr"], [tensor.tolist() for tensor in net.state_dict().values()]]


def test_late_worker_continues_at_the_step_and_rate_of_the_job(run_job, preloaded):
    with run_job.start(train_with_a_late_worker, python=preloaded) as job:
        result = job.finish()
    (_, rate, model), (taken, late_rate, late_model) = result.ok()
    assert 25 in taken and not set(taken) & set(range(5, 25))
    assert rate == pytest.approx(0.01 * (1 - 0.9 * 42 / 100)) == late_rate
    assert model == late_model
    assert "worker 1 missed the round deadline of 2 s" in result.output and "worker 1 was late" in result.output
