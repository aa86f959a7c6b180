"""A job says at its end that its checkpoints have been failing, or that its model may be worse."""

import re
import sys

import pytest

from kvstore.distributed.checkpoint.failures import CheckpointFailureCounter
from tests.launched import ROOT, Commands

PROGRAM = """
import os, sys, numpy as np, kvstore
from tests.kvstore.conftest import wait_for_snapshot
kv, folder, w = kvstore.create("dist_sync"), os.environ["KVSTORE_CHECKPOINT_DIR"], np.zeros(4, np.float32)
kv.set_optimizer("sgd")
kv.init("w", w)
for step in range(10):
    if step == 3:
        os.rename(folder, folder + ".away")
    if step == int(sys.argv[1]):
        os.rename(folder + ".away", folder)
    kv.pushpull("w", w, out=w)
    try:
        wait_for_snapshot(kv)
    except kvstore.CheckpointError:
        pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("repaired_at", "ending"), [(8, ""), (-1, r"\. But its last 7 checkpoints have failed: .*cannot be written.*")]
)
def test_only_checkpoints_that_still_fail_are_reported(tmp_path, repaired_at, ending):
    options = ["-n", 1, "--checkpoint-dir", tmp_path / "saved", "--checkpoint-every", 1]
    with Commands() as commands:
        command = [sys.executable, "-c", PROGRAM, repaired_at]
        output = commands.start_launcher(options, command, PYTHONPATH=str(ROOT)).finish()
    assert "skipping the checkpoint" in output
    assert re.search(f"the job has succeeded{ending}\n$", output), output


@pytest.mark.slow
def test_a_short_job_fails_if_its_only_attempt_has(tmp_path):
    options = ["-n", 1, "--checkpoint-dir", tmp_path / "saved", "--checkpoint-every", 8]
    with Commands() as commands:
        command = [sys.executable, "-c", PROGRAM, -1]
        output = commands.start_launcher(options, command, PYTHONPATH=str(ROOT)).finish(1)
    assert output.count("skipping the checkpoint") == 1 and "this job cannot write checkpoints" in output


def test_the_servers_success_does_not_hide_a_workers_failure():
    failures = CheckpointFailureCounter()
    for number in (1, 2, 2):
        failures.note("own files", number, "full")
        failures.note("servers", number)
    assert failures.worst() == (2, "full")


OVERSHOOTS = """
import numpy as np, kvstore
local = kvstore.LocalSteps(kvstore.create("dist_sync"), {"w": np.zeros(64, np.float32)}, 3, auto_scale="diversity")
weights = local.start
for step in range(18):
    weights = local.step({"w": weights["w"] + (-1) ** (step // 3)})
local.finish(weights)
"""


@pytest.mark.slow
def test_a_job_that_could_not_make_up_for_its_steps_says_so():
    with Commands() as commands:
        command = [sys.executable, "-c", OVERSHOOTS]
        output = commands.start_launcher(["-n", 3], command, KVSTORE_TIMINGS='{"step": 12}').finish()
    assert re.search(r"has succeeded.*But the model may be worse .* more gradient accumulation", output), output
