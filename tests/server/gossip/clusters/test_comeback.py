"""Workers and coordinators that come back, message by message."""

from __future__ import annotations

import msgspec

from kvstore.network.messages import Beat, Exited, Failed, Start
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.shared_types import Role
from tests.server.gossip.clusters.driver import Driver


def test_task_that_a_late_enter_brought_is_repeated() -> None:
    """The worker believes that it takes part, and the coordinator that it has yet to be ready."""
    job = Driver(2)
    job.begin()
    job.enter(0, job="job")
    job.take("n0", Start)  # lost
    job.send("n0", Beat())
    assert job.task(0).rank == 0
    job.ready(0)
    job.end(0, 1)
    job.end(1, 1)
    assert job.rounds(0)[-1].round == 2


def test_last_worker_comes_back_with_its_model() -> None:
    """Rank 0, with whose values all began, is lost; nobody is left to give a model, and nobody needs one."""
    job = Driver(2)
    job.begin()
    early = job.coordinator.journal()
    assert early is not None
    job.end(0, 1)
    job.end(1, 1)
    job.send("launcher", Exited(role=Role.WORKER, rank=0, code=-9))
    late = job.coordinator.journal()
    assert late is not None
    for journal in (early, late, msgspec.structs.replace(late, workers=[])):
        job.coordinator = Coordinator(job.config, "job")
        job.coordinator.resume(journal, job.now)
        job.send("launcher", Exited(role=Role.WORKER, rank=0, code=-9))
        job.sent.clear()
        job.enter(1, job="job", round=1)
        assert job.task(1).source is None


def test_coordinator_that_is_started_again_goes_on() -> None:
    job = Driver(3)
    job.begin()
    for round in (1, 2):
        for rank in range(3):
            job.end(rank, round)
    journal = job.coordinator.journal()
    assert journal is not None
    assert (journal.round, journal.ranks, len(journal.workers)) == (3, 3, 3)
    job.coordinator = Coordinator(job.config, "job")
    job.coordinator.resume(journal, job.now)
    assert job.coordinator.journal() == journal, "something was forgotten"
    job.sent.clear()
    job.send("n0", Beat())
    assert [message.failure.error for message in job.take("n0", Failed)] == ["PeerLostError"]
    for rank in (2, 0):
        job.enter(rank, job="job", round=3 + rank)  # one was further than the journal says
        assert job.task(rank).rank == rank
        job.ready(rank)
        assert job.rounds(rank) == []
    job.tick(5.1)
    assert [message.round for message in job.rounds(0)] == [7], "they do not wait for the third for ever"
    job.enter(7, rank=None)
    assert job.task(7).rank == 3


def test_coordinator_that_is_started_again_before_anybody_had_a_model_tells_its_status() -> None:
    """The scheduler looks at it every second, and ended by a KeyError."""
    job = Driver(2)
    for number in range(2):
        job.enter(number)
    journal = job.coordinator.journal()
    assert journal is not None and journal.round == 0
    job.coordinator = Coordinator(job.config, "job")
    job.coordinator.resume(journal, job.now)
    status = job.coordinator.status(0, job.now)
    assert [process.state for process in status.processes] == ["suspect"] * 2
    assert status.gossip is not None and (status.gossip.ranks, status.gossip.speeds) == ([], [])
