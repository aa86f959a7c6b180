"""The first machine reboots, and the same `launch` runs again. Every `join` that has waited continues."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from scripts.bench.network import FIRST, Network, execute, hosts, inside, made
from tests.launched import GRADKV, TOKEN, Commands, reserved_port
from tests.scripts.test_network import needs_root

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

# Every step adds 1, so the weights count the steps. It trains until the file `done` exists.
PROGRAM = """
import os, signal, time
if os.environ.get("LOCAL_RANK") == "1":  # stands for a process that hangs in a collective
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print("follows\\n", end="")
    while not os.path.exists(os.environ["DONE"]):
        time.sleep(0.1)
    raise SystemExit

import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    weights = {"w": np.zeros(1000, np.float32)}
    local = kvstore.LocalSteps(kv, weights, sync_every=2, compression_params=None, outer_lr=1.0, outer_momentum=0.0)
    print(f"worker {kv.rank} begins at {local.steps} with {weights['w'][0]}\\n", end="")
    while local.steps % 2 or not os.path.exists(os.environ["DONE"]):
        time.sleep(0.05)
        weights["w"] += 1
        local.step(weights)
        if local.steps % 2 == 0:
            print(f"step {local.steps} with {len(kv.workers)} workers\\n", end="")
    local.state_dict()  # it may exit without `finish` once it has taken its state
"""


@pytest.fixture
def commands(tmp_path, monkeypatch):
    monkeypatch.setenv("DONE", str(tmp_path / "done"))
    monkeypatch.setenv("KVSTORE_KERNELS", "numpy")
    monkeypatch.delenv("KVSTORE_SECRET", raising=False)
    (tmp_path / "train.py").write_text(PROGRAM)
    with Commands() as commands:
        yield commands


def launch_command(tmp_path, options):
    options += f" --dashboard off --checkpoint-dir {tmp_path / 'saved'} --checkpoint-every 2"
    return [*GRADKV, "launch", *options.split(), "--", sys.executable, "-u", str(tmp_path / "train.py")]


def train_until_saved(join, tmp_path):
    while not list(tmp_path.glob("saved/round-*.server-*")):
        join.expect("^step")


def resumed_rank(join):
    rank, steps, weight = join.expect(r"worker (\d) begins at (\d+) with (\S+)").groups()
    assert int(steps) == float(weight) > 0
    return int(rank)


def test_after_a_shutdown_each_join_of_a_fixed_job_resumes_with_its_rank(commands, tmp_path):
    port = commands.enter_context(reserved_port())
    launch = launch_command(tmp_path, f"-n 3 --remote-workers 2 --host 127.0.0.1:{port}")
    launcher = commands.start(*launch)
    token = launcher.expect(TOKEN)[0]
    first = commands.join("", token, PROGRAM)
    first.expect("starting worker 1")
    second = commands.join("", token, PROGRAM)
    train_until_saved(second, tmp_path)
    assert (tmp_path / "saved/join-secret").stat().st_mode & 0o777 == 0o600
    launcher.process.terminate()
    assert "every `gradkv join` keeps waiting" in launcher.finish(143)
    first.expect("retrying for up to 900 s")

    first.process.send_signal(signal.SIGSTOP)  # so that the second one is back first
    launcher = commands.start(*launch)
    assert launcher.expect(TOKEN)[0] == token
    launcher.expect("has connected")
    first.process.send_signal(signal.SIGCONT)
    assert (resumed_rank(first), resumed_rank(second)) == (1, 2)

    launcher.process.send_signal(signal.SIGINT)
    for command in (launcher, first, second):
        command.finish(130)


def test_after_a_shutdown_in_the_first_round_the_same_command_starts_the_job_again(commands, tmp_path):
    # The first round ends only once the file `relaunched` exists, so the first launch cannot write a checkpoint.
    relaunched = tmp_path / "relaunched"
    program = PROGRAM.replace("time.sleep(0.05)", f"time.sleep(0.05 if os.path.exists({str(relaunched)!r}) else 100)")
    (tmp_path / "train.py").write_text(program)
    port = commands.enter_context(reserved_port())
    launch = launch_command(tmp_path, f"-n 2 --remote-workers 1 --max-workers 3 --host 127.0.0.1:{port}")

    launcher = commands.start(*launch)
    join = commands.join("", launcher.token, program)
    join.expect("worker 1 begins at 0")
    launcher.process.terminate()
    assert launcher.finish(143).splitlines()[-2:] == [
        "gradkv: every `gradkv join` keeps waiting: run the same command again, and they reconnect",
        f"gradkv: {tmp_path / 'saved'} has no checkpoint yet: the same command starts the job again from the beginning",
    ]
    join.expect("run the same `gradkv launch` there: the job resumes if it has a checkpoint, and otherwise starts")

    relaunched.touch()
    launcher = commands.start(*launch)
    join.expect(r"worker 1 begins at 0 with 0\.0")
    join.expect("step 2 with 2 workers")
    (tmp_path / "done").touch()
    join.finish()
    assert "the job has succeeded" in launcher.finish()


@needs_root
def test_after_a_loss_of_power_a_join_ends_all_processes_of_its_torchrun_and_resumes(commands, tmp_path):
    pytest.importorskip("torch")
    commands.LIMIT = 280
    network = Network(f"reboot-test{os.getpid()}", 2)
    launch = launch_command(tmp_path, f"-n 2 --remote-workers 1 --max-workers 3 --host {FIRST}:9091")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    with made(network), hosts(network):
        with inside(network.host(0)):
            launcher = commands.start(*launch)
        token = launcher.expect(TOKEN)[0]
        with inside(network.host(1)):
            join = commands.start(
                *GRADKV, "join", token, "--", *torchrun, "--nproc-per-node", "2", str(tmp_path / "train.py")
            )
        join.expect("^step")
        train_until_saved(join, tmp_path)
        children = psutil.Process(join.process.pid).children(recursive=True)
        old = [process for process in children if str(tmp_path / "train.py") in process.cmdline()]
        assert len(old) == 3

        execute([network.plug(0, carries=False)])  # so no reset tells the other machine
        for pid in subprocess.check_output(["ip", "netns", "pids", network.host(0)]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        join.expect("cannot reach the launcher .* the link or the machine is down")
        join.expect("this machine waits up to 900 s for the first machine.* run the same `gradkv launch` there")
        with inside(network.host(0)):
            launcher = commands.start(*launch)
        launcher.expect("resuming from")
        execute([network.plug(0, carries=True)])

        assert resumed_rank(join) == 1
        for process in old:
            with suppress(psutil.NoSuchProcess):
                assert process.status() == psutil.STATUS_ZOMBIE
        join.expect("with 2 workers")
        (tmp_path / "done").touch()
        join.finish()
        launcher.finish()
    assert not (tmp_path / "saved/join-secret").exists()
