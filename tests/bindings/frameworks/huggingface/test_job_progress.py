"""A Trainer's intervals, epochs and progress bar in a job whose other worker leaves, against a plain Trainer."""

import copy
import re
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import torch  # noqa: E402

from kvstore.bindings.frameworks.patches import Patches  # noqa: E402
from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.bindings.huggingface.internals import keep_epoch_length  # noqa: E402

pytestmark = pytest.mark.slow

DATA = [{"x": torch.tensor([number / 160])} for number in range(160)]


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Events(transformers.TrainerCallback):
    """It precedes gradkv's callback, as trackers do. It records the epoch of each event."""

    def __init__(self):
        self.epochs = {"log": [], "evaluate": [], "save": []}

    def on_train_begin(self, args, state, control, **others):
        self.length = args.max_steps, state.max_steps, state.num_train_epochs

    def on_step_end(self, args, state, control, **others):
        self.epoch = state.epoch

    def on_log(self, args, state, control, logs, **others):
        if "loss" in logs:
            self.epochs["log"].append(self.epoch)

    def on_evaluate(self, args, state, control, **others):
        self.epochs["evaluate"].append(self.epoch)

    def on_save(self, args, state, control, **others):
        self.epochs["save"].append(self.epoch)


class Leave(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **others):
        if state.global_step == 8:
            raise InterruptedError


def trainer_of(folder, store, *callbacks, **options):
    args = transformers.TrainingArguments(
        str(folder), num_train_epochs=2, per_device_train_batch_size=4, use_cpu=True, **options
    )
    trainer = transformers.Trainer(Model(1, 1), args, train_dataset=DATA, eval_dataset=DATA[:2], callbacks=[*callbacks])
    if store is not None:
        LocalStepsCallback(sync_every=2, kvstore=store, share_data=True).attach(trainer)
    return trainer


def first_bar(capsys):
    return re.search(r"\| (\d+/\d+) \[", capsys.readouterr().err)[1]


@pytest.mark.costly
def test_shares_of_the_run_follow_a_leave(make_job, tmp_path, capsys):
    shares = {"eval_strategy": "steps", "eval_steps": 0.1, "save_steps": 0.25, "logging_steps": 0.05}
    alone, in_job, stores = Events(), Events(), make_job(2, min_workers=1).stores
    trainer_of(tmp_path / "alone", None, alone, disable_tqdm=True, **shares).train()
    first = trainer_of(tmp_path / "first", stores[0], in_job, disable_tqdm=False, **shares)
    other = trainer_of(tmp_path / "other", stores[1], Leave(), disable_tqdm=True)

    def train_and_leave():
        with pytest.raises(InterruptedError):
            other.train()
        stores[1].close()

    with ThreadPoolExecutor(1) as pool:
        left = pool.submit(train_and_leave)
        first.train()
        left.result()
    assert first_bar(capsys) == "0/40" and first.state.global_step > 70
    assert in_job.length == alone.length
    for event, epochs in alone.epochs.items():
        assert in_job.epochs[event] == pytest.approx(epochs, abs=8 / len(DATA)), f"{event} is off by more than a step"


def test_a_resumed_bar_begins_at_its_step(make_job, tmp_path, capsys):
    trainer_of(tmp_path, make_job(1).stores[0], save_steps=70, disable_tqdm=True).train()
    trainer_of(tmp_path, make_job(1).stores[0], disable_tqdm=False).train(str(tmp_path / "checkpoint-70"))
    assert first_bar(capsys) == "70/80"


def test_the_loop_before_transformers_5_3_gets_a_length_for_its_epochs():
    trainer = SimpleNamespace(args=SimpleNamespace(max_steps=-1))
    with Patches() as patches:
        keep_epoch_length(patches, trainer, 50)
        assert (trainer.args.max_steps, trainer.args.max_steps * 4) == (-1, 200)
        assert copy.deepcopy(trainer.args).max_steps * 4 == -4  # as in a checkpoint
    assert trainer.args.max_steps * 4 == -4
