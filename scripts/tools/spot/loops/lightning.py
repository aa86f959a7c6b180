"""Lightning's Trainer, which also writes checkpoints of its own."""

import os
from typing import Any

import lightning.pytorch as pl
import torch
from transformers import get_linear_schedule_with_warmup

from kvstore.bindings.lightning import LocalStepsCallback  # added
from scripts.tools.spot import task


class Module(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = task.make_model()

    def training_step(self, batch: dict[str, Any]) -> Any:
        return self.model(**batch).loss

    def configure_optimizers(self) -> dict[str, Any]:
        optimizer = torch.optim.AdamW(self.parameters(), lr=task.LEARNING_RATE)
        scheduler = get_linear_schedule_with_warmup(optimizer, 0, self.trainer.estimated_stepping_batches)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


module = Module()
callback = LocalStepsCallback(share_data=True, **task.SETTINGS)  # added
trainer = pl.Trainer(
    accelerator="cpu",
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
    max_epochs=task.EPOCHS,
    enable_progress_bar=False,
    callbacks=[callback],  # added
)
dataset: Any = task.make_dataset()  # a list serves as a dataset
trainer.fit(module, torch.utils.data.DataLoader(dataset, batch_size=task.BATCH_SIZE, shuffle=True))
if trainer.is_global_zero:
    module.model.save_pretrained(task.OUTPUT)
