"""A loop with accelerate, which prepares the loader and the scheduler too."""

from typing import Any

import torch
from accelerate import Accelerator
from transformers import get_linear_schedule_with_warmup

from kvstore.bindings.accelerate import use_local_steps  # added
from scripts.tools.spot import task

accelerator = Accelerator(cpu=True)
model = task.make_model()
dataset: Any = task.make_dataset()  # a list serves as a dataset
loader: Any = torch.utils.data.DataLoader(dataset, batch_size=task.BATCH_SIZE, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=task.LEARNING_RATE)
scheduler = get_linear_schedule_with_warmup(optimizer, 0, task.EPOCHS * len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

local = use_local_steps(accelerator, model, optimizer, **task.SETTINGS)  # added
loader = local.share_data(loader, epochs=task.EPOCHS)  # added
for _ in range(task.EPOCHS):
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

accelerator.unwrap_model(model).save_pretrained(task.OUTPUT, is_main_process=accelerator.is_main_process)
accelerator.end_training()
