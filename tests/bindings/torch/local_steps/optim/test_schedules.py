"""Registered schedulers stay at the job's step."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim import lr_scheduler  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.checkpoint.scheduler_chain import SchedulerChain  # noqa: E402
from kvstore.bindings.torch.local_steps.optim.schedule_reports import MAX_SCHEDULERS, ScheduleReports, SchedulerReport  # noqa: E402

pytestmark = pytest.mark.slow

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
@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # the SequentialLR of PyTorch 2.7 passes it itself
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


EPOCH = 6
ORDERS = pytest.mark.parametrize("order", ["schedulers first", "local.step first"])


class Script:
    """`rates` has both optimizers' rates in each step. One scheduler steps in every step, the other once per epoch."""

    def __init__(self, store, order="schedulers first", registers_epochs=True, registers_steps=True, **settings):
        net, self.rates, self.order = torch.nn.Linear(1, 1), {}, order
        self.optimizers = [torch.optim.SGD([parameter], 1.0) for parameter in net.parameters()]
        self.per_step = lr_scheduler.ExponentialLR(self.optimizers[0], 0.9)
        self.per_epoch = lr_scheduler.StepLR(self.optimizers[1], 1, 0.5)
        self.local = LocalSteps(net, 4, store, None, optimizer=self.optimizers, **settings)
        schedulers = [self.per_step] * registers_steps + [self.per_epoch] * registers_epochs
        self.local.register_state(*self.optimizers, *schedulers)

    def train(self, until):
        while (step := self.local.steps) < until:
            for optimizer in self.optimizers:
                optimizer.step()
            self.rates[step] = [optimizer.param_groups[0]["lr"] for optimizer in self.optimizers]
            if self.order == "local.step first":
                self.local.step()
            self.per_step.step()
            if (step + 1) % EPOCH == 0:
                self.per_epoch.step()
            if self.order == "schedulers first":
                self.local.step()
            wait_for_snapshot(self.local.kvstore)
        return self

    def check_rates(self, steps, epoch_steps=None):
        assert [self.rates[step][0] for step in steps] == pytest.approx([0.9**step for step in steps])
        steps = epoch_steps or steps
        assert [self.rates[step][1] for step in steps] == pytest.approx([0.5 ** (step // EPOCH) for step in steps])


@ORDERS
@pytest.mark.parametrize("settings", [{}, {"delay": 1}, {"fragments": 2}], ids=str)
@pytest.mark.costly
def test_a_joiner_has_the_jobs_rates(make_job, caplog, order, settings):
    job = make_job(2, min_workers=2)
    first, _ = job.parallel(lambda store: Script(store, order, **settings).train(21))
    joiner = Script(replace(job, 1), order, **settings)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(40), [first, joiner]))
    _, *counted = joiner.rates  # its first step is discarded
    joiner.check_rates(counted)
    assert len(counted) > 10 and "may be behind" not in caplog.text


@ORDERS
@pytest.mark.parametrize("settings", [{}, {"delay": 1}], ids=str)
def test_a_joiner_whose_scheduler_no_worker_reports_leaves_before_its_first_round(make_job, order, settings):
    job = make_job(2, min_workers=1)
    first, _ = job.parallel(lambda store: Script(store, order, registers_epochs=False, **settings).train(21))
    joiner = Script(replace(job, 1), order, **settings)
    with ThreadPoolExecutor(1) as pool:
        joiner.train(22)
        rest = pool.submit(first.train, 40)
        with pytest.raises(kvstore.ConfigError, match=r"its StepLR does not step.*Register the same schedulers"):
            joiner.train(40)
        joiner.local.kvstore._leave(failed=True)
        rest.result().check_rates(range(40))
    assert joiner.local.steps < 24


@ORDERS
def test_a_joiner_needs_no_report_of_a_scheduler_that_follows_the_steps(make_job, caplog, order):
    job = make_job(2, min_workers=2)
    first, _ = job.parallel(lambda store: Script(store, order, False, registers_steps=False).train(21))
    joiner = Script(replace(job, 1), order, registers_epochs=False)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(32), [first, joiner]))
    assert joiner.rates[31][0] == pytest.approx(0.9**31) and "may be behind" not in caplog.text


def test_a_worker_that_joins_before_the_first_round_needs_no_reports(make_job):
    job = make_job(2, min_workers=2)
    first, _ = job.parallel(lambda store: Script(store).train(1))
    joiner = Script(replace(job, 1))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda script: script.train(20), [first, joiner]))
    joiner.check_rates(range(4, 20))


@ORDERS
@pytest.mark.parametrize("membership", [{}, {"max_workers": 2, "initial_workers": 2, "min_workers": 1}])
@pytest.mark.costly
def test_the_first_step_after_a_resume_without_files_has_the_jobs_rates(make_job, tmp_path, membership, order):
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 2, **membership}
    make_job(2, **settings).parallel(lambda store: Script(store, order).train(12))
    for file in tmp_path.glob("*.worker-*"):
        file.unlink()
    resumed = make_job(2, resume=resume_text(latest_whole(tmp_path)), **settings)
    for script in resumed.parallel(lambda store: Script(store, order).train(16)):
        script.check_rates(range(8, 16))


@ORDERS
def test_a_straggler_under_balance_has_the_rates_of_the_jobs_step(make_job, caplog, order):
    job = make_job(2, timings={"step": [2, 1]})
    slow, fast = job.parallel(lambda store: Script(store, order, balance=True).train(24))
    assert list(slow.rates) == [0, 1, 2, 3, *range(4, 24, 2)]  # it skips the last step of every epoch
    slow.check_rates(list(slow.rates), epoch_steps=[8, 16, 20])
    fast.check_rates(range(24))
    assert "may be behind" not in caplog.text


def test_a_scheduler_whose_position_no_worker_knows_is_named(make_job, caplog):
    """The only worker that takes all steps has not registered the scheduler of the epochs."""
    job = make_job(3, timings={"step": [2, 2, 1]})
    job.parallel(lambda store: Script(store, registers_epochs=store.rank < 2, balance=True).train(16))
    assert caplog.text.count("its StepLR is at step 0") == 2 and "ExponentialLR" not in caplog.text


def test_a_rate_that_is_a_tensor_goes_back_in_place():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], torch.tensor(1.0))
    chain, scheduler = SchedulerChain(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)
    chain.add(scheduler)
    rate = optimizer.param_groups[0]["lr"]
    for position in (3, 1):
        chain.move_to({scheduler: position})
    assert optimizer.param_groups[0]["lr"] is rate and rate == 0.5


def test_schedulers_beyond_the_table_have_no_reports():
    store = kvstore.create("device")
    reports, sent = (
        ScheduleReports(store),
        [SchedulerReport(4, index, False, True, 0) for index in range(MAX_SCHEDULERS + 1)],
    )
    reports.define(store)
    reports.send(sent)
    store.pushpull(reports.key, reports.before_round(), out=reports.table)
    reports.after_round()
    assert reports.received(MAX_SCHEDULERS - 1) == (sent[-2], sent[-2])
    assert reports.received(MAX_SCHEDULERS) == (None, None)


def test_a_scheduler_that_cannot_be_saved_does_not_end_the_training(make_job, tmp_path, caplog):
    script = Script(make_job(1, checkpoint_dir=str(tmp_path), checkpoint_every=1).stores[0])
    script.per_step.attachment = object()
    for _ in range(6):
        for stepping in (*script.optimizers, script.per_step, script.local):
            stepping.step()
    assert script.local.steps == 6 and "/state/attachment, which cannot be saved" in caplog.text


def test_a_step_back_keeps_the_base_rate_of_a_checkpoint_that_was_loaded_since_the_last_move():
    def halving(rate):
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], rate)
        chain, scheduler = SchedulerChain(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)
        chain.add(scheduler)
        return optimizer, chain, scheduler

    (saved_optimizer, saved_chain, saved), (optimizer, chain, scheduler) = halving(1.0), halving(3.0)
    saved_chain.move_to({saved: 3})
    chain.move_to({scheduler: 0})
    optimizer.load_state_dict(saved_optimizer.state_dict())
    scheduler.load_state_dict(saved.state_dict())
    chain.move_to({scheduler: 2})
    assert optimizer.param_groups[0]["lr"] == 0.25
