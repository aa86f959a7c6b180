"""Lightning in a job of threads that divides its accumulation, against a plain Trainer."""

import dataclasses
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from kvstore.config import ENVIRONMENT
from tests.bindings.lightning.test_one_worker import pl  # noqa: F401
from tests.bindings.lightning.threads import in_threads

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install '.[lightning]' in a clone"),
    pytest.mark.filterwarnings("ignore"),
]
DATA = torch.from_numpy(np.random.default_rng(0).standard_normal((960, 1000), np.float32))


def fit(pl, folder, callback, end):  # noqa: F811
    """Return the batches of each step, and the samples before each event. Gradients are the means of the samples."""
    steps, batches, events = [], [], {"log": [], "validate": [], "save": []}

    def note(event):
        events[event].append(2 * sum(steps))

    class Net(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1000))

        def training_step(self, batch):
            batches.append(batch)
            return (batch @ self.weight).mean()

        def on_before_optimizer_step(self, optimizer):
            torch.testing.assert_close(self.weight.grad, torch.cat(batches).mean(0))
            steps.append(len(batches))
            batches.clear()

        def on_train_batch_end(self, *_):
            if not batches and self.trainer._logger_connector.should_update_logs:
                note("log")

        def validation_step(self, batch):
            note("validate")

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    class Saver(pl.callbacks.ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            super()._save_checkpoint(trainer, filepath)
            note("save")

    trainer = pl.Trainer(
        accelerator="cpu", accumulate_grad_batches=6, log_every_n_steps=9, val_check_interval=6 * 15, logger=False,
        num_sanity_val_steps=0, enable_progress_bar=False, enable_model_summary=False, **end,
        callbacks=[Saver(folder, every_n_train_steps=25, save_top_k=-1), *filter(None, [callback])],
    )  # fmt: skip
    trainer.fit(Net(), torch.utils.data.DataLoader(DATA, 2), torch.utils.data.DataLoader(DATA[:1]))
    assert (trainer.accumulate_grad_batches, trainer.max_steps) == (6, end.get("max_steps", -1))
    return steps, events


@pytest.mark.parametrize(
    ("end", "divides"), [({"max_epochs": 1}, None), ({"max_steps": 70}, None), ({"max_steps": 70}, True)]
)
@pytest.mark.costly
def test_everything_happens_at_the_same_share_of_the_data(pl, make_job, tmp_path, monkeypatch, end, divides):  # noqa: F811
    from kvstore.bindings.lightning import LocalStepsCallback

    def machine(store):
        callback = LocalStepsCallback("auto", share_data=True, divide_accumulation=divides)
        callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
        return fit(pl, tmp_path / str(store.rank), callback, end)

    steps_alone, alone = fit(pl, tmp_path, None, end)
    stores = make_job(3, timings={"step": 1, "exchange": 0.6}).stores
    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
    (steps, events), *_ = in_threads(machine, stores)
    assert set(steps) == {2}
    assert 0 <= 3 * sum(steps) - sum(steps_alone) < 3 * 2
    if "max_epochs" in end:  # the job also validates at the end of an epoch
        assert events["validate"].pop() == 2 * sum(steps)
    for event, samples in alone.items():  # a step has 12 samples
        assert [3 * own for own in events[event]] == pytest.approx(samples, abs=12), event


@pytest.mark.parametrize(
    ("machines", "divides", "batches", "is_told"),
    [(2, None, [3] * 8, False), (4, None, [2] * 8, False), (7, None, [1] * 8, True), (4, True, [2] * 6, False)],
    ids=["even shares", "uneven shares", "more machines than batches", "told to end by data"],
)
def test_the_job_takes_all_of_max_steps_unless_it_is_told_to_divide(
    pl, make_job, tmp_path, monkeypatch, caplog, machines, divides, batches, is_told  # noqa: F811
):  # fmt: skip
    """A module may compute its learning rate from `global_step` and its own copy of `max_steps`."""
    from kvstore.bindings.lightning import LocalStepsCallback

    def machine(store):
        callback = LocalStepsCallback("auto", share_data=True, divide_accumulation=divides)
        callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
        return fit(pl, tmp_path / str(store.rank), callback, {"max_steps": 8})[0]

    stores = make_job(machines, timings={"step": 1}).stores
    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
    assert list(in_threads(machine, stores)) == [batches] * machines
    assert caplog.text.count("each machine beyond 6 adds data and saves no time") == is_told
