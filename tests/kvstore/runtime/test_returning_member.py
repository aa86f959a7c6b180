"""A process that may return joins, is let in, loses the scheduler, and leaves."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from kvstore.config import Config
from kvstore.errors import JoinError, KVStoreError, MismatchError, PeerLostError
from kvstore.network.messages import Ack, Beat, Failed, Gone, Leave, Message, Register, Roster, Start, Waiting
from kvstore.runtime.member import Member, MemberState
from kvstore.runtime.state_machine import SCHEDULER, Adopt, Connect, Send
from kvstore.shared_types import Failure, Role

CONFIG = Config(num_workers=3, heartbeat=1.0, dead_after=6.0, timeout=20.0)
TASK = Start(job="j", rank=2, num_workers=3, settings="{}")


def make() -> Member:
    return Member(
        CONFIG, Role.WORKER, endpoint="tcp://me:2", scheduler="tcp://s:1", pid=7, host="h", settings="{}", returns=True
    )


def member(task: Start | None = TASK) -> Member:
    """One that began at 100 s; let in, if there is a task."""
    worker = make()
    worker.join(100.0)
    if task is not None:
        assert worker.receive(task, 100.0) == [Adopt("j")]
    return worker


def sent(worker: Member, start: float, seconds: float, step: float = 0.25) -> list[tuple[float, Message]]:
    """What it says by itself, and when, counted from `start`."""
    found = []
    worker.round = 17 if worker.rank is not None else 0
    for number in range(1, int(seconds / step) + 1):
        now = start + number * step
        found += [(now - start, action.message) for action in worker.tick(now) if isinstance(action, Send)]
    return found


def failed(error: KVStoreError) -> Failed:
    return Failed(failure=Failure.of(error))


def test_it_enters_until_it_is_let_in() -> None:
    worker = make()
    enter = Register(
        role=Role.WORKER, endpoint="tcp://me:2", num_workers=3, num_servers=0, chunk_elements=262_144, settings="{}",
        pid=7, host="h",
    )  # fmt: skip
    assert worker.join(100.0) == [Connect(SCHEDULER, "tcp://s:1"), Send(SCHEDULER, enter)]
    assert sent(worker, 100.0, 3.0) == [(1.0, enter), (2.0, enter), (3.0, enter)]
    worker.receive(Waiting(text="2 of 3 are here"), 103.0)
    assert worker.waiting_text == "2 of 3 are here"
    worker.receive(TASK, 103.0)
    assert (worker.state, worker.rank) == (MemberState.ACTIVE, 2)
    assert sent(worker, 103.0, 2.0) == [(1.0, Beat()), (2.0, Beat())]


def test_it_gives_up_when_nobody_answers() -> None:
    worker = member(None)
    assert len(sent(worker, 100.0, 25.0)) == 19
    assert worker.state is MemberState.FAILED
    assert isinstance(worker.error, JoinError)
    assert "tcp://s:1" in str(worker.error)


@pytest.mark.parametrize("task", [None, TASK], ids=["entering", "in"])
def test_other_settings_end_it(task: Start | None) -> None:
    worker = member(task)
    worker.receive(failed(MismatchError("c=7 instead of 100")), 101.0)
    assert isinstance(worker.error, MismatchError)
    assert sent(worker, 101.0, 5.0) == []


def test_silence_of_the_coordinator_makes_it_enter_again_with_growing_pauses() -> None:
    worker = member()
    found = [(when, message) for when, message in sent(worker, 100.0, 60.0) if isinstance(message, Register)]
    times = [when for when, _ in found]
    assert times[0] < 9.0
    pauses = [late - early for early, late in pairwise(times)]
    assert pauses == [2, 4, 8, 8, 8, 8, 8][: len(pauses)]
    assert {(enter.job, enter.rank, enter.round) for _, enter in found} == {("j", 2, 17)}
    worker.receive(TASK, 160.0)
    assert worker.state is MemberState.ACTIVE


def test_time_in_which_it_stood_still_proves_nothing() -> None:
    worker = member()
    worker.tick(101.0)
    worker.tick(1000.0)
    assert worker.state is MemberState.ACTIVE


def test_a_coordinator_that_does_not_know_it_is_asked_again() -> None:
    worker = member()
    worker.receive(failed(PeerLostError("not known", role="scheduler", rank=0)), 101.0)
    assert worker.state is MemberState.JOINING
    assert isinstance(sent(worker, 101.0, 1.0)[0][1], Register)
    assert worker.error is None


def test_it_learns_who_is_out() -> None:
    worker = member()
    worker.receive(
        Roster(gone=[Gone(Role.WORKER, 1, True), Gone(Role.WORKER, 2, True), Gone(Role.SERVER, 0, True)]), 101.0
    )
    assert worker.roster.gone() == [Gone(Role.WORKER, 1, True), Gone(Role.SERVER, 0, True)], "itself excepted"
    worker.receive(Roster(gone=[Gone(Role.WORKER, 3, True)]), 102.0)
    assert worker.roster.gone() == [Gone(Role.WORKER, 3, True)], "the others are back"


@pytest.mark.parametrize("answered", [True, False])
def test_it_leaves(answered: bool) -> None:
    worker = member()
    assert worker.leave(101.0) == [Send(SCHEDULER, Leave(sequence=0))]
    assert sent(worker, 101.0, 1.0) == [(1.0, Leave(sequence=0))]
    answer: Any = Ack(sequences=[0])
    assert worker.concerns(answer)
    assert not worker.concerns(Ack(sequences=[8]))
    if answered:
        worker.receive(answer, 102.0)
    else:
        sent(worker, 102.0, 10.0)
    assert worker.state is MemberState.LEFT
