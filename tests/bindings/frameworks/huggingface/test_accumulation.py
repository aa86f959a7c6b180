"""A Trainer whose job divides its accumulation, against a plain Trainer."""

import numpy as np
import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import torch  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.errors import ConfigError, ParameterError  # noqa: E402
from tests.bindings.frameworks.huggingface.test_claims import train_together  # noqa: E402
from tests.bindings.frameworks.huggingface.test_job_progress import Events  # noqa: E402

pytestmark = pytest.mark.slow

DATA = [{"x": row} for row in torch.from_numpy(np.random.default_rng(0).standard_normal((960, 1000), np.float32))]
ARGUMENTS = {
    "num_train_epochs": 1, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 6, "warmup_steps": 20,
    "logging_steps": 8, "eval_strategy": "steps", "eval_steps": 16, "save_steps": 25, "max_grad_norm": 0,
    "use_cpu": True, "disable_tqdm": True,
}  # fmt: skip


@pytest.fixture(autouse=True)
def threads_always_step(monkeypatch):
    """accelerate has one flag per process that lets optimizers step. The Trainer calls `step` only when it is due."""
    monkeypatch.setattr("accelerate.state.GradientState._set_sync_gradients", lambda state, value: None)


class Model(torch.nn.Linear):
    """Its gradient is the mean of the samples, so the machines' updates are orthogonal."""

    def __init__(self):
        super().__init__(1000, 1, bias=False)
        self.batches = []

    def forward(self, x):
        if self.training:
            self.batches.append(x)
        return {"loss": super().forward(x).mean()}


class Steps(Events):
    def __init__(self):
        super().__init__()
        self.batches, self.rates, self.begun = [], {}, 0

    def on_init_end(self, args, state, control, **others):
        self.accumulation = args.gradient_accumulation_steps

    def on_step_begin(self, args, state, control, model, **others):
        assert not model.batches
        self.begun += 1

    def on_pre_optimizer_step(self, args, state, control, model, **others):
        torch.testing.assert_close(model.weight.grad[0], torch.cat(model.batches).mean(0))
        self.batches.append(len(model.batches))
        model.batches.clear()

    def on_optimizer_step(self, args, state, control, optimizer, **others):
        self.rates[state.epoch or 0] = optimizer.param_groups[0]["lr"]

    def on_step_end(self, args, state, control, **others):
        assert args.gradient_accumulation_steps == self.accumulation
        super().on_step_end(args, state, control)


def trainer_of(folder, store, kind=transformers.Trainer, arguments=None, **settings):
    args = transformers.TrainingArguments(str(folder / str(store and store.rank)), **ARGUMENTS | (arguments or {}))
    trainer = kind(Model(), args, train_dataset=DATA, eval_dataset=DATA[:2], callbacks=[steps := Steps()])
    if store is not None:
        LocalStepsCallback("auto", kvstore=store, share_data=True, balance=False, **settings).attach(trainer)
    trainer.steps = steps
    return trainer


def run_job(make_job, folder, *args, **settings):
    stores = make_job(3, timings={"step": 1, "exchange": 0.6}).stores
    trainers = [trainer_of(folder, store, *args, **settings) for store in stores]
    assert train_together(trainers) == [None] * 3
    return trainers[0].steps


@pytest.mark.parametrize("settings", [{}, {"arguments": {"max_steps": 64}}])
@pytest.mark.costly
def test_everything_happens_at_the_same_share_of_the_data(make_job, tmp_path, settings):
    (trainer := trainer_of(tmp_path, None, **settings)).train()
    alone, job = trainer.steps, run_job(make_job, tmp_path, **settings)
    assert set(job.batches) == {2} and job.begun == len(job.batches)
    longest_step = 3 * 4 / len(DATA)
    for event, epochs in alone.epochs.items():
        assert job.epochs[event] == pytest.approx(epochs, abs=longest_step), event
    expected = np.interp(list(job.rates), list(alone.rates), list(alone.rates.values()))
    np.testing.assert_allclose(list(job.rates.values()), expected, rtol=0, atol=5e-5 / 20)


@pytest.mark.costly
def test_the_setting_keeps_the_accumulation(make_job, tmp_path):
    assert set(run_job(make_job, tmp_path, divide_accumulation=False).batches) == {6}


class Generating(transformers.Trainer):
    def get_train_dataloader(self):
        return torch.utils.data.DataLoader(DATA, 2 * self.args.gradient_accumulation_steps, shuffle=True)


def test_a_trainer_whose_batches_depend_on_the_accumulation_is_left_alone(make_job, tmp_path):
    assert set(run_job(make_job, tmp_path, Generating).batches) == {6}
    with pytest.raises(ConfigError, match="Generating loads 12 samples at a time"):
        trainer_of(tmp_path, make_job(1).stores[0], Generating, divide_accumulation=True).train()


def test_the_setting_needs_shared_data():
    with pytest.raises(ParameterError, match=r"divide_accumulation.*share_data"):
        LocalStepsCallback("auto", divide_accumulation=True)
