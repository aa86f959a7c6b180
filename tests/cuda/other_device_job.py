"""The program of test_other_device.py: tensors on the CPU in a job whose process group has only NCCL.

The group is given no `device_id`, and only the scenario for FSDP2 sets the current device.
"""

import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import LocalSteps, codec_hook
from kvstore.bindings.torch.ddp.connect import nccl_channel
from kvstore.bindings.torch.ddp.reduce.channel import sending_device
from kvstore.bindings.torch.local_steps.binding import handle_of
from tests.bindings.frameworks.scenarios import run_scenarios
from tests.cuda.process import LOCAL_RANK, MACHINE, encode_on_the_device, use_only_nccl_variables

FOLDER, GPU, NUMBER = Path(sys.argv[1]), torch.device("cuda", LOCAL_RANK), 2 * MACHINE + LOCAL_RANK
SAVED_AT, STEPS = 3, 5
SETTINGS = {"sync_every": 2, "compression_params": None}
"""Two runs in one job would draw different random numbers for compression."""


def new_net(seed=0):
    torch.manual_seed(seed)
    return nn.Linear(64, 64)


def train(model, optimizer, steps, after_step):
    for step in steps:
        inputs = torch.randn(8, 64, generator=torch.Generator().manual_seed(4 * step + NUMBER)).to(GPU)
        nn.functional.mse_loss(model(inputs), inputs).backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step()


def values(net):
    tensors = [getattr(tensor, "_local_tensor", tensor) for tensor in net.state_dict().values()]
    return torch.cat([tensor.flatten().cpu() for tensor in tensors])


def assert_same_everywhere(local, net):
    own = values(net).tolist()
    assert handle_of(local).first_replica_value(own, "the model") == own


def start_ddp(seed=0):
    net = new_net(seed).to(GPU)
    ddp, optimizer = DistributedDataParallel(net, [GPU]), torch.optim.AdamW(net.parameters(), 0.03)
    return net, ddp, optimizer, LocalSteps(net, optimizer=optimizer, ddp=ddp, **SETTINGS)


def assert_resumes(start, moves=False):
    """Save between two rounds, with the model on the CPU if this process `moves` it, and load the file onto the GPU."""
    whole, model, optimizer, local = start()
    train(model, optimizer, range(STEPS), local.step)
    local.finish()
    local.close()

    net, model, optimizer, local = start()
    train(model, optimizer, range(SAVED_AT), local.step)
    if moves:
        net.cpu()
    state = local.checkpoint_dict(optimizer)
    if NUMBER == 0:
        torch.save(state, FOLDER / "checkpoint.pt")
    local.close()

    resumed, model, optimizer, local = start(seed=1)
    local.load_checkpoint_dict(torch.load(FOLDER / "checkpoint.pt", map_location=GPU), optimizer)
    train(model, optimizer, range(local.steps, STEPS), local.step)
    local.finish()
    local.close()
    assert torch.equal(values(resumed), values(whole))


def check_a_group_with_a_device_id_takes_precedence_over_the_current_device():
    cpu, bound = torch.device("cpu"), dist.new_group(device_id=GPU)
    assert sending_device(bound, cpu) == GPU
    bound.bound_device_id = None  # Before PyTorch 2.16, a group has none unless it is given one.
    assert sending_device(bound, cpu) == torch.device("cuda", 0)


def check_a_channel_whose_rank_is_not_the_number_of_its_gpu():
    channel = nccl_channel(dist.HashStore(), 0, [NUMBER], GPU, timedelta(minutes=5))
    sent = torch.arange(8, dtype=torch.uint8, device=GPU)
    assert torch.equal(channel.all_to_all(sent, [8], [8])(), sent)


def check_a_checkpoint_of_a_model_that_was_moved_to_the_cpu():
    assert_resumes(start_ddp, moves=NUMBER != 1)


def check_finish_after_some_processes_have_moved_the_model_to_the_cpu():
    """The first machine's leader moves it, and both processes of the second machine."""
    results = []
    for moves in (False, NUMBER != 1):
        net, _ddp, optimizer, local = start_ddp()
        train(net, optimizer, range(SAVED_AT), local.step)  # without DDP, so that `finish` averages within replicas
        if moves:
            net.cpu()
        local.finish()
        assert_same_everywhere(local, net)
        local.close()
        results.append(values(net))
    assert torch.equal(*results)


def check_a_teacher_and_a_buffer_on_the_cpu():
    net = nn.ModuleDict({"teacher": new_net().requires_grad_(False), "student": new_net().to(GPU)})
    net.register_buffer("seen", torch.zeros(1))
    ddp, optimizer = DistributedDataParallel(net.student, [GPU]), torch.optim.AdamW(net.student.parameters(), 0.03)
    local = LocalSteps(net, optimizer=optimizer, ddp=ddp, exclude=(), **SETTINGS)

    def after_step():
        net.teacher.weight.lerp_(net.student.weight.detach().cpu(), 0.5)
        net.seen += 1 + NUMBER
        local.step()

    train(ddp, optimizer, range(SAVED_AT), after_step)
    saved = values(net)
    local.save_checkpoint(FOLDER / "teacher", optimizer)
    local.finish()
    assert_same_everywhere(local, net)
    assert net.seen == SAVED_AT and not torch.equal(values(net), saved)
    local.load_checkpoint(FOLDER / "teacher", optimizer)
    assert torch.equal(values(net), saved)
    local.close()


def check_the_state_of_a_hook_that_was_loaded_onto_the_gpu():
    def start():
        net = new_net().to(GPU)
        ddp, hook = DistributedDataParallel(net, [GPU]), codec_hook({"type": "topk", "ratio": 0.1}, model=net)
        ddp.register_comm_hook(None, hook)
        return net, ddp, torch.optim.SGD(net.parameters(), 0.1), hook

    net, ddp, optimizer, hook = start()
    train(ddp, optimizer, range(SAVED_AT), lambda: None)
    assert hook.state_dict()["memory"] or LOCAL_RANK
    torch.save([net.state_dict(), hook.state_dict()], FOLDER / f"hook{NUMBER}.pt")
    train(ddp, optimizer, range(SAVED_AT, STEPS), lambda: None)

    resumed, ddp, optimizer, hook = start()
    for stateful, state in zip([resumed, hook], torch.load(FOLDER / f"hook{NUMBER}.pt", GPU), strict=True):
        stateful.load_state_dict(state)
    train(ddp, optimizer, range(SAVED_AT, STEPS), lambda: None)
    assert torch.equal(values(resumed), values(net))


def check_a_checkpoint_under_the_cpu_offload_of_fsdp2():
    def start(seed=0):
        net = fully_shard(new_net(seed), mesh=mesh["devices"], offload_policy=CPUOffloadPolicy())
        assert net.weight.is_cpu
        optimizer = torch.optim.AdamW(net.parameters(), 0.03)
        return net, net, optimizer, LocalSteps(net, optimizer=optimizer, ddp=(), **SETTINGS)

    with torch.cuda.device(GPU):
        mesh = init_device_mesh("cuda", (dist.get_world_size() // 2, 2), mesh_dim_names=("machines", "devices"))
        assert_resumes(start)


def check_a_model_that_is_moved_to_the_gpu_later():
    """It comes last, because from here on each process is a worker of the job."""

    def start(seed=0):
        net = new_net(seed)
        optimizer = torch.optim.AdamW(net.parameters(), 0.03)
        local = LocalSteps(net, optimizer=optimizer, ddp=(), **SETTINGS)
        net.to(GPU)
        return net, net, optimizer, local

    assert_resumes(start)


use_only_nccl_variables()
encode_on_the_device()
dist.init_process_group("nccl")
run_scenarios(globals())
