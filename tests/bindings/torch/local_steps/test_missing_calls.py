"""A loop that leaves out `step` or `finish` gives the merged model or fails."""

import sys

import pytest

from kvstore.errors import ConfigError
from tests.launched import Commands

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

EXACT = {"compression_params": None, "outer_merge": "mean", "outer_momentum": 0}


class Run:
    """Each optimizer step adds 1 to rank 0's weight, and 3 to rank 1's."""

    def __init__(self, store, is_given=True, **settings):
        self.weight = torch.zeros(1, requires_grad=True)
        self.weight.grad = torch.tensor([-1.0 - 2 * store.rank])
        self.optimizer = torch.optim.SGD([self.weight], 1)
        optimizer = self.optimizer if is_given else ()
        self.local = LocalSteps([self.weight], kvstore=store, optimizer=optimizer, **EXACT | settings)

    def play(self, calls):
        """Make a call for each letter: o for the optimizer's step, s for `step`, and f for `finish`."""
        for call in calls:
            {"o": self.optimizer.step, "s": self.local.step, "f": self.local.finish}[call]()
        return self.weight.item()


@pytest.mark.parametrize("settings", [{}, {"delay": 1}, {"is_given": False}])
@pytest.mark.parametrize("calls", ["ooof", "ooosooosf", "ososoof", "osfoof", "sosof", "ososff"])
@pytest.mark.costly
def test_finish_merges_every_optimizer_step(make_job, calls, settings):
    results = make_job(2).parallel(lambda store: Run(store, sync_every=2, **settings).play(calls))
    assert results == [2 * calls.count("o")] * 2


def test_finish_merges_steps_that_only_one_worker_has_taken(make_job):
    calls = "ososf", "ososoof"
    job = make_job(2, heartbeat=0.05)
    first, second = job.parallel(lambda store: Run(store, sync_every=2).play(calls[store.rank]))
    assert first == second == 7


def test_finish_takes_no_further_round_after_a_complete_one(make_job):
    def work(store):
        run = Run(store, sync_every=2)
        run.play("ososff")
        return run.local.steps, store.round

    assert make_job(2).parallel(work) == [(2, 1)] * 2


@pytest.mark.parametrize("calls", ["o" * 1001, ("o" * 200 + "s") * 6], ids=["never", "once per epoch"])
def test_a_loop_that_keeps_missing_its_rounds_is_refused(make_job, calls):
    for error in make_job(2).errors(lambda store: Run(store).play(calls)):
        assert isinstance(error, ConfigError) and "1000 steps without a round" in str(error)
        assert "call local.step() after each optimizer step" in str(error)


@pytest.mark.parametrize(
    ("calls", "sync_every"), [("ooooos" * 210 + "f", 100), ("o" * 1010 + "sf", 1)], ids=["critic", "federated"]
)
@pytest.mark.costly
def test_several_optimizer_steps_for_each_call_are_accepted(make_job, calls, sync_every):
    results = make_job(2).parallel(lambda store: Run(store, sync_every=sync_every).play(calls))
    assert results == [2 * calls.count("o")] * 2


@pytest.mark.parametrize(
    ("calls", "settings", "lacks_finish"),
    [
        ("", {}, False),
        ("", {"is_given": False}, True),
        ("o", {}, True),
        ("os", {}, True),
        ("osf", {}, False),
        ("osfo", {}, True),
        ("osos", {}, False),
        ("ososo", {}, True),
        ("osos", {"delay": 1}, True),
    ],
)
def test_a_worker_knows_whether_it_may_exit(make_job, calls, settings, lacks_finish):
    def work(store):
        Run(store, sync_every=2, **settings).play(calls)
        return store.participation.lacks_finish

    assert make_job(2).parallel(work) == [lacks_finish] * 2


def test_a_worker_may_exit_after_its_own_checkpoint_or_a_step_at_rate_zero(make_job, tmp_path):
    def work(store):
        run = Run(store)
        run.play("os")
        run.local.save_checkpoint(tmp_path)
        run.optimizer.param_groups[0]["lr"] = 0.0
        run.play("o")
        return store.participation.lacks_finish

    assert make_job(2).parallel(work) == [False, False]


PROGRAM = """
import gc, torch
from kvstore.bindings.torch import LocalSteps
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
local = LocalSteps(model, optimizer=optimizer)
model(torch.full((2,), 1.0 + local.replica)).backward()
optimizer.step()
local.step()
store = local.kvstore
local.close()
del local, model, optimizer
gc.collect()
store.close()
"""


@pytest.mark.fresh_processes
def test_a_job_without_finish_fails_even_if_it_has_freed_everything():
    with Commands() as commands:
        output = commands.start_launcher(["-n", "2"], [sys.executable, "-c", PROGRAM]).finish(code=1)
    assert "this worker exits with steps that no round has merged" in output
