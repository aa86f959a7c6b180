# python train.py
import lightning.pytorch as pl
import torch
from kvstore.bindings.lightning import CompressionCallback  # added


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.ReLU(), torch.nn.Linear(512, 1))

    def training_step(self, inputs):
        return torch.nn.functional.mse_loss(self.net(inputs), inputs[:, :1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.002)


pl.seed_everything(0)
model, data = Model(), torch.randn(1600, 64)
callbacks = [CompressionCallback()]  # added
trainer = pl.Trainer(devices=2, strategy="ddp", max_epochs=1, callbacks=callbacks)
trainer.fit(model, torch.utils.data.DataLoader(data, batch_size=32))
