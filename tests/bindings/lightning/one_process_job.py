"""Checks with the package `pytorch_lightning`, in one process that Lightning may fork. The argument is a folder."""

import os
from unittest import mock

import pytest
import pytorch_lightning as pl
import torch
from harness import FOLDER, run_checks, warns, weights

from kvstore.bindings.lightning import CompressionCallback, LocalStepsCallback
from kvstore.errors import ConfigError


class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(64, 64)

    def training_step(self, batch):
        return self.layer(torch.randn(4, 64, generator=torch.Generator().manual_seed(self.global_rank))).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_train_end(self):
        torch.save(weights(self), FOLDER / f"weights{self.global_rank}.pt")


def fit(callback, **options):
    trainer = pl.Trainer(
        accelerator="cpu", callbacks=callback, max_steps=3, default_root_dir=FOLDER, enable_progress_bar=False,
        enable_model_summary=False, logger=False, **options,
    )  # fmt: skip
    trainer.fit(net := Net(), range(3))
    return weights(net)


def check_one_device_trains_unchanged_with_a_warning():
    plain = fit(None, devices=1)
    for callback in (CompressionCallback(), LocalStepsCallback(2), LocalStepsCallback(2, share_data=True)):
        with warns("training runs in a single process"):
            assert torch.equal(fit(callback, devices=1), plain)
        for variable in ("DMLC_NUM_WORKER", "WORLD_SIZE"):
            with mock.patch.dict("os.environ", {variable: "2"}), pytest.raises(ConfigError, match="one of 2 workers"):
                fit(callback, devices=1)


# This process is itself a fork, of one whose imports may have looked for GPUs. Lightning then refuses to fork.
@mock.patch("pytorch_lightning.strategies.launchers.multiprocessing._check_bad_cuda_fork", lambda: None)
def check_forked_ranks_end_with_one_model():
    found = [fit(None, devices=2, strategy=STRATEGY)]
    for callback in (CompressionCallback(), LocalStepsCallback(2, outer_merge="mean")):
        trained = fit(callback, devices=2, strategy=STRATEGY)
        assert all(torch.equal(torch.load(FOLDER / f"weights{rank}.pt"), trained) for rank in range(2))
        assert not any(torch.equal(trained, other) for other in found)
        assert (trained - found[0]).norm() < 0.5 * (weights(Net()) - found[0]).norm()
        found.append(trained)


STRATEGY = os.environ.get("STRATEGY", "ddp_fork")  # ddp_spawn works too, but imports everything again in each rank

if __name__ == "__main__":
    run_checks(dict(globals()))
