"""The program of test_share_stream.py: replicas 0 and 1 have two processes under DDP, and replica 2 has one."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from kvstore.bindings.torch import LocalSteps


class Stream(torch.utils.data.IterableDataset):
    num_shards = 24

    def shard(self, num_shards, index):
        return range(100 * index, 100 * index + index * 7 % 40)

    def __iter__(self):
        for index in range(self.num_shards):
            yield from self.shard(self.num_shards, index)


folder, replica = Path(sys.argv[1]), int(os.environ["DMLC_WORKER_ID"])
size = 1 if replica == 2 else 2
position = int(size == 2 and os.fork() == 0)
dist.init_process_group("gloo", init_method=f"file://{folder}/met{replica}", rank=position, world_size=size)
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 4))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
local = LocalSteps(net, sync_every=4, optimizer=optimizer)
loader = local.share_data(torch.utils.data.DataLoader(Stream(), 3), steps=100)
batches = loader.batches()
queue = [next(batches) for _ in range(position)]  # a follower prefetches, and its leader does not
seen = []
while loader.epoch < 1 and not loader.is_done:
    queue.append(next(batches))
    batch = queue.pop(0)
    loss = net(batch[:, None] / 1000).square().mean()
    (loss * (float("nan") if (replica, local.steps) == (1, 5) else 1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()
    seen.append(batch.tolist())
(folder / f"result{2 * replica + position}").write_text(json.dumps({"seen": seen, "epoch": loader.epoch}))
dist.barrier()  # a launcher does not wait for forked processes
dist.destroy_process_group()
