"""The program of test_one_port.py: `codec_hook` on machines that each have a process group of their own."""

import copy
import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import kvstore
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.torch import LocalSteps, average_shards, codec_hook, rank_in_job
from kvstore.bindings.torch.ddp.job import average as job_average
from tests.bindings.torch.ddp.job.one_port import Report

EXACT = {"type": "auto", "min_elements": 10**6}  # no parameter is large enough to be compressed
TOPK = {"type": "topk", "ratio": 0.05}


def model(seed=0, width=24):
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))
    net[0].bias.requires_grad_(False)
    net.register_buffer("table", torch.randn(3))
    return net


def hooked(net, params="auto", **options):
    ddp, hook = DistributedDataParallel(net, **options), codec_hook(params)
    ddp.register_comm_hook(None, hook)
    return ddp, hook


def loss(net, step, part):
    inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + part))
    return nn.functional.mse_loss(net(inputs), inputs.sum(1, keepdim=True))


def train(net, steps, parts=None, lr=0.05):
    optimizer, parts = torch.optim.SGD(net.parameters(), lr), parts or [rank]
    for step in steps:
        optimizer.zero_grad()
        (sum(loss(net, step, part) for part in parts) / len(parts)).backward()
        optimizer.step()
    return flat(net)


def flat(net):
    return torch.cat([tensor.detach().flatten() for tensor in net.state_dict().values()])


def check_the_mean_is_over_all_processes_from_the_first_machines_weights():
    wanted = train(model(0), range(4), range(size))
    job_average.BATCH_ELEMENTS, usual = 300, job_average.BATCH_ELEMENTS
    # The machines differ in their buckets, and in whether DDP rebuilds them.
    mixed = [{"bucket_cap_mb": 1e-4}, {"find_unused_parameters": True}, {"gradient_as_bucket_view": True}][machine]
    for number, options in enumerate([{}, mixed, {"static_graph": True, "bucket_cap_mb": 1e-4}]):
        found = train(hooked(model(rank), EXACT, **options)[0], range(4))
        torch.testing.assert_close(found, wanted)
        report.same_everywhere(f"exact {number}", found)
    job_average.BATCH_ELEMENTS = usual
    warnings = report.take_warnings()  # a busy machine may also warn of late heartbeats
    assert "identical" not in warnings and "weights" not in warnings, warnings


def check_compressed_training():
    ddp, hook = hooked(model(rank, width=512))
    start, wanted = flat(model(0, width=512)), train(model(0, width=512), range(5), range(size), lr=0.002)
    found = train(ddp, range(5), lr=0.002)
    assert 0 < (found - wanted).norm() < 0.5 * (wanted - start).norm()
    report.same_everywhere("auto", found)
    if dist.get_rank() == 0:
        assert 2 / 8 < hook.bytes_sent / (5 * len(found)) < 3 / 8
    else:
        assert hook.bytes_sent == 0


def check_accumulation():
    ddp, wanted = hooked(model(), EXACT)[0], model()
    with ddp.no_sync():
        loss(ddp, 0, rank).backward()
    loss(ddp, 1, rank).backward()
    (sum(loss(wanted, step, part) for step in range(2) for part in range(size)) / size).backward()
    torch.testing.assert_close(ddp.module[2].weight.grad, wanted[2].weight.grad)


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(2, 1, bias=False) for _ in range(4))
        self.table = nn.Embedding(10, 2, sparse=True)

    def forward(self, expert, factor):
        return factor * self.experts[expert](torch.ones(2)).sum() + self.table(torch.tensor(rank)).sum()


def check_unused_and_sparse_parameters():
    ddp = hooked(net := Experts(), EXACT, find_unused_parameters=True)[0]
    # Only the last process uses expert 1. Only the first uses expert 2, and its gradient is zero.
    ddp(*{size - 1: (1, 1.0), 0: (2, 0.0)}.get(rank, (0, 1.0))).backward()
    gradients = [expert.weight.grad for expert in net.experts]
    assert gradients.pop() is None
    torch.testing.assert_close(torch.cat(gradients)[:, 0], torch.tensor([size - 2, 1, 0]) / size)
    torch.testing.assert_close(net.table.weight.grad.to_dense()[:, 0], (torch.arange(10) < size) / size)


def check_all_scalers_skip_a_step_that_overflows_in_one_process():
    ddp, scaler = hooked(model(width=128))[0], torch.amp.GradScaler("cpu", init_scale=4.0)
    optimizer = torch.optim.SGD(ddp.parameters(), 0.01)
    for step, culprit in enumerate([1, size - 1, None]):
        before = flat(ddp)
        optimizer.zero_grad()
        scaler.scale(loss(ddp, step, rank) * (torch.inf if rank == culprit else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        assert torch.equal(flat(ddp), before) == (culprit is not None)
    assert scaler.get_scale() == 1 and flat(ddp).isfinite().all()
    report.same_everywhere("scaler", flat(ddp))


def check_machines_that_drift_apart_are_stopped():
    with pytest.raises(kvstore.MismatchError, match="the weights of rank 2 differ from those of rank 0"):
        train(hooked(model())[0], range(4), lr=0.01 * dist.get_world_size())


def resumed(net, folder):
    ddp, compressor = DistributedDataParallel(copy.deepcopy(net)), Compressor(TOPK)
    assert compressor.start(TrainingRunSpec(ddp, torch.device("cpu"), ""))
    if folder is not None:
        compressor.restore(folder)
    return ddp, compressor


def check_checkpoints():
    ddp, compressor = resumed(model(width=128), None)
    train(ddp, range(3))
    compressor.save(folder := report.folder / "saved")
    states = [compressor.save_dict(collective=True)]
    dist.broadcast_object_list(states)
    assert (folder / f"codec_hook.0.{rank}.safetensors").exists()
    saved = copy.deepcopy(ddp.module)
    wanted = train(ddp, range(3, 6))
    assert torch.equal(train(resumed(saved, folder)[0], range(3, 6)), wanted)
    ddp, compressor = resumed(saved, None)
    compressor.restore_dict(states[0])
    assert torch.equal(train(ddp, range(3, 6)), wanted) and "error feedback" not in report.take_warnings()
    assert not torch.equal(train(resumed(saved, None)[0], range(3, 6)), wanted)  # so there is error feedback

    # Every machine resumes from a copy of the first one's checkpoint, or only that machine resumes.
    first = report.folder.with_name("machine0") / "saved"
    report.same_everywhere("copied", train(resumed(saved, first)[0], range(3, 6)))
    assert ("resumes without its error feedback" in report.take_warnings()) == (machine > 0)
    with pytest.raises(kvstore.CheckpointError, match="rank 1 at step 3, rank 2 at step 0"):
        train(resumed(saved, None if machine else folder)[0], range(1))
    with pytest.raises(kvstore.CheckpointError, match="all are at step 3, but their weights differ"):
        train(resumed(model(machine, width=128), folder)[0], range(1))


def check_refusals():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    with pytest.raises(kvstore.NotSupportedError, match="gradients of FSDP2"):
        average_shards(fully_shard(model(), mesh=init_device_mesh("cpu", (dist.get_world_size(),))))
    ddp = hooked(model())[0]
    with pytest.raises(kvstore.NotSupportedError, match=r"join\(\) covers only"), ddp.join():
        train(ddp, range(1))
    with pytest.raises(kvstore.MismatchError, match=r"trainable parameters.*\(25, 8\)"):
        train(hooked(model(width=24 + machine))[0], range(1))
    for is_given in (True, False):
        ddp = DistributedDataParallel(model(rank))
        hook = codec_hook(model=ddp if is_given else None)
        ddp.register_comm_hook(None, lambda state, bucket, hook=hook: hook(state, bucket))
        if is_given:
            report.same_everywhere("wrapped", train(ddp, range(1)))
        else:
            with pytest.raises(kvstore.ConfigError, match=r"pass codec_hook\(model=ddp\)"):
                train(ddp, range(1))


def check_a_machine_that_takes_more_steps_is_told_why_it_fails():
    ddp = hooked(model())[0]
    train(ddp, range(3))
    if machine == size - 2:
        with pytest.raises(kvstore.PeerLeftError, match="equally many batches"):
            train(ddp, range(1))


def check_one_process_group_over_all_workers():
    store = kvstore.create("dist_sync")
    assert rank_in_job() == (machine, 2)
    found = train(hooked(model(rank), EXACT)[0], range(3))
    torch.testing.assert_close(found, train(model(0), range(3), range(2)))
    assert not store.stats()["keys"]


def check_local_steps_keep_the_hook_within_the_machine():
    ddp = hooked(model(), EXACT)[0]
    local = LocalSteps(ddp, sync_every=100, optimizer=())
    torch.testing.assert_close(train(ddp, range(2)), train(model(), range(2), [rank]))
    local.finish()


report, case, machine = Report(), sys.argv[2], int(os.environ["DMLC_WORKER_ID"])
rank = machine
if case == "one group":
    dist.init_process_group("gloo", init_method=f"file://{report.folder.parent}/met", rank=machine, world_size=2)
elif "RANK" in os.environ:
    dist.init_process_group("gloo")
else:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

if case == "one group":
    check_one_process_group_over_all_workers()
elif case == "local steps":
    check_local_steps_keep_the_hook_within_the_machine()
elif case == "refused":
    with pytest.raises(kvstore.NotSupportedError, match=sys.argv[3]):
        train(hooked(model())[0], range(1))
else:
    rank, size = rank_in_job()
    assert (rank, size) == (machine + 1 if machine else dist.get_rank(), 4)
    check_the_mean_is_over_all_processes_from_the_first_machines_weights()
    check_compressed_training()
    check_accumulation()
    check_unused_and_sparse_parameters()
    check_all_scalers_skip_a_step_that_overflows_in_one_process()
    check_machines_that_drift_apart_are_stopped()
    check_checkpoints()
    check_refusals()
    check_a_machine_that_takes_more_steps_is_told_why_it_fails()
report.write()
dist.destroy_process_group()
