"""Trainers that read their own data, in jobs of threads: their position, their last step, and their exceptions."""

import gc
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import JoinError, MismatchError, NotSupportedError
from tests.bindings.frameworks.huggingface.test_callback import torch
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]
ROWS = [{"x": torch.tensor([float(number)])} for number in range(7)]
"""An epoch has four steps, of which the last has one batch instead of two."""


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


@pytest.fixture
def has_old_loop():
    from transformers import Trainer

    return not hasattr(Trainer, "_run_epoch")


@pytest.fixture
def site(tmp_path):
    """Makes a Trainer whose `read` lists the step and the sample of each batch."""
    from transformers import Trainer, TrainingArguments

    from kvstore.bindings.huggingface import LocalStepsCallback

    class Site(Trainer):
        def compute_loss(self, model, inputs, **_):
            if self.store is not None:
                wait_for_snapshot(self.store)
            if self.state.global_step == self.interrupted_at:
                self.interrupted_at = None
                raise KeyboardInterrupt
            self.read.append((self.state.global_step, int(inputs["x"])))
            return model(inputs["x"]).sum()

    def make(store=None, data=ROWS, interrupted_at=None, **options):
        arguments = TrainingArguments(
            tmp_path / "out", use_cpu=True, disable_tqdm=True, remove_unused_columns=False, report_to="none",
            per_device_train_batch_size=1, gradient_accumulation_steps=2, **{"save_strategy": "no"} | options,
        )  # fmt: skip
        trainer = Site(torch.nn.Linear(1, 1), arguments, train_dataset=data)
        trainer.store, trainer.read, trainer.interrupted_at = store, [], interrupted_at
        if store is not None:
            trainer.callback = LocalStepsCallback(2, kvstore=store, compression_params=None)
            trainer.callback.attach(trainer)
        return trainer

    gc.freeze()  # each run collects, which is slow among the objects of transformers
    return make


@pytest.fixture
def resumed_job(site, make_job, tmp_path):
    """Makes a job that resumes from the periodic checkpoint of a step."""

    def make(step, workers=1, **options):
        (store,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
        with pytest.raises(KeyboardInterrupt):
            site(store, interrupted_at=step + 1, **options).train()
        return make_job(workers, resume=resume_text(latest_whole(tmp_path)))

    return make


def uninterrupted(trainer, first_step):
    trainer.train()
    return [(step, sample) for step, sample in trainer.read if step >= first_step]


@pytest.mark.parametrize("step", [2, 4, 6, 10])
@pytest.mark.parametrize("options", [{}, {"data": Stream(), "max_steps": 12}], ids=["dataset", "stream"])
@pytest.mark.costly
def test_a_resume_reads_the_rest_of_the_data(step, options, site, resumed_job, has_old_loop):
    trainer = site(resumed_job(step, **options).stores[0], **options)
    if has_old_loop:
        with pytest.raises(NotSupportedError, match="would repeat some samples and miss others"):
            trainer.train()
    else:
        trainer.train()
        assert trainer.read == uninterrupted(site(**options), step)


def test_a_trainer_that_cannot_skip_its_data_resumes_only_with_ignore_data_skip(
    site, resumed_job, make_job, monkeypatch
):
    monkeypatch.setattr("kvstore.bindings.huggingface.internals.TrainerRun.around_epoch", lambda *_: False)
    job = resumed_job(6)
    with pytest.raises(NotSupportedError, match=r"continues at step 6, .* only read its data from step 0"):
        site(job.stores[0]).train()
    assert site(make_job(resume=job.config.resume).stores[0], ignore_data_skip=True).train().global_step == 12


@pytest.fixture
def new_loop(has_old_loop):
    if has_old_loop:
        pytest.skip("it needs transformers 5.3")


def test_ignore_data_skip_starts_the_epoch_over(site, resumed_job, new_loop):
    trainer = site(resumed_job(6).stores[0], ignore_data_skip=True)
    trainer.train()
    assert trainer.read == [(step + 2, sample) for step, sample in uninterrupted(site(), 4) if step < 10]


@pytest.mark.parametrize(("checkpoints", "step"), [((None, 1), 6), ((None, 9), 6), ((5, None), 5)], ids=str)
@pytest.mark.costly
def test_the_data_follows_the_checkpoint_that_the_job_takes(checkpoints, step, site, resumed_job, new_loop, tmp_path):
    expected = uninterrupted(site(save_strategy="steps", save_steps=1), step)
    job = resumed_job(6, workers=2)
    trainers = [site(store) for store in job.stores]
    paths = [number and str(tmp_path / f"out/checkpoint-{number}") for number in checkpoints]
    job.parallel(lambda store: trainers[store.rank].train(paths[store.rank]))
    assert [trainer.read for trainer in trainers] == [expected] * 2
    assert [trainer.state.epoch for trainer in trainers] == [3, 3]


@pytest.mark.parametrize("max_steps", [-1, 4])
def test_sites_of_unequal_size_are_told_to_set_max_steps(max_steps, site, make_job):
    job, options = make_job(2), {"num_train_epochs": 1, "max_steps": max_steps, "lr_scheduler_type": "constant"}
    trainers = [site(job.stores[0], **options), site(job.stores[1], ROWS[:4], **options)]

    def train(store):
        with store:  # so that the other worker does not wait for one that was refused
            trainers[store.rank].train()

    errors = job.errors(train)
    if max_steps < 0:
        assert any(isinstance(error, MismatchError) and "set the same max_steps" in str(error) for error in errors)
    else:
        assert errors == [None, None]


def test_a_resume_with_more_epochs_is_no_difference(site, resumed_job, caplog):
    site(resumed_job(2).stores[0], num_train_epochs=4).train()
    assert "differs" not in caplog.text


@pytest.mark.costly
def test_the_job_continues_without_an_interrupted_trainer(site, make_job, monkeypatch, tmp_path):
    monkeypatch.setattr("kvstore.local_steps.loop_engine.monotonic", lambda: -1e6)  # so `dead_after` has passed
    stores = make_job(2, min_workers=1).stores
    healthy, interrupted = site(stores[0]), site(stores[1], interrupted_at=3)
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(healthy.train)
        with pytest.raises(KeyboardInterrupt):
            interrupted.train()
        assert training.result().global_step == 12
    interrupted.save_model()
    assert (tmp_path / "out/model.safetensors").exists()
    with pytest.raises(JoinError, match="worker 1 has left the job, because an exception ended its training"):
        interrupted.train()


@pytest.mark.parametrize("then", ["train", "finish"])
def test_a_script_may_catch_the_exception_and_continue(then, site, make_job):
    job = make_job(2)
    trainers = [site(store, interrupted_at=3) for store in job.stores]

    def script(store):
        trainer = trainers[store.rank]
        with pytest.raises(KeyboardInterrupt):
            trainer.train()
        trainer.train() if then == "train" else trainer.callback.local.finish()
        return trainer.callback.local.steps, store.participation.raised_at

    assert job.parallel(script) == [(12 if then == "train" else 3, None)] * 2
