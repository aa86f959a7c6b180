"""Registered schedulers stay at the job's step."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.local_steps.balance import Balancer
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim import lr_scheduler  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.scheduler_chain import SchedulerChain  # noqa: E402

SCHEDULERS = {
    "recursive": lambda optimizer: [lr_scheduler.CosineAnnealingLR(optimizer, 40)],
    "bounded": lambda optimizer: [lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=40)],
    "two": lambda optimizer: [lr_scheduler.ExponentialLR(optimizer, 0.9), lr_scheduler.StepLR(optimizer, 7, 0.5)],
    "sequential": lambda optimizer: [
        lr_scheduler.SequentialLR(
            optimizer, [lr_scheduler.LinearLR(optimizer, 0.1), lr_scheduler.ExponentialLR(optimizer, 0.9)], [5]
        )
    ],
}


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_chain_reaches_any_position(kind):
    plain, moved = (torch.optim.SGD([torch.zeros(1, requires_grad=True)], 1.0, momentum=0.9) for _ in range(2))
    expected, schedulers = [], SCHEDULERS[kind](plain)
    for _ in range(39):
        expected.append(plain.param_groups[0]["lr"])
        for stepping in (plain, *schedulers):
            stepping.step()

    chain, schedulers = SchedulerChain(moved), SCHEDULERS[kind](moved)
    for scheduler in schedulers:
        chain.add(scheduler)
    for position in (3, 3, 20, 20, 21, 2, 0, 38):
        chain.move_to(dict.fromkeys(schedulers, position))
        assert moved.param_groups[0]["lr"] == pytest.approx(expected[position])
        for stepping in (moved, *schedulers):  # as the script does
            stepping.step()


class Script:
    """`rates` has the rate of each step of the first optimizer. The second one's scheduler is never stepped."""

    def __init__(self, store, **settings):
        net, self.rates = torch.nn.Linear(1, 1), {}
        self.optimizers = [torch.optim.SGD([parameter], 1.0) for parameter in net.parameters()]
        self.per_step = lr_scheduler.ExponentialLR(self.optimizers[0], 0.9)
        self.per_epoch = lr_scheduler.StepLR(self.optimizers[1], 1)
        self.local = LocalSteps(net, 4, store, None, optimizer=self.optimizers, **settings)
        self.local.register_state(*self.optimizers, self.per_step, self.per_epoch)

    def train(self, until):
        while self.local.steps < until:
            self.rates[self.local.steps] = self.optimizers[0].param_groups[0]["lr"]
            for stepping in (*self.optimizers, self.per_step, self.local):
                stepping.step()
            wait_for_snapshot(self.local.kvstore)
        return self

    def check_rates(self, steps):
        assert [self.rates[step] for step in steps] == pytest.approx([0.9**step for step in steps])


def test_a_joiner_advances_only_the_schedulers_that_step_with_the_training(make_job, caplog):
    job = make_job(2, min_workers=2)
    first, _ = job.parallel(lambda store: Script(store).train(8))
    joiner = Script(replace(job, 1))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(20), [first, joiner]))
    joiner.check_rates(range(12, 20))
    assert joiner.per_epoch.get_last_lr() == [1.0]
    assert caplog.text.count("its StepLR is at step 0") == 1


@pytest.mark.parametrize("membership", [{}, {"max_workers": 2, "initial_workers": 2, "min_workers": 1}])
def test_the_first_step_after_a_resume_without_files_has_the_jobs_rate(make_job, tmp_path, membership):
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 2, **membership}
    make_job(2, **settings).parallel(lambda store: Script(store).train(12))
    for file in tmp_path.glob("*.worker-*"):
        file.unlink()
    resumed = make_job(2, resume=resume_text(latest_whole(tmp_path)), **settings)
    for script in resumed.parallel(lambda store: Script(store).train(16)):
        script.check_rates(range(8, 16))


def test_a_straggler_under_balance_has_the_rate_of_the_jobs_step(make_job, monkeypatch):
    def half_speed_on_rank_1(self):
        self.own[self._rank] = 2 - self._rank
        return self.own

    monkeypatch.setattr(Balancer, "before_round", half_speed_on_rank_1)
    _, slow = make_job(2).parallel(lambda store: Script(store, balance=True).train(16))
    assert list(slow.rates) == [0, 1, 2, 3, 4, 6, 8, 10, 12, 14]
    slow.check_rates(list(slow.rates))
