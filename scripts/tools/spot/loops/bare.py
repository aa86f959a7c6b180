"""A loop of plain PyTorch, with DDP under `torchrun`."""

import os
from typing import Any

import torch
import torch.distributed as dist

from kvstore.bindings.torch import LocalSteps
from scripts.tools.spot import task

model = network = task.make_model()
if dist.is_torchelastic_launched():
    dist.init_process_group("gloo")
    network = torch.nn.parallel.DistributedDataParallel(model)
dataset: Any = task.make_dataset()  # a list serves as a dataset
loader: Any = torch.utils.data.DataLoader(dataset, batch_size=task.BATCH_SIZE)
optimizer = torch.optim.AdamW(model.parameters(), lr=task.LEARNING_RATE)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=task.EPOCHS * len(loader))

local = LocalSteps(model, ddp=() if network is model else network, optimizer=optimizer, **task.SETTINGS)
local.register_state(optimizer)
loader = local.share_data(loader, epochs=task.EPOCHS, scheduler=scheduler)
for _ in range(task.EPOCHS):
    for batch in loader:
        network(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        local.step()
local.finish()

if os.environ.get("LOCAL_RANK", "0") == "0":
    model.save_pretrained(task.OUTPUT)
if dist.is_initialized():
    dist.destroy_process_group()
