"""A small LightningModule, and a way to fit it, for checks that run on every rank of a job."""

import logging
import sys
import warnings
from contextlib import contextmanager
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from types import SimpleNamespace

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.fabric.utilities import registry
from torch import nn
from wire import tcp_bytes

from tests.bindings.frameworks.scenarios import run_scenarios

FOLDER = Path(sys.argv[1])


class Net(pl.LightningModule):
    """A regression whose data depend only on the rank and the number of the batch, so that a run can be resumed."""

    def __init__(self, width=64, norm=False):
        super().__init__()
        torch.manual_seed(0)
        self.lr = 0.64 / width
        self.backbone = nn.Sequential(nn.Linear(64, width), nn.BatchNorm1d(width) if norm else nn.Identity(), nn.Tanh())
        self.head = nn.Linear(width, 1)

    def loss(self, number):
        generator = torch.Generator().manual_seed(100 * number + self.global_rank)
        inputs = torch.randn(8, 64, generator=generator).to(self.dtype)
        return (self.head(self.backbone(inputs)) - inputs[:, :4].sum(1, keepdim=True)).square().mean()

    def training_step(self, batch, batch_idx):
        return self.loss(self.trainer.fit_loop.total_batch_idx)

    def validation_step(self, batch, batch_idx):
        self.log("constant", 1.0, batch_size=1)
        self.validated = weights(self)

    def test_step(self, batch, batch_idx):
        self.log("loss", self.loss(0), batch_size=1)

    def predict_step(self, batch, batch_idx):
        return self.loss(0)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([weight for weight in self.parameters() if weight.requires_grad], self.lr)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Recorder(pl.loggers.Logger):
    name, version = "recorder", 0

    def __init__(self):
        self.rows = []

    def log_metrics(self, metrics, step=None):
        if "gradkv/sent_bytes" in metrics:
            self.rows.append({"step": step, **metrics})

    def log_hyperparams(self, params):
        pass


class Watcher(pl.Callback):
    """Notes the traffic, and after each batch the weights and how many collectives all ranks have joined."""

    def on_train_start(self, trainer, module):
        self.weights, self.collectives, self.traffic = [], [], -tcp_bytes()

    def on_train_batch_end(self, trainer, module, *_):
        self.weights.append(weights(module))
        self.collectives.append(dist.group.WORLD._get_sequence_number_for_group())

    def on_train_end(self, trainer, module):
        self.traffic += tcp_bytes()


def make_trainer(callbacks, **options):
    defaults = {
        "accelerator": "cpu", "devices": 2, "strategy": "ddp", "logger": False, "default_root_dir": FOLDER,
        "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0,
        "enable_checkpointing": any(isinstance(callback, pl.callbacks.Checkpoint) for callback in callbacks),
    }  # fmt: skip
    return pl.Trainer(callbacks=list(callbacks), **(defaults | options))


def fit(*callbacks, net=None, batches=5, validate=False, ckpt_path=None, **options):
    net, watcher = Net() if net is None else net, Watcher()
    trainer = make_trainer([*callbacks, watcher], **options)
    data = range(batches) if isinstance(batches, int) else batches
    trainer.fit(net, data, range(1) if validate else None, ckpt_path=ckpt_path, weights_only=True)
    return SimpleNamespace(net=net, trainer=trainer, weights=weights(net), watcher=watcher)


def held_out_loss(net):
    return sum(float(net.loss(number)) for number in range(1000, 1020)) / 20


def saver(name, **options):
    return pl.callbacks.ModelCheckpoint(FOLDER / name, "{step}", auto_insert_metric_name=False, **options)


def weights(net):
    return flat(net.state_dict())


def flat(state):
    return torch.cat([tensor.detach().flatten().double() for tensor in state.values()])


def saved_weights(path):
    return flat(torch.load(path, weights_only=True)["state_dict"])


def by_rank(tensor):
    found = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(found, tensor)
    return found


def same_on_all_ranks(tensor):
    return all(torch.equal(other, tensor) for other in by_rank(tensor))


def check_one_trained_model(run):
    assert same_on_all_ranks(run.weights)
    assert run.weights.isfinite().all() and not torch.equal(run.weights, run.watcher.weights[0])


@contextmanager
def warns(text):
    """Expect one of our warnings, at least on rank 0; with None, only the notices that local steps have begun."""
    messages, handler, log = [], logging.Handler(), logging.getLogger("kvstore")
    handler.emit = lambda record: messages.append(record.getMessage())
    log.addHandler(handler)
    yield
    log.removeHandler(handler)
    if text is None:
        assert all("took over from DDP" in message or message.startswith("auto_scale ") for message in messages), (
            messages
        )
    else:
        assert (dist.is_initialized() and dist.get_rank()) or any(text in message for message in messages), messages


def run_checks(namespace):
    """Run the scenarios without Lightning's own messages."""
    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    registry.entry_points = cache(entry_points)  # else each Trainer reads the metadata of all installed packages
    run_scenarios(namespace)
