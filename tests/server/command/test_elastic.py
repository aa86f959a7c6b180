"""`launch --max-workers` with real processes: workers join and leave, and the job resumes with whoever is there."""

from __future__ import annotations

import re
import signal
import sys

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from tests.launched import GRADKV, TOKEN, Commands

pytestmark = pytest.mark.slow

# Every step adds 1, so the weights count the steps whoever takes them. It trains until the file `done` exists.
PROGRAM = """
import os, time
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    weights = {"w": np.zeros(100_000, np.float32)}
    local = kvstore.LocalSteps(kv, weights, sync_every=2, compression_params=None, outer_lr=1.0, outer_momentum=0.0)
    print("begins at", local.steps, "with", weights["w"][0])
    while local.steps % 2 or not os.path.exists(os.environ["DONE"]):
        time.sleep(0.02)
        weights["w"] += 1
        local.step(weights)
        if local.steps % 2 == 0:
            print("step", local.steps, "weight", weights["w"][0], "with", *kv.workers, end=".\\n")
    local.state_dict()  # it may exit without `finish` once it has taken its state
"""


@pytest.fixture
def commands(tmp_path, monkeypatch):
    monkeypatch.setenv("DONE", str(tmp_path / "done"))
    with Commands() as commands:
        yield commands


def launch(commands, options, program=PROGRAM):
    start = [*GRADKV, "launch", "--dashboard", "off", "--host", "127.0.0.1", *options.split()]
    launcher = commands.start(*start, "--", sys.executable, "-uc", program, KVSTORE_KERNELS="numpy")
    return launcher, launcher.expect(TOKEN)[0]


def test_workers_come_and_go_and_a_new_launch_resumes_with_fewer(commands, tmp_path):
    options = f"--max-workers 2 --checkpoint-dir {tmp_path / 'saved'} --checkpoint-every 2"
    launcher, token = launch(commands, f"-n 1 --remote-workers 1 {options}")
    first = commands.join("", token, PROGRAM)
    first.expect("with 0[.]")
    second = commands.join("", token, PROGRAM)
    second.expect("with 0 1[.]")
    spare = commands.join("", token, PROGRAM)
    spare.expect("maximum of 2 workers; waiting as a spare")
    first.process.send_signal(signal.SIGINT)
    assert "worker 0 has left the job; stopped by SIGINT" in first.finish(130) and "Traceback" not in first.printed
    spare.expect("with 0 1[.]")
    second.process.terminate()
    second.finish(143)
    alone_from = int(spare.expect(r"step (\d+) .* with 0[.]")[1])
    while not any(int(file.name[6:].split(".")[0]) > alone_from / 2 for file in tmp_path.glob("saved/round-*")):
        spare.expect("with 0[.]")  # the joiner writes the checkpoints now
    (tmp_path / "done").touch()
    spare.finish()
    assert launcher.finish().count("has left") == 2
    for command in (launcher, spare):
        assert not re.search(r"\b(lost|dead|replace\w*|fail\w*|cannot)\b", command.printed), command.printed

    saved = {file: file.read_bytes() for file in tmp_path.glob("saved/round-*")}
    refused = "import kvstore; kv = kvstore.create('dist_sync'); raise kvstore.MismatchError('another model')"
    printed = launch(commands, f"-n 1 --max-restarts 1 {options}", refused)[0].finish(1)
    assert not re.search(r"lost|restart|replace|wait|server 0|scheduler [|]", printed)
    assert "the next launch with this directory resumes" in printed and "--resume" not in printed
    assert saved == {file: file.read_bytes() for file in tmp_path.glob("saved/round-*")}

    launcher, token = launch(commands, f"-n 1 --remote-workers 1 {options}")
    resumed = commands.join("", token, PROGRAM)
    steps, weight = resumed.expect(r"begins at (\d+) with (\S+)").groups()
    assert int(steps) == float(weight) > alone_from
    resumed.finish()
    launcher.finish()


def test_remote_worker_0_downloads_what_the_job_resumes_from(commands, tmp_path):
    import numpy as np

    import kvstore

    with kvstore.create("local") as kv:
        kv.set_optimizer("sgd", learning_rate=1.0)
        kv.init("w", np.zeros(200_000, np.float32))
        kv.push("w", np.arange(200_000, dtype=np.float32))
        kv.save(tmp_path / "file")
    program = """
import numpy as np, kvstore
with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    kv.init("w", np.zeros(200_000, np.float32))
    print("equal", np.array_equal(kv.pull("w"), -np.arange(200_000)))
"""
    launcher, token = launch(commands, f"-n 1 --remote-workers 1 --resume {tmp_path / 'file'}")
    (tmp_path / "temporary").mkdir()
    printed = commands.join("", token, program, TMPDIR=str(tmp_path / "temporary")).finish()
    assert "downloading the job's checkpoint, 0.8 MB" in printed and "equal True" in printed
    assert not list(tmp_path.glob("temporary/kvstore-checkpoint-*"))
    launcher.finish()


def test_worker_0_may_leave_before_the_first_round_without_any_restarts(commands, tmp_path):
    launcher, token = launch(commands, "-n 2 --remote-workers 2 --max-workers 3")
    waits = "import kvstore; kv = kvstore.create('dist_sync'); print('has a store'); input()"
    first = commands.join("", token, waits)
    first.expect("starting worker 0 of up to 3")
    second = commands.join("", token, PROGRAM)
    first.expect("^has a store")
    first.process.terminate()
    second.expect("this machine becomes worker 0")
    second.expect("with 0[.]")
    (tmp_path / "done").touch()
    second.finish()
    assert "worker 0 left before the first round; restarting the job" in launcher.finish()


def test_a_joiner_that_crashes_while_it_starts_is_restarted(commands, tmp_path):
    launcher, token = launch(commands, "-n 1 --max-workers 2 --max-restarts 1")
    launcher.expect("with 0[.]")
    printed = commands.join("", token, "raise SystemExit(3)").finish(3)
    assert printed.count("starting worker 1") == 2 and "exited with code 3; the job does not restart it" in printed
    printed = commands.join("", token, PROGRAM.replace("sync_every=2", "sync_every=3")).finish(1)
    assert printed.count("starting worker 1") == 1 and "sync_every=3" in printed
    crashes_once = f"import os; os.path.exists('{tmp_path}/m') or (os.mkdir('{tmp_path}/m'), os.kill(os.getpid(), 9))"
    joiner = commands.join("", token, crashes_once + PROGRAM)
    joiner.expect("worker 1 was killed by SIGKILL; starting a replacement")
    launcher.expect("with 0 1[.]")
    (tmp_path / "done").touch()
    joiner.finish()
    launcher.finish()


def test_script_without_a_store_ends_the_job(commands):
    launcher, _ = launch(commands, "-n 1 --max-workers 2", "pass")
    assert "--max-workers is for scripts that create a store and use LocalSteps" in launcher.finish(1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("-n 3 --max-workers 2", "--max-workers 2 is less than -n 3"),
        ("-n 2 --max-workers 2", "leaves no slot for a joiner"),
        ("-n 2 --max-workers 4 --min-workers 3", "0 to 2, the number of workers"),
        ("-n 2 --max-workers 4 --remote-workers 3", "--remote-workers 3"),
        ("-n 0 --max-workers 4", "needs -n 1 or more"),
        ("-n 2 --max-workers 4 --gossip", "is for jobs with servers"),
        ("-H localhost,a:2 --max-workers 2", "--max-workers 2 is less than -n 3"),
    ],
)
def test_contradictory_options_are_refused(options, text):
    result = CliRunner().invoke(cli, ["launch", *options.split(), "--", "true"])
    assert result.exit_code == 2 and text in " ".join(result.stderr.split())
