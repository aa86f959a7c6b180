"""Trainings with PyTorch that go on from a snapshot as if nothing had been."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

pytestmark = pytest.mark.slow

tell: Any = None
wait_for: Any = None  # of the prelude that every worker's script begins with


def train(
    kv: Any, way: str = "DistributedOptimizer", codec: str = "auto", stops: bool = False, has_schedule: bool = True
) -> Any:
    """Train to round 9; return the first round, and a digest of the model. `stops`: wait for a kill after 4 rounds."""
    import hashlib

    import torch

    from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer

    torch.set_num_threads(1)
    net = torch.nn.Sequential(torch.nn.Linear(100, 100), torch.nn.BatchNorm1d(100), torch.nn.Linear(100, 1))
    for weight in net.parameters():
        torch.nn.init.normal_(weight, generator=torch.Generator().manual_seed(kv.rank))
    adam = torch.optim.Adam(net.parameters(), lr=0.01)
    binding: Any
    if way == "LocalSteps":
        binding = LocalSteps(net, optimizer=adam, sync_every=2, kvstore=kv)
        binding.register_state(adam)
    elif way == "Trainer":
        binding = Trainer(net, adam, kvstore=kv, compression_params={"type": codec})
    else:
        binding = DistributedOptimizer(adam, net.named_parameters(), kv, {"type": codec})
        binding.register_state(net)
    schedules = [torch.optim.lr_scheduler.LambdaLR(adam, lambda step: 1 / (1 + step))] if has_schedule else []
    binding.register_state(*schedules)
    first = kv.round
    while kv.round < 9:
        if stops and kv.round == first + 4:
            tell(f"waiting{kv.round}.{kv.rank}")
            wait_for("nothing")
        chance = torch.Generator().manual_seed(10 * getattr(binding, "steps", kv.round) + kv.rank)
        net.zero_grad()
        net(torch.randn(8, 100, generator=chance)).square().mean().backward()
        for stepping in (adam, *schedules, binding) if way == "LocalSteps" else (binding, *schedules):
            stepping.step()
        wait_for_snapshot(kv)
    assert net[1].num_batches_tracked >= 9
    tensors = net.state_dict().values() if way == "LocalSteps" else net.parameters()
    return [first, hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()]


def train_until_killed() -> Any:
    with kvstore.create("dist_sync") as kv:
        return train(kv, stops=True)


@pytest.mark.parametrize(("way", "codec"), [("DistributedOptimizer", "auto"), ("Trainer", "2bit"), ("LocalSteps", "")])
def test_a_resumed_training_ends_bit_for_bit(
    make_job: Any, tmp_path: Path, way: str, codec: str, caplog: pytest.LogCaptureFixture
) -> None:
    work = partial(train, way=way, codec=codec)
    undisturbed = make_job(2, 2, checkpoint_dir=str(tmp_path), checkpoint_every=5, timings=NO_WAITS).parallel(work)
    caplog.clear()  # kernels may have been compiled
    resumed = make_job(2, 3, resume=resume_text(latest_whole(tmp_path)), timings=NO_WAITS).parallel(work)
    assert resumed == [[5, digest] for _, digest in undisturbed]
    assert all(message.startswith("auto_scale for") for message in caplog.messages)


def test_the_model_is_a_part_of_the_snapshot_and_reaches_new_ranks(
    make_job: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make_job(checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(partial(train, has_schedule=False))
    latest_whole(tmp_path).part(1).unlink()
    first, second = make_job(2, resume=named(resume_text(latest_whole(tmp_path)))).parallel(train)
    assert first == second and first[0] == 3
    assert "worker 0 resumes at round 3 without the state of LambdaLR" in caplog.text


def test_a_rank_added_on_resume_is_told_that_its_scheduler_has_no_state(
    make_job: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def work(kv):
        import torch

        from kvstore.bindings.torch import LocalSteps

        net = torch.nn.Linear(3, 1)
        local = LocalSteps(net, sync_every=1, kvstore=kv, optimizer=())
        local.register_state(torch.optim.lr_scheduler.LambdaLR(torch.optim.SGD(net.parameters()), lambda step: 1.0))
        while kv.round < 7:
            local.step()
            wait_for_snapshot(kv)

    make_job(1, 1, checkpoint_dir=str(tmp_path), checkpoint_every=5).parallel(work)
    make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(work)
    assert "worker 1 resumes at round 5 without the state of LambdaLR" in caplog.text
    assert "worker 0 resumes" not in caplog.text


@pytest.mark.fresh_processes
def test_a_job_that_loses_a_server_and_then_a_worker_ends_bit_for_bit(
    make_job: Any, run_job: Any, preloaded: list[str]
) -> None:
    (_, digest), _ = make_job(2).parallel(train)
    options = ["--checkpoint-every", "3", "--max-restarts", "2"]
    with run_job.start(train_until_killed, uses=[train, wait_for_snapshot], options=options, python=preloaded) as job:
        for number, role in ((4, "server"), (7, "worker")):
            job.wait_for(f"waiting{number}.0"), job.wait_for(f"waiting{number}.1")
            job.processes(role)[-1].kill()
        result = job.finish()
    assert "can get the model only from a checkpoint" in result.output
    assert result.ok() == [[6, digest]] * 2


@pytest.mark.parametrize("way", ["DistributedOptimizer", "Trainer", "Trainer on the servers"])
def test_the_mean_is_that_of_the_workers_that_are_left(make_job: Any, way: str) -> None:
    import torch

    from kvstore.bindings.torch import DistributedOptimizer, Trainer

    def work(kv: Any) -> Any:
        weight = torch.zeros(1, requires_grad=True)
        sgd = torch.optim.SGD([weight], lr=1)
        binding: Any
        if way == "DistributedOptimizer":
            binding = DistributedOptimizer(sgd, kvstore=kv)
        elif way == "Trainer":
            binding = Trainer([weight], sgd, kvstore=kv)
        else:
            binding = Trainer([weight], "sgd", {"learning_rate": 1}, kv)
        kv.init("count", torch.zeros(1).int())
        if kv.rank == 2:
            return kv.close()
        (weight * (1 + 2 * kv.rank)).backward()
        binding.step()
        return weight.item(), kv.pushpull("count", torch.ones(1).int()).item()

    assert make_job(3, min_workers=1).parallel(work) == [(-2, 2), (-2, 2), None]


@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # the SequentialLR of PyTorch 2.7 passes it itself
@pytest.mark.parametrize("case", ["OneCycleLR", "milestones", "plateau", "moving average", "itself", "batch size"])
def test_what_else_a_script_has_goes_on(make_job: Any, tmp_path: Path, case: str) -> None:
    import torch
    from torch.optim import lr_scheduler

    from kvstore.bindings.torch import DistributedOptimizer, Trainer

    def work(kv: Any) -> Any:
        torch.manual_seed(0)
        net = torch.nn.Linear(2, 1)
        mean = torch.optim.swa_utils.AveragedModel(net)
        steps: list[Any]
        if case == "batch size":
            steps = [partial(Trainer(net, "sgd", {"momentum": 0.9}, kv).step, 8)]
        else:
            sgd = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), kvstore=kv)
            if case == "OneCycleLR":
                step = (holder := lr_scheduler.OneCycleLR(sgd, 0.1, 10)).step
            elif case == "milestones":
                phases = [lr_scheduler.LinearLR(sgd), lr_scheduler.MultiStepLR(sgd, [1])]
                step = (holder := lr_scheduler.SequentialLR(sgd, phases, [5])).step
            elif case == "plateau":
                step = partial((holder := lr_scheduler.ReduceLROnPlateau(sgd, patience=1)).step, 1.0)
            else:
                holder, step = (
                    (sgd, sgd.zero_grad) if case == "itself" else (mean, partial(mean.update_parameters, net))
                )
            sgd.register_state(holder)
            steps = [sgd.step, step]
        while kv.round < 8:
            net.zero_grad()
            net(torch.ones(2)).square().backward()
            for step in steps:
                step()
            wait_for_snapshot(kv)
        return net.weight.tolist(), mean.module.weight.tolist()

    undisturbed = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=4).parallel(work)
    assert make_job(resume=resume_text(latest_whole(tmp_path))).parallel(work) == undisturbed


def test_a_missing_folder_is_named_each_time(make_job: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make_job(checkpoint_dir=str(tmp_path / "removed"), checkpoint_every=4).parallel(train)
    assert caplog.text.count(f"worker 0 cannot find the directory {tmp_path / 'removed'}") == 2
