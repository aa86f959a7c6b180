"""What follows when a login or a task fails, with mocks and shell scripts in place of ssh."""

import io
import time
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest

from kvstore import __version__
from kvstore.errors import KVStoreError
from kvstore.network.messages import JoinHeartbeat
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.ssh import connections, remote, remote_join, workers
from kvstore.server.launch.ssh.frames import ERR, EXIT, OutputFrame
from kvstore.server.launch.ssh.hosts import HostSlot
from kvstore.server.launch.ssh.login import LOGGED_IN, READY, SSH_FAILED, SshLogin
from kvstore.server.launch.supervision import Say
from tests.server.launch.jobs import W1, status, supervised

LOGIN = SshLogin(ssh=("false",), python="python", directory="/", silence_limit=30.0)


@pytest.fixture(autouse=True)
def no_guard_or_terminal(monkeypatch):
    monkeypatch.setattr(connections, "guard", mock.Mock(REMOTE_MARK="MARK"))
    monkeypatch.setattr(connections, "_terminal_modes", lambda: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "seconds", "text"),
    [
        ("exec cat >/dev/null", 100.0, "it did not respond within 60 s"),
        (f"echo {READY}0.0; exec cat >/dev/null", 0.0, f"it has gradkv 0.0, and this machine {__version__}"),
        ("echo Connection closed by UNKNOWN port 65535 >&2; exit 255", 0.0, "behind its jump host"),
        (
            f"echo Permission denied, please >&2; echo {LOGGED_IN}; echo Timeout >&2; exit 255",
            0.0,
            "dropped 1 time during the login (Timeout)",
        ),
    ],
)
def test_a_host_is_given_up_with_the_cause(script, seconds, text):
    login, now = replace(LOGIN, ssh=("sh", "-c", script)), time.monotonic()
    with closing(connections.SshConnections(login, 60.0, 60.0)) as hosts:
        hosts.connect({"a": mock.Mock()}, 1, now - 100.0)  # no time is left for another attempt
        while not (failures := hosts.poll(now + seconds)):
            assert time.monotonic() < now + 30.0
            hosts.copy_output(0.01)
    assert text in failures["a"]


def test_a_process_that_cannot_start_is_reported_on_either_machine(monkeypatch, capfdbinary):
    error = OSError("no more processes")
    monkeypatch.setattr("subprocess.Popen", mock.Mock(side_effect=error))
    with closing(connections.SshConnections(LOGIN, 60.0, 60.0)) as hosts:
        assert hosts.connect({"a": mock.Mock()}, 1, 0.0) == {"a": "no more processes"}

    connections.guard.Guard.side_effect = error
    with pytest.raises(KVStoreError, match="guard process: no more processes"):
        connections.SshConnections(LOGIN, 60.0, 60.0)

    remote._run_join(mock.Mock(rank=3))
    said = OutputFrame(3, ERR, b"gradkv: cannot start a process: no more processes\n")
    assert capfdbinary.readouterr().out == said.encode() + OutputFrame(3, EXIT, b"1").encode()


def test_a_task_that_is_cut_off_counts_as_a_lost_connection(monkeypatch):
    monkeypatch.setattr("sys.stdin", mock.Mock(buffer=io.BytesIO(b'{"token": ')))
    assert remote_join.main() == SSH_FAILED


class Job:
    """Worker 0 is local, and the task of worker 1 has been started on host `a`."""

    def __init__(self, forwards=True, **fields):
        self.supervision = supervised(LaunchPlan(command=("true",), workers=2, servers=1, remote_workers=1, **fields))
        self.channels = []
        hosts = mock.Mock(**{"poll.return_value": {}, "connect.return_value": {}, "take_news.return_value": []})
        hosts.ready.return_value.run = self._run
        with mock.patch.object(workers, "SshConnections", return_value=hosts):
            self.ssh = workers.SshWorkers([HostSlot("a", 1, 0, 1)], replace(LOGIN, forwards=forwards), {}, 60.0, 60.0)
        self.ssh.open(self.supervision, mock.Mock(), mock.Mock())
        self.ssh.poll(self.supervision, 0.0)

    def join(self):
        self.supervision.remote.receive("a", JoinHeartbeat(rank=1), closed_ranks={0})
        self.ssh.poll(self.supervision, 1.0)

    def end_task(self, code):
        self.channels[-1].code = code
        return self.ssh.poll(self.supervision, 2.0)

    def finish(self):
        """Let the local processes succeed, and return the launch's exit code."""
        assert not self.supervision.is_stopped
        for process in reversed(list(self.supervision.alive)):
            self.supervision.exited(Exit(process, 0), 3.0)
        return self.supervision.exit_code

    def _run(self, task, output):
        self.channels.append(mock.Mock(code=None, last_error="gradkv: no route"))
        return self.channels[-1]


@pytest.mark.parametrize(("forwards", "hint"), [(True, ""), (False, ". Without --host, the traffic goes through ssh")])
def test_a_worker_that_cannot_reach_the_launcher_stops_the_job(forwards, hint):
    job = Job(forwards)
    job.end_task(1)
    assert job.supervision.verdict == f"worker 1 on a failed: no route{hint}"


def test_a_connection_that_is_lost_before_its_worker_has_joined_needs_no_restart():
    job = Job()
    assert job.end_task(SSH_FAILED) == []
    assert len(job.channels) == 2 and not job.supervision.is_stopped


def test_a_job_with_enough_workers_continues_without_a_lost_host_and_fails_at_its_end():
    job = Job(min_workers=1)
    job.join()
    assert job.end_task(SSH_FAILED)[-1] == Say("lost the ssh connection to worker 1 on a; the others continue")
    assert job.finish() == SSH_FAILED


def test_a_host_that_is_lost_after_an_elastic_training_fails_the_launch():
    job = Job(min_workers=1, initial=2)
    job.join()
    job.supervision.update_roster(status("left", "left"))
    assert job.end_task(SSH_FAILED) == []
    assert (len(job.channels), job.finish()) == (1, SSH_FAILED)


def test_the_failure_of_a_users_own_join_does_not_count_for_a_host():
    job = Job(min_workers=1, initial=2)
    assert job.ssh.dismissed(job.supervision, Exit(W1, 3, "other"), 1.0) == []
    assert job.finish() == 0
