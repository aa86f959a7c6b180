"""Checks of the binding for accelerate. Each of two ranks runs this program."""

import math
import re

import accelerate
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedDataParallelKwargs
from accelerate.tracking import GeneralTracker
from accelerate.utils import DDPCommunicationHookType, ProjectConfiguration
from probes import (
    bytes_sent,
    collectives,
    is_observed,
    run_checks,
    same_on_all_ranks,
    sent_since,
    warnings_logged,
    weights,
)

from kvstore.bindings.accelerate import compress_gradients, skip_initial_broadcast, use_local_steps
from kvstore.errors import ConfigError, NotSupportedError, ParameterError
from tests.bindings.frameworks.freeing import assert_freed
from tests.bindings.torch.initial_weights import Adapted, differing, sends_base

TOPK = {"type": "topk", "ratio": 0.05}
LOCAL = {"sync_every": 4, "outer_lr": 0.7, "outer_momentum": 0.9}
STEPS = 10


class Tracker(GeneralTracker):
    name, requires_logging_directory, tracker = "list", False, None

    def __init__(self):
        super().__init__()
        self.logs = []

    def log(self, values, step=None):
        self.logs.append(values)


class Training:
    """Accumulates two batches, clips, schedules the rate, and lets rank 1 overflow once if there is a scaler."""

    def __init__(self, method, accelerator=None, scaler=False, **options):
        self.tracker = Tracker()
        self.accelerator = accelerator or Accelerator(
            cpu=True, gradient_accumulation_steps=2, log_with=self.tracker, **options
        )
        self.accelerator.scaler = torch.amp.GradScaler("cpu") if scaler else None  # fp16 needs a GPU
        self.accelerator.init_trackers("test")
        torch.manual_seed(0)
        layers = torch.nn.Linear(128, 256), torch.nn.BatchNorm1d(256), torch.nn.Dropout(), torch.nn.Linear(256, 128)
        model = torch.nn.Sequential(*layers)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        self.model, self.optimizer = self.accelerator.prepare(model, optimizer)
        self.local = None
        if method == "local":
            settings = LOCAL | {"compression_params": "auto,bits=2"}  # as a large model has
            self.local = use_local_steps(self.accelerator, self.model, self.optimizer, **settings)
        elif method == "uncompressed":  # the codec's random numbers depend on the job's earlier rounds
            self.local = use_local_steps(self.accelerator, self.model, self.optimizer, compression_params=None, **LOCAL)
        elif method is not None:
            compress_gradients(self.accelerator, self.model, method)
        self.schedule = self.accelerator.prepare(torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95))
        self.collectives = []

    def run(self, first=0, save_at=()):
        accelerator, rank = self.accelerator, dist.get_rank()
        dist.barrier()  # DDP's broadcast of the weights has arrived then
        before = bytes_sent()
        for batch in range(2 * first, 2 * STEPS):
            with accelerator.accumulate(self.model):
                inputs = torch.randn(4, 128, generator=torch.Generator().manual_seed(2 * batch + rank))
                loss = (self.model(inputs) - inputs).square().mean()
                accelerator.backward(loss * (math.inf if accelerator.scaler and (batch, rank) == (3, 1) else 1))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(self.model.parameters(), 0.5)
                self.optimizer.step(), self.schedule.step(), self.optimizer.zero_grad()
            if accelerator.sync_gradients:
                self.collectives.append(collectives())
                if (batch + 1) // 2 in save_at:
                    accelerator.save_state(f"step{(batch + 1) // 2}")
        if self.local is not None:
            assert self.local.steps == STEPS and not same_on_all_ranks(weights(self.model)[:100])
            self.local.finish()
        self.sent = sent_since(before)
        accelerator.log({"loss": loss.item()})
        assert same_on_all_ranks(weights(self.model))
        return weights(self.model)


def check_both_methods_send_less_and_log_it():
    sent = {}
    for name, method in [("plain", None), ("auto", {"type": "auto"}), ("local", "local")]:
        training = Training(method)
        training.run()
        sent[name] = training.sent
        if method is not None and dist.get_rank() == 0:
            (log,) = training.tracker.logs
            assert log["loss"] > 0 and 8 < log["gradkv/compression_ratio"] < 16
            assert log["gradkv/communication_seconds"] > 0
    assert sent["auto"] < sent["plain"] / 8 and sent["local"] < sent["plain"] / 20, sent
    assert len(set(training.collectives[:3])) == len(set(training.collectives[4:7])) == 1, training.collectives


def check_both_methods_resume_from_any_step():
    for method, scaler in [(TOPK, True), ("local", False), ("local", True)]:
        with warnings_logged() as messages:
            whole = Training(method, scaler=scaler).run(save_at=(3, 4, 7))
        assert "save_state" not in "".join(messages)
        for step in (3, 4, 7):
            training = Training(method, scaler=scaler)
            training.accelerator.load_state(f"step{step}")
            assert torch.equal(training.run(step), whole), (method, scaler, step)


def check_checkpoints_with_automatic_names_resume_exactly():
    def training():
        return Training("local", project_config=ProjectConfiguration("project", None, True, total_limit=1))

    whole, resumed = training().run(save_at=(3, 6)), training()
    resumed.accelerator.load_state()
    assert resumed.local.steps == 6 and torch.equal(resumed.run(6), whole)


def check_a_save_by_the_main_process_alone_resumes_with_a_warning():
    for number, method in enumerate([TOPK, "local"]):
        training = Training(method)
        training.run()
        if dist.get_rank() == 0:
            training.accelerator.save_state(f"main{number}")
        dist.barrier()
        resumed = Training(method)
        with warnings_logged() as messages:
            resumed.accelerator.load_state(f"main{number}")
        assert torch.equal(weights(resumed.model), weights(training.model))
        assert len(messages) == (dist.get_rank() != number), messages


def check_an_accelerator_serves_another_run():
    for method in (TOPK, "uncompressed"):
        first = Training(method)
        whole = first.run()
        first.accelerator.free_memory()
        assert torch.equal(Training(method, first.accelerator).run(), whole)


def check_deleted_objects_are_freed():
    def train(method):
        training = Training(method)
        training.run()
        return training.model, training.optimizer

    assert_freed(lambda: train(TOPK))
    assert_freed(lambda: train("local"))


def check_a_model_and_an_optimizer_that_are_prepared_later_are_passed_on():
    training = Training("uncompressed")
    later = torch.optim.SGD(training.model.parameters(), 0.1)
    training.model, _ = training.accelerator.prepare(training.model.module, later)
    training.run()
    assert is_observed(later) and len(set(training.collectives[4:7])) == 1, training.collectives


def check_a_combined_optimizer_trains_the_same():
    class Combined(torch.optim.Optimizer):
        def __init__(self, part):
            self.part, self.param_groups, self.state, self.defaults = part, part.param_groups, part.state, {}
            self.step, self.zero_grad = part.step, part.zero_grad
            self.state_dict, self.load_state_dict = part.state_dict, part.load_state_dict

    whole, training = Training("uncompressed").run(), Training(None)
    part = training.optimizer.optimizer
    training.optimizer.optimizer = Combined(part)
    arguments = training.accelerator, training.model, training.optimizer
    training.local = use_local_steps(*arguments, compression_params=None, **LOCAL)
    assert torch.equal(training.run(), whole) and is_observed(part)


def check_the_module_inside_the_prepared_one_is_refused():
    training = Training(None)
    training.local = use_local_steps(training.accelerator, training.model.module, training.optimizer, **LOCAL)
    with pytest.raises(ConfigError, match="Pass the wrapper in place of the model"):
        training.run()


def adapted_training(accelerator, model):
    return accelerator.prepare(model, torch.optim.SGD(model.head.parameters(), 0.1))


def check_only_weights_that_differ_are_sent_at_the_start():
    for start in (compress_gradients, use_local_steps):
        accelerator = Accelerator(cpu=True, kwargs_handlers=[DistributedDataParallelKwargs(static_graph=True)])
        model = Adapted(dist.get_rank())
        with sends_base(0):
            skip_initial_broadcast(accelerator)
            ddp, optimizer = adapted_training(accelerator, model)
            assert differing(model) == [] and ddp.static_graph  # also if the script makes no further call
            start(accelerator, ddp, *[optimizer] * (start is use_local_steps))
        accelerator.free_memory()


def check_a_broadcast_of_the_whole_model_is_not_repeated():
    accelerator, model = Accelerator(cpu=True), Adapted(dist.get_rank())
    with sends_base(1):
        ddp, _ = adapted_training(accelerator, model)
    with pytest.raises(ConfigError, match=r"skip_initial_broadcast before accelerator\.prepare"):
        skip_initial_broadcast(accelerator)
    compress_gradients(accelerator, ddp)
    with sends_base(0):
        adapted_training(accelerator, later := Adapted(dist.get_rank()))
    assert differing(later) == []


def check_mistakes_are_reported():
    plain = Training(None)
    with pytest.raises(NotSupportedError, match=r"pass the model that accelerator\.prepare returned"):
        compress_gradients(plain.accelerator, plain.model.module)
    with pytest.raises(ParameterError, match=r"an optimizer that accelerator\.prepare returned"):
        use_local_steps(plain.accelerator, plain.model, plain.optimizer.optimizer)
    with pytest.raises(ParameterError, match="no setting 'outer_rate'; available, closest first: outer_lr"):
        use_local_steps(plain.accelerator, plain.model, plain.optimizer, outer_rate=1)
    use_local_steps(plain.accelerator, plain.model, plain.optimizer, **LOCAL)
    with pytest.raises(ConfigError, match="uses local steps already"):
        use_local_steps(plain.accelerator, plain.model, plain.optimizer, **LOCAL)
    with pytest.raises(ConfigError, match="remove compress_gradients"):
        compress_gradients(plain.accelerator, plain.model)
    with pytest.raises(ConfigError, match="already has 'fp16_compress_hook'"):
        Training(TOPK, kwargs_handlers=[DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.FP16)])


def check_a_changed_accelerator_is_refused():
    version = re.escape(f"missing in accelerate {accelerate.__version__}")
    for member in ("_models", "_optimizers", "_schedulers", "_dataloaders"):
        plain = Training(None)
        delattr(plain.accelerator, member)
        with pytest.raises(NotSupportedError, match=rf"Accelerator\.{member}, which is {version}"):
            compress_gradients(plain.accelerator, plain.model)
        with pytest.raises(NotSupportedError, match=rf"Accelerator\.{member}, which is {version}"):
            use_local_steps(plain.accelerator, plain.model, plain.optimizer)


if __name__ == "__main__":
    run_checks(globals())
