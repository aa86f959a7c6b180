"""A job that falls short fails after its script has saved the model, with or without a launcher."""

import sys

import pytest

from tests.launched import Commands

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

PROGRAM = """
import sys, kvstore
from tests.bindings.torch.local_steps.data.test_passes import Loop

store = kvstore.create(sys.argv[1])
loop = Loop(store)
exec(sys.argv[2])
print("the script has reached its end")
"""
AT_ITS_LIMIT = "loop.local.restart(40, epoch=0.5); loop.count = 40; loop.train()"


@pytest.mark.parametrize(
    ("training", "code"),
    [(AT_ITS_LIMIT, 1), ("loop.train(until=5).local.finish()", 0), ("loop.train(until=5)", 0), ("loop.train()", 0)],
    ids=["at its limit", "stopped", "stopped without finish", "whole"],
)
def test_a_single_process_fails_only_if_it_falls_short(training, code):
    with Commands() as commands:
        output = commands.start(sys.executable, "-c", PROGRAM, "device", training).finish(code=code)
    assert "the script has reached its end" in output and ("has fallen short" in output) == bool(code)


def test_only_the_lowest_rank_fails_and_the_launcher_says_why():
    with Commands() as commands:
        command = [sys.executable, "-c", PROGRAM, "dist_sync", AT_ITS_LIMIT]
        output = commands.start_launcher(["-n", "2"], command).finish(code=1)
    assert output.count("the script has reached its end") == 2 and output.count("this worker exits with 1") == 1
    assert "the job has fallen short" in output.splitlines()[-1]
