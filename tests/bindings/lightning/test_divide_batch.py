"""Lightning splits its batches only if the script asks for that."""

import dataclasses

import pytest
import torch

from kvstore.config import ENVIRONMENT
from tests.bindings.lightning.test_accumulation import pl, pytestmark  # noqa: F401
from tests.bindings.lightning.threads import in_threads


@pytest.mark.parametrize(("splits", "size", "steps"), [(None, 4, 6), (True, 2, 12)])
@pytest.mark.costly
def test_two_machines_halve_the_batch_on_request(pl, make_job, monkeypatch, splits, size, steps):  # noqa: F811
    from kvstore.bindings.lightning import LocalStepsCallback

    class Net(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(8))
            self.batches = []

        def training_step(self, batch):
            self.batches.append(batch.tolist())
            return batch.float().mean() * self.weight.sum()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def machine(store):
        callback = LocalStepsCallback("auto", share_data=True, divide_batch=splits)
        callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        trainer = pl.Trainer(accelerator="cpu", max_epochs=1, enable_checkpointing=False, callbacks=[callback], **quiet)
        trainer.fit(net := Net(), torch.utils.data.DataLoader(range(48), 4))
        assert trainer.global_step == steps
        return net.batches

    stores = make_job(2, timings={"step": 1}).stores
    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
    batches = [batch for own in in_threads(machine, stores) for batch in own]
    assert set(map(len, batches)) == {size}
    assert sorted(sample for batch in batches for sample in batch) == list(range(48))
