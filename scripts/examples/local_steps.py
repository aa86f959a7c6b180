"""DiLoCo: workers train independently, and every few steps the servers merge their pseudo-gradients.

gradkv launch -n 2 -s 2 -- python scripts/examples/local_steps.py [EPOCHS]
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch.nn.functional import cross_entropy

import kvstore
from kvstore.bindings.torch import LocalSteps

epochs = int(sys.argv[1]) if len(sys.argv) > 1 else 40
torch.set_num_threads(1)  # fastest for a model this small, and the workers share this machine
kv = kvstore.create("dist_sync")

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
train = torch.utils.data.TensorDataset(images[:1440], labels[:1440])
sampler = torch.utils.data.DistributedSampler(train, kv.num_workers, kv.rank)
loader = torch.utils.data.DataLoader(train, batch_size=32, sampler=sampler)

net = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
inner = torch.optim.AdamW(net.parameters(), lr=0.003)
local = LocalSteps(net, optimizer=inner, sync_every="auto", kvstore=kv)

for epoch in range(local.steps // len(loader), epochs):
    sampler.set_epoch(epoch)
    for batch, targets in loader:
        cross_entropy(net(batch), targets).backward()
        inner.step()
        inner.zero_grad()
        local.step()
local.finish()  # one model on all workers

if kv.rank == 0:
    with torch.no_grad():
        accuracy = (net(images[1440:]).argmax(1) == labels[1440:]).float().mean()
    gradients = 4 * sum(weight.numel() for weight in net.parameters()) * epochs * len(loader)
    print(f"accuracy {accuracy:.3f}, pushed {kv.stats()['total']['sent_bytes'] / gradients:.5f} of the gradients' size")
