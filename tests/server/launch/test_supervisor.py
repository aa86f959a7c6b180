"""Launches of real processes, with stand-ins for scheduler and servers: output, exit codes, nothing left."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest import mock

import psutil
import pytest

from kvstore.errors import KVStoreError
from kvstore.launchers import guard
from kvstore.launchers.link import SchedulerLink
from kvstore.network.messages import Exited, JoinHeartbeat, Status
from kvstore.server.launch import event_loop, supervisor
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.children import ChildProcesses
from kvstore.server.launch.processes.output import Sink
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.supervisor import supervise
from kvstore.shared_types import MUST_RESTART, Role
from tests.server.launch.jobs import NOT_STARTED, SCHED, W0, status

pytestmark = pytest.mark.fresh_processes

type Planner = Callable[..., LaunchPlan]
type Living = Callable[[str], list[psutil.Process]]

STUBBORN = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); signal.pause()"
WAITING = "import signal; print('ready', flush=True); signal.pause()"


class Link(SchedulerLink):
    """Keeps the reports to the scheduler, and ends the stand-in when all workers have ended."""

    def __init__(self, endpoint: str, job: str, workers: int) -> None:
        self.port, self.job, self.workers = int(endpoint.rpartition(":")[2]), job, workers
        self.reports: list[Exited] = []
        self.closed = False

    def report(self, message: Exited) -> None:
        self.reports.append(message)
        ended = [exited.role for exited in self.reports].count(Role.WORKER)
        if message.role is Role.WORKER and ended == self.workers:
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as connection:
                connection.send(b"x")

    def beat(self, message) -> None:
        pass

    def ask(self, seconds: float) -> Status:
        return status(*["active"] * self.workers)

    def close(self) -> None:
        self.closed = True


class Result:
    """A launch in this process: exit code, lines of output, the reports to the scheduler."""

    def __init__(self, plan: LaunchPlan, tmp_path: Path) -> None:
        self.links: list[Link] = []
        out, err = tmp_path / f"{plan.job}.out", tmp_path / f"{plan.job}.err"
        with out.open("wb") as out_file, err.open("wb") as err_file:
            self.code = supervise(plan, out=out_file.fileno(), err=err_file.fileno(), connect=self._link(plan.workers))
        self.out, self.err = out.read_bytes(), err.read_bytes().decode()

    def _link(self, workers: int) -> Callable[[str, str], Link]:
        def connect(endpoint: str, job: str) -> Link:
            self.links.append(Link(endpoint, job, workers))
            return self.links[-1]

        return connect

    @property
    def lines(self) -> list[str]:
        return sorted(self.out.decode().splitlines())

    @property
    def last(self) -> str:
        return self.err.splitlines()[-1]


def test_success(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    program = """
import os, sys
print(os.environ["DMLC_WORKER_ID"], os.environ["DMLC_ROLE"], os.environ["DMLC_NUM_SERVER"], sys.argv[1:])
print("no newline", end="")
print("to stderr", file=sys.stderr)
"""
    made = make_plan(program, "two words", "*", servers=2)
    result = Result(made, tmp_path)
    assert result.code == 0, result.err
    assert result.lines == [
        "worker 0 | 0 worker 2 ['two words', '*']",
        "worker 0 | no newline",
        "worker 1 | 1 worker 2 ['two words', '*']",
        "worker 1 | no newline",
    ]
    first, *others = result.err.splitlines()
    start = "gradkv: starting 2 workers and 2 servers; scheduler at 127.0.0.1:"
    assert first.startswith(start) and first.removeprefix(start).isdigit()
    assert sorted(others) == ["worker 0 | to stderr", "worker 1 | to stderr"]
    assert living(made.job) == []
    (link,) = result.links
    assert link.closed and link.job == made.job
    assert {(exited.role, exited.rank, exited.code) for exited in link.reports} >= {
        (Role.WORKER, 0, 0),
        (Role.WORKER, 1, 0),
    }


def test_failing_worker(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    program = "import os, sys, signal\nif os.environ['DMLC_WORKER_ID'] == '1': sys.exit(3)\nsignal.pause()"
    made = make_plan(program)
    result = Result(made, tmp_path)
    assert result.code == 3
    assert result.last == "gradkv: worker 1 exited with code 3"
    assert result.links[0].reports[0] == Exited(role=Role.WORKER, rank=1, code=3)
    assert living(made.job) == []


def test_survivors_may_save_and_the_first_failure_counts(tmp_path: Path, make_plan: Planner) -> None:
    """The survivor learns of the failure (here: by a file), saves and fails too; its code does not matter."""
    saved = tmp_path / "saved"
    os.mkfifo(tmp_path / "failed")
    program = f"""
import os, sys
if os.environ["DMLC_WORKER_ID"] == "0":
    open({str(tmp_path / "failed")!r}, "w").close()
    os.kill(os.getpid(), 9)
open({str(tmp_path / "failed")!r}).read()
open({str(saved)!r}, "w").close()
sys.exit(7)
"""
    result = Result(make_plan(program, grace=10.0), tmp_path)
    assert (result.code, result.last) in (
        (137, "gradkv: worker 0 was killed by SIGKILL"),
        (7, "gradkv: worker 1 exited with code 7"),  # the launcher may see this one first
    )
    assert saved.exists()


def test_killed_server(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    made = make_plan(
        "import signal; signal.pause()", server=(sys.executable, "-c", "import os; os.kill(os.getpid(), 9)")
    )
    result = Result(made, tmp_path)
    assert result.code == 137
    assert result.last.startswith(
        "gradkv: server 0 was killed by SIGKILL. With --checkpoint-dir DIR and --max-restarts"
    )
    assert living(made.job) == []


def test_scheduler_that_cannot_start(tmp_path: Path, make_plan: Planner) -> None:
    program = "import sys; print('port 4711 is in use', file=sys.stderr); sys.exit(2)"
    made = make_plan("print('never')", scheduler=(sys.executable, "-c", program))
    result = Result(made, tmp_path)
    assert result.code == 2
    assert "scheduler | port 4711 is in use" in result.err
    assert result.last == "gradkv: scheduler exited with code 2 before the job had started"
    assert result.out == b""


def test_scheduler_that_talks_nonsense(tmp_path: Path, make_plan: Planner) -> None:
    program = "import os, signal, sys; os.write(int(sys.argv[-1]), b'hello\\n'); signal.pause()"
    result = Result(make_plan("print('never')", scheduler=(sys.executable, "-c", program)), tmp_path)
    assert (result.code, result.last) == (1, "gradkv: expected a port from the scheduler, got 'hello'")


def test_server_program_that_cannot_be_started(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    made = make_plan("print('never')", server=("/no/such/program",))
    result = Result(made, tmp_path)
    assert result.code == 1
    assert result.last.startswith("gradkv: cannot start server 0: ")
    assert result.out == b"" and living(made.job) == []


def test_servers_that_do_not_end_are_stopped(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    made = make_plan("print('done')", server=(sys.executable, "-c", WAITING), drain=0.2)
    result = Result(made, tmp_path)
    assert result.code == 0
    assert "all workers have exited; stopping" in result.err and "server 0" in result.err
    assert living(made.job) == []


def test_servers_have_no_limit_while_remote_workers_may_need_them(tmp_path: Path, make_plan: Planner) -> None:
    program = """
import os, socket, time
time.sleep(0.5)
socket.create_connection(("127.0.0.1", int(os.environ["DMLC_PS_ROOT_PORT"]))).send(b"x")
"""
    made = make_plan("print('done')", remote_workers=1, server=(sys.executable, "-c", program), drain=0.1)
    result = Result(made, tmp_path)
    assert (result.code, result.out) == (0, b"worker 0 | done\n")
    assert "all workers have exited" not in result.err


def test_server_that_stands_still_is_ended_by_sigterm(tmp_path: Path, make_plan: Planner) -> None:
    """It had to be killed, after all of `kill_after`."""
    server = """
import os, signal
def end(*_):
    print("ended", flush=True)
    os._exit(0)
signal.signal(signal.SIGTERM, end)
open("ready", "w").close()
os.kill(os.getpid(), signal.SIGSTOP)
""".replace('"ready"', repr(str(tmp_path / "ready")))
    os.mkfifo(tmp_path / "ready")
    worker = (
        f"import os, sys\nif os.environ['DMLC_WORKER_ID'] == '0': open({str(tmp_path / 'ready')!r}).read(); sys.exit(3)"
    )
    result = Result(make_plan(worker, server=(sys.executable, "-c", server), kill_after=10.0), tmp_path)
    assert (result.code, result.lines) == (3, ["server 0 | ended"])


def test_worker_that_ignores_sigterm(tmp_path: Path, make_plan: Planner, living: Living) -> None:
    program = f"import os, sys\nif os.environ['DMLC_WORKER_ID'] == '1': sys.exit(3)\n{STUBBORN}"
    made = make_plan(program)
    result = Result(made, tmp_path)
    assert result.code == 3
    assert living(made.job) == []


@pytest.mark.parametrize("session", [False, True], ids=["same session", "own session"])
@pytest.mark.parametrize("code", [0, 5])
def test_grandchildren_are_ended(tmp_path: Path, session: bool, code: int, make_plan: Planner, living: Living) -> None:
    program = f"""
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", {STUBBORN!r}], stdout=subprocess.PIPE, start_new_session={session})
child.stdout.readline()
sys.exit({code})
"""
    made = make_plan(program, workers=1)
    result = Result(made, tmp_path)
    assert result.code == code
    assert "terminating 1 processes that the job left behind" in result.err
    assert living(made.job) == []


def test_lines_are_whole_and_garbage_passes(tmp_path: Path, make_plan: Planner) -> None:
    program = """
import os
for _ in range(300):
    for part in (b"<" + b"x" * 700, b"y" * 700 + b">\\n"):
        os.write(1, part)
os.write(1, b"\\xff\\x00\\xfe\\n")
"""
    result = Result(make_plan(program, workers=3), tmp_path)
    found = result.out.splitlines()
    assert len(found) == 3 * 301
    intact_line = re.compile(rb"worker \d \| (<x{700}y{700}>|\xff\x00\xfe)")
    assert all(intact_line.fullmatch(line) for line in found)


def test_two_launches_at_once(tmp_path: Path, make_plan: Planner) -> None:
    """Also: a launch outside the main thread, where signals cannot be caught."""
    barrier = tmp_path / "both"
    os.mkfifo(barrier)  # opened by the one for reading and by the other for writing: both run at the same time
    first = make_plan(f"print(len(open({str(barrier)!r}).read()))", workers=1)
    second = make_plan(f"open({str(barrier)!r}, 'w').write('12345')", workers=1)
    results: dict[str, Result] = {}
    threads = [
        threading.Thread(target=lambda made=made: results.update({made.job: Result(made, tmp_path)}))
        for made in (first, second)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert [results[made.job].code for made in (first, second)] == [0, 0]
    assert results[first.job].out == b"worker 0 | 5\n"
    ports = {result.links[0].port for result in results.values()}
    assert len(ports) == 2


def test_signal_handlers_and_descriptors_are_given_back(tmp_path: Path, make_plan: Planner) -> None:
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)
    before = [signal.getsignal(number) for number in numbers]
    Result(make_plan("pass", workers=1), tmp_path)
    descriptors = len(list(Path("/proc/self/fd").iterdir()))
    Result(make_plan("pass", workers=1), tmp_path)
    assert [signal.getsignal(number) for number in numbers] == before
    assert signal.set_wakeup_fd(-1) == -1
    assert len(list(Path("/proc/self/fd").iterdir())) == descriptors


def test_a_program_for_torchrun_gets_a_hint(tmp_path: Path, make_plan: Planner) -> None:
    result = Result(make_plan("raise ValueError('environment variable RANK expected, but not set')"), tmp_path)
    assert f"\n  torchrun --nproc-per-node 2 --no-python {sys.executable} " in result.err


@pytest.fixture
def mocked(monkeypatch):
    """Mocks of the `children`, the `link` and the `Gateway`. A process has exited once it is in `codes`."""
    mocks = mock.Mock(codes={})

    def start(process, port, on_endpoint):
        if process == SCHED and SCHED not in mocks.codes:
            on_endpoint("tcp://127.0.0.1:1")
        elif process != SCHED and on_endpoint:
            on_endpoint("ipc://server")

    mocks.children.configure_mock(start=start, exit_code=mocks.codes.get, wants_torchrun=False)
    mocks.children.wait.side_effect = [None] * 10  # a job that takes longer fails its test
    mocks.children.is_suspended.return_value = False
    mocks.children.strays.return_value = set()
    mocks.children.command_states.return_value = {}
    mocks.Gateway.return_value.address = PublicAddress(host="127.0.0.1")
    monkeypatch.setattr(event_loop, "ChildProcesses", lambda *arguments: mocks.children)
    monkeypatch.setattr(supervisor, "SchedulerLink", lambda *arguments, **options: mocks.link)
    monkeypatch.setattr(supervisor, "LauncherGateway", mocks.Gateway)
    return mocks


def test_a_scheduler_that_exits_without_an_address_fails_the_launch(mocked, make_plan, capfd):
    mocked.codes[SCHED] = 0
    assert supervise(make_plan("")) == 1
    assert "before the job had started" in capfd.readouterr().err


def test_a_worker_that_begins_to_wait_for_a_command_without_a_store_is_noticed(mocked, make_plan, capfd):
    mocked.codes[W0] = 0
    mocked.link.ask.side_effect = [NOT_STARTED, status("vacant", "joining", servers=["joining"])]
    assert supervise(make_plan("")) == 1
    assert "the job cannot start, because worker 0 exited" in capfd.readouterr().err


def test_a_remote_worker_that_fails_as_the_scheduler_asks_for_a_restart_keeps_its_place(mocked, make_plan):
    def fail(closed_ranks):
        remote = mocked.Gateway.call_args.args[2]
        remote.receive("a", JoinHeartbeat(), closed_ranks)
        remote.receive("a", JoinHeartbeat(run=remote.by_node["a"].assignment.run, code=1), closed_ranks)
        mocked.codes[SCHED] = MUST_RESTART

    mocked.Gateway.return_value.join_server.poll = fail
    mocked.link.ask.return_value = status("active", "lost")
    assert supervise(make_plan("", remote_workers=1, grace=0.0, notice=0.0)) == MUST_RESTART
    assert list(mocked.Gateway.call_args.args[2].placed) == [1]
    mocked.Gateway.return_value.add.assert_called_once_with(SCHED, 1)  # a server without a port gets no route


def test_remote_workers_learn_that_the_launcher_has_crashed(mocked, make_plan):
    mocked.children.wait.side_effect = MemoryError
    with pytest.raises(MemoryError):
        supervise(make_plan("", remote_workers=1))
    assert mocked.Gateway.return_value.join_server.end.call_args.args == (1, "the job's launcher has failed")


def test_a_guard_that_cannot_start_fails_the_launch(make_plan, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "mkdtemp", lambda **options: str(tmp_path))
    monkeypatch.setattr(guard, "Guard", mock.Mock(side_effect=OSError("no more processes")))
    with pytest.raises(KVStoreError, match="guard process: no more processes"):
        supervise(make_plan(""))


def test_a_process_that_cannot_be_terminated_is_named_and_its_last_output_is_shown(make_plan, monkeypatch, capfd):
    reading, writing = os.pipe()
    child = mock.Mock(stdout=os.fdopen(reading, "rb"), stderr=None)
    monkeypatch.setattr("subprocess.Popen", lambda *arguments, **options: child)
    monkeypatch.setattr("kvstore.server.launch.processes.children.guard", mock.Mock(**{"end.return_value": {4711}}))
    monkeypatch.setattr("kvstore.server.launch.processes.children.LAST_OUTPUT", 0.0)
    children = ChildProcesses(make_plan(""), Sink(1), Sink(2))
    children.start(W0, 1)
    with os.fdopen(writing, "wb", buffering=0) as output:
        children.selector.get_key(reading).data()  # a spurious wakeup is not the end of the output
        output.write(b"half a line")
        children.wait(60.0)
        children.close(0.0, lambda: False)
    assert tuple(capfd.readouterr()) == ("worker 0 | half a line\n", "gradkv: could not terminate 4711\n")
