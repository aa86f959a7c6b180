"""A worker that fits a linear model to its own samples, through one of the three PyTorch APIs."""

import json
import sys
from pathlib import Path

import torch

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, codec_hook

way, folder = sys.argv[1:]
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
teacher = torch.nn.Linear(128, 128, bias=False).requires_grad_(False)
torch.manual_seed(1 + rank)
model = net = torch.nn.Linear(128, 128, bias=False)
optimizer = torch.optim.SGD(net.parameters(), lr=0.2)
local = None
if way == "hook":
    model = torch.nn.parallel.DistributedDataParallel(net)
    model.register_comm_hook(None, codec_hook())
elif way == "optimizer":
    optimizer = DistributedOptimizer(optimizer, net.named_parameters(), compression_params="auto")
else:
    local = LocalSteps(net, sync_every=3, optimizer=optimizer)

# A worker's samples cover only its half of the inputs, so it cannot learn the other half alone.
mask = torch.arange(128) % 2 == rank
initial_error = float((net.weight.detach() - teacher.weight).square().sum())
for _ in range(61):
    inputs = torch.randn(256, 128) * mask
    optimizer.zero_grad()
    (model(inputs) - teacher(inputs)).square().sum(1).mean().backward()
    optimizer.step()
    if local:
        local.step()
if local:
    local.finish()
error = float((net.weight.detach() - teacher.weight).square().sum()) / initial_error
Path(folder, f"{rank}.json").write_text(json.dumps({"error": error, "weights": net.weight.tolist()}))
torch.distributed.destroy_process_group()
