"""What the programs of test_sharded.py share. Each worker of `gradkv launch` is a machine with its own process group.

The variable MACHINES gives their kinds by rank: 'fsdp3' shards the model over three processes, 'ddp2' has two copies
under DDP, and 'plain1' is one process.
"""

import contextlib
import copy
import logging
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import LocalSteps

ROWS = 6
"""Of a machine's batch, which one, two or three processes divide evenly."""


class Machine:
    """Forks the machine's other processes. `number` selects its kind and its data."""

    def __init__(self, folder, number):
        self.folder, self.number = Path(folder), number
        kind = os.environ["MACHINES"].split(",")[number]
        self.kind, self.size = kind[:-1], int(kind[-1])
        self.position = next((position for position in range(1, self.size) if os.fork() == 0), 0)
        torch.set_num_threads(1)
        file = self.folder / f"group{number}"
        dist.init_process_group("gloo", init_method=f"file://{file}", rank=self.position, world_size=self.size)
        self.mesh = init_device_mesh("cpu", (self.size,))

    def wrap(self, net, shard=True, **options):
        """Return the module to train. Without `shard`, DDP takes the place of FSDP2."""
        if self.kind == "fsdp" and shard:
            fully_shard(net[0], mesh=self.mesh, **options)
            return fully_shard(net, mesh=self.mesh, **options)
        return net if self.size == 1 else DistributedDataParallel(net)

    def step(self, net, optimizer, local, scale=1.0, scheduler=None):
        rows = batch(self.number, local.steps).chunk(self.size)[self.position]
        (scale * loss(net, rows)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler is not None:
            scheduler.step()
        local.step()

    def train(self, net, optimizer, local, until, scheduler=None):
        while local.steps < until:
            self.step(net, optimizer, local, scheduler=scheduler)

    def signal(self, name):
        (self.folder / name).touch()

    def wait_for(self, name):
        deadline = time.monotonic() + 200
        while not (self.folder / name).exists():
            assert time.monotonic() < deadline, f"no process has signalled {name!r}"
            time.sleep(0.02)

    def assert_same_on_all(self, weights, name):
        """The processes of all machines have these weights, bit for bit."""
        if (self.number, self.position) == (0, 0):
            torch.save(weights, self.folder / f"{name}.pt")
            self.signal(f"{name} saved")
        self.wait_for(f"{name} saved")
        assert weights.isfinite().all() and torch.equal(weights, torch.load(self.folder / f"{name}.pt"))

    def leave(self):
        dist.barrier()  # a launcher does not wait for forked processes
        dist.destroy_process_group()


def start(net, optimizer, **settings):
    """The keys are named after the module inside DDP, as on the machines without it."""
    if isinstance(net, DistributedDataParallel):
        return LocalSteps(net.module, optimizer=optimizer, ddp=net, **settings)
    return LocalSteps(net, optimizer=optimizer, ddp=(), **settings)


def model(seed):
    """In two or three shards, the first layer's are uneven, and the last layer has empty ones."""
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(6, 35), nn.Tanh(), nn.Linear(35, 1))
    net.register_buffer("seen", torch.zeros(()))
    return net


def with_teacher(net):
    """Add a frozen copy of the first layer, which `update_teacher` moves."""
    net[0].teacher = copy.deepcopy(net[0]).requires_grad_(False)
    return net


def update_teacher(net):
    layer = getattr(net, "module", net)[0]
    own_part(layer.teacher.weight).lerp_(own_part(layer.weight), 0.3)
    return layer.teacher


def batch(machine, step):
    return torch.randn(ROWS, 6, generator=torch.Generator().manual_seed(1000 * machine + step))


def loss(net, rows):
    return nn.functional.mse_loss(net(rows), rows.sum(1, keepdim=True))


def whole(tensor):
    return tensor.detach().full_tensor() if hasattr(tensor, "full_tensor") else tensor.detach()


def own_part(tensor):
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def flat(net):
    return torch.cat([whole(parameter).flatten() for parameter in net.parameters()])


@contextlib.contextmanager
def warnings_logged():
    messages, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("kvstore").addHandler(handler)
    try:
        yield messages
    finally:
        logging.getLogger("kvstore").removeHandler(handler)
