# torchrun --nproc-per-node 2 train.py
"""The loop ends at a step limit from the prepared loader. By then it must have used all its data and its schedule."""

import torch
from accelerate import Accelerator
from kvstore.bindings.accelerate import use_local_steps

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(480, 8), 4, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 2 * len(loader) // 4)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
steps, limit = 0, 2 * len(loader) // 4
local = use_local_steps(accelerator, model, optimizer, sync_every="auto")
loader = local.share_data(loader, epochs=2)
for batch in (batch for _ in range(2) for batch in loader):
    with accelerator.accumulate(model):
        accelerator.backward((model(batch) - batch).square().mean())
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    steps += accelerator.sync_gradients
    if steps == limit:
        break
local.finish()
print(f"step {steps} of {limit}, rate {optimizer.param_groups[0]['lr']:.4f}")
accelerator.end_training()
