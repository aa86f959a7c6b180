"""Schedules that a module computes from the Trainer's estimates, in jobs of threads."""

import copy
import dataclasses
import pickle
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, StepLR

from kvstore.bindings.frameworks.patches import Patches
from kvstore.config import ENVIRONMENT
from kvstore.launchers.startup import TRAINING_UNFINISHED
from tests.bindings.lightning.test_accumulation import DATA, pytestmark  # noqa: F401
from tests.bindings.lightning.test_one_worker import pl  # noqa: F401
from tests.bindings.lightning.threads import in_threads

EPOCHS, ACCUMULATION, STEPS_ALONE = 3, 4, 90


@pytest.fixture
def fit(pl, make_job, tmp_path, monkeypatch):  # noqa: F811
    """Runs a job, and returns what its first machine has seen in each batch."""
    from kvstore.bindings.lightning import LocalStepsCallback

    class Net(pl.LightningModule):
        def __init__(self, leaves_at):
            super().__init__()
            self.weight, self.leaves_at, self.rows = torch.nn.Parameter(torch.zeros(1000)), leaves_at, []

        def configure_optimizers(self):
            trainer, optimizer = self.trainer, torch.optim.Adam(self.parameters(), 1.0)
            assert trainer.estimated_stepping_batches == STEPS_ALONE
            self.scheduler = LambdaLR(optimizer, lambda step: 1 - step / trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": self.scheduler, "interval": "step"}]

        def training_step(self, batch):
            trainer, scheduler = self.trainer, self.scheduler
            if self.global_step == self.leaves_at:
                raise InterruptedError
            row = SimpleNamespace(step=self.global_step, total=trainer.estimated_stepping_batches)
            row.by_batches = trainer.num_training_batches * EPOCHS / trainer.accumulate_grad_batches
            row.rate, row.position = scheduler.get_last_lr()[0], scheduler.last_epoch
            self.rows.append(row)
            return (batch @ self.weight).mean()

    def machine(store, divides, leaves_at=None, ckpt_path=None, **end):
        callback = LocalStepsCallback(4, share_data=True, divide_accumulation=divides)
        callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
        saver = pl.callbacks.ModelCheckpoint(tmp_path / str(store.rank), "{epoch}", save_top_k=-1)
        trainer = pl.Trainer(
            accelerator="cpu", accumulate_grad_batches=ACCUMULATION, logger=False, enable_progress_bar=False,
            enable_model_summary=False, callbacks=[callback, saver], **end or {"max_epochs": EPOCHS},
        )  # fmt: skip
        net = Net(leaves_at if store.rank else None)
        try:
            trainer.fit(net, torch.utils.data.DataLoader(DATA[:240], 2), ckpt_path=ckpt_path)
        except InterruptedError:
            store.close()
        assert (type(trainer), type(net.scheduler)) == (pl.Trainer, LambdaLR)
        return net.rows

    def run(machines, divides, **options):
        stores = make_job(machines, min_workers=1).stores
        with monkeypatch.context() as patch:
            patch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
            first, *_ = in_threads(lambda store: machine(store, divides, **options), stores)
        return first

    yield run
    TRAINING_UNFINISHED.clear()


def assert_ends_with_the_job(rows):
    assert {row.step for row in rows if row.step + 1 >= row.total} == {rows[-1].step} == {rows[-1].total - 1}
    assert [row.rate for row in rows] == pytest.approx([1 - row.position / STEPS_ALONE for row in rows])
    assert STEPS_ALONE - 2 <= rows[-1].position < STEPS_ALONE


@pytest.mark.parametrize("divides", [False, True])
@pytest.mark.costly
def test_the_estimates_follow_a_leave_and_a_resume(fit, tmp_path, divides):
    whole, after_leave = fit(2, divides), fit(2, divides, leaves_at=22)
    resumed = fit(1, divides, ckpt_path=tmp_path / "0" / "epoch=0.ckpt")
    assert whole[-1].total < after_leave[-1].total and resumed[0].step > 0
    assert whole[-1].total == (STEPS_ALONE if divides else STEPS_ALONE // 2)
    for rows in (whole, after_leave, resumed):
        assert_ends_with_the_job(rows)
        assert all(0 <= row.by_batches - row.total < EPOCHS for row in rows)


@pytest.mark.parametrize("divides", [None, True])
@pytest.mark.costly
def test_two_machines_that_divide_each_step_take_all_of_max_steps(fit, divides):
    rows = fit(2, divides, max_steps=STEPS_ALONE)
    assert rows[-1].total == STEPS_ALONE
    assert_ends_with_the_job(rows)


@pytest.mark.costly
def test_max_steps_stays_fixed_while_the_division_follows_a_leave_and_a_resume(fit, tmp_path):
    after_leave = fit(2, None, leaves_at=22, max_steps=STEPS_ALONE)
    resumed = fit(1, None, ckpt_path=tmp_path / "0" / "epoch=0.ckpt", max_steps=STEPS_ALONE)
    for rows, first_batches in ((after_leave, ACCUMULATION // 2), (resumed, ACCUMULATION)):
        assert {row.total for row in rows} == {STEPS_ALONE}
        assert [row.position for row in rows] == [row.step for row in rows]
        batches = Counter(row.step for row in rows)
        assert list(batches) == list(range(rows[0].step, STEPS_ALONE))
        assert (batches[rows[0].step], batches[STEPS_ALONE - 1]) == (first_batches, ACCUMULATION)


def test_a_script_can_copy_and_save_an_overridden_scheduler():
    scheduler = StepLR(torch.optim.SGD([torch.zeros(1)]), 7)
    state = scheduler.state_dict()
    with Patches() as patches:
        patches.override(scheduler, step=lambda _: "overridden")
        assert (scheduler.step(), scheduler.state_dict()) == ("overridden", state)
        for other in (copy.deepcopy(scheduler), pickle.loads(pickle.dumps(scheduler))):  # noqa: S301
            assert (type(other), other.state_dict()) == (StepLR, state)
