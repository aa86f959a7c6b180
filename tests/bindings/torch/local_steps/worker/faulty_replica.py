"""The program of test_faulty.py: each worker is a replica of two processes under DDP, which prefetch differently."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from kvstore.bindings.torch import ElasticSampler, LocalSteps

folder, replica = Path(sys.argv[1]), int(os.environ["DMLC_WORKER_ID"])
position = int(os.fork() == 0)
dist.init_process_group("gloo", init_method=f"file://{folder}/met{replica}", rank=position, world_size=2)
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 4))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
local = LocalSteps(net, sync_every=4, optimizer=optimizer)
sampler = ElasticSampler(range(1000), local, samples_per_step=4)
seen = []
# Other start methods, which are the default from Python 3.14 on, would run this script again.
workers = {"num_workers": 2, "multiprocessing_context": "fork"} if position else {}
for batch in torch.utils.data.DataLoader(range(1000), 4, sampler=sampler, **workers):
    loss = net(batch[:, None] / 1000).square().mean()
    (loss * (float("nan") if (replica, local.steps) == (1, 5) else 1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()
    seen.append(batch.tolist())
    if sampler.epoch or local.steps > 100:
        break
weights = net.module.weight.detach()
assert weights.isfinite().all()
result = {"seen": seen, "left_out": local.times_left_out, "weights": weights.numpy().tobytes().hex()}
(folder / f"result{2 * replica + position}").write_text(json.dumps(result))
dist.barrier()  # a launcher does not wait for forked processes
dist.destroy_process_group()
