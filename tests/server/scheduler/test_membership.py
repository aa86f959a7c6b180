"""The scheduler's state machine: tables of events and what they lead to. Times are plain numbers."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.network.messages import (
    Ack,
    AllGather,
    AllGathered,
    AskStatus,
    Barrier,
    Beat,
    Exited,
    Failed,
    Gone,
    Leave,
    Message,
    Probe,
    ProcessStatus,
    Register,
    Roster,
    Start,
    Status,
    Waiting,
)
from kvstore.network.report import Report
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.scheduler.ending import LINGER
from kvstore.server.scheduler.membership import Membership
from kvstore.shared_types import Role
from tests.simulator.invariants import check

CONFIG = Config(num_workers=2, num_servers=1, heartbeat=1.0, dead_after=5.0)
SERVERS = ["tcp://h:4000"]


def register(role: Role, rank: int | None = None, **changes: object) -> Register:
    fields: dict[str, object] = {
        "num_workers": 2, "num_servers": 1, "chunk_elements": 262_144, "pid": 7, "host": "a",
        "endpoint": SERVERS[0] if role is Role.SERVER else "",
    }  # fmt: skip
    return Register(role=role, rank=rank, **{**fields, **changes})  # type: ignore[arg-type]


WORKER, SERVER = register(Role.WORKER), register(Role.SERVER)


class Driver:
    """Feeds a scheduler, checks it after every step, and returns sends as (to, message)."""

    def __init__(self, config: Config = CONFIG) -> None:
        self.scheduler = Membership(config, "j1")

    def _sends(self, actions: Iterable[Action]) -> list[tuple[str, Message]]:
        sends = [(action.to, action.message) for action in actions if isinstance(action, Send)]
        check(self.scheduler)
        return sends

    def receive(self, sender: str, message: Message, now: float) -> list[tuple[str, Message]]:
        return self._sends(self.scheduler.receive(sender, message, (), now))

    def tick(self, now: float) -> list[tuple[str, Message]]:
        return self._sends(self.scheduler.tick(now))

    def unreachable(self, to: str, now: float) -> list[tuple[str, Message]]:
        return self._sends(self.scheduler.unreachable(to, now))

    def failure(self, sender: str, message: Message, now: float) -> tuple[str, str]:
        ((to, answer),) = self.receive(sender, message, now)
        assert to == sender
        assert isinstance(answer, Failed)
        return answer.failure.error, answer.failure.text

    def keep_alive(self, *nodes: str, until: float, start: float = 1.0) -> list[tuple[str, Message]]:
        """Let the nodes beat every second; return what the ticks sent."""
        sent = []
        for second in range(int(start), int(until) + 1):
            for node in nodes:
                self.receive(node, Beat(), float(second))
            sent += self.tick(float(second))
        return sent


@pytest.fixture
def started() -> Driver:
    """Workers 'w0', 'w1' and server 's0', all started at time 0."""
    driver = Driver()
    driver.receive("w0", WORKER, 0.0)
    driver.receive("s0", SERVER, 0.0)
    driver.receive("w1", WORKER, 0.0)
    return driver


def start(rank: int) -> Start:
    return Start(job="j1", rank=rank, servers=SERVERS)


def test_start_when_complete() -> None:
    driver = Driver()
    assert driver.receive("w0", WORKER, 0.0) == []
    assert driver.receive("s0", SERVER, 0.0) == []
    assert driver.receive("w0", WORKER, 0.1) == []  # again: changes nothing
    assert not driver.scheduler.started
    assert driver.receive("w1", WORKER, 0.2) == [("w0", start(0)), ("s0", start(0)), ("w1", start(1))]
    assert driver.receive("w1", WORKER, 0.3) == [("w1", start(1))]  # its Start was lost
    assert driver.tick(10.0) == [("w0", Probe()), ("s0", Probe()), ("w1", Probe())]  # and no Waiting


def test_wanted_ranks_are_honoured_whatever_the_order() -> None:
    driver = Driver()
    driver.receive("b", register(Role.WORKER, 1), 0.0)
    driver.receive("s", register(Role.SERVER, 0), 0.0)
    assert driver.receive("a", register(Role.WORKER, 0), 0.0) == [("b", start(1)), ("s", start(0)), ("a", start(0))]


def test_joiners_get_a_notice_on_change_and_in_every_heartbeat() -> None:
    driver = Driver()
    driver.receive("w0", WORKER, 0.0)
    first_waiting = Waiting(text="0 of 1 servers and 1 of 2 workers registered; missing: server 0; worker 1")
    two = Waiting(text="1 of 2 workers registered; missing: worker 1")
    table: list[tuple[float, Message | None, list[tuple[str, Message]]]] = [
        (0.25, None, [("w0", first_waiting)]),
        (0.5, None, []),
        (1.0, SERVER, []),
        (1.25, None, [("w0", two), ("s0", two)]),
        (2.0, None, []),
        (2.25, None, [("w0", two), ("s0", two)]),
    ]
    for now, message, expected in table:
        for process in driver.scheduler.rendezvous.processes.values():
            process.note_heartbeat(now)
        assert (driver.tick(now) if message is None else driver.receive("s0", message, now)) == expected, now


@pytest.mark.parametrize(
    ("message", "kind", "part"),
    [
        (register(Role.WORKER, 1), "JoinError", "worker 1 (host a, pid 7) already has"),
        (register(Role.WORKER, num_workers=3), "MismatchError", "DMLC_NUM_WORKER=3, the scheduler with"),
        (register(Role.SERVER), "JoinError", "the job is full"),
    ],
)
def test_refused_while_joining_and_the_others_still_start(message: Register, kind: str, part: str) -> None:
    driver = Driver()
    driver.receive("w1", register(Role.WORKER, 1), 0.0)
    driver.receive("s0", SERVER, 0.0)
    error, text = driver.failure("x", message, 0.0)
    assert error == kind
    assert part in text
    assert ("w0", start(0)) in driver.receive("w0", WORKER, 1.0)


def test_a_gossip_worker_learns_how_to_launch_its_job() -> None:
    enter = register(Role.WORKER, endpoint="tcp://h:1", settings="{}")
    error, text = Driver().failure("n", enter, 1.0)
    assert (error, "launch --gossip" in text) == ("JoinError", True)


def test_late_process_is_refused_and_the_job_undisturbed(started: Driver) -> None:
    error, text = started.failure("x", WORKER, 1.0)
    assert error == "JoinError"
    assert "already started" in text
    assert started.tick(1.0) == []


@pytest.mark.parametrize("way", ["connection", "launcher", "leave"])
def test_joiner_that_goes_before_the_start_frees_its_place(way: str) -> None:
    driver = Driver()
    driver.receive("old", register(Role.WORKER, 1), 0.0)
    if way == "connection":
        assert ("old", Probe()) in driver.tick(2.5)
        driver.unreachable("old", 2.5)
        driver.tick(3.0)
    elif way == "launcher":
        driver.receive("launcher", Exited(role=Role.WORKER, rank=1, code=1), 1.0)
    else:
        assert driver.receive("old", Leave(sequence=3), 1.0) == [("old", Ack(sequences=[3]))]
    driver.receive("w0", WORKER, 3.0)
    driver.receive("s0", SERVER, 3.0)
    assert ("new", start(1)) in driver.receive("new", register(Role.WORKER, 1), 3.0)


def test_dropped_joiner_that_lives_comes_back_with_its_next_register() -> None:
    driver = Driver()
    driver.receive("w0", WORKER, 0.0)
    driver.unreachable("w0", 0.5)
    driver.tick(1.0)
    assert driver.scheduler.rendezvous.processes == {}
    driver.receive("w0", WORKER, 1.5)
    driver.receive("s0", SERVER, 1.5)
    assert ("w0", start(0)) in driver.receive("w1", WORKER, 1.5)


def test_beats_are_answered_by_the_roster(started: Driver) -> None:
    assert started.receive("w0", Beat(), 1.0) == [("w0", Roster())]
    started.receive("l", Exited(role=Role.SERVER, rank=0, code=-9), 2.0)
    assert started.receive("w0", Beat(), 3.0) == [("w0", Roster(gone=[Gone(Role.SERVER, 0, True, 2.0, -9)]))]


def test_stopped_process_is_lost_after_dead_after(started: Driver) -> None:
    """A stopped process: no beats, and its connection breaks, so that probes cannot be sent."""
    assert started.keep_alive("w0", "s0", until=2) == []
    assert started.keep_alive("w0", "s0", start=3, until=3) == [("w1", Probe())]
    started.unreachable("w1", 3.0)
    assert started.keep_alive("w0", "s0", start=4, until=5) == []  # no need to probe again, not dead yet
    roster = Roster(gone=[Gone(Role.WORKER, 1, True, 6.0)])
    assert started.keep_alive("w0", "s0", start=6, until=6) == [("w0", roster), ("s0", roster)]
    assert started.keep_alive("w0", "s0", start=7, until=7) == []
    for message, sequence in ((Beat(), None), (Leave(sequence=5), 5), (WORKER, None)):
        ((_, answer),) = started.receive("w1", message, 20.0)
        assert isinstance(answer, Failed)
        assert answer.sequence == sequence
        assert answer.failure.error == "PeerLostError"
        assert answer.failure.text.startswith("this process was removed from the job: worker 1 was declared dead")
        assert answer.failure.facts == {"role": "worker", "rank": 1, "age": 6.0}


def test_silent_process_with_a_standing_connection_is_never_lost(started: Driver) -> None:
    """Code that holds Python's lock: no beats, but ZeroMQ's threads keep the connection, so probes can be sent."""
    sent = started.keep_alive("w0", "s0", until=120)
    assert sent == [("w1", Probe())] * 118
    assert started.scheduler.roster() == Roster()


def test_silent_process_is_probed_once_a_heartbeat(started: Driver) -> None:
    started.receive("w0", Beat(), 3.0)
    started.receive("s0", Beat(), 3.0)
    probed = [quarter / 4 for quarter in range(20) if ("w1", Probe()) in started.tick(quarter / 4)]
    assert probed == [2.25, 3.25, 4.25]


def test_broken_connection_that_comes_back_is_no_death(started: Driver) -> None:
    started.keep_alive("w0", "s0", until=3)
    started.unreachable("w1", 3.0)
    started.receive("w1", Beat(), 4.5)
    assert [message for _, message in started.keep_alive("w0", "s0", start=5, until=30)] == [Probe()] * 24
    assert started.scheduler.roster() == Roster()


def test_launcher_reports_an_exit_at_once(started: Driver) -> None:
    exited = Exited(role=Role.WORKER, rank=1, code=3)
    roster = Roster(gone=[Gone(Role.WORKER, 1, True, 0.5, 3)])
    assert started.receive("launcher", exited, 0.5) == [("w0", roster), ("s0", roster)]
    assert started.receive("launcher", exited, 0.6) == []
    assert "its launcher saw it exit with code 3" in started.failure("w1", Beat(), 0.7)[1]


def test_leave_is_acknowledged_and_announced(started: Driver) -> None:
    roster = Roster(gone=[Gone(Role.WORKER, 1, False)])
    assert started.receive("w1", Leave(sequence=4), 1.0) == [
        ("w1", Ack(sequences=[4])), ("w0", roster), ("s0", roster),
    ]  # fmt: skip
    assert started.receive("w1", Leave(sequence=4), 2.0) == [("w1", Ack(sequences=[4]))]
    assert started.receive("w1", Beat(), 2.0) == [("w1", roster)]
    assert started.receive("launcher", Exited(role=Role.WORKER, rank=1, code=0), 3.0) == []
    assert started.keep_alive("w0", "s0", until=20, start=3) == []


def barrier(rank: int, sequence: int = 1) -> Barrier:
    return Barrier(sequence=sequence, rank=rank, turn=0, timeout=60.0)


def test_barrier_is_answered_to_all_callers(started: Driver) -> None:
    assert started.receive("w1", barrier(1, 8), 1.0) == []
    assert started.receive("w0", barrier(0, 3), 2.0) == [("w0", Ack(sequences=[3])), ("w1", Ack(sequences=[8]))]


def test_all_gather_is_answered_to_all(started: Driver) -> None:
    started.receive("w0", AllGather(sequence=1, rank=0, topic="codec", turn=0, value="a", timeout=9.0), 1.0)
    answers = started.receive("w1", AllGather(sequence=2, rank=1, topic="codec", turn=0, value="b", timeout=9.0), 1.0)
    ranks = [(0, 0), (1, 1)]
    assert answers == [("w0", AllGathered(sequence=1, ranks=ranks)), ("w1", AllGathered(sequence=2, ranks=ranks))]


@pytest.mark.parametrize(
    ("message", "error"),
    [(Exited(role=Role.WORKER, rank=1, code=1), "PeerLostError"), (Leave(sequence=1), "PeerLeftError")],
)
def test_waiting_worker_learns_who_is_gone(started: Driver, message: Message, error: str) -> None:
    started.receive("w0", barrier(0), 1.0)
    (answer,) = [m for to, m in started.receive("w1", message, 2.0) if to == "w0" and isinstance(m, Failed)]
    assert (answer.sequence, answer.failure.error, answer.failure.facts["rank"]) == (1, error, 1)


def test_barrier_timeout_comes_with_a_tick(started: Driver) -> None:
    started.receive("w0", Barrier(sequence=1, rank=0, turn=0, timeout=2.0), 0.0)
    assert started.tick(1.9) == []
    ((to, answer),) = started.tick(2.0)
    assert to == "w0"
    assert isinstance(answer, Failed)
    assert answer.failure.error == "OperationTimeoutError"
    assert "worker 1" in answer.failure.text


@pytest.mark.parametrize(
    ("sender", "message", "part"),
    [
        ("w0", barrier(1), "worker 0 .* sent Barrier on behalf of worker 1"),
        ("s0", barrier(0), "server 0 .* sent Barrier on behalf of worker 0"),
        ("w0", start(0), "does not accept messages of type Start"),
        ("left", barrier(1), "worker 1 .* is left and may not send Barrier"),
    ],
)
def test_message_out_of_place(started: Driver, sender: str, message: Message, part: str) -> None:
    if sender == "left":
        started.receive("w1", Leave(sequence=1), 0.0)
        sender = "w1"
    with pytest.raises(ProtocolError, match=part):
        started.receive(sender, message, 1.0)
    check(started.scheduler)


def test_stranger_learns_that_it_is_not_known(started: Driver) -> None:
    error, text = started.failure("x", Beat(), 1.0)
    assert error == "PeerLostError"
    assert "does not recognize this process" in text


def test_status_before_and_after_the_start() -> None:
    driver = Driver()
    driver.receive("w", register(Role.WORKER, 1), 0.0)
    driver.receive("v", WORKER, 1.0)
    ((to, status),) = driver.receive("anybody", AskStatus(sequence=5), 3.0)
    assert to == "anybody"
    assert status == Status(
        sequence=5, role=Role.SCHEDULER, rank=0, job="j1", num_workers=2, num_servers=1,
        processes=[
            ProcessStatus(Role.WORKER, 1, "joining", 3.0, "", "a", 7),
            ProcessStatus(Role.WORKER, 0, "joining", 2.0, "", "a", 7),
        ],
    )  # fmt: skip
    driver.receive("s", SERVER, 4.0)
    driver.receive("w", Leave(sequence=1), 5.0)
    driver.receive("launcher", Exited(role=Role.WORKER, rank=0, code=1), 6.0)
    ((_, status),) = driver.receive("anybody", AskStatus(sequence=6), 7.0)
    assert isinstance(status, Status)
    assert [(process.role.value, process.rank, process.state, process.endpoint) for process in status.processes] == [
        ("worker", 0, "lost", ""), ("worker", 1, "left", ""), ("server", 0, "active", SERVERS[0]),
    ]  # fmt: skip


def test_finished_when_all_are_gone(started: Driver) -> None:
    assert not Driver().scheduler.finished
    started.receive("w0", Leave(sequence=1), 1.0)
    started.receive("l", Exited(role=Role.WORKER, rank=1, code=1), 2.0)
    assert not started.scheduler.finished
    started.receive("s0", Leave(sequence=1), 3.0)
    assert started.scheduler.finished


def test_finished_soon_after_the_last_worker_even_if_servers_stay(started: Driver) -> None:
    started.receive("w0", Leave(sequence=1), 1.0)
    started.receive("w1", Leave(sequence=1), 2.0)
    started.tick(2.0 + LINGER - 0.1)
    assert not started.scheduler.finished
    started.tick(2.0 + LINGER)
    assert started.scheduler.finished


@pytest.mark.parametrize(
    ("min_workers", "last", "is_over"),
    [
        (0, Exited(role=Role.WORKER, rank=1, code=1), True),
        (1, Exited(role=Role.WORKER, rank=1, code=1), False),
        (1, Leave(sequence=1), True),
    ],
)
def test_servers_learn_whether_the_job_is_over(min_workers: int, last: Message, is_over: bool) -> None:
    driver = Driver(structs.replace(CONFIG, min_workers=min_workers))
    for node, message in (("w0", WORKER), ("s0", SERVER), ("w1", WORKER), ("w0", Beat(trains=True))):
        driver.receive(node, message, 0.0)
    assert not dict(driver.receive("launcher", Exited(role=Role.WORKER, rank=0, code=1), 1.0))["s0"].job_is_over
    assert dict(driver.receive("w1", last, 2.0))["s0"].job_is_over == is_over


def test_status_has_the_latest_report_of_each_process(started: Driver) -> None:
    first, last = Report(round=1), Report(round=2, logged={"loss": 0.5})
    for message in (Beat(report=first), Beat(report=last), Beat()):
        started.receive("w0", message, 1.0)
    started.receive("w1", Leave(sequence=5, report=first), 1.0)
    reports = {process.rank: process.report for process in started.scheduler.status(0, 1.0).processes[:2]}
    assert reports == {0: last, 1: first}


def training(*ranks, **settings):
    """A job whose workers asked for these ranks, and have pushed."""
    driver = Driver(structs.replace(CONFIG, **settings))
    driver.receive("s0", SERVER, 0.0)
    for node, rank in zip(("w0", "w1"), ranks, strict=True):
        driver.receive(node, register(Role.WORKER, rank), 0.0)
    for node in ("w0", "w1"):
        driver.receive(node, Beat(trains=True), 0.0)
    return driver


@pytest.mark.parametrize(
    ("min_workers", "endings", "lost"),
    [
        (0, "w0 w1 s0", ""),
        (0, "w0 w1 s0!", ""),
        (0, "w1! w0 s0", "worker 1"),
        (0, "s0! w0 w1", "server 0"),
        (0, "s0! w1! w0!", "server 0, worker 1, worker 0"),
        (1, "w1! w0 s0", ""),
        (1, "w1! w0!", "worker 1, worker 0"),
    ],
)
def test_a_job_has_failed_if_it_lost_a_process_that_it_needed(min_workers, endings, lost):
    """The processes end in this order. Those with `!` are killed."""
    driver = training(0, 1, min_workers=min_workers)
    for now, ending in enumerate(endings.split(), 1):
        if ending.endswith("!"):
            role = Role.WORKER if ending[0] == "w" else Role.SERVER
            driver.receive("launcher", Exited(role=role, rank=int(ending[1]), code=-9), now)
        else:
            driver.receive(ending, Leave(sequence=1), now)
    assert driver.scheduler.failure == (lost and f"the job has failed: it lost {lost}")


@pytest.mark.parametrize(("rank", "answer"), [(None, Start), (1, Waiting)])
def test_a_worker_without_a_rank_replaces_only_one_that_asked_for_none(rank, answer):
    driver = training(0, rank, min_workers=1)
    driver.receive("launcher", Exited(role=Role.WORKER, rank=1, code=1), 1.0)
    assert isinstance(dict(driver.receive("new", WORKER, 2.0))["new"], answer)


def test_a_registration_that_arrives_after_its_sender_has_left_is_ignored(started):
    started.receive("w1", Leave(sequence=1), 1.0)
    assert started.receive("w1", WORKER, 1.1) == []


def test_the_last_worker_of_an_elastic_job_may_finish_below_the_minimum():
    driver = training(0, 1, min_workers=2, max_workers=2)
    driver.receive("w0", Leave(sequence=1), 0.1)
    assert driver.tick(0.2) == []
    assert driver.scheduler.table.workers[1].is_live


def test_a_joiner_ends_the_wait_for_the_minimum(caplog):
    driver = training(0, 1, min_workers=2, max_workers=2, join_timeout=3.0)
    driver.receive("launcher", Exited(role=Role.WORKER, rank=1, code=1), 0.1)
    driver.tick(0.2)
    driver.tick(2.2)
    driver.receive("new", register(Role.WORKER, 1), 2.3)
    driver.tick(4.0)
    assert caplog.messages[-1] == "the job has its minimum of workers again (--min-workers 2)"
    assert not driver.scheduler.finished


def test_a_joiner_reconnects_although_an_older_roster_shows_its_slot_vacant():
    driver = Driver(structs.replace(CONFIG, min_workers=1, max_workers=2, job="j1"))
    older = Roster(gone=[Gone(Role.WORKER, 1, True, vacant=True)])
    driver.receive("s0", register(Role.SERVER, 0, job="j1", roster=older), 0.0)
    ((_, answer),) = driver.receive("w1", register(Role.WORKER, 1, job="j1", incarnation=1), 0.1)
    assert (answer.rank, answer.incarnation, answer.roster.gone) == (1, 1, [])
