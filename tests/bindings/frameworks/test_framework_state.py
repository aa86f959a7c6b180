"""After a resume from a periodic checkpoint, each framework has the state of a run that was never interrupted.

The checkpoint is that of step 8, whose evaluation is the best one, and follows its round.
"""

import dataclasses
import random
import shutil
from importlib.util import find_spec

import numpy as np
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (find_spec("peft") and find_spec("lightning")), reason="scripts/test installs them"),
    pytest.mark.filterwarnings("ignore"),
]

STEPS, SETTINGS = 20, {"sync_every": 4, "compression_params": None}
DATA = [{"x": torch.arange(4.0).mul(number).sin()} for number in range(200)]


class PreemptedError(Exception):
    pass


class Net(torch.nn.Linear):
    def __init__(self, store, lifetime):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)
        super().__init__(4, 4)
        self.wait, self.lifetime, self.batches = lambda: wait_for_snapshot(store), lifetime, 0

    def forward(self, x):
        self.wait()
        if self.batches == self.lifetime:
            raise PreemptedError
        self.batches += 1
        noise = torch.rand(()) + random.random() + np.random.random()
        return {"loss": super().forward(x).sub(noise).square().mean()}


class Counter:
    count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def growing_scaler():
    return torch.amp.GradScaler("cpu", init_scale=2, growth_interval=3)


def under_trainer(net, store, folder):
    import transformers

    from kvstore.bindings.huggingface import LocalStepsCallback

    class Trainer(transformers.Trainer):
        def evaluate(self, **options):
            metrics = {"eval_loss": abs(self.state.global_step - 8)}
            self.log(metrics)
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            return metrics

        def floating_point_ops(self, inputs):
            return 10

    net.main_input_name = "x"
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=STEPS, logging_steps=2, eval_strategy="steps", save_steps=2, save_total_limit=2,
        load_best_model_at_end=True, include_num_input_tokens_seen="all", max_grad_norm=0, learning_rate=0.1,
        use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    # No evaluation improves by this threshold, so the callback counts all of them.
    stopper = transformers.EarlyStoppingCallback(100, early_stopping_threshold=50)
    trainer = Trainer(net, arguments, train_dataset=DATA, eval_dataset=[], callbacks=[stopper])
    trainer.accelerator.scaler = growing_scaler()
    LocalStepsCallback(kvstore=store, share_data=True, **SETTINGS).attach(trainer)
    trainer.train()
    state = dataclasses.asdict(trainer.state)
    assert state["best_global_step"] == 8
    state["log_history"] = [  # without the measurements of this process
        {name: value for name, value in logs.items() if not name.startswith(("gradkv/", "train_"))}
        for logs in state["log_history"]
    ]
    return state | {"scaler": trainer.accelerator.scaler.state_dict()}


def under_accelerate(net, store, folder):
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import use_local_steps

    accelerator, before, after = Accelerator(cpu=True), Counter(), Counter()
    accelerator.scaler = growing_scaler()
    model, optimizer = accelerator.prepare(net, torch.optim.Adam(net.parameters(), 0.1))
    accelerator.register_for_checkpointing(before)
    handle = use_local_steps(accelerator, model, optimizer, kvstore=store, **SETTINGS)
    accelerator.register_for_checkpointing(after)
    try:
        for batch in handle.share_data(torch.utils.data.DataLoader(DATA, 8), steps=STEPS):
            before.count += 1
            optimizer.zero_grad()
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            after.count += 1
        accelerator.save_state(folder)
    finally:
        accelerator.free_memory()
    files = [path for path in folder.iterdir() if path.suffix != ".safetensors"]
    assert len(files) == 5  # the optimizer, the scaler, the generators and the counters
    return {path.name: torch.load(path, weights_only=False) for path in files}


def under_lightning(net, store, folder, state=3):
    import lightning.pytorch as pl

    from kvstore.bindings.lightning import LocalStepsCallback

    class Data(Counter, pl.LightningDataModule):
        def train_dataloader(self):
            return torch.utils.data.DataLoader(DATA, 8)

        def val_dataloader(self):
            return [0]

    class Stateful(pl.Callback):
        def state_dict(self):
            return {"value": state}

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.validations = net, 0

        def training_step(self, batch):
            self.trainer.datamodule.count += 1
            return self.net(**batch)["loss"]

        def validation_step(self, batch):
            self.validations += 1
            self.log("score", float(abs(self.global_step - 8)), batch_size=1)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["validations"] = self.validations

        def on_load_checkpoint(self, checkpoint):
            self.validations = checkpoint["validations"]

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.1)

    callback = LocalStepsCallback(share_data=True, **SETTINGS)
    callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
    callback._trains_alone = lambda trainer: False
    best = pl.callbacks.ModelCheckpoint(folder, monitor="score")
    others = [best, pl.callbacks.EarlyStopping("score", 50, patience=100), pl.callbacks.WeightAveraging(), Stateful()]
    last = pl.callbacks.ModelCheckpoint(folder, "last", every_n_train_steps=STEPS)
    trainer = pl.Trainer(
        accelerator="cpu", max_steps=STEPS, val_check_interval=2, callbacks=[callback, *others, last], logger=False,
        num_sanity_val_steps=0, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Module(), datamodule=Data())
    assert best.best_model_path.endswith("step=8.ckpt")
    checkpoint = torch.load(folder / "last.ckpt", weights_only=False)
    del checkpoint["callbacks"][callback.state_key]
    del checkpoint["callbacks"][best.state_key]["current_score"]  # Lightning saves it, but never loads it
    del checkpoint["loops"]  # they count this process's batches; `epoch` and `global_step` are compared
    return checkpoint


def plain(state):
    if isinstance(state, dict):
        return {name: plain(value) for name, value in state.items()}
    if isinstance(state, list | tuple):
        return list(map(plain, state))
    return state.tolist() if hasattr(state, "tolist") else state


@pytest.mark.parametrize("train", [under_trainer, under_accelerate, under_lightning])
@pytest.mark.costly
def test_all_state_equals_that_of_an_undisturbed_run(make_job, tmp_path, train, caplog):
    folder, saved = tmp_path / "out", tmp_path / "saved"
    saved.mkdir()

    def run(lifetime=None, **settings):
        (store,) = make_job(**settings).stores
        net = Net(store, lifetime)
        return plain(train(net, store, folder) | net.state_dict()), net.batches

    expected, _ = run()
    shutil.rmtree(folder)
    with pytest.raises(PreemptedError):
        run(lifetime=11, checkpoint_dir=str(saved), checkpoint_every=1)
    found, batches = run(resume=resume_text(latest_whole(saved)))
    assert found == expected and batches == STEPS - 8
    assert "cannot resume" not in caplog.text and "differs" not in caplog.text


def test_a_job_whose_state_can_never_be_collected_fails(make_job, tmp_path, monkeypatch):
    monkeypatch.setattr(Counter, "state_dict", lambda self: 1 / 0)
    (store,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
    net = Net(store, None)
    with pytest.raises(CheckpointError, match=r"would lack the framework's state, .* ZeroDivisionError"):
        under_accelerate(net, store, tmp_path / "out")
    assert net.batches in (12, 13)  # three rounds


def test_state_that_cannot_be_saved_is_refused_only_in_a_job_with_checkpoints(make_job, tmp_path):
    (store,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
    net = Net(store, None)
    with pytest.raises(CheckpointError, match=r"would lack the framework's 'callback .*Stateful', .* a range at"):
        under_lightning(net, store, tmp_path / "refused", state=range(3))
    assert net.batches == 0

    (store,) = make_job().stores
    assert under_lightning(Net(store, None), store, tmp_path / "trained", state=range(3))["global_step"] == STEPS
