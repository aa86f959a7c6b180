"""A program of test_round_counts.py. Each process prints what a round asks of it, with few tensors and with many."""

import copy
import json
import sys
from contextlib import ExitStack
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import LocalSteps
from scripts.tools.fake_cuda import counters
from tests.cuda.process import LOCAL_RANK, encode_on_the_device

SYNC_EVERY = 2
COLLECTIVES = ("all_gather", "all_reduce", "broadcast")
"""The fake runtime does not count those of gloo."""


def new_model(tensors, dtype):
    """It has so many trained parameters, and as many unchanged ones, buffers and parameters of a teacher."""
    torch.manual_seed(0)
    net = nn.Module()
    net.student = nn.ParameterList(torch.randn(65, 64) for _ in range(tensors))
    net.base = copy.deepcopy(net.student).requires_grad_(False)
    net.teacher = copy.deepcopy(net.base)
    for index in range(tensors):
        net.register_buffer(f"buffer{index}", torch.ones(3))
    return net.to("cuda", dtype)


def count_round(tensors, shards=False, masters=False, **settings):
    net = new_model(tensors, torch.bfloat16 if masters else torch.float32)
    if shards:
        fully_shard(net)
    else:
        settings["ddp"] = DistributedDataParallel(net, init_sync=False)
    trained = [weight.detach().float() if masters else weight for weight in net.student]
    optimizer = torch.optim.AdamW(trained, 0.05, fused=True)
    local = LocalSteps(net, sync_every=SYNC_EVERY, optimizer=optimizer, **settings)
    local.register_state(optimizer)

    @torch.no_grad()
    def train(steps):
        for _ in range(steps):
            for weight in trained:
                weight.grad = weight.clone()
            optimizer.step()
            for weight, student, teacher in zip(trained, net.student, net.teacher, strict=True):
                student.copy_(weight)
                teacher.mul_(0.9)
            local.step()

    train(2 * SYNC_EVERY + 1)
    with ExitStack() as stack:
        spies = [stack.enter_context(mock.patch.object(dist, name, wraps=getattr(dist, name))) for name in COLLECTIVES]
        before = counters.read()
        train(SYNC_EVERY)
        counts = counters.read().since(before)
    local.finish()
    local.close()
    if LOCAL_RANK == 0:
        assert counts.bytes_to_host > 2 * sum(4 * weight.numel() for weight in trained), "no moments were copied"
    return {"waits": counts.waits, "nccl": counts.nccl_calls, "collectives": sum(spy.call_count for spy in spies)}


encode_on_the_device()
torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
cases = {"fragments": {"delay": 1, "fragments": 2}}
if dist.get_world_size() == 1:
    cases |= {"cpu_offload": {"delay": 1, "cpu_offload": True}, "masters": {"masters": True}}
else:
    cases |= {"shards": {"shards": True}}
by_size = [{name: count_round(tensors, **case) for name, case in cases.items()} for tensors in (4, 10)]
sys.stdout.write(f"counts {json.dumps(by_size)}\n")
