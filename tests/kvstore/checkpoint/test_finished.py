"""A job that resumes a finished training says so."""

import subprocess
import sys

import pytest

from kvstore.checkpoint.finished import has_finished
from kvstore.checkpoint.periodic import PeriodicCheckpoint

SCRIPT = """
import sys, numpy, kvstore
weights = {"w": numpy.zeros(4, "float32")}
local = kvstore.LocalSteps(kvstore.create("dist_sync"), weights, sync_every=4, compression_params=None)
while local.steps < int(sys.argv[1]):
    local.step(weights)
if "finish" in sys.argv:
    local.finish(weights)
"""


@pytest.mark.parametrize(
    ("content", "expected"),
    [(b'{"version":1,"jobs":["first","second"]}', True), (b'{"version":1,"jobs":["first"]}', False), (b"\xff", False)],
)
def test_version_1_opens(tmp_path, content, expected):
    (tmp_path / "finished").write_bytes(content)
    assert has_finished(PeriodicCheckpoint(tmp_path, 3, "second", 1)) == expected


@pytest.mark.slow
def test_only_the_run_after_the_finished_one_is_told(tmp_path):
    def is_told(*arguments):
        flags = f"-m kvstore.server launch -n 1 --checkpoint-dir {tmp_path} --checkpoint-every 1 --".split()
        command = [sys.executable, *flags, sys.executable, "-c", SCRIPT, *arguments]
        ran = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)
        return "has already finished" in ran.stdout + ran.stderr

    assert [is_told("6", "finish"), is_told("10"), is_told("10")] == [False, True, False]
