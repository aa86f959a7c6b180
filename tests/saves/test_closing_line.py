"""A job says at its end what it has gained, that its checkpoints have been failing, or that its model may be worse."""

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


SPLITS_BATCHES = """
import torch
from kvstore.bindings.torch import LocalSteps
net = torch.nn.Linear(1, 1)
optimizer = torch.optim.Adam(net.parameters())
local = LocalSteps(net, optimizer=optimizer, sync_every="auto")
for batch in local.share_data(torch.utils.data.DataLoader(torch.ones(160, 1), 4), epochs=1, divide_batch=True):
    net(batch).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()
local.finish()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("run", "warns"), [("epochs=1", True), ("steps=12", False)])
def test_a_job_that_takes_far_fewer_steps_says_so(run, warns):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    with Commands() as commands:
        command = [sys.executable, "-c", SPLITS_BATCHES.replace("epochs=1, divide_batch=True", run)]
        output = commands.start_launcher(["-n", 3], command, KVSTORE_TIMINGS='{"step": 12}').finish()
    closing = r"has succeeded.*But the model may be worse .* 33 % as many .* let them divide a step"
    assert bool(re.search(closing, output)) == ("may be worse" in output) == warns, output


@pytest.mark.slow
def test_a_job_whose_split_steps_are_no_shorter_claims_no_certain_gain():
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    with Commands() as commands:
        command = [sys.executable, "-c", SPLITS_BATCHES]
        output = commands.start_launcher(["-n", 2], command, KVSTORE_TIMINGS='{"step": 1, "floor": 1}').finish()
    assert "the throughput was 1.0 to 2.0 times that of the fastest machine alone" in output, output
