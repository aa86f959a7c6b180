"""Trains a little in each way beside an NCCL group with a long timeout, reports on our groups, and fails."""

import json
import os
import sys
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, codec_hook
from kvstore.errors import PeerLostError


def train(model, optimizer, after_step=lambda: None):
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(4, 64, device="cuda") + dist.get_rank()).sum().backward()
        optimizer.step()
        after_step()


def new_model(wrap=DistributedDataParallel):
    model = wrap(torch.nn.Linear(64, 64).cuda())
    return model, torch.optim.SGD(model.parameters(), 0.01)


def noting(backend, made):
    """Return a subclass of a backend that notes each instance."""

    class Noting(backend):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            made.append(self)

    return Noting


def main():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    del os.environ["GLOO_SOCKET_IFNAME"]
    os.environ["NCCL_SOCKET_IFNAME"] = "=lo"
    dist.init_process_group("nccl", timeout=timedelta(hours=30))

    model, optimizer = new_model()
    model.register_comm_hook(None, codec_hook())
    unreachable = mock.Mock(wraps=dist.ProcessGroupGloo, side_effect=RuntimeError("connect: timed out"))
    with mock.patch.object(dist, "ProcessGroupGloo", unreachable), pytest.raises(PeerLostError, match="GLOO_SOCKET_IF"):
        train(model, optimizer)

    direct, through_new_group = [], []
    c10d = dist.distributed_c10d
    dist.ProcessGroupGloo = noting(dist.ProcessGroupGloo, direct)
    dist.ProcessGroupNCCL = noting(dist.ProcessGroupNCCL, direct)
    c10d.ProcessGroupGloo = noting(c10d.ProcessGroupGloo, through_new_group)

    model, optimizer = new_model()
    model.register_comm_hook(None, codec_hook())
    train(model, optimizer)

    model, optimizer = new_model()
    local = LocalSteps(model, 2, optimizer=optimizer)
    train(model, optimizer, local.step)
    narrowed = model.process_group._get_backend(torch.device("cuda"))

    model, optimizer = new_model(wrap=lambda module: module)
    train(model, DistributedOptimizer(optimizer, model.named_parameters(), compression_params={"type": "auto"}))

    backends = [narrowed, *direct, *through_new_group]
    report = {
        "hours": [backend.options._timeout / timedelta(hours=1) for backend in backends],
    }
    print("report", json.dumps(report), flush=True)  # noqa: T201
    sys.exit(1)  # as Hydra and `mp.spawn` do after an exception


main()
