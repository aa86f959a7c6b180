"""The scheduler as a process of its own, over real sockets. Started as a program, this file is one of its workers."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from unittest import mock

import pytest

from kvstore.config import Config
from kvstore.errors import AddressError, JoinError, PeerLostError
from kvstore.network.messages import AskStatus, Exited, Message, Status
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop
from kvstore.runtime.member import Member, MemberState
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.server.scheduler import run as run_module
from kvstore.server.scheduler.run import run_scheduler
from kvstore.shared_types import Frame, Role

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

DEADLINE = 60.0
"""Seconds after which a test gives up; nothing here takes a quarter of it."""


def config(port: int, **changes: object) -> Config:
    fields: dict[str, object] = {
        "root_uri": "127.0.0.1", "root_port": port, "num_workers": 1, "num_servers": 1,
        "heartbeat": 0.2, "dead_after": 2.0, "timeout": 40.0, "retry": 0.5, "job": "test-job",
    }  # fmt: skip
    return Config(**{**fields, **changes})  # type: ignore[arg-type]


class Participant:
    """A member alone in its process."""

    def __init__(self, settings: Config, role: Role) -> None:
        endpoint = "tcp://127.0.0.1:1" if role is Role.SERVER else ""
        self.member = Member(
            settings,
            role,
            endpoint=endpoint,
            pid=os.getpid(),
            host="here",
            scheduler=f"tcp://127.0.0.1:{settings.root_port}",
        )
        self.answers: list[Message] = []
        self.transport = ZmqTransport(settings)
        self.loop = Loop(self, self.transport, Wire(), tick_every=0.05)
        self.loop.perform(self.member.join(time.monotonic()))

    @property
    def finished(self) -> bool:
        return self.member.state in (MemberState.LEFT, MemberState.FAILED)

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        if self.member.concerns(message):
            return self.member.receive(message, now)
        self.answers.append(message)
        return []

    def unreachable(self, to: str, now: float) -> Iterable[Action]:
        return []

    def tick(self, now: float) -> Iterable[Action]:
        return self.member.tick(now)


@pytest.fixture
def participants() -> Iterator[list[Participant]]:
    """What is put in here is closed at the end."""
    made: list[Participant] = []
    yield made
    for participant in made:
        participant.transport.close()


@pytest.fixture
def programs() -> Iterator[list[subprocess.Popen[str]]]:
    """What is put in here is killed at the end."""
    made: list[subprocess.Popen[str]] = []
    yield made
    for program in made:
        program.kill()
        program.communicate()


def start(programs: list[subprocess.Popen[str]], *arguments: object) -> subprocess.Popen[str]:
    command = [sys.executable, str(Path(__file__)), *map(str, arguments)]
    programs.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    return programs[-1]


def read_line(program: subprocess.Popen[str]) -> str:
    assert program.stdout is not None
    return program.stdout.readline().strip()


def start_scheduler(programs: list[subprocess.Popen[str]], workers: int) -> tuple[subprocess.Popen[str], int]:
    program = start(programs, "scheduler", 0, workers)
    endpoint = read_line(program)
    assert endpoint.startswith("tcp://127.0.0.1:")
    return program, int(endpoint.rpartition(":")[2])


def run_until(participants: list[Participant], predicate: Callable[[], bool]) -> None:
    end = time.monotonic() + DEADLINE
    while not predicate():
        assert time.monotonic() < end, [
            participant.member.waiting_text or participant.member.state for participant in participants
        ]
        for participant in participants:
            participant.loop.step(0.02)


def join(participants: list[Participant], port: int, workers: int, *roles: Role) -> list[Member]:
    participants += [Participant(config(port, num_workers=workers), role) for role in roles]
    return [participant.member for participant in participants]


@pytest.mark.real_clock
def test_job_from_start_to_end(programs: list[subprocess.Popen[str]], participants: list[Participant]) -> None:
    scheduler, port = start_scheduler(programs, 1)
    members = join(participants, port, 1, Role.WORKER, Role.SERVER)
    run_until(participants, lambda: all(member.state is MemberState.ACTIVE for member in members))
    assert members[0].servers == ["tcp://127.0.0.1:1"]
    participants[0].loop.perform([Send(SCHEDULER, AskStatus(sequence=7))])
    run_until(participants, lambda: bool(participants[0].answers))
    (status,) = participants[0].answers
    assert isinstance(status, Status)
    assert sorted((process.role.value, process.state, process.pid) for process in status.processes) == [
        (role, "active", os.getpid()) for role in ("server", "worker")
    ]
    for participant in participants:
        participant.loop.perform(participant.member.leave(time.monotonic()))
    run_until(participants, lambda: all(member.state is MemberState.LEFT for member in members))
    assert scheduler.wait(DEADLINE) == 0


@pytest.mark.real_clock
def test_without_a_launcher_it_reports_a_failed_job(capfd, programs, participants):
    scheduler, port = start_scheduler(programs, 1)
    worker = start(programs, "worker", port, 1)
    (server,) = join(participants, port, 1, Role.SERVER)
    run_until(participants, lambda: server.state is MemberState.ACTIVE)
    worker.kill()
    run_until(participants, lambda: scheduler.poll() is not None)
    assert scheduler.returncode == 1
    assert "the job has failed: it lost worker 0" in capfd.readouterr().err


@pytest.mark.real_clock
def test_sigint_ends_it_and_all_are_notified(
    programs: list[subprocess.Popen[str]], participants: list[Participant]
) -> None:
    scheduler, port = start_scheduler(programs, 1)
    members = join(participants, port, 1, Role.WORKER, Role.SERVER)
    run_until(participants, lambda: all(member.state is MemberState.ACTIVE for member in members))
    scheduler.send_signal(signal.SIGINT)
    run_until(participants, lambda: all(member.state is MemberState.FAILED for member in members))
    for member in members:
        assert isinstance(member.error, PeerLostError)
        assert (member.error.role, member.error.rank) == ("scheduler", 0)
        assert "terminated by SIGINT" in member.error.text
    assert scheduler.wait(DEADLINE) == 128 + signal.SIGINT


def test_sigterm_ends_it_at_once_before_the_job_has_started(programs: list[subprocess.Popen[str]]) -> None:
    scheduler, _ = start_scheduler(programs, 1)
    scheduler.terminate()
    assert scheduler.wait(DEADLINE) == 128 + signal.SIGTERM


@pytest.mark.real_clock
def test_stopped_worker_is_lost_and_notified_when_it_wakes(
    programs: list[subprocess.Popen[str]], participants: list[Participant]
) -> None:
    _, port = start_scheduler(programs, 2)
    victim = start(programs, "worker", port, 2)
    members = join(participants, port, 2, Role.WORKER, Role.SERVER)
    run_until(participants, lambda: all(member.state is MemberState.ACTIVE for member in members))
    rank = int(read_line(victim))
    victim.send_signal(signal.SIGSTOP)
    stopped = time.monotonic()
    run_until(participants, lambda: all(member.roster.num_dead(Role.WORKER) == 1 for member in members))
    assert time.monotonic() - stopped < 15.0  # dead_after is 2 s; the exact bound is shown on simulated time
    gone = members[0].roster.worker(rank).gone
    assert gone.lost
    assert gone.age >= 2.0
    victim.send_signal(signal.SIGCONT)
    assert "this process was removed from the job" in read_line(victim)


@pytest.mark.real_clock
def test_worker_that_holds_pythons_lock_is_not_lost(
    programs: list[subprocess.Popen[str]], participants: list[Participant]
) -> None:
    _, port = start_scheduler(programs, 2)
    busy = start(programs, "busy", port, 2)
    members = join(participants, port, 2, Role.WORKER, Role.SERVER)
    run_until(participants, lambda: all(member.state is MemberState.ACTIVE for member in members))
    read_line(busy)  # from here on it holds the lock for twice dead_after
    began = time.monotonic()
    run_until(participants, lambda: time.monotonic() - began > 4.5 or bool(members[0].roster.gone()))
    assert members[0].roster.gone() == []
    assert read_line(busy) == "active"


@pytest.mark.real_clock
def test_launcher_report_reaches_everybody(
    programs: list[subprocess.Popen[str]], participants: list[Participant]
) -> None:
    _, port = start_scheduler(programs, 1)
    members = join(participants, port, 1, Role.WORKER, Role.SERVER)
    run_until(participants, lambda: all(member.state is MemberState.ACTIVE for member in members))
    participants[0].loop.perform([Send(SCHEDULER, Exited(role=Role.SERVER, rank=0, code=-9))])
    run_until(participants, lambda: members[0].roster.num_dead() == 1 and members[1].error is not None)
    assert [(gone.rank, gone.exit_code) for gone in members[0].roster.gone(Role.SERVER)] == [(0, -9)]


def test_nobody_listens(participants: list[Participant]) -> None:
    participants.append(Participant(config(1, timeout=0.5), Role.WORKER))
    run_until(participants, lambda: participants[0].finished)
    error = participants[0].member.error
    assert isinstance(error, JoinError)
    assert "no response from the scheduler at tcp://127.0.0.1:1" in error.text


def test_address_in_use_is_named(programs: list[subprocess.Popen[str]]) -> None:
    _, port = start_scheduler(programs, 1)
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(AddressError, match=f"127.0.0.1:{port}"):
        run_scheduler(config(port, role=Role.SCHEDULER))
    assert signal.getsignal(signal.SIGTERM) is handler


def main(kind: str, port: int, workers: int) -> int:
    """`scheduler`: tells its endpoint. `worker`, `busy`: tell their rank, and at the end what became of them."""
    if kind == "scheduler":
        return run_scheduler(config(port, num_workers=workers, role=Role.SCHEDULER), ready=say)
    worker = Participant(config(port, num_workers=workers), Role.WORKER)
    run_until([worker], lambda: worker.member.rank is not None)
    say(str(worker.member.rank))
    if kind == "busy":
        ctypes.PyDLL(None).usleep(4_000_000)  # PyDLL: keeps the lock during the call
        began = time.monotonic()
        run_until([worker], lambda: time.monotonic() - began > 0.5)
        say(worker.member.state)
    run_until([worker], lambda: worker.finished)
    say(str(worker.member.error))
    return 0


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def test_all_addresses_of_a_scheduler_get_the_port_of_the_first(monkeypatch):
    monkeypatch.setattr(run_module, "bind_endpoints", lambda config: ["tcp://127.0.0.2:0", "tcp://127.0.0.1:0"])
    transport = mock.Mock(**{"bind.return_value": "tcp://127.0.0.2:4711"})
    assert run_module._bind(transport, config(0)) == "tcp://127.0.0.2:4711"
    transport.bind.assert_called_with("tcp://127.0.0.1:4711")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
