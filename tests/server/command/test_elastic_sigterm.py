"""SIGTERM to the `join`s of an elastic job, whose workers are out of the job before they get the signal."""

from __future__ import annotations

import pytest

from kvstore.checkpoint.periodic import complete, latest_whole, parts_in
from tests.launched import Commands
from tests.server.command.stop.jobs import until
from tests.server.command.test_elastic import launch

pytestmark = pytest.mark.slow

# It waits in the middle of the third round, and after the file `goes on` exists, in the middle of the fifth.
PROGRAM = """
import os, time
import numpy as np
import kvstore
from kvstore.checkpoint.registry import Entry

with kvstore.create("dist_sync") as kv:
    weights = {"w": np.zeros(1000, np.float32)}
    local = kvstore.LocalSteps(kv, weights, sync_every=2, compression_params=None, outer_lr=1.0, outer_momentum=0.0)
    entry = Entry("steps", False, lambda: None, serialize_periodic=lambda: np.array([local.steps]))
    kv.checkpoints.register("kept state own", entry)
    while True:
        weights["w"] += 1
        local.step(weights)
        print("step", local.steps, end=".\\n")
        while local.steps == 9 or (local.steps == 5 and not os.path.exists(os.environ["GOES_ON"])):
            time.sleep(0.02)
"""


def test_each_leaver_has_the_last_round_written_and_the_others_go_on(tmp_path, monkeypatch):
    monkeypatch.setenv("GOES_ON", str(tmp_path / "goes on"))
    folder = tmp_path / "saved"
    options = f"-n 2 --remote-workers 2 --max-workers 2 --checkpoint-dir {folder} --checkpoint-every 1000"
    with Commands() as commands:
        launcher, token = launch(commands, options, PROGRAM)
        first, second = (commands.join("", token, PROGRAM) for _ in range(2))
        for join in (first, second):
            join.expect("step 5[.]")
        first.process.terminate()
        assert "has written its part of the checkpoint of round 2" in first.finish(143)
        (tmp_path / "goes on").touch()
        second.expect("step 9[.]")
        until(lambda: complete(parts_in(folder)))  # only the leader waits for the server's file
        checkpoint = latest_whole(folder)
        assert (checkpoint.round, checkpoint.ranks()) == (2, {0, 1})

        second.process.terminate()
        assert "has written its part of the checkpoint of round 4" in second.finish(143)
        launcher.process.terminate()
        launcher.finish(143)
    checkpoint = latest_whole(folder)
    assert (checkpoint.round, checkpoint.read().arrays["w"]["value"][0]) == (4, 8)
