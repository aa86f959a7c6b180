"""DistributedDataParallel with a communication hook that sends compressed gradients through the store.

gradkv launch -n 2 -s 2 -- python scripts/examples/ddp_hook.py [EPOCHS]
"""

import os
import socket
import sys

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch.nn.functional import cross_entropy

import kvstore
from kvstore.bindings.torch import comm_hook, wrap_in_ddp

epochs = int(sys.argv[1]) if len(sys.argv) > 1 else 20
torch.set_num_threads(1)  # fastest for a model this small, and the workers share this machine
kv = kvstore.create("dist_sync")

# DDP needs a process group, and all ranks must know the port on which its rank 0 listens.
port = np.zeros(1, np.int64)
if kv.rank == 0:
    with socket.socket() as free:
        free.bind(("", 0))
        port[0] = free.getsockname()[1]
kv.broadcast("port", port, out=port)
address = f"tcp://{os.environ['DMLC_PS_ROOT_URI']}:{port[0]}"
torch.distributed.init_process_group("gloo", init_method=address, rank=kv.rank, world_size=kv.num_workers)

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
train = torch.utils.data.TensorDataset(images[:1440], labels[:1440])
sampler = torch.utils.data.DistributedSampler(train)
loader = torch.utils.data.DataLoader(train, batch_size=32, sampler=sampler)

net = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
ddp = wrap_in_ddp(net)  # DistributedDataParallel, which then sends only the initial weights that differ
ddp.register_comm_hook(None, comm_hook(kv, {"type": "2bit"}))
optimizer = torch.optim.SGD(ddp.parameters(), lr=0.2, momentum=0.5)

for epoch in range(epochs):
    sampler.set_epoch(epoch)
    for batch, targets in loader:
        optimizer.zero_grad()
        cross_entropy(ddp(batch), targets).backward()
        optimizer.step()

if kv.rank == 0:
    with torch.no_grad():
        accuracy = (net(images[1440:]).argmax(1) == labels[1440:]).float().mean()
    print(f"accuracy {accuracy:.3f}")
torch.distributed.destroy_process_group()
