"""A resumed job follows its script's schedule and has all its state, or is refused before it trains."""

import math

import pytest

from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.errors import CheckpointError, ConfigError
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim import lr_scheduler  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

SCHEDULES = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps + 1),
    "warm-up": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2), lr_scheduler.LinearLR(optimizer, 1, 0, steps - 2)],
        [2],
    ),
}


class Script:
    """Trains a layer by Adam. `rates` has the learning rate of each step."""

    def __init__(self, store, is_local=True):
        self.store, self.rates, self.scheduler = store, {}, None
        self.net = torch.nn.Linear(2, 1)
        for weight in self.net.parameters():
            weight.data.fill_(0.5)
        self.optimizer = torch.optim.Adam(self.net.parameters(), 0.1)
        self.local = LocalSteps(self.net, 2, store, None, optimizer=self.optimizer) if is_local else None
        if not is_local:
            self.optimizer = DistributedOptimizer(self.optimizer, self.net, store)
        self.binding = self.local or self.optimizer

    @property
    def steps(self):
        return self.local.steps if self.local else self.store.round

    def schedule(self, scheduler):
        self.scheduler = scheduler
        self.binding.register_state(scheduler)
        return self

    def train(self, until):
        while (step := self.steps) < until:
            self.rates[step] = self.optimizer.param_groups[0]["lr"]
            self.net.zero_grad()
            self.net(torch.tensor([math.cos(step), 1.0 + self.store.rank])).square().backward()
            for stepping in filter(None, [self.optimizer, self.scheduler, self.local]):
                stepping.step()
            wait_for_snapshot(self.store)
        return self

    def weights(self):
        return [weight.tolist() for weight in self.net.parameters()]


@pytest.fixture
def job(make_job, tmp_path):
    """Makes a job of two workers with a checkpoint at every fourth round, which resumes if there is one."""

    def make(is_named=False):
        settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 4, "timings": NO_WAITS}
        if any(tmp_path.glob("round-*")):
            latest = latest_whole(tmp_path)
            settings["resume"] = named(resume_text(latest)) if is_named else resume_text(latest)
        return make_job(2, 1, **settings)

    return make


@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # the SequentialLR of PyTorch 2.7 passes it itself
@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("kind", SCHEDULES)
@pytest.mark.costly
def test_a_longer_run_follows_its_own_schedule(job, caplog, kind, is_local):
    def train(store, steps):
        script = Script(store, is_local)
        return script.schedule(SCHEDULES[kind](script.optimizer, steps)).train(steps).rates

    plain = torch.optim.Adam([torch.zeros(1, requires_grad=True)], 0.1)
    scheduler, expected = SCHEDULES[kind](plain, 20), {}
    for step in range(20):
        expected[step] = plain.param_groups[0]["lr"]
        plain.step()
        scheduler.step()

    job().parallel(lambda store: train(store, 10))
    caplog.clear()
    for rates in job().parallel(lambda store: train(store, 20)):
        assert rates == pytest.approx({step: expected[step] for step in range(8, 20)})
    assert all(message.startswith("auto_scale ") for message in caplog.messages)


def test_a_longer_run_with_shared_data_follows_its_own_schedule(job):
    def train(store, steps):
        script, rates = Script(store), {}
        scheduler = lr_scheduler.CosineAnnealingLR(script.optimizer, steps)
        for _ in script.local.share_data(torch.utils.data.DataLoader(range(100)), steps=steps, scheduler=scheduler):
            script.optimizer.step()
            rates[script.steps] = script.optimizer.param_groups[0]["lr"]
            scheduler.step()
            script.local.step()
            wait_for_snapshot(store)
        return rates

    job().parallel(lambda store: train(store, 10))
    expected = {step: 0.05 * (1 + math.cos(math.pi * step / 20)) for step in range(8, 20)}
    assert job().parallel(lambda store: train(store, 20)) == [pytest.approx(expected)] * 2


@pytest.mark.parametrize("is_local", [True, False])
def test_an_object_that_the_checkpoint_lacks_needs_a_named_checkpoint(job, is_local):
    def register(store):
        script = Script(store, is_local)
        script.binding.register_state(torch.nn.Linear(1, 1))
        return script.steps

    job().parallel(lambda store: Script(store, is_local).train(10))
    for error in job().errors(register):
        assert isinstance(error, CheckpointError) and "registers Linear" in str(error) and "--resume" in str(error)
    assert job(is_named=True).parallel(register) == [8, 8]


@pytest.mark.parametrize("phase", [6, 8, 9], ids=["before the checkpoint", "at it", "after it"])
@pytest.mark.parametrize("change", ["scheduler", "Adam", "RMSprop"])
@pytest.mark.costly
def test_a_job_with_a_second_phase_resumes_exactly(job, caplog, phase, change):
    def train(store):
        script = Script(store).train(phase)
        if change == "scheduler":
            script.schedule(lr_scheduler.ExponentialLR(script.optimizer, 0.5))
        else:
            script.optimizer = getattr(torch.optim, change)(script.net.parameters(), 0.01)  # without `add_optimizer`
        return min(script.train(12).rates), script.weights()

    undisturbed = job().parallel(train)
    caplog.clear()
    assert job().parallel(train) == [(8, weights) for _, weights in undisturbed]
    assert all(message.startswith("auto_scale ") for message in caplog.messages)


def test_a_script_that_leaves_the_saved_optimizer_unused_is_refused(job):
    def train(store):
        script = Script(store)
        if script.steps == 0:  # The resumed script forgets to switch.
            script.train(4).optimizer = torch.optim.RMSprop(script.net.parameters())
        return script.train(10).steps

    job().parallel(train)
    for error in job().errors(train):
        assert isinstance(error, CheckpointError) and "no state for the optimizer that this script" in str(error)
    assert job(is_named=True).parallel(train) == [10, 10]


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("is_second", [False, True], ids=["first scheduler", "second scheduler"])
def test_a_scheduler_that_is_created_later_must_be_registered_too(job, is_local, is_second):
    def train(store):
        script = Script(store, is_local)
        if is_second:
            script.schedule(lr_scheduler.LinearLR(script.optimizer))
        script.train(2)
        script.scheduler = lr_scheduler.ExponentialLR(script.optimizer, 0.9)
        with pytest.raises(ConfigError, match=r"register_state\(scheduler\)"):
            script.train(4)
        return script.schedule(script.scheduler).train(6).steps

    assert job().parallel(train) == [6, 6]


@pytest.mark.parametrize("remedy", ["none", "given together", "registered"])
def test_two_alternating_optimizers_of_one_class_must_both_be_saved(make_job, tmp_path, remedy):
    (store,) = make_job(checkpoint_dir=str(tmp_path)).stores
    net = torch.nn.Linear(1, 1)
    first, second = (torch.optim.Adam(net.parameters()) for _ in range(2))
    local = LocalSteps(net, 2, store, optimizer=[first, second] if remedy == "given together" else first)
    second.step()
    if remedy == "none":
        with pytest.raises(ConfigError, match=r"optimizer=\[first, second\]"):
            first.step()
        return

    if remedy == "registered":
        local.register_state(first)
    first.step()
    assert len(store.checkpoints.registry.optimizers()) == 2


def test_state_of_another_number_of_processes_needs_a_named_checkpoint(job):
    class PerProcess:
        """Saves what the proxy of this name saves for a replica of two processes."""

        def state_dict(self):
            return {"processes": [torch.zeros(1), torch.zeros(1)], "sharded": False, "per process of": "Linear"}

    def train(store, stateful):
        script = Script(store)
        script.local.register_state(stateful)
        return script.train(10).steps

    job().parallel(lambda store: train(store, PerProcess()))
    for error in job().errors(lambda store: train(store, torch.nn.Linear(1, 1))):
        assert isinstance(error, CheckpointError) and "another number of processes" in str(error)
    assert job(is_named=True).parallel(lambda store: train(store, torch.nn.Linear(1, 1))) == [10, 10]
