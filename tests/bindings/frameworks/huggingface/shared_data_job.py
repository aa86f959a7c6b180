"""Checks of `share_data` under the Trainer and accelerate, in one process group. Two ranks run this program."""

import io
import os
from collections import Counter
from contextlib import redirect_stderr
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration
from probes import run_checks, same_on_all_ranks, weights
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader
from trainer_job import local_steps, trainer_for
from transformers.trainer_pt_utils import LengthGroupedSampler

from kvstore.bindings.accelerate import use_local_steps
from kvstore.bindings.huggingface import CompressionCallback, automatic
from kvstore.bindings.huggingface.internals import callbacks_of
from kvstore.errors import ConfigError, ParameterError

SIZE = 48
DATA = [{"number": torch.tensor([float(number)])} for number in range(SIZE)]


class Model(torch.nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(1, 1)
        self.seen = []

    def forward(self, number):
        self.seen += number.flatten().int().tolist()
        return {"loss": super().forward(number / SIZE).square().mean()}


class Events(transformers.TrainerCallback):
    may_skip_steps = True

    def __init__(self):
        self.rates, self.epoch_ends = {}, []

    def on_optimizer_step(self, args, state, control, optimizer, **others):
        self.rates[state.global_step] = optimizer.param_groups[0]["lr"]

    def on_epoch_end(self, args, state, control, **others):
        self.epoch_ends.append((state.global_step, state.epoch))


def counts(seen):
    by_rank = [None, None]
    dist.all_gather_object(by_rank, seen)
    return Counter(by_rank[0] + by_rank[1])


def shared(resume=None, settings=(), **options):
    callback, events = local_steps(share_data=True, **dict(settings)), Events()
    options = {"max_steps": -1, "num_train_epochs": 2} | options
    trainer = trainer_for(callback, events, model=Model(), data=DATA, **options)
    trainer.train(resume)
    assert same_on_all_ranks(weights(trainer.model)) and callback.local.steps == trainer.state.global_step
    return trainer, events


def check_the_trainer_has_the_steps_epochs_and_rates_of_plain_ddp():
    options = {"gradient_accumulation_steps": 2, "warmup_steps": 3, "logging_steps": 0.5}
    plain = Events()
    trainer_for(plain, model=Model(), data=DATA, max_steps=-1, num_train_epochs=2, **options).train()
    trainer, events = shared(**options)
    assert counts(trainer.model.seen) == dict.fromkeys(range(SIZE), 2)
    assert events.epoch_ends == plain.epoch_ends == [(6, 1), (12, 2)]
    assert events.rates == plain.rates
    assert [log["step"] for log in trainer.state.log_history if "loss" in log] == [6, 12]
    assert (trainer.args.max_steps, trainer.args.ignore_data_skip, trainer.state.max_steps) == (-1, False, 12)
    summary = trainer.state.log_history[-1]
    assert summary["train_samples_per_second"] == pytest.approx(8 * summary["train_steps_per_second"], rel=0.01)


def check_the_trainer_keeps_the_batches_of_a_fixed_order():
    if hasattr(transformers.TrainingArguments, "train_sampling_strategy"):
        seen = shared(train_sampling_strategy="sequential")[0].model.seen
    else:
        with mock.patch("transformers.Trainer._get_train_sampler", torch.utils.data.SequentialSampler):
            seen = shared()[0].model.seen
    assert counts([*zip(seen[::2], seen[1::2], strict=True)]) == {(n, n + 1): 2 for n in range(0, SIZE, 2)}


def check_the_trainer_keeps_batches_that_are_grouped_by_length():
    trainer = trainer_for(local_steps(share_data=True), model=Model(), data=DATA, max_steps=-1, num_train_epochs=2)
    trainer._get_train_sampler = lambda data: LengthGroupedSampler(2, lengths=[*range(SIZE)])
    trainer.train()
    assert counts(trainer.model.seen) == dict.fromkeys(range(SIZE), 2)
    assert torch.tensor(trainer.model.seen).view(-1, 2).diff().abs().float().mean() < 8, "random pairs differ by 16"


def check_the_launchers_callback_is_attached_once_and_only_to_a_trainer_without_one():
    own, report = local_steps(), io.StringIO()
    plain, scripted = trainer_for(model=Model(), data=DATA), trainer_for(own, model=Model(), data=DATA)
    with mock.patch.dict(os.environ, KVSTORE_LOCAL_STEPS='{"sync_every":3}'), redirect_stderr(report):
        for trainer in (plain, plain, scripted):
            automatic.attach(trainer)
        with pytest.raises(ConfigError, match="has a CompressionCallback"):
            automatic.attach(trainer_for(CompressionCallback(), model=Model(), data=DATA))
    assert callbacks_of(scripted, type(own)) == [own]
    (attached,) = callbacks_of(plain, type(own))
    plain.train()
    assert attached.local.sync_every == 3 and attached.loader is not None
    assert [report.getvalue().count(text) for text in ("attached", "keeps its own")] == [dist.get_rank() == 0] * 2


def check_a_worker_leaves_an_output_directory_to_the_one_that_has_it():
    trainer = trainer_for(model=Model(), data=DATA)
    if dist.get_rank() == 1:  # stands for another worker
        assert automatic._is_free(Path("taken"), may_lock=True)
    dist.barrier()
    trainer.args.output_dir = "taken"
    with mock.patch.dict(os.environ, KVSTORE_LOCAL_STEPS="{}", DMLC_WORKER_ID="3"):
        automatic.attach(trainer)
    assert trainer.args.output_dir == "taken/worker-3"


def check_max_steps_ends_the_trainer_within_an_epoch():
    trainer, events = shared(max_steps=15)
    assert events.epoch_ends == [(12, 1), (15, 1.25)]
    assert list(events.rates.values()) == pytest.approx([0.01 * (1 - step / 15) for step in range(15)])
    assert counts(trainer.model.seen).total() == 60 and len(counts(trainer.model.seen)) == SIZE


def check_the_trainers_checkpoint_resumes_exactly():
    whole, expected = shared(save_steps=15)
    resumed, events = shared("out/checkpoint-15")
    assert resumed.model.seen == whole.model.seen[2 * 15 :]
    assert events.rates == {step: expected.rates[step] for step in range(15, 24)}
    assert torch.equal(weights(resumed.model), weights(whole.model))


def check_a_straggler_logs_with_the_others():
    """The job's timings give rank 1 half the speed."""
    trainer, events = shared(settings={"balance": True}, logging_steps=8, max_steps=24)
    assert (7 in events.rates, 6 in events.rates) == (True, dist.get_rank() == 0)  # it trains the last step of a pair
    assert [log["step"] for log in trainer.state.log_history if "loss" in log] == [8, 16, 24]


def check_what_the_trainer_cannot_share_is_refused():
    with pytest.raises(ParameterError, match=r"round_deadline.*one Trainer spans several replicas.*--standalone"):
        shared(settings={"round_deadline": 60})
    with pytest.raises(ConfigError, match="logging_steps to such a multiple"):
        shared(settings={"balance": True}, logging_steps=3, max_steps=8)
    with pytest.raises(ConfigError, match="max_steps to such a multiple"):
        shared(settings={"balance": True})
    with pytest.raises(ConfigError, match="remove split_batches"):
        shared(accelerator_config={"split_batches": True})

    trainer = trainer_for(local_steps(share_data=True), model=Model(), data=DATA, max_steps=-1)
    trainer.lr_scheduler = LambdaLR(trainer.create_optimizer(), lambda step: 1.0)
    with pytest.raises(ConfigError, match="scheduler that was passed to the Trainer cannot end with the job"):
        trainer.train()

    trainer = trainer_for(local_steps(share_data=True), model=Model(), data=DATA, max_steps=-1)
    trainer._get_train_sampler = lambda data: sorted(2 * [*range(SIZE)])
    with pytest.raises(ParameterError, match="repeat every sample"):
        trainer.train()
    assert trainer.args.max_steps == -1


class AccelerateScript:
    """Its schedule is made as accelerate expects: for the steps of the unprepared loader."""

    def __init__(self, prepare_loader=True, save_at=None, folder="state", prepare_schedule=True, **length):
        self.accelerator = accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        self.inner, self.rates, self.save_at, self.folder = Model(), {}, save_at, folder
        length = length or {"epochs": 2}
        loader = DataLoader(DATA, 2, shuffle=True)
        optimizer = torch.optim.AdamW(self.inner.parameters(), 0.01)
        total = length.get("steps", 0) * accelerator.num_processes or len(loader)
        schedule = LambdaLR(optimizer, lambda step: 1 - step / total)
        optimizer.register_step_post_hook(self.record_rate)
        self.model, self.optimizer = accelerator.prepare(self.inner, optimizer)
        self.schedule = accelerator.prepare(schedule) if prepare_schedule else schedule
        if prepare_loader:
            loader = accelerator.prepare(loader)
        self.local = use_local_steps(accelerator, self.model, self.optimizer, sync_every=5)
        self.loader = self.local.share_data(loader, **length)

    def record_rate(self, optimizer, *arguments):
        self.rates[self.local.steps] = optimizer.param_groups[0]["lr"]

    def train(self):
        accelerator = self.accelerator
        for _ in range(2):
            for batch in self.loader:
                with accelerator.accumulate(self.model):
                    accelerator.backward(self.model(**batch)["loss"])
                    self.optimizer.step()
                    self.schedule.step()
                    self.optimizer.zero_grad()
                if accelerator.sync_gradients and self.local.steps == self.save_at:
                    accelerator.save_state(self.folder)
        return self


def check_an_accelerate_loop_ends_with_one_model_and_its_schedule():
    for options in ({}, {"prepare_loader": False}, {"steps": 12}):
        script = AccelerateScript(**options).train()
        assert counts(script.inner.seen) == dict.fromkeys(range(SIZE), 2)
        assert list(script.rates.values()) == pytest.approx([0.01 * (1 - step / 12) for step in range(12)])
        assert same_on_all_ranks(weights(script.model)) and script.local.local.steps == 12


def check_a_loop_that_breaks_at_its_last_step_ends_with_one_model_and_one_average():
    script = AccelerateScript(epochs=1)
    accelerator, average = script.accelerator, [torch.full((3,), float(dist.get_rank()))]
    script.local.register_average(average)
    for batch in islice(script.loader, len(script.loader)):
        with accelerator.accumulate(script.model):
            accelerator.backward(script.model(**batch)["loss"])
            script.optimizer.step()
    assert script.local.steps == 6 and same_on_all_ranks(weights(script.model)) and average[0].tolist() == [0, 0, 0]


def check_the_end_of_the_last_pass_equalizes_what_follows_the_last_optimizer_step():
    script = AccelerateScript(steps=3)
    accelerator, average = script.accelerator, [torch.zeros(1)]
    script.local.register_average(average)
    for batch in script.loader:
        with accelerator.accumulate(script.model):
            accelerator.backward(script.model(**batch)["loss"])
            script.optimizer.step()
        average[0] += 1 + dist.get_rank()
    assert average[0] == 6


def check_accelerates_checkpoint_resumes_exactly():
    whole = AccelerateScript(save_at=7).train()
    dist.barrier()
    resumed = AccelerateScript()
    resumed.accelerator.load_state("state")
    resumed.train()
    assert resumed.inner.seen == whole.inner.seen[4 * 7 :]
    assert resumed.rates == {step: whole.rates[step] for step in range(7, 12)}


def check_accelerate_refuses_split_batches():
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(split_batches=True))
    model = Model()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
    with pytest.raises(ConfigError, match="remove split_batches"):
        use_local_steps(accelerator, model, optimizer).share_data(DataLoader(DATA, 2), epochs=1)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
