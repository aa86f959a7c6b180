"""One short training for each binding. It either saves at step `SAVE`, or starts from other weights and resumes.

As a program it is one rank of a process group: `trainings.py save|resume FOLDER...`, where each folder is named after
a `Case`.
"""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import kvstore

SAVE, TOTAL, SYNC_EVERY = 7, 13, 3
WIDTH = 8
CODECS = {
    "topk": {"type": "topk", "ratio": 0.25, "min_elements": 0},
    "auto": {"type": "auto", "min_elements": 0},
    "uncompressed": None,
}


class Case(NamedTuple):
    binding: str
    way: str
    codec: str

    def __str__(self):
        return "-".join(self)


@dataclass
class Run:
    """One rank's part in a training. `kv` is None in a process group."""

    folder: Path
    resumes: bool
    rank: int
    kv: Any = None

    def __post_init__(self):
        self.binding, self.way, codec = self.folder.name.split("-")
        self.compression = CODECS[codec]
        momentum = 0.0 if codec == "topk" else 0.5  # error feedback and outer momentum exclude each other
        self.local_settings = {
            "sync_every": SYNC_EVERY, "compression_params": self.compression, "outer_momentum": momentum,
        }  # fmt: skip
        self.path = self.folder / "checkpoint"
        self.own_path = self.folder / f"own.{self.rank}"

    def train(self):
        """Run the training, and store the final weights."""
        weights = globals()[self.binding](self)
        np.save(self.folder / f"{'resumed' if self.resumes else 'expected'}.{self.rank}.npy", weights)

    def loads(self, way):
        return self.resumes and self.way == way

    def steps(self, first, **savers):
        """Yield the steps from `first` on. Before step `SAVE`, call the function that is named after this run's way."""
        assert 0 < first < TOTAL if self.resumes else first == 0, f"training starts at step {first}"
        if self.kv is not None:
            savers = dict.fromkeys(("load", "resume"), lambda: self.kv.save(self.path)) | savers
        for step in range(first, TOTAL):
            if step == SAVE and not self.resumes and self.way != "periodic":
                savers[self.way]()
            yield step

    def initial(self):
        return random_matrix(1000 + self.resumes) / 3

    def batch(self, step):
        return random_matrix(2 * step + self.rank)


def random_matrix(seed):
    return np.random.default_rng(seed).standard_normal((WIDTH, WIDTH), np.float32)


def gradient(weights, batch):
    return batch.T @ (batch @ weights - batch) / WIDTH


def store(run):
    kv, weights = run.kv, run.initial()
    if run.loads("optimizer_states"):
        weights = np.load(f"{run.own_path}.npy")
    kv.set_optimizer("adam", learning_rate=0.05)
    if run.compression:
        kv.set_gradient_compression(run.compression)
    kv.broadcast("weights", weights, out=weights)
    if run.loads("load"):
        kv.load(run.path)
        kv.pull("weights", out=weights)
    if run.loads("optimizer_states"):
        kv.load_optimizer_states(run.path)

    def save_optimizer_states():
        np.save(f"{run.own_path}.npy", weights)
        kv.save_optimizer_states(run.path)

    for step in run.steps(SAVE if run.loads("optimizer_states") else kv.round, optimizer_states=save_optimizer_states):
        kv.pushpull("weights", gradient(weights, run.batch(step)), out=weights)
    return weights


def array_local_steps(run):
    weights = run.initial()
    local = kvstore.LocalSteps(run.kv, {"weights": weights}, **run.local_settings)
    if run.loads("state_dict"):
        run.kv.load(run.path)
        with np.load(f"{run.own_path}.npz") as saved:
            counts = {name: saved[name].item() for name in saved if name != "weights"}
            local.load_state_dict(counts | {"sent": {}, "loaded": {}})
            weights[:] = saved["weights"]

    def save_state_dict():
        state = local.state_dict()
        assert state.pop("sent") == state.pop("loaded") == {}
        np.savez(f"{run.own_path}.npz", weights=weights, **state)
        run.kv.save(run.path)

    for step in run.steps(local.steps, state_dict=save_state_dict):
        weights -= 0.1 * gradient(weights, run.batch(step))
        local.step({"weights": weights})
    return local.finish({"weights": weights})["weights"]


def make_model(run):
    import torch

    model = torch.nn.Linear(WIDTH, WIDTH)
    model.load_state_dict({"weight": torch.from_numpy(run.initial()), "bias": torch.from_numpy(run.initial()[0])})
    return model


def make_optimizer(model):
    import torch

    return torch.optim.AdamW(model.parameters(), 0.05)


def make_scheduler(optimizer):
    import torch

    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def loss(model, batch):
    import torch

    batch = torch.as_tensor(batch)
    return (model(batch).tanh() - batch).square().mean()


def backward(model, batch):
    model.zero_grad()
    loss(model, batch).backward()


def weights_of(model):
    return np.concatenate([parameter.detach().numpy().ravel() for parameter in model.parameters()])


def save_own(run, *stateful):
    import torch

    torch.save([each.state_dict() for each in stateful], run.own_path)


def load_own(run, *stateful):
    import torch

    for each, state in zip(stateful, torch.load(run.own_path, weights_only=True), strict=True):
        each.load_state_dict(state)


def distributed_optimizer(run):
    from kvstore.bindings.torch import DistributedOptimizer

    model = make_model(run)
    optimizer = DistributedOptimizer(make_optimizer(model), model, kvstore=run.kv, compression_params=run.compression)
    scheduler = make_scheduler(optimizer)
    optimizer.register_state(scheduler)
    if run.loads("load"):
        run.kv.load(run.path)
    for step in run.steps(run.kv.round):
        backward(model, run.batch(step))
        optimizer.step()
        scheduler.step()
    return weights_of(model)


def trainer(run, make=make_optimizer):
    from kvstore.bindings.torch import Trainer

    model = make_model(run)
    if run.loads("save_states"):
        load_own(run, model)
    trainer = Trainer(model, make(model), kvstore=run.kv, compression_params=run.compression)
    path = run.path if trainer.optimizer is None else f"{run.path}.{run.rank}"
    if run.loads("load"):
        run.kv.load(run.path)
    if run.loads("save_states"):
        trainer.load_states(path)

    def save_states():
        save_own(run, model)
        trainer.save_states(path)

    for step in run.steps(SAVE if run.loads("save_states") else run.kv.round, save_states=save_states):
        backward(model, run.batch(step))
        trainer.step()
    return weights_of(model)


def trainer_on_servers(run):
    return trainer(run, lambda model: "adam")


def torch_local_steps(run):
    import torch

    from kvstore.bindings.torch import LocalSteps

    model = make_model(run)
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer)
    local = LocalSteps(
        model, optimizer=optimizer, **run.local_settings, **({} if run.kv is None else {"kvstore": run.kv})
    )
    if run.way in ("periodic", "load", "resume"):
        local.register_state(optimizer, scheduler)
    if run.loads("load") or run.loads("state_dict"):
        run.kv.load(run.path)
    if run.loads("state_dict"):
        load_own(run, local, model, optimizer, scheduler)
    if run.loads("save_checkpoint"):
        local.load_checkpoint(run.path, optimizer, scheduler)
    if run.loads("checkpoint_dict"):
        local.load_checkpoint_dict(torch.load(run.path, weights_only=True), optimizer, scheduler)

    def save_state_dict():
        save_own(run, local, model, optimizer, scheduler)
        run.kv.save(run.path)

    def save_checkpoint_dict():
        checkpoint = local.checkpoint_dict(optimizer, scheduler)
        if run.rank == 0:
            torch.save(checkpoint, run.path)

    for step in run.steps(
        local.steps,
        state_dict=save_state_dict,
        save_checkpoint=lambda: local.save_checkpoint(run.path, optimizer, scheduler),
        checkpoint_dict=save_checkpoint_dict,
    ):
        backward(model, run.batch(step))
        optimizer.step()
        scheduler.step()
        local.step()
    local.finish()
    local.close()
    return weights_of(model)


def codec_hook(run):
    import torch

    from kvstore.bindings.torch import codec_hook

    model, hook = torch.nn.parallel.DistributedDataParallel(make_model(run)), codec_hook(run.compression)
    model.register_comm_hook(None, hook)
    optimizer = make_optimizer(model)
    if run.resumes:
        load_own(run, model, optimizer, hook)
    for step in run.steps(SAVE * run.resumes, state_dict=lambda: save_own(run, model, optimizer, hook)):
        backward(model, run.batch(step))
        optimizer.step()
    return weights_of(model)


def huggingface_compression(run):
    from kvstore.bindings.huggingface import CompressionCallback

    return _huggingface(run, CompressionCallback(run.compression))


def huggingface_local_steps(run):
    from kvstore.bindings.huggingface import LocalStepsCallback

    return _huggingface(run, LocalStepsCallback(**run.local_settings))


def _huggingface(run, callback):
    import transformers

    from tests.bindings.frameworks.indexed_cpu import allow_indexed_cpu

    allow_indexed_cpu()

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss(model, inputs["input"])

    arguments = transformers.TrainingArguments(
        str(run.folder), max_steps=TOTAL, save_steps=SAVE, learning_rate=0.05, per_device_train_batch_size=4,
        use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    model, data = make_model(run), [{"input": row} for seed in range(TOTAL) for row in random_matrix(seed)]
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[callback])
    trainer.train(str(run.folder / f"checkpoint-{SAVE}") if run.resumes else None)
    return weights_of(model)


def accelerate_compression(run):
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import compress_gradients, use_local_steps

    accelerator, model = Accelerator(cpu=True), make_model(run)
    model, optimizer = accelerator.prepare(model, make_optimizer(model))
    local = None
    if run.binding == "accelerate_local_steps":
        local = use_local_steps(accelerator, model, optimizer, **run.local_settings)
    else:
        compress_gradients(accelerator, model, run.compression)
    if run.resumes:
        accelerator.load_state(run.path)
    first = SAVE * run.resumes if local is None else local.steps
    for step in run.steps(first, save_state=lambda: accelerator.save_state(run.path)):
        backward(model, run.batch(step))
        optimizer.step()
    if local is not None:
        local.finish()
    accelerator.free_memory()
    return weights_of(model)


accelerate_local_steps = accelerate_compression


def lightning_compression(run):
    from kvstore.bindings.lightning import CompressionCallback

    return _lightning(run, CompressionCallback(run.compression))


def lightning_local_steps(run):
    from kvstore.bindings.lightning import LocalStepsCallback

    return _lightning(run, LocalStepsCallback(**run.local_settings))


def _lightning(run, callback):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model(run)

        def training_step(self, batch):
            return loss(self.model, run.batch(self.global_step))

        def configure_optimizers(self):
            return make_optimizer(self)

    saver = pl.callbacks.ModelCheckpoint(run.folder, "checkpoint", every_n_train_steps=SAVE)
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=TOTAL, callbacks=[callback, saver], logger=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    module = Module()
    trainer.fit(module, range(TOTAL), ckpt_path=f"{run.path}.ckpt" if run.resumes else None)
    return weights_of(module)


if __name__ == "__main__":
    import torch.distributed as dist

    dist.init_process_group("gloo")
    for folder in sys.argv[2:]:
        Run(Path(folder), sys.argv[1] == "resume", dist.get_rank()).train()
