"""A program of test_optimizer.py: `gradkv launch` has started three workers with a GPU each, two on one machine."""

import logging
import os
import sys
from unittest import mock

import torch
import torch.distributed as dist

import kvstore
from kvstore.bindings.torch import DistributedOptimizer
from kvstore.bindings.torch.hierarchy import reductions

kv = kvstore.create("dist_sync")
os.environ["GROUP_RANK"] = str(kv.rank // 2)
reductions.WARN_FROM_BYTES = 1
warning = mock.Mock()
logging.getLogger("kvstore").warning = warning


def check(obstacle, devices=("cuda", "cuda")):
    warning.reset_mock()
    weights = torch.nn.ParameterList(torch.zeros(8, device=device) for device in devices)
    optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), weights, kv)
    for weight in weights:
        weight.grad = torch.full_like(weight, kv.rank)
    optimizer.step()
    assert [weight.tolist() for weight in weights] == [[-1] * 8] * 2
    assert optimizer._stepping.keys._uses_nccl == (None if kv.rank == 2 else obstacle is None)
    reasons = [call.args[-1] for call in warning.call_args_list if "in host memory" in call.args[0]]
    assert [obstacle in reason for reason in reasons] == [True] * (kv.rank == 0 and obstacle is not None), reasons


check("no process group with NCCL")
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
check("different process groups")
dist.destroy_process_group()

if kv.rank < 2:
    dist.init_process_group("nccl", f"tcp://127.0.0.1:{sys.argv[1]}", rank=kv.local_rank, world_size=2)
check("not on a GPU", ("cuda", "cpu"))
with mock.patch.object(torch.cuda, "get_device_properties", return_value=mock.Mock(uuid="the same")):
    check("share a GPU")
with mock.patch.object(kv._member, "min_workers", 1):
    check("continues after a lost worker")
check(None)
kv.barrier()
kv.close()
