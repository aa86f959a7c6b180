"""A replacement worker gets the registered state, or a warning that names the missing state."""

from __future__ import annotations

import pytest

from kvstore.errors import ConfigError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

tell_on_entering = wait_for = None  # of the prelude that every worker's script begins with


def train_and_lose_a_worker():
    """Rank 1 dies at step 30. Return the final rate, and how many updates Adam knew of at the start."""
    import os

    import torch

    from kvstore.bindings.torch import LocalSteps

    class DataPosition:
        state_dict, load_state_dict = dict, lambda self, state: None

    net = torch.nn.Linear(4, 1)
    adam = torch.optim.Adam(net.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LinearLR(adam, 1.0, 0.1, 100)
    local = LocalSteps(net, sync_every=5, optimizer=adam)
    kv = local.kvstore
    local.register_state(adam, schedule, *[DataPosition()] * kv.replaces)
    known = int(adam.state[net.weight].get("step", 0))
    tell_on_entering(kv, "back")
    while local.steps < 60:
        wait_for_snapshot(kv)
        if kv.rank == 1 and not kv.replaces and local.steps == 30:
            os.kill(os.getpid(), 9)
        if kv.rank == 0 and local.steps == 45:
            wait_for("back")
        adam.zero_grad()
        net(torch.ones(4)).square().sum().backward()
        for stepping in (adam, schedule, local):
            stepping.step()
    kv.close()
    return [adam.param_groups[0]["lr"], known]


def test_a_replacement_continues_the_schedule_with_a_checkpoints_optimizer(run_job, preloaded):
    options = ["--max-restarts", "1", "--checkpoint-every", "2"]
    with run_job.start(train_and_lose_a_worker, uses=[wait_for_snapshot], options=options, python=preloaded) as job:
        result = job.finish()
    (rate, _), (replacements_rate, known) = result.ok()
    assert rate == pytest.approx(0.01 * (1 - 0.9 * 60 / 100)) == replacements_rate
    assert known in (10, 20, 30, 40)
    assert "loads the state of Adam from worker" in result.output
    assert "starts without the state of DataPosition" in result.output


def test_a_replacement_gets_the_framework_state_of_its_own_rank(make_job, tmp_path):
    def start(store):
        local = LocalSteps(torch.nn.Linear(1, 1), 1, store, None, optimizer=())
        state = torch.tensor([7 + store.rank], dtype=torch.uint8)
        return local, local._link.worker.checkpoints.registered.add_to_periodic("framework", state.numpy)

    def train(store):
        local, restored = start(store)
        assert restored is None
        for _ in range(4):
            local.step()
            wait_for_snapshot(store)

    job = make_job(2, min_workers=1, checkpoint_dir=str(tmp_path), checkpoint_every=2)
    job.parallel(train)
    assert start(replace(job, 1))[1].tolist() == [8]


def test_a_replacement_is_refused_if_only_the_workers_hold_the_model(make_job):
    def train(store):
        net = torch.nn.Linear(1, 1)
        DistributedOptimizer(torch.optim.SGD(net.parameters()), net, store).step()

    job = make_job(2, min_workers=1)
    job.parallel(train)
    with pytest.raises(ConfigError, match="rank 1 is a replacement worker, but the weights"):
        train(replace(job, 1))
