"""What Lightning does to any callback. Each function takes a function that makes one, and runs on every rank."""

import copy
import os
import pickle
import re
from pathlib import Path

import lightning
import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from harness import (
    FOLDER,
    Net,
    check_one_trained_model,
    fit,
    make_trainer,
    same_on_all_ranks,
    saved_weights,
    saver,
    warns,
    weights,
)  # fmt: skip
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from lightning.pytorch.tuner import Tuner

from kvstore.bindings.lightning import CompressionCallback
from kvstore.bindings.torch import codec_hook
from kvstore.errors import CheckpointError, ConfigError, MismatchError, NotSupportedError
from tests.bindings.frameworks.freeing import assert_freed
from tests.bindings.torch.initial_weights import Adapted, differing, sends_base


class TwoOptimizers(Net):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 0.01) for part in (self.backbone, self.head)]


class WithClosure(Net):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), 0.1, max_iter=2, history_size=2)


class BuiltLate(Net):
    def __init__(self):
        super().__init__()
        self.head = None

    def configure_model(self):
        self.head = self.head or torch.nn.Linear(64, 1)


class FailsOnRankZero(Net):
    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 4 and self.global_rank == 0:
            raise ZeroDivisionError


def resumes_exactly(make, name, steps, net=Net, **options):
    """Resuming from the checkpoints of these steps ends with the bits of the run that wrote them."""
    whole = fit(make(), saver(name, every_n_train_steps=1, save_top_k=-1), net=net(), **options)
    check_one_trained_model(whole)
    for step in steps:
        with warns(None):
            resumed = fit(make(), net=net(), ckpt_path=FOLDER / name / f"{step}.ckpt", **options)
        assert torch.equal(resumed.weights, whole.weights), step
    return whole


def stored_checkpoint(make, name):
    """A file of two ranks from step 4 of this run, whose float32 arithmetic may have been another processor's."""
    whole = fit(make(), net=Net(16), max_epochs=2)
    with warns(None):
        resumed = fit(make(), net=Net(16), max_epochs=2, ckpt_path=Path(__file__).parent / name)
    assert len(resumed.watcher.weights) == 6
    torch.testing.assert_close(resumed.weights, whole.weights, atol=1e-4, rtol=0)


def optimizers_and_precision(make):
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1, "max_epochs": 3}
    assert resumes_exactly(make, "accumulated", [2, 4], **options).trainer.global_step == 9
    assert resumes_exactly(make, "manual", [8], TwoOptimizers, max_epochs=2).trainer.global_step == 20
    for precision in ("bf16-mixed", "bf16-true"):
        resumes_exactly(make, precision, [2], max_steps=5, precision=precision)
    # Lightning itself does not resume this exactly: it loads the weights before it converts the model.
    check_one_trained_model(fit(make(), max_steps=4, precision="64-true"))


def grad_scaler(make):
    class OverflowsOnRankOne(Net):
        def training_step(self, batch, batch_idx):
            overflow = (batch_idx, self.global_rank) == (0, 1)
            return super().training_step(batch, batch_idx) * (float("inf") if overflow else 1)

    def run(*callbacks, **options):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        plugin = pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)
        found = fit(make(), *callbacks, net=OverflowsOnRankOne(), max_steps=5, plugins=[plugin], **options)
        return found, scaler.get_scale()

    whole, scale = run(saver("scaled", every_n_train_steps=2, save_top_k=-1))
    resumed, resumed_scale = run(ckpt_path=FOLDER / "scaled" / "2.ckpt")
    check_one_trained_model(whole)
    assert torch.equal(resumed.weights, whole.weights) and resumed_scale == scale


def models(make):
    check_one_trained_model(fit(make(), net=BuiltLate(), max_steps=4))
    check_one_trained_model(fit(make(), net=WithClosure(), max_steps=4))
    check_one_trained_model(fit(make(), max_steps=4, strategy=DDPStrategy(static_graph=True)))
    check_one_trained_model(fit(make(), max_steps=4, strategy="ddp_find_unused_parameters_true"))
    assert same_on_all_ranks(fit(make(), fast_dev_run=True, validate=True).weights)


def other_stages(make):
    callback, checkpoints = make(), saver("stages")
    run = fit(callback, checkpoints, max_epochs=1, validate=True, num_sanity_val_steps=1)
    run.trainer.validate(run.net, range(1), verbose=False)
    run.trainer.predict(run.net, range(1))
    run.trainer.save_checkpoint(FOLDER / "after.ckpt")
    run.trainer.test(run.net, range(1), ckpt_path="best", verbose=False)
    assert torch.equal(weights(run.net), run.weights)

    with warns(None):
        saved = (FOLDER / "after.ckpt", checkpoints.best_model_path)
        after, during = (fit(make(), max_epochs=2, ckpt_path=path).weights for path in saved)
    assert torch.equal(after, during)

    for again in (callback, copy.deepcopy(callback), pickle.loads(pickle.dumps(callback))):  # noqa: S301
        assert torch.equal(fit(again, max_epochs=1).weights, run.weights)
    run.trainer.fit_loop.max_epochs = 2
    run.trainer.fit(run.net, range(5))
    assert same_on_all_ranks(weights(run.net)) and not torch.equal(weights(run.net), run.weights)


class AdaptedNet(pl.LightningModule):
    """Notes which of its tensors are not rank 0's when it creates its optimizer, and when an evaluation begins."""

    def __init__(self):
        super().__init__()
        self.net = Adapted(int(os.environ["RANK"]))

    def training_step(self, batch):
        return self.net(torch.tensor([batch]))["loss"]

    def test_step(self, batch):
        self.differing = differing(self.net)

    validation_step = predict_step = test_step

    def configure_optimizers(self):
        self.differing = differing(self.net)
        return torch.optim.SGD(self.net.head.parameters(), 0.1)


def initial_weights(make):
    make_trainer([]).test(Net(), range(1), verbose=False)  # there is a process group from now on
    with sends_base(0):
        run = fit(make(), net=AdaptedNet(), max_steps=2)
        assert run.net.differing == [] and same_on_all_ranks(run.weights[-100:])
        run.trainer.save_checkpoint(FOLDER / "adapted.ckpt")
        run.trainer.fit_loop.epoch_loop.max_steps = 3
        run.trainer.fit(run.net, range(5))
        fit(make(), net=AdaptedNet(), max_steps=3, ckpt_path=FOLDER / "adapted.ckpt")
        for evaluate in (run.trainer.test, run.trainer.validate, make_trainer([make()]).predict):
            evaluate(net := AdaptedNet(), range(1))
            assert net.differing == []
    with sends_base(1):
        fit(make(), net=AdaptedNet(), max_steps=1, strategy=DDPStrategy(init_sync=True))
    with sends_base(1):  # other Trainers are as they were
        make_trainer([]).test(AdaptedNet(), range(1), verbose=False)
    with pytest.raises(MismatchError, match=r"rank 1 has 'backbone\.0\.weight', trained, .* shape \(65, 64\)"):
        fit(make(), net=Net(64 + int(os.environ["RANK"])), max_steps=1)


def tuner(make):
    net, trainer = Net(), make_trainer([make()], max_steps=4)
    Tuner(trainer).lr_find(net, range(5), num_training=3, update_attr=False)
    trainer.fit(net, range(5))
    assert torch.equal(weights(net), fit(make(), max_steps=4).weights)
    finder = pl.callbacks.LearningRateFinder(num_training_steps=3, update_attr=False)
    with warns(None):
        check_one_trained_model(fit(make(), finder, max_steps=4))


def weight_averaging(make):
    for norm in (False, True):
        swa = pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=1, annealing_epochs=1)
        run = fit(swa, make(), net=Net(norm=norm), max_epochs=2, batches=4)
        assert same_on_all_ranks(torch.nn.utils.parameters_to_vector(run.net.parameters()).detach())
    checkpoints = saver("ema")
    run = fit(make(), pl.callbacks.EMAWeightAveraging(decay=0.5), checkpoints, max_epochs=1, validate=True)
    check_one_trained_model(run)
    assert torch.equal(saved_weights(checkpoints.best_model_path), run.weights)


def weights_only(make):
    checkpoints = saver("weights", save_weights_only=True)
    run = fit(make(), checkpoints, max_epochs=1)
    assert torch.equal(saved_weights(checkpoints.best_model_path), run.weights)


def exception_on_one_rank(make, lacks, warning):
    """Rank 0 writes a checkpoint without the other rank, which here has stopped and waits at Lightning's barrier."""

    class Stop(pl.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            if batch_idx == 4 and trainer.global_rank == 1:
                raise KeyError

        def on_exception(self, trainer, module, exception):
            if trainer.is_global_zero:
                pl.callbacks.OnExceptionCheckpoint(FOLDER, "failed").on_exception(trainer)
            else:
                dist.barrier()

    with warns(lacks), pytest.raises((KeyError, ZeroDivisionError)):
        fit(make(), Stop(), net=FailsOnRankZero(), max_epochs=1)
    with warns(warning):
        resumed = fit(make(), max_epochs=2, ckpt_path=FOLDER / "failed.ckpt")
    check_one_trained_model(resumed)


def refusals(make):
    with pytest.raises(ConfigError, match="keep only one"):
        fit(make(), CompressionCallback(), max_steps=1)
    with pytest.raises(ConfigError, match="ddp_comm_hook"):
        fit(make(), max_steps=1, strategy=DDPStrategy(ddp_comm_hook=codec_hook()))
    with pytest.raises(NotSupportedError, match=r"ModelParallelStrategy: use Trainer\(strategy='ddp'"):
        fit(make(), net=BuiltLate(), max_steps=1, strategy=ModelParallelStrategy())
    fit(make(), max_steps=1).trainer.save_checkpoint(FOLDER / "current.ckpt")
    checkpoint = torch.load(FOLDER / "current.ckpt", weights_only=True)
    checkpoint["callbacks"][make().state_key]["version"] = 2
    torch.save(checkpoint, path := FOLDER / f"future{dist.get_rank()}.ckpt")
    with pytest.raises(CheckpointError, match="version 2"):
        fit(make(), max_epochs=2, ckpt_path=path)


def changed_lightning(make):
    trainer = make_trainer([saver("changed")], max_steps=1)
    members = [
        (type(trainer.fit_loop.epoch_loop), "_num_ready_batches_reached"),
        (type(trainer._signal_connector), "_slurm_sigusr_handler_fn"),
        (type(trainer._logger_connector), "should_update_logs"),
    ]
    version = re.escape(f"missing in lightning {lightning.__version__}")
    for owner, member in members:
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr(owner, member)
            with pytest.raises(NotSupportedError, match=rf"Trainer\..*\.{member}, which is {version}"):
                make().setup(trainer, Net(), "fit")


def a_deleted_trainer_is_freed(make):
    def train():
        run = fit(make(), max_epochs=1)
        return run.net, run.trainer.optimizers[0]

    assert_freed(train)
