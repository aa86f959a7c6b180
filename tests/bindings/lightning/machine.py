"""The script of one machine of a launched job. Its arguments are its name, and the options of each run as JSON.

It trains in the directory NAME, and writes what each process saw to NAME/runM.rankN.json.
"""

import json
import os
import sys
import time
import warnings
from pathlib import Path

import lightning.pytorch as pl
import torch

from kvstore.bindings.lightning import LocalStepsCallback

HOME = Path(sys.argv[1])
SIZE, SYNC_EVERY = 120, 3


class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def training_step(self, numbers):
        step, optimizer = self.global_step, self.trainer.optimizers[0]
        assert step == callback.local.steps
        if not report["steps"]:
            report["first_optimizer_step"] = int(optimizer.state.get(self.layer.weight, {}).get("step", 0))
        row = {"step": step, "epoch": self.current_epoch, "samples": numbers.tolist()}
        report["steps"].append(row | {"lr": optimizer.param_groups[0]["lr"]})
        report["last_estimate"] = self.trainer.estimated_stepping_batches
        self.play_part(step)
        return self.loss(numbers)

    def loss(self, numbers):
        return self.layer(torch.sin(numbers[:, None] * torch.arange(8.0))).square().mean()

    def play_part(self, step):
        if step == options.get("fails_at"):
            while not list(Path("saved").glob("round-*.server-*")):
                time.sleep(0.05)
            raise RuntimeError("pre-empted")
        if step == options.get("waits_at"):
            os.write(1, b"waits for a joiner\n")
            while not Path("entered").exists():
                time.sleep(0.05)
        Path("started").touch()
        if options.get("joins") and len(report["steps"]) > 1:
            Path("entered").touch()

    def validation_step(self, batch):
        report["validated"].append([self.current_epoch, self.global_step])
        self.log("score", float(options.get("improves", True) * -self.global_step), batch_size=1)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        report["estimate"] = total = self.trainer.estimated_stepping_batches
        if options.get("interval") == "epoch":
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Manual(Net):
    """Has two optimizers, and steps a scheduler itself after each epoch."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, numbers):
        assert self.global_step == 2 * callback.local.steps
        report["steps"].append({"step": callback.local.steps, "lr": self.optimizers()[0].param_groups[0]["lr"]})
        self.manual_backward(self.loss(numbers))
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()
        if self.trainer.is_last_batch:
            self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = [torch.optim.AdamW([parameter], 0.01) for parameter in self.parameters()]
        return optimizers, [torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.5)]


warnings.simplefilter("ignore")
HOME.mkdir(exist_ok=True)
for run, options in enumerate(map(json.loads, sys.argv[2:])):
    report = {"steps": [], "validated": [], "first_optimizer_step": None}
    callback = LocalStepsCallback(SYNC_EVERY, **options.get("callback", {}))
    saver = pl.callbacks.ModelCheckpoint(
        HOME, "{step}", auto_insert_metric_name=False, save_top_k=-1, enable_version_counter=False
    )
    callbacks = [callback, saver]
    if "improves" in options:
        callbacks.append(pl.callbacks.EarlyStopping("score", patience=1))
    if options.get("averages"):
        callbacks.append(pl.callbacks.WeightAveraging())
    trainer = pl.Trainer(
        accelerator="cpu", devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)), callbacks=callbacks, logger=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0, **options["trainer"],
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(range(SIZE), batch_size=4, shuffle=True)
    net = Manual() if options.get("manual") else Net()
    trainer.fit(net, loader, [0], ckpt_path=options.get("ckpt_path"))
    report |= {"end": [trainer.current_epoch, trainer.global_step], "weights": net.layer.weight.tolist()}
    (HOME / f"run{run}.rank{trainer.global_rank}.json").write_text(json.dumps(report))
