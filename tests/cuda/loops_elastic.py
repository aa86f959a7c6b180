"""A program of test_loops.py: a machine of two GPUs in an elastic job, under the stream sanitizer.

Machine 0 trains under DDP, and the others shard the model. The second argument is 'first' for the run that gets
SIGTERM one step after its third round, and 'resumed' for the run that machine 2 joins.
"""

import copy
import json
import os
import signal
import sys
import threading

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from tests.bindings.torch.local_steps.replica.sharded_replicas import own_part, start
from tests.cuda import loops
from tests.cuda.loops import DEVICE, FOLDER, MACHINE, RANK, Loop, digest
from tests.cuda.test_loops import wait_for
from tests.kvstore.conftest import wait_for_snapshot

RUN = sys.argv[2]


class Masters(torch.optim.AdamW):
    """A fused AdamW of float32 master weights, which it copies to the model."""

    def __init__(self, parameters):
        self.masters = {parameter: parameter.detach().float() for parameter in parameters if parameter.requires_grad}
        super().__init__(self.masters.values(), 0.003, fused=True)

    @torch.no_grad()
    def step(self):
        for parameter, master in self.masters.items():
            master.grad = parameter.grad.float()
        super().step()
        for parameter, master in self.masters.items():
            parameter.copy_(master)


def train(until):
    while local.steps < until:
        loop.step(local.steps)
        local.step()
        own_part(layer.teacher.weight).lerp_(own_part(layer.weight), 0.3)
        registered.weight.add_(1)
        history[local.steps] = {name: digest(tensors) for name, tensors in recorded.items()}
        if DEVICE.index == 0:
            wait_for_snapshot(local._link.layout.store)  # else the next checkpoint might be skipped


def report():
    loops.assert_devices_were_used_well(sanitizer)
    facts = {"began": began, "history": history, "weights": loop.weights(), "loss": loop.held_out_loss()}
    file = FOLDER / f"{RUN}{RANK}.part"
    file.write_text(json.dumps(facts | {"initial loss": initial_loss}))
    file.rename(file.with_suffix(".json"))


sanitizer = loops.begin()
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl", device_id=DEVICE)
net = loops.new_model(torch.bfloat16, MACHINE)
layer = net[0]
layer.teacher = copy.deepcopy(layer).requires_grad_(False)
registered = nn.Linear(2, 2, device=DEVICE).requires_grad_(False)
nn.init.zeros_(registered.weight)
net = loops.sharded(net, init_device_mesh("cuda", (2,))) if MACHINE else DistributedDataParallel(net, [DEVICE])
optimizer = Masters(net.parameters())
loop = Loop(net, optimizer)
initial_loss = loop.held_out_loss()
local = start(net, optimizer, sync_every=2)
local.register_state(optimizer, registered)
began, history = local.steps, {}
recorded = {"masters": optimizer.masters.values(), "teacher": [layer.teacher.weight], "registered": [registered.weight]}

if RUN == "first":
    train(7)
    report()
    wait_for(FOLDER, "first?.json", 4)
    os.kill(os.getpid(), signal.SIGTERM)  # the launcher's own signal would end only the preloaded interpreter's client
    threading.Event().wait(300)
    sys.exit("SIGTERM has not ended this process")
if MACHINE < 2:
    train(9)
    (FOLDER / "training").touch()
    wait_for(FOLDER, "joined")
    while not any(FOLDER.glob("end *")):  # no round waits for the joiner until it has caught up
        train(local.steps + 1)
else:
    (FOLDER / "joined").touch()
    train(local.steps + 1)
    (FOLDER / f"end {local.steps + 5}").touch()
train(int(next(FOLDER.glob("end *")).name.split()[1]))
local.finish()
report()
dist.destroy_process_group()
