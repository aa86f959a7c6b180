"""The program of test_divide_batch.py: three replicas of two processes under DDP, two of which are stragglers."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from kvstore.bindings.torch import LocalSteps

folder, replica = Path(sys.argv[1]), int(os.environ["DMLC_WORKER_ID"])
position = int(os.fork() == 0)
dist.init_process_group("gloo", init_method=f"file://{folder}/met{replica}", rank=position, world_size=2)
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 4))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
local = LocalSteps(net, sync_every=4, balance=True, optimizer=optimizer)

# Only the followers prefetch. Other start methods would run this script again.
workers = {"num_workers": 1, "multiprocessing_context": "fork"} if position else {}
loader = local.share_data(torch.utils.data.DataLoader(range(480), 6, **workers), epochs=1, divide_batch=True)
steps = []
for batch in loader:
    net(batch[:, None] / 1000).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()
    steps.append([batch.tolist()])
local.finish()

(folder / f"result{2 * replica + position}").write_text(json.dumps(steps))
dist.barrier()  # a launcher does not wait for forked processes
dist.destroy_process_group()
