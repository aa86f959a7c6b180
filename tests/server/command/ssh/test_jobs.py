"""`gradkv launch -H` against real ssh servers."""

import ast
import os
import pty
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from scripts.bench.network import FIRST, execute, inside
from tests.launched import GRADKV, TOKEN, Commands
from tests.scripts.test_network import needs_root
from tests.server.command.ssh.sshd import DIRECT_PORT, machines_with_sshd
from tests.server.command.test_elastic import PROGRAM as ELASTIC

pytestmark = [pytest.mark.fresh_processes, needs_root, pytest.mark.slow]

ARGUMENTS = ["two words", "", "it's", '"', "$HOME `id` *", "a\nb", "\\", "!x", "--", "é\udcff"]
SECRET = "the-secret-of-this-test"
SUMS = """
import os, sys, time
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.init("w", np.zeros(200_000, np.float32))
    total = kv.pushpull("w", np.full(200_000, 10**kv.rank, np.float32))
    names = ("MACHINE", "GIVEN", "WITHHELD", "KVSTORE_DEAD_AFTER", "KVSTORE_KERNELS")
    seen = {name: os.environ.get(name) for name in names}
    print(ascii((kv.local_rank, np.unique(total).tolist(), sys.argv[1:], os.getcwd(), sys.stdin.read(), seen)))
    while not os.path.exists(os.environ.get("GATE", "/")):
        time.sleep(0.05)
"""
WAITS = """
import signal, subprocess, sys
subprocess.Popen(["sleep", "600"], start_new_session=True)
signal.signal(signal.SIGINT, lambda *_: sys.exit("saved"))
print("waiting")
signal.pause()
"""
TRAINS = """
import os, time
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.init("w", np.zeros(2, np.float32))
    print("training")
    while not os.path.exists(os.environ["GATE"]):
        kv.pushpull("w", np.ones(2, np.float32))
        time.sleep(0.05)
"""
FAILS_ON_B = "import os, signal; exit(7) if os.environ['MACHINE'] == 'b' else signal.pause()"
FAILS_IN_JOB = TRAINS.replace('print("training")', "kv.rank and os._exit(3)")
FAILS_LATE = """
import os, time
import kvstore

kvstore.create("dist_sync").close()
print("trained")
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.05)
print("evaluated")
exit(5)
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with machines_with_sshd(tmp_path_factory.mktemp("ssh")) as machines:
        yield machines


@pytest.fixture
def commands(machines):
    with Commands() as commands:
        yield commands


def reports(output):
    return {int(rank): ast.literal_eval(text) for rank, text in re.findall(r"^worker (\d) \| (\(.*)", output, re.M)}


def sockets(machines, machine, *options):
    listed = ["ip", "netns", "exec", machines.network.host(machine), "ss", "-Htn", *options]
    return [line.split()[3:5] for line in subprocess.check_output(listed, text=True).splitlines()]


def kill_ssh(machines):
    (pid,) = (pid for pid, line in machines.processes(0).items() if line.startswith("ssh "))
    os.kill(pid, signal.SIGKILL)


def test_a_job_runs_through_ssh_alone_with_unchanged_arguments_and_no_secret_in_sight(machines, commands, tmp_path):
    (tmp_path / "hosts").write_bytes(b"\xef\xbb\xbf# cluster\r\nroot@b slots=2\r\n\r\nlocalhost\r\nc:1 # jumps\r\n")
    launcher = machines.launch(
        commands, f"--hostfile {tmp_path}/hosts -x GIVEN -x GATE", SUMS, *ARGUMENTS, GIVEN="a 'b'\n$c", WITHHELD="x",
        GATE=str(tmp_path / "gate"), KVSTORE_SECRET=SECRET, KVSTORE_DEAD_AFTER="45",
    )  # fmt: skip
    for _ in range(4):
        launcher.expect(r"^worker \d \| \(")
    command_lines = "\n".join(line for machine in range(3) for line in machines.processes(machine).values())
    assert (command_lines.count("ssh.remote "), command_lines.count("ssh.remote_join ")) == (2, 3)
    assert SECRET not in command_lines and "gradkv3_" not in command_lines
    for machine in range(3):
        exposed = {local for local, _ in sockets(machines, machine, "-l") if not local.startswith("127.0.0.1:")}
        assert {address.rpartition(":")[2] for address in exposed} <= {"2222", "2223", "2224"}
    (tmp_path / "gate").touch()
    output = launcher.finish()
    here = {
        "MACHINE": None,
        "GIVEN": "a 'b'\n$c",
        "WITHHELD": "x",
        "KVSTORE_DEAD_AFTER": "45",
        "KVSTORE_KERNELS": "numpy",
    }
    there = here | {"MACHINE": "b", "WITHHELD": None}
    assert reports(output) == {
        rank: (local_rank, [1111.0], ARGUMENTS, str(Path.cwd()), "", seen)
        for rank, (local_rank, seen) in enumerate([(0, here), (0, there), (1, there), (0, there)])
    }
    assert "gradkv3_" not in output and "Allocated port" not in output
    machines.wait_until_idle()


def test_with_a_reachable_address_the_data_bypasses_ssh(machines, commands, tmp_path):
    options = f"-H unforwarding --host {FIRST}:{DIRECT_PORT} --remote-dir ~/ -x GATE={tmp_path}/gate"
    launcher = machines.launch(commands, options, SUMS, PYTHONPATH=str(Path.cwd()))
    launcher.expect(r"^worker 0 \| \(")
    assert f"{FIRST}:{DIRECT_PORT}" in [peer for _, peer in sockets(machines, 1)]
    (tmp_path / "gate").touch()
    assert reports(launcher.finish())[0][:4] == (0, [1.0], [], str(machines.folder))


@pytest.mark.parametrize(
    ("options", "program", "code", "verdict"),
    [
        ("-H a", "print('no store')", 0, "worker 0 | no store"),
        ("-H a,b", FAILS_ON_B, 7, "worker 1 on b exited with code 7"),
        ("-H localhost,a", FAILS_IN_JOB, 3, "worker 1 on a exited with code 3"),
        ("-H a --max-workers 2", "pass", 1, "--max-workers is for scripts that create a store"),
        ("-H localhost,closed --max-workers 3", "import signal; signal.pause()", 1, "cannot start worker 1 on closed"),
    ],
    ids=["without a store", "before joining", "while training", "elastic, without a store", "elastic, without a host"],
)  # fmt: skip
def test_the_launcher_exits_with_the_remote_workers_code(machines, commands, options, program, code, verdict):
    assert verdict in machines.launch(commands, f"{options} -x GATE=/absent", program).finish(code)
    machines.wait_until_idle()


def test_a_script_may_continue_after_the_job_and_its_failure_counts(machines, commands, tmp_path):
    launcher = machines.launch(commands, f"-H a -x GATE={tmp_path}/gate", FAILS_LATE)
    launcher.expect("trained")
    while sockets(machines, 0, "-l"):  # the scheduler, the server and the gateway
        time.sleep(0.05)
    (tmp_path / "gate").touch()
    assert "worker 0 | evaluated" in launcher.finish(5)


@pytest.mark.parametrize(
    ("options", "code", "error"),
    [
        ("-H localhost,closed", 1, r"Connection refused(?s:.*)cannot start worker 1 on closed: ssh failed"),
        ("-H locked", 1, r"Permission denied(?s:.*)cannot start worker 0 on locked: .* works without a prompt"),
        ("-H a --remote-dir /absent", 1, r"worker 0 on a: it has no directory /absent. .* --remote-dir"),
        ("-H a --remote-python /absent", 1, r"worker 0 on a: it has no /absent. Install .* --remote-python"),
        ("-H a --remote-python false", 1, r"worker 0 on a: false cannot run gradkv there .* --remote-python"),
        ("-H a -x PATH=/absent", 2, r"worker 0 on a failed: cannot run 'python'"),
        ("-H unforwarding", 1, r"worker 0 on unforwarding: its sshd refuses port forwarding.* --host"),
        ("-H exposing", 2, r"worker 0 on exposing failed: sshd would open the job's port to the network"),
    ],
    ids=["no sshd", "locked key", "no directory", "no python", "no gradkv", "no program", "no forwarding", "exposed"],
)  # fmt: skip
def test_a_host_that_cannot_start_ends_the_job_and_is_named_with_the_remedy(machines, commands, options, code, error):
    output = machines.launch(commands, options, "import signal; signal.pause()").finish(code)
    assert re.search(error, output), output
    machines.wait_until_idle()


def test_a_killed_launcher_leaves_nothing_running(machines, commands):
    launcher = machines.launch(commands, "-H c", WAITS)
    launcher.expect("waiting$")
    assert "sleep 600 " in machines.processes(2).values()
    launcher.process.kill()
    machines.wait_until_idle()


def test_on_a_terminal_ssh_may_prompt_and_ctrl_c_reaches_the_worker(machines):
    ours, theirs = pty.openpty()
    argv = ["setsid", "--ctty", *machines.argv("-H", "locked", "--", "python", "-c", WAITS)]
    with inside(machines.network.host(0)):
        launcher = subprocess.Popen(argv, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    with os.fdopen(ours, "r+b", buffering=0) as terminal:
        for awaited, typed in ((b"Enter passphrase", b"open sesame\n"), (b"waiting", b"\x03"), (b"saved", b"")):
            shown = b""
            while awaited not in shown:
                shown += terminal.read(4096)
            terminal.write(typed)
        assert launcher.wait(60) == 130
    machines.wait_until_idle()


@pytest.mark.real_clock
def test_a_silent_link_ends_both_sides(machines, commands):
    launcher = machines.launch(commands, "-H b", WAITS, KVSTORE_DEAD_AFTER="2", KVSTORE_HEARTBEAT="0.3")
    launcher.expect("waiting$")
    execute([machines.network.plug(2, carries=False)])
    try:
        assert "lost the ssh connection to worker 0 on b" in launcher.finish(255)
        machines.wait_until_idle(but="sshd")  # which lasts until TCP gives up
    finally:
        execute([machines.network.plug(2, carries=True)])
        for pid in machines.processes(2):
            os.kill(pid, signal.SIGKILL)


def test_with_restarts_a_lost_connection_is_replaced(machines, commands, tmp_path):
    launcher = machines.launch(commands, f"-H localhost,a --max-restarts 1 -x GATE={tmp_path}/gate", TRAINS)
    launcher.expect(r"worker 1 \| training")
    kill_ssh(machines)
    launcher.expect("lost the ssh connection to worker 1 on a; reconnecting")
    launcher.expect(r"worker 1 \| training")
    (tmp_path / "gate").touch()
    assert "the job lost" not in launcher.finish()
    machines.wait_until_idle()


def test_a_replacement_that_comes_too_late_does_not_hold_the_launcher(machines, commands, tmp_path):
    program = f"import os, signal; os.path.exists('{tmp_path}/late') and signal.pause()\n{TRAINS}"
    launcher = machines.launch(commands, f"-H localhost,a --max-restarts 1 -x GATE={tmp_path}/gate", program)
    launcher.expect(r"worker 1 \| training")
    (tmp_path / "late").touch()
    kill_ssh(machines)
    launcher.expect("starting worker 1 of 2")
    (tmp_path / "gate").touch()
    assert "the job lost worker 1" in launcher.finish()
    machines.wait_until_idle()


def test_hosts_start_an_elastic_job_that_others_join_and_that_outlasts_them(machines, commands, tmp_path):
    commands.LIMIT = 280
    options = f"-H a,c --max-workers 2 --host {FIRST}:{DIRECT_PORT} -x DONE={tmp_path}/done"
    launcher = machines.launch(commands, options, ELASTIC)
    token = launcher.expect(TOKEN)[0]
    with inside(machines.network.host(0)):
        variables = machines.variables(DONE=str(tmp_path / "done"))
        joiner = commands.start(*GRADKV, "join", token, "--", "python", "-uc", ELASTIC, **variables)
    joiner.expect("waiting as a spare")
    launcher.expect(r"worker 1 \| step .* with 0 1[.]")

    def send_signal(machine, module, number):
        (pid,) = (pid for pid, line in machines.processes(machine).items() if line.rstrip().endswith(module))
        os.kill(pid, number)

    send_signal(2, "ssh.remote", signal.SIGKILL)  # as in a crash of that host. The spare is faster than a new login
    launcher.expect("lost the ssh connection to worker 1 on c; reconnecting")
    launcher.expect("waiting as a spare")
    joiner.expect("with 0 1[.]")
    send_signal(1, "ssh.remote_join", signal.SIGTERM)  # a pre-emption, which makes room for the other host
    launcher.expect(r"worker 0 on \S+ has connected")
    launcher.expect(r"worker 0 \| begins at")
    launcher.expect(r"worker 0 \| step .* with 0 1[.]")
    (tmp_path / "done").touch()
    joiner.finish()
    assert "the job lost" not in launcher.finish()
    machines.wait_until_idle()


def test_an_elastic_job_finishes_without_a_host_whose_script_has_failed(machines, commands, tmp_path):
    program = ELASTIC.replace("        time.sleep(0.02)", "        time.sleep(0.02)\n        kv.rank and os._exit(3)")
    launcher = machines.launch(commands, f"-H localhost,a --max-workers 3 -x DONE={tmp_path}/done", program)
    launcher.expect("worker 1 on a exited with code 3; the job continues without it")
    launcher.expect("with 0[.]")
    (tmp_path / "done").touch()
    launcher.finish()
    machines.wait_until_idle()
