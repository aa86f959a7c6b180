"""A job with a fixed `sync_every` and `delay` repeats bit for bit, on the real clock."""

import re
from pathlib import Path

import pytest

from tests.launched import Commands, finish_all

pytestmark = [pytest.mark.slow, pytest.mark.gate]

SCRIPT = Path(__file__).with_name("pinned_job.py")


def results_of(command, options=()):
    with Commands() as commands:
        commands.LIMIT = 400
        launcher = commands.start_launcher(["-n", "4", "--remote-workers", "3", *options], command)
        outputs = finish_all([launcher, *(commands.start_joiner(launcher.token, command) for _ in range(3))])
    return [re.search(r"result: (\w+) (\[.*\])", output).groups() for output in outputs]


def test_two_runs_of_the_trainer_on_four_machines_have_equal_bits(preloaded, tmp_path):
    """The second run has uneven load, and periodic checkpoints, which the clock triggers."""
    pytest.importorskip("transformers")
    first = results_of([*preloaded, SCRIPT])
    second = results_of([*preloaded, SCRIPT, "loaded"], ["--checkpoint-dir", tmp_path])
    [(_, accumulations)] = {*first, *second}
    assert accumulations == "[1]"
