"""`LocalStepsCallback` in this process, as the one worker of a job of threads."""

import dataclasses
import signal
import sys
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.config import ENVIRONMENT
from kvstore.errors import ConfigError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.runtime.thread import AtExit
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau  # noqa: E402
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler  # noqa: E402

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install '.[lightning]' in a clone"),
    pytest.mark.filterwarnings("ignore"),
]
DATA = range(8)
LOADER = DataLoader(DATA, 2)
ELASTIC = {"workers": 2, "max_workers": 2, "initial_workers": 1, "min_workers": 1}


@pytest.fixture
def pl():
    """Importing Lightning takes long, so collecting the tests does not."""
    import lightning.pytorch

    return lightning.pytorch


@pytest.fixture
def net_class(pl):
    class Net(pl.LightningModule):
        def __init__(self, make_scheduler=lambda optimizer: ExponentialLR(optimizer, 0.5)):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))
            self.make_scheduler, self.batches = make_scheduler, []

        def training_step(self, batch):
            self.batches.append(batch.tolist())
            self.log("score", 1.0)
            return self.weight.sum()

        def configure_optimizers(self):
            self.sgd = torch.optim.SGD(self.parameters(), 1.0)
            return [self.sgd], [{"scheduler": self.make_scheduler(self.sgd), "monitor": "score"}]

    return Net


@pytest.fixture
def make_callback(pl, make_job, monkeypatch):
    """Makes the callback of a new job with the settings `job`."""
    from kvstore.bindings.lightning import LocalStepsCallback

    def make(job=None, **settings):
        callback = LocalStepsCallback(2, compression_params=None, **settings)
        callback._cycle.settings = dataclasses.replace(
            callback._cycle.settings, kvstore=make_job(**job or {}).stores[0]
        )
        return callback

    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")
    yield make
    TRAINING_UNFINISHED.clear()


@pytest.fixture
def fit(pl, tmp_path):
    def run(net, *callbacks, loader=LOADER, ckpt_path=None, **options):
        trainer = pl.Trainer(
            accelerator="cpu", callbacks=list(callbacks), default_root_dir=tmp_path, logger=False,
            enable_progress_bar=False, enable_model_summary=False, **{"enable_checkpointing": False} | options,
        )  # fmt: skip
        trainer.fit(net, loader, ckpt_path=ckpt_path)
        return trainer

    return run


@pytest.mark.parametrize(
    "sampling",
    [
        {"batch_sampler": [[7, 2, 4], [0], [1, 6, 5, 3]]},
        {"batch_sampler": BatchSampler(SequentialSampler(DATA), 3, drop_last=False)},
        {"sampler": DATA[::-1], "batch_size": 3},
    ],
)
def test_shared_data_keeps_the_batches_of_a_sampler(fit, make_callback, net_class, sampling):
    net, loader = net_class(), DataLoader(DATA, **sampling)
    trainer = fit(net, make_callback(share_data=True), loader=loader, max_epochs=2)
    assert net.batches == 2 * list(loader.batch_sampler)
    assert (trainer.current_epoch, trainer.global_step) == (2, 6)


def test_what_cannot_follow_shared_data_is_refused(pl, fit, make_callback, net_class):
    class Drawing(net_class):
        def training_step(self, dataloader_iter):
            pass

    class Stepping(net_class):
        def lr_scheduler_step(self, scheduler, metric):
            pass

    def own_scheduler(optimizer):
        return SimpleNamespace(optimizer=optimizer, state_dict=dict, load_state_dict=lambda state: None)

    wrong = {
        "StochasticWeightAveraging: it replaces": [net_class(), pl.callbacks.StochasticWeightAveraging(0.1)],
        "let it take a batch": [Drawing()],
        "SimpleNamespace: use a scheduler of torch": [Stepping(own_scheduler)],
    }
    for text, arguments in wrong.items():
        with pytest.raises(ConfigError, match=text):
            fit(*arguments, make_callback(share_data=True), max_epochs=2)


@pytest.mark.parametrize(("error", "counts_as_failure"), [(KeyboardInterrupt, True), (SystemExit, False)])
def test_an_exit_after_ctrl_c_does_not_wait_for_the_servers(
    error, counts_as_failure, fit, make_callback, net_class, monkeypatch
):
    """Lightning ends both by `sys.exit`. Ctrl-C is the first step of a takeover, when the servers are gone."""

    class Interrupted(net_class):
        def training_step(self, batch):
            raise error

    monkeypatch.setattr(sys, "last_value", None, raising=False)
    handler, closed = signal.getsignal(signal.SIGINT), []
    at_exit = AtExit(closed.append)
    at_exit.cancel()
    try:
        with pytest.raises(SystemExit):
            fit(Interrupted(), make_callback(), max_steps=2)
    finally:
        signal.signal(signal.SIGINT, handler)  # Lightning ignores it from then on
    at_exit._run()
    assert closed == [counts_as_failure]


def test_a_plateau_scheduler_follows_its_metric_with_shared_data(fit, make_callback, net_class):
    net = net_class(lambda optimizer: ReduceLROnPlateau(optimizer, factor=0.5, patience=0))
    fit(net, make_callback(share_data=True), max_epochs=3)
    assert net.sgd.param_groups[0]["lr"] == 0.25


@pytest.mark.parametrize("in_every_batch", [False, True])
def test_a_script_may_step_its_scheduler_only_by_epochs(fit, make_callback, net_class, in_every_batch):
    class Manual(net_class):
        def training_step(self, batch, batch_idx):
            if in_every_batch or batch_idx == 3:
                self.lr_schedulers().step()

    net, callback = Manual(), make_callback(ELASTIC, share_data=True)
    net.automatic_optimization = False
    if in_every_batch:
        with pytest.raises(ConfigError, match=r"steps its ExponentialLR in every batch.*'interval': 'step'"):
            fit(net, callback, max_epochs=2)
    else:
        fit(net, callback, max_epochs=2)
        assert net.sgd.param_groups[0]["lr"] == 0.25


def test_a_schedule_counts_batches_although_max_steps_counts_each_optimizer(fit, make_callback, net_class):
    class TwoOptimizers(net_class):
        def configure_optimizers(self):
            optimizers = [torch.optim.SGD([parameter], 1.0) for parameter in (self.weight, self.other)]
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizers[0], lambda step: 1 - step / 4)
            return optimizers, [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, batch_idx):
            for optimizer in self.optimizers():
                optimizer.step()
            rates.append(self.optimizers()[0].param_groups[0]["lr"])
            self.lr_schedulers().step()

    net, rates = TwoOptimizers(), []
    net.other, net.automatic_optimization = torch.nn.Parameter(torch.zeros(1)), False
    fit(net, make_callback(share_data=True), max_steps=8)
    assert rates == [1, 0.75, 0.5, 0.25]


def test_an_elastic_job_refuses_a_sampler_for_all_its_slots(fit, make_callback, net_class):
    net, loader = net_class(), DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 2, 0))
    with pytest.raises(ConfigError, match="one of 2 fixed shards"):
        fit(net, make_callback(ELASTIC), loader=loader, max_epochs=1)
    assert net.batches == []


def test_uneven_steps_need_max_steps_if_the_loader_has_no_length(fit, make_callback, net_class):
    with pytest.raises(ConfigError, match="cannot tell the job's epoch: use max_steps instead of max_epochs"):
        fit(net_class(), make_callback(balance=True), loader=(batch for batch in LOADER), max_epochs=1)
    trainer = fit(net_class(), make_callback(balance=True), loader=(batch for batch in LOADER), max_steps=2)
    assert trainer.global_step == 2


def test_the_trainer_follows_a_jump_of_the_jobs_step(fit, make_callback, net_class):
    class Jumping(net_class):
        def on_train_start(self):
            callback.local.restart(8)

    net, callback = Jumping(), make_callback()
    trainer = fit(net, callback, max_epochs=3)
    assert (len(net.batches), trainer.global_step, trainer.current_epoch) == (4, 12, 3)


def test_a_search_for_the_learning_rate_within_a_run_takes_no_step_of_the_job(pl, fit, make_callback, net_class):
    class Finder(pl.callbacks.LearningRateFinder):
        def on_fit_start(self, trainer, module):
            pass

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == 1:
                self.lr_find(trainer, module)

    plain, callback = fit(net_class(), Finder(num_training_steps=2, update_attr=False), max_epochs=3), make_callback()
    trainer = fit(net_class(), callback, Finder(num_training_steps=2, update_attr=False), max_epochs=3)
    assert callback.local.steps == trainer.global_step == plain.global_step


def test_the_checkpoint_of_a_finished_run_trains_no_further(fit, make_callback, net_class, tmp_path):
    trained, resumed, callback = net_class(), net_class(), make_callback()
    fit(trained, make_callback(), max_steps=3).save_checkpoint(tmp_path / "last.ckpt")
    fit(resumed, callback, max_steps=3, ckpt_path=tmp_path / "last.ckpt")
    assert (resumed.batches, resumed.weight.item(), callback.local.steps) == ([], trained.weight.item(), 3)
    assert not callback._run.is_unfinished, "the other workers would wait for its last round"


def test_a_checkpoint_saved_before_training_resumes_keeps_the_state(pl, fit, make_callback, net_class, tmp_path):
    first, second, callback = tmp_path / "first.ckpt", tmp_path / "second.ckpt", make_callback()
    fit(net_class(), callback, max_steps=2).save_checkpoint(first)
    early = pl.callbacks.LambdaCallback(on_train_start=lambda trainer, module: trainer.save_checkpoint(second))
    fit(net_class(), early, make_callback(), max_steps=3, ckpt_path=first)
    torch.testing.assert_close(*(torch.load(file)["callbacks"][callback.state_key] for file in (first, second)))


def test_a_periodic_checkpoint_has_the_extra_state_of_modules(fit, make_callback, net_class, tmp_path):
    class Remembering(net_class):
        def get_extra_state(self):
            return list(self.batches)

        def set_extra_state(self, state):
            self.batches = state

    trained, resumed = Remembering(), Remembering()
    callback = make_callback({"checkpoint_dir": str(tmp_path), "checkpoint_every": 2}, share_data=True)
    fit(trained, callback, max_steps=6)
    wait_for_snapshot(callback.local.kvstore)
    fit(resumed, make_callback({"resume": resume_text(latest_whole(tmp_path))}, share_data=True), max_steps=6)
    assert resumed.batches == trained.batches


def test_a_periodic_checkpoint_serves_only_its_own_fit(fit, make_callback, net_class, tmp_path):
    callback = make_callback({"checkpoint_dir": str(tmp_path), "checkpoint_every": 2})
    fit(net_class(), callback, max_steps=6)
    wait_for_snapshot(callback.local.kvstore)
    job = {"resume": resume_text(latest_whole(tmp_path))}
    with pytest.raises(ConfigError, match="the checkpoint is at step 4, but this run ends at step 2"):
        fit(net_class(), make_callback(job), max_steps=2)

    callback, resumed, second, plain = make_callback(job), net_class(), net_class(), net_class()
    fit(resumed, callback, max_steps=6)
    fit(second, callback, max_steps=6)
    fit(plain, max_steps=6)
    assert len(resumed.batches) == 2
    assert (second.batches, second.weight.item()) == (plain.batches, plain.weight.item())


@pytest.mark.parametrize("step", [4, 6])
@pytest.mark.costly
def test_an_exception_is_noted_and_a_resume_within_an_epoch_of_own_data_skips_the_trained_batches(
    step, fit, make_callback, net_class, tmp_path
):
    class Failing(net_class):
        def training_step(self, batch):
            wait_for_snapshot(callback.local.kvstore)
            if self.global_step == step + 1:
                raise ZeroDivisionError
            return super().training_step(batch)

    callback = make_callback({"checkpoint_dir": str(tmp_path), "checkpoint_every": 1})
    with pytest.raises(ZeroDivisionError):
        fit(Failing(), callback, max_epochs=3)
    assert callback.local.kvstore.participation.raised_at is not None
    fit(resumed := net_class(), make_callback({"resume": resume_text(latest_whole(tmp_path))}), max_epochs=3)
    assert resumed.batches == (3 * [batch.tolist() for batch in LOADER])[step:]
