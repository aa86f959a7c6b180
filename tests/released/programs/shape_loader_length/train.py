# gradkv launch -n 2 -- python train.py
"""The first epoch reads `len(loader)` batches with `next`. The second divides a sum by `len(loader)`."""

import torch
from accelerate import Accelerator
from kvstore.bindings.accelerate import use_local_steps

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3)
model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(480, 8), 4, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.02), loader)
local = use_local_steps(accelerator, model, optimizer, sync_every="auto", balance=False)
loader = local.share_data(loader, epochs=2)


def train(batch):
    with accelerator.accumulate(model):
        accelerator.backward((model(batch) - batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return len(batch)


batches, length = iter(loader), len(loader)
for _ in range(length // 3):
    for batch in [next(batches), next(batches), next(batches)]:
        train(batch)
print(f"length {length}, {len(list(batches))} batches left")
print(f"mean batch size {sum(map(train, loader)) / len(loader):.3f}")
local.finish()
