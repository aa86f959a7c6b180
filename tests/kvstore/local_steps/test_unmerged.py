"""A loop over arrays that leaves out `step` or `finish` gives the merged arrays or fails."""

import sys

import numpy as np
import pytest

import kvstore
from tests.kvstore.conftest import make_job
from tests.launched import Commands

__all__ = ["make_job"]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize("calls", ["uuuf", "ususuuf", "usfuf", "susuf", "ususff"])
def test_finish_merges_every_update(make_job, calls, delay):
    """The letters stand for an update, `step` and `finish`."""

    def work(store):
        weights = {"w": np.zeros(1, np.float32)}
        local = kvstore.LocalSteps(store, weights, 2, outer_merge="mean", compression_params=None, delay=delay)
        for call in calls:
            if call == "u":
                weights = {"w": weights["w"] + (1 + 2 * store.rank)}
            else:
                weights = local.step(weights) if call == "s" else local.finish(weights)
        return weights["w"].item()

    assert make_job(2).parallel(work) == [2 * calls.count("u")] * 2


def run_twice(store, end_first_run):
    """Return the weight after two runs of three steps, in which the workers move it by 1 and 3."""
    weights = {"w": np.zeros(1, np.float32)}
    for end_run in (end_first_run, kvstore.LocalSteps.finish):
        local = kvstore.LocalSteps(store, weights, 2, outer_merge="mean", compression_params=None)
        for _ in range(3):
            weights["w"] += 1 + 2 * store.rank
            local.step(weights)
        end_run(local, weights)
    return weights["w"].item()


@pytest.mark.parametrize("saving_ranks", [(), (0,)])
def test_all_workers_refuse_a_run_that_follows_an_unmerged_one(make_job, saving_ranks):
    def work(store):
        with pytest.raises(kvstore.ConfigError, match=r"previous one has ended with steps.*local\.finish"):
            run_twice(store, lambda local, weights: store.rank in saving_ranks and local.state_dict())

    make_job(2).parallel(work)


def test_a_run_may_follow_a_finished_one(make_job):
    assert make_job(2).parallel(lambda store: run_twice(store, kvstore.LocalSteps.finish)) == [12, 12]


def test_a_run_may_follow_one_that_has_diverged(make_job):
    def diverge(local, weights):
        with pytest.raises(kvstore.NonFiniteError):
            local.step({"w": weights["w"] * np.nan})
        weights["w"][:] = 0

    assert make_job(2).parallel(lambda store: run_twice(store, diverge)) == [6, 6]


PROGRAM = """
import sys, numpy as np, kvstore
kv = kvstore.create("dist_sync")
weights = {"w": np.zeros(4, np.float32)}
local = kvstore.LocalSteps(kv, weights, 2)
def train(until):
    while local.steps < until:
        weights["w"] += 1 + kv.rank
        local.step(weights)
train(3)
"""


@pytest.mark.parametrize(
    ("options", "ending", "error"),
    [
        ("", "", "this worker exits with steps that no round has merged"),
        ("", "kv.close(); sys.exit(0)", "this worker exits with steps that no round has merged"),
        ("", "local.finish(weights)", None),
        ("", "local.state_dict()", None),
        ("--min-workers 1", "", "the last workers have left with steps that no round has merged"),
        ("--min-workers 1", "kv.rank or (train(7), local.finish(weights))", None),
    ],
    ids=["exit", "closed", "finished", "saved", "all leave", "one leaves"],
)
@pytest.mark.fresh_processes
def test_a_job_fails_unless_its_last_workers_finish(options, ending, error):
    with Commands() as commands:
        launcher = commands.start_launcher(["-n", "2", *options.split()], [sys.executable, "-c", PROGRAM + ending])
        output = launcher.finish(code=1 if error else 0)
    assert (error in output) if error else ("no round has merged" not in output)


@pytest.mark.fresh_processes
def test_an_exception_is_not_reported_as_a_missing_finish():
    with Commands() as commands:
        output = commands.start_launcher(["-n", "2"], [sys.executable, "-c", PROGRAM + "1 / 0"]).finish(code=1)
    assert "ZeroDivisionError" in output and "no round has merged" not in output
