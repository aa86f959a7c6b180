"""Checks of `LocalStepsCallback`, which run on both ranks of a job. The first argument is a folder."""

import signal
from datetime import timedelta
from unittest import mock

import fallbacks
import life_cycles
import lightning.pytorch as pl
import pytest
import torch
from harness import (
    FOLDER,
    Net,
    Recorder,
    by_rank,
    check_one_trained_model,
    fit,
    held_out_loss,
    run_checks,
    same_on_all_ranks,
    saved_weights,
    saver,
    warns,
)  # fmt: skip
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning import LocalStepsCallback
from kvstore.errors import ConfigError, NotSupportedError, ParameterError
from kvstore.launchers.startup import TRAINING_UNFINISHED


def make():
    return LocalStepsCallback(sync_every=3)


def uncompressed():
    """Its results do not depend on earlier runs of the job, which advance the codec's random numbers."""
    return LocalStepsCallback(sync_every=3, compression_params=None)


def synchronized(run):
    """The numbers of the batches, from 1, after which all ranks had the same weights."""
    return [number for number, weights in enumerate(run.watcher.weights, 1) if same_on_all_ranks(weights)]


def check_rounds_follow_optimizer_steps():
    run = fit(make(), max_epochs=2)
    assert synchronized(run) == [3, 6, 9, 10]
    assert run.watcher.collectives[2] == run.watcher.collectives[3] == run.watcher.collectives[4]
    assert synchronized(fit(make(), max_epochs=3, accumulate_grad_batches=2)) == [1, 5, 6, 10, 11, 15]
    assert synchronized(fit(make(), net=life_cycles.TwoOptimizers(), max_epochs=1)) == [3, 5]
    assert not {"save_checkpoint"} & vars(run.trainer).keys()


def check_a_collective_in_every_step_gets_a_warning():
    class Synced(Net):
        def training_step(self, batch, batch_idx):
            self.log("batch", float(batch_idx), sync_dist=True, prog_bar=True, batch_size=1)
            return super().training_step(batch, batch_idx)

    with warns(None):
        fit(LocalStepsCallback(sync_every=20), batches=6, max_epochs=2, validate=True)
    with warns("replicas wait for each other between rounds"):
        fit(LocalStepsCallback(sync_every=20), net=Synced(), batches=8, max_epochs=1)


def check_the_default_merge_is_scaled():
    default, scaled, mean = (
        fit(LocalStepsCallback(3, compression_params=None, outer_merge=merge, auto_scale=False), max_steps=3).weights
        for merge in (None, "scaled", "mean")
    )
    assert torch.equal(default, scaled)
    assert not torch.allclose(default, mean)


def check_it_sends_less_and_logs_it():
    plain = fit(net=Net(1024), max_epochs=2)
    # The target has rank one, which the spectral merge slows down. Two bits are what a large model gets.
    callback = LocalStepsCallback(3, outer_merge="mean", compression_params="auto,bits=2")
    run = fit(callback, net=Net(1024), max_epochs=2, logger=(logger := Recorder()), log_every_n_steps=2)
    assert held_out_loss(run.net) < 0.9 * held_out_loss(Net(1024))
    assert plain.watcher.traffic > 10 * run.watcher.traffic > 0
    assert [(row["step"], row["gradkv/sent_bytes"] > 0) for row in logger.rows] == [
        (1, False), (3, True), (5, True), (7, False), (9, True),
    ]  # fmt: skip
    assert all(8 < row["gradkv/compression_ratio"] < 16 for row in logger.rows if row["gradkv/sent_bytes"])
    assert all(row["gradkv/communication_seconds"] > 0 for row in logger.rows if row["gradkv/sent_bytes"])


def check_resuming_is_exact():
    life_cycles.resumes_exactly(make, "steps", [1, 3, 5, 7], max_epochs=2)
    life_cycles.resumes_exactly(make, "norm", [4], lambda: Net(norm=True), max_epochs=2)
    life_cycles.resumes_exactly(make, "closure", [2], life_cycles.WithClosure, max_steps=4)
    fit(saver("plain"), max_epochs=1)
    with warns("local steps begin with worker 0's model"):
        check_one_trained_model(fit(make(), max_epochs=2, ckpt_path=FOLDER / "plain" / "5.ckpt"))


def check_resuming_restores_each_replicas_schedule():
    class WithPlateau(Net):
        def training_step(self, batch, batch_idx):
            self.log("trend", self.global_step * (self.global_rank - 0.5))  # it improves on rank 0 only
            return super().training_step(batch, batch_idx)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.01)
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold_mode="abs")
            return [optimizer], [{"scheduler": scheduler, "monitor": "trend"}]

        def on_train_batch_start(self, batch, batch_idx):
            schedules.append([self.optimizers().param_groups[0]["lr"], self.lr_schedulers().best])

    schedules, options = [], {"max_epochs": 3, "batches": 2}
    fit(make(), saver("plateau", every_n_train_steps=5), net=WithPlateau(), **options)
    fit(make(), net=WithPlateau(), ckpt_path=FOLDER / "plateau" / "5.ckpt", **options)
    assert schedules[6] == schedules[5]
    assert not same_on_all_ranks(torch.tensor(schedules[5]))


def check_a_stored_checkpoint_of_version_1_resumes():
    settings = {"compression_params": None, "outer_lr": 0.7, "outer_momentum": 0.9}
    life_cycles.stored_checkpoint(lambda: LocalStepsCallback(3, **settings), "local_steps_v1.ckpt")


def check_every_ending_leaves_one_model():
    """However training ends between rounds, all ranks and the last checkpoint have one model."""

    class Stops(Net):
        def training_step(self, batch, batch_idx):
            self.trainer.should_stop = batch_idx == 1
            return super().training_step(batch, batch_idx)

    class Unsized:
        def __iter__(self):
            return iter(range(4))

    def early():
        return pl.callbacks.EarlyStopping("constant", patience=1)

    endings = [
        (4, [], {"max_steps": 4}),
        (5, [], {"max_epochs": 1}),
        (2, [], {"max_epochs": 1, "limit_train_batches": 2}),
        (4, [], {"max_epochs": 1, "batches": Unsized()}),
        (2, [], {"max_epochs": 9, "net": Stops()}),
        (10, [early()], {"max_epochs": 9}),
        (4, [early()], {"max_epochs": 9, "val_check_interval": 2}),
        (4, [], {"max_time": timedelta(0), "min_steps": 4, "min_epochs": 0}),
    ]
    for number, (steps, callbacks, options) in enumerate(endings):
        checkpoints = saver(f"ending{number}", save_weights_only=number % 2 == 1, save_last=True)
        run = fit(uncompressed(), *callbacks, checkpoints, validate=True, **options)
        assert run.trainer.global_step == steps, number
        check_one_trained_model(run)
        for path in (checkpoints.best_model_path, checkpoints.last_model_path):
            assert torch.equal(saved_weights(path), run.weights), number
        assert torch.equal(fit(uncompressed(), max_steps=steps, batches=steps).weights, run.weights), number
        if not callbacks and hasattr(run.net, "validated"):
            assert torch.equal(run.net.validated, run.weights), number


def check_resuming_is_exact_with_other_optimizers_and_precisions():
    life_cycles.optimizers_and_precision(make)
    life_cycles.grad_scaler(make)


def check_unusual_models_end_equal_on_all_ranks():
    life_cycles.models(make)
    with warns(None):
        run = fit(make(), pl.callbacks.BackboneFinetuning(1), saver("tuned", save_top_k=-1), max_epochs=3, batches=2)
    check_one_trained_model(run)
    assert synchronized(run) == [3, 6]
    assert not torch.equal(run.net.backbone[0].weight, Net().backbone[0].weight)
    for step in (2, 4):
        path = FOLDER / "tuned" / f"{step}.ckpt"
        resumed = fit(make(), pl.callbacks.BackboneFinetuning(1), max_epochs=3, batches=2, ckpt_path=path)
        check_one_trained_model(resumed)


def check_other_stages_leave_training_unchanged():
    life_cycles.other_stages(uncompressed)


def check_what_cannot_work_is_refused():
    class Sharded(Net):
        def configure_optimizers(self):
            return ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam)

    life_cycles.refusals(make)
    with pytest.raises(NotSupportedError, match="ZeroRedundancyOptimizer"):
        fit(make(), net=Sharded(), max_steps=1)
    with pytest.raises(ConfigError, match="sync_batchnorm"):
        fit(make(), max_steps=1, sync_batchnorm=True)


def check_a_deleted_trainer_is_freed():
    life_cycles.a_deleted_trainer_is_freed(make)


def check_an_earlier_trainer_still_saves_its_model():
    earlier = fit(make(), max_steps=1)
    assert synchronized(fit(LocalStepsCallback(2), net=Net(32), max_steps=4)) == [2, 4]
    with warns("another training run has begun"):
        earlier.trainer.save_checkpoint(FOLDER / "earlier.ckpt")
    assert torch.equal(saved_weights(FOLDER / "earlier.ckpt"), earlier.weights)


def check_the_tuner_and_weight_averaging_work():
    life_cycles.tuner(uncompressed)
    life_cycles.weight_averaging(make)


def check_slurms_signal_saves_without_a_collective():
    """The handler interrupts the ranks at different steps, so it must save without a collective of ours."""

    class Signal(pl.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            if batch_idx == trainer.global_rank:
                with mock.patch.object(trainer.strategy, "barrier"), mock.patch(f"{connector}.call", return_value=0):
                    trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)

    connector = "lightning.pytorch.trainer.connectors.signal_connector"
    with mock.patch.dict("os.environ", SLURM_JOB_ID="1"):
        check_one_trained_model(fit(make(), Signal(), max_steps=4, default_root_dir=FOLDER / "slurm"))
    checkpoint = torch.load(FOLDER / "slurm" / "hpc_ckpt_1.ckpt", weights_only=True)
    assert checkpoint["callbacks"][make().state_key] == {"version": 1, "state": None}


def check_a_save_after_slurms_signal_is_collective_again():
    """The signal goes through the handler that Lightning has registered."""

    class Signal(pl.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            if batch_idx == trainer.global_rank:
                with mock.patch.object(trainer.strategy, "barrier"), mock.patch(f"{connector}.call", return_value=0):
                    signal.raise_signal(signal.SIGUSR1)

        def on_fit_start(self, trainer, module):
            patches.set(trainer._accelerator_connector, "cluster_environment", SLURMEnvironment())

    connector = "lightning.pytorch.trainer.connectors.signal_connector"
    with mock.patch.dict("os.environ", SLURM_JOB_ID="1"), Patches() as patches:
        run = fit(make(), Signal(), max_steps=4, default_root_dir=FOLDER / "registered")
    run.trainer.save_checkpoint(FOLDER / "registered" / "later.ckpt")
    for name, has_state in [("hpc_ckpt_1.ckpt", False), ("later.ckpt", True)]:
        checkpoint = torch.load(FOLDER / "registered" / name, weights_only=True)
        assert (checkpoint["callbacks"][make().state_key]["state"] is not None) == has_state


def check_exit_on_sigterm_does_not_outwait_the_others():
    class Exit(pl.Callback):
        def on_train_batch_end(self, *_):
            raise SIGTERMException

    with pytest.raises(SystemExit):
        fit(make(), Exit(), max_steps=2)
    assert TRAINING_UNFINISHED.is_set()
    fit(make(), max_steps=1)
    assert not TRAINING_UNFINISHED.is_set()


def check_a_checkpoint_after_an_exception_resumes_with_a_warning():
    life_cycles.exception_on_one_rank(make, "lacks the outer optimizer", "local steps begin with worker 0's model")


def check_only_weights_that_differ_are_sent_at_the_start():
    life_cycles.initial_weights(LocalStepsCallback)
    net = life_cycles.AdaptedNet()
    run = fit(LocalStepsCallback(exclude=iter([net.net.frozen])), net=net, max_steps=1)
    run.trainer.test(net, range(1), verbose=False)
    assert not same_on_all_ranks(net.net.frozen.data)


def check_a_changed_lightning_is_refused():
    life_cycles.changed_lightning(make)


def check_broadcasts_stay_if_lightning_lacks_their_members():
    fallbacks.broadcasts_stay()


def check_an_optimizer_that_replaces_the_first_is_passed_on():
    class Replace(pl.Callback):
        def on_train_epoch_start(self, trainer, module):
            trainer.strategy.setup_optimizers(trainer)

    run = fit(make(), Replace(), max_steps=4)
    check_one_trained_model(run)
    assert run.trainer.optimizers[0]._optimizer_step_pre_hooks


def check_other_settings_reach_local_steps():
    run = fit(LocalStepsCallback(3, exclude="head.*"), max_steps=4)
    assert same_on_all_ranks(run.net.backbone[0].weight.detach())
    assert not same_on_all_ranks(run.net.head.weight.detach())
    with pytest.raises(ParameterError, match="no setting 'exclud'"):
        LocalStepsCallback(exclud="head.*")
    with pytest.raises(ParameterError, match="no value under Lightning"):
        LocalStepsCallback(kvstore="dist_sync")
    for name, value in [("balance", True), ("round_deadline", 60)]:
        with pytest.raises(ConfigError, match=f"{name} lets replicas .* process group spans them"):
            fit(LocalStepsCallback(3, **{name: value}), max_steps=1)


class Reads(Net):
    """Trains on a loader of numbers, with a rate that falls to 0."""

    def __init__(self):
        super().__init__()
        self.samples, self.rates, self.validations = [], [], []

    def training_step(self, batch, batch_idx):
        self.samples += batch.tolist()
        self.rates.append(self.trainer.optimizers[0].param_groups[0]["lr"])
        return self.loss(int(batch.sum()))

    def validation_step(self, batch, batch_idx):
        self.validations.append(self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit_shared(*callbacks, net=None, batches=None, **options):
    callback = LocalStepsCallback(3, share_data=True, compression_params=None)
    batches = DataLoader(range(40), 2) if batches is None else batches
    return fit(callback, *callbacks, net=net or Reads(), batches=batches, **options)


def check_shared_data_is_seen_once_in_each_epoch():
    run = fit_shared(max_epochs=2, accumulate_grad_batches=2, validate=True)
    check_one_trained_model(run)
    samples = torch.cat(by_rank(torch.tensor(run.net.samples)))
    assert samples.bincount().tolist() == [2] * 40
    assert run.net.validations == [5, 10]
    assert run.net.rates[::2] == pytest.approx([0.01 * (1 - step / 10) for step in range(10)])
    assert (run.trainer.callbacks[0].local.steps, run.trainer.callbacks[0].loader.epoch) == (10, 2)
    assert fit_shared(max_epochs=2, val_check_interval=4, validate=True).net.validations == [4, 8, 10, 14, 18, 20]


def check_shared_data_resumes_exactly_within_an_epoch():
    whole = fit_shared(saver("shared", every_n_train_steps=1, save_top_k=-1), max_epochs=2)
    for step in (4, 10, 12):
        resumed = fit_shared(max_epochs=2, ckpt_path=FOLDER / "shared" / f"{step}.ckpt")
        assert resumed.net.samples == whole.net.samples[2 * step :]
        assert resumed.net.rates == pytest.approx(whole.net.rates[step:])
        assert torch.equal(resumed.weights, whole.weights)


class Stream(IterableDataset):
    num_shards = 8

    def shard(self, num_shards, index):
        return range(index * (index - 1) // 2, index * (index + 1) // 2)

    def __iter__(self):
        return iter(range(28))


def check_a_stream_is_shared_until_max_steps():
    whole = fit_shared(saver("stream", every_n_train_steps=11), batches=DataLoader(Stream()), max_steps=21)
    check_one_trained_model(whole)
    samples = torch.stack(by_rank(torch.tensor(whole.net.samples)))
    assert samples.unique().tolist() == list(range(28)) and len(samples[:, :8].unique()) == 16
    assert whole.net.rates == pytest.approx([0.01 * (1 - step / 21) for step in range(21)])
    resumed = fit_shared(batches=DataLoader(Stream()), max_steps=21, ckpt_path=FOLDER / "stream" / "11.ckpt")
    assert resumed.net.samples == whole.net.samples[11:] and torch.equal(resumed.weights, whole.weights)
    with pytest.raises(ParameterError, match="max_steps"):
        fit_shared(batches=DataLoader(Stream()), max_epochs=1)


def check_shared_data_continues_a_checkpoint_without_its_state():
    fit(saver("foreign", save_top_k=-1), net=Reads(), batches=DataLoader(range(40), 2), max_steps=20)
    with warns("local steps begin with worker 0's model"):
        run = fit_shared(max_steps=20, ckpt_path=FOLDER / "foreign" / "10.ckpt")
    check_one_trained_model(run)
    assert run.net.rates == pytest.approx([0.01 * (1 - step / 20) for step in range(10, 20)])


def check_a_sharded_stream_is_shared():
    class Stream(torch.utils.data.IterableDataset):
        num_shards = 8

        def shard(self, num_shards, index):
            return range(5 * index, 5 * index + 5)

        def __iter__(self):
            return iter(range(40))

    run = fit_shared(batches=DataLoader(Stream(), 2), max_steps=18, validate=True)
    check_one_trained_model(run)
    samples = torch.cat(by_rank(torch.tensor(run.net.samples[:20])))
    assert samples.bincount().tolist() == [1] * 40
    assert run.net.rates == pytest.approx([0.01 * (1 - step / 18) for step in range(18)])
    assert len(run.net.validations) == 1


def check_what_would_change_the_shared_data_is_refused():
    numbers = range(40)
    refusals = {
        "limit_train_batches=1:": {"limit_train_batches": 1},
        "overfit_batches": {"overfit_batches": 2},
        "fast_dev_run": {"fast_dev_run": True},
        "exactly one": {"max_steps": 3},
        "reload_dataloaders": {"reload_dataloaders_every_n_epochs": 1},
        "val_check_interval=0.5": {"val_check_interval": 0.5},
        "of type dict": {"batches": {"a": DataLoader(numbers), "b": DataLoader(numbers)}},
        "DistributedSampler": {"batches": DataLoader(numbers, sampler=DistributedSampler(numbers, 2, 0))},
    }
    for text, options in refusals.items():
        with pytest.raises(ConfigError, match=text):
            fit_shared(max_epochs=1, **options)
    with pytest.raises(ConfigError, match="constant accumulate_grad_batches"):
        fit_shared(pl.callbacks.GradientAccumulationScheduler({1: 2}), max_epochs=2)
    run = fit_shared(max_epochs=1)
    run.trainer.fit_loop.max_epochs = 2
    with pytest.raises(ConfigError, match="pass ckpt_path"):
        run.trainer.fit(run.net, DataLoader(numbers, 2))


if __name__ == "__main__":
    run_checks(dict(globals()))
