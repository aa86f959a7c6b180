"""A worker's machine and what it learns from whom; its thread, and the bound on what is under way."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.config import Config, read_config
from kvstore.distributed.calls import PushQueueLimit
from kvstore.distributed.operation import Operation, Request
from kvstore.distributed.worker import WorkerStateMachine, WorkerThread
from kvstore.errors import AddressError, ClosedError, JoinError, MismatchError, OperationTimeoutError, PeerLostError
from kvstore.network.messages import Barrier, Failed, Gone, Roster, Start
from kvstore.network.tunnel.client import LinkStatus
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.member import Member
from kvstore.runtime.state_machine import SCHEDULER, server_address
from kvstore.shared_types import Failure, Role
from tests.simulator.invariants import check


def started(rank: int = 0) -> WorkerStateMachine:
    config = Config(root_uri="127.0.0.1", root_port=9, num_workers=3, num_servers=1)
    machine = WorkerStateMachine(config, Member(config, Role.WORKER, scheduler="tcp://127.0.0.1:1"))
    machine.member.join(0.0)
    machine.receive(SCHEDULER, Start(job="j", rank=rank, servers=["tcp://127.0.0.1:1"]), (), 0.0)
    return machine


def lost(role: str, rank: int) -> Failed:
    error = PeerLostError("gone", role=role, rank=rank, age=2.0)
    return Failed(failure=Failure.of(error), sequence=7)


def test_a_loss_counts_whoever_tells_of_it_first() -> None:
    machine = started()
    machine.receive(server_address(0), lost("worker", 2), (), 1.0)
    assert machine.member.roster.num_dead() == machine.member.roster.num_dead(Role.WORKER) == 1
    machine.receive(SCHEDULER, Roster(gone=[Gone(Role.WORKER, 2, True, 2.5)]), (), 1.1)
    assert machine.member.roster.num_dead() == 1
    check(machine)


def test_a_server_cannot_declare_its_worker_dead() -> None:
    machine = started(rank=1)
    machine.receive(server_address(0), lost("worker", 1), (), 1.0)
    machine.receive(server_address(0), lost("wrong role", 1), (), 1.0)
    assert machine.member.roster.num_dead() == 0 and machine.member.error is None
    check(machine)


MakeJob = Callable[..., Any]


def test_nobody_answers() -> None:
    config = read_config({}, root_uri="127.0.0.1", root_port=1, num_workers=1, num_servers=1, timeout=0.3)
    with pytest.raises(JoinError, match=r"tcp://127\.0\.0\.1:1") as error:
        WorkerThread(config).start()
    assert error.value.role == "worker"
    assert not [thread for thread in threading.enumerate() if thread.name == "kvstore-worker"]


@pytest.mark.slow
def test_a_refusal_is_told_at_once(make_job: MakeJob) -> None:
    config = make_job(1, 1).config
    other = read_config(
        {}, root_uri="127.0.0.1", root_port=config.root_port, num_workers=5, num_servers=1, job=config.job
    )
    started = time.monotonic()
    with pytest.raises((JoinError, MismatchError)):
        WorkerThread(other).start()
    assert time.monotonic() - started < other.timeout / 3


@pytest.mark.real_clock
@pytest.mark.slow
def test_a_worker_without_the_secret_of_the_job_learns_what_to_set(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """While it waits, too: the other end only closes the connection, as a proxy does whose scheduler is not up yet."""
    monkeypatch.setattr("kvstore.runtime.thread.JOIN_STATUS_INTERVAL", 0.05)
    scheduler = ZmqTransport(Config(secret="the secret of this job"))
    reason = r"a different secret than this process.*give all .* the same KVSTORE_SECRET"
    try:
        port = int(scheduler.bind("tcp://127.0.0.1:0").rpartition(":")[2])
        config = read_config({}, root_uri="127.0.0.1", root_port=port, num_workers=1, num_servers=1, timeout=1)
        with pytest.raises(JoinError, match=f"within 1 s.*{reason}") as error:
            WorkerThread(config).start()
        assert error.value.role == "worker"
        assert re.search(f"waiting to join the job: .*{reason}", caplog.text)
        assert scheduler.receive(0.0) == []
    finally:
        scheduler.close()


@pytest.mark.slow
def test_operations_after_close_end(make_job: MakeJob) -> None:
    store = make_job().stores[0]
    thread = store._thread
    store.close()
    operation = Operation("barrier", time.monotonic() + 10, 1)
    thread.submit(operation, [Request(SCHEDULER, Barrier(sequence=0, rank=0, turn=9, timeout=1.0))])
    assert isinstance(operation.error, ClosedError)
    thread.close()


def test_budget_waits_for_room_and_lets_one_large_pass() -> None:
    budget = PushQueueLimit(100)
    assert budget.try_take(500)
    assert not budget.try_take(1)
    with pytest.raises(OperationTimeoutError, match="500 bytes"):
        budget.wait_for_room(time.monotonic() + 0.01, 1, "nothing of it was sent")
    taken = threading.Event()

    def take() -> None:
        budget.wait_for_room(time.monotonic() + 10, 60, "")
        budget.add(60)
        taken.set()

    waiting = threading.Thread(target=take)
    waiting.start()
    assert not taken.wait(0.2), "there is no room yet"
    budget.give(500)
    assert taken.wait(10)
    waiting.join()
    assert budget.try_take(40)
    assert not budget.try_take(1)


def unstarted(**settings):
    return WorkerThread(Config(root_uri="127.0.0.1", root_port=9, num_workers=1, num_servers=1, **settings))


def test_an_error_that_ends_the_thread_reaches_its_callers(monkeypatch):
    thread, errors = unstarted(), []
    monkeypatch.setattr(thread, "open", Mock(side_effect=AddressError("no port is free")))
    with pytest.raises(AddressError, match="no port is free") as caught:
        thread.start()
    thread.post(lambda now: [], errors.append)
    assert errors == [caught.value]


def test_joining_ends_with_the_gateways_problem_if_the_thread_hangs(monkeypatch):
    thread = unstarted(gateway=True)
    thread.check_links(Mock(link=lambda name: LinkStatus(problem="its gateway: no response")))
    monkeypatch.setattr(thread, "open", Mock())
    monkeypatch.setattr(thread, "_serve", lambda transport: thread._stop.wait(30))
    monkeypatch.setattr("kvstore.runtime.thread.JOIN_STATUS_INTERVAL", 0)
    monkeypatch.setattr("kvstore.runtime.thread.time", Mock(monotonic=Mock(side_effect=itertools.count(0, 100))))
    with pytest.raises(JoinError, match="could not join the job: cannot reach the scheduler at its gateway"):
        thread.start()


def test_a_closed_gateway_port_of_a_server_is_reported_once(caplog):
    thread = unstarted()
    thread.state_machine = started()
    links = {SCHEDULER: LinkStatus(True), server_address(0): LinkStatus(True, problem="port 9200: no response")}
    for _ in range(2):
        thread.check_links(Mock(link=links.get))
    (warning,) = caplog.messages
    assert f"only one connection to {server_address(0)}" in warning and "port 9200: no response" in warning
