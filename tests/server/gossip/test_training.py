"""Rounds from the first to the last; messages about them are in test_coordinator.py."""

from __future__ import annotations

import pytest

from kvstore.network.messages import AskStatus, Beat, Status
from kvstore.network.messages.gossip import Agreed, Finish, Gather, Outcome, Ready, Result
from tests.server.gossip.clusters.driver import Driver


def finish(job: Driver, rank: int, result: Result | None = None) -> None:
    job.send(f"n{rank}", Finish(sequence=5, rank=rank, round=1, schema="s", timeout=20.0, result=result))


def test_job_ends_after_its_rounds() -> None:
    job = Driver(2, rounds=2)
    job.begin()
    for round in (1, 2):
        job.end(0, round)
        job.end(1, round)
    assert [message.round for message in job.rounds(0)] == [1, 2]
    job.tick(1.0)
    assert job.rounds(0) == []


def test_final_model_waits_for_those_who_train_and_what_is_to_be_taken_back() -> None:
    job = Driver(2)
    job.begin()
    job.end(0, 1)
    job.end(1, 1, Outcome.FAILED)
    job.end(0, 2, Outcome.FAILED)
    finish(job, 0)
    assert job.take("n0", Gather) == []
    job.end(1, 2, Outcome.FAILED)
    finish(job, 1)
    job.end(1, 3, Outcome.FAILED)
    (root,), (leaf,) = job.take("n0", Gather), job.take("n1", Gather)
    assert (root.parent, [child.rank for child in root.children], root.sums) == (None, [1], True)
    assert leaf.parent is not None
    assert leaf.parent.rank == 0


def test_training_goes_on_after_a_final_model() -> None:
    job = Driver(2, rounds=0)
    job.begin()
    for rank in (0, 1):
        job.end(rank, 1, Outcome.FAILED)
    for rank in (0, 1):
        job.end(rank, 2, Outcome.FAILED)
        finish(job, rank)
    job.end(1, 3, Outcome.FAILED)
    for rank in (0, 1):
        assert len(job.take(f"n{rank}", Gather)) == 1
        finish(job, rank, Result(1, 1, "d"))
        job.rounds(rank)
    assert job.take("n0", Agreed) == [Agreed(sequence=5, result=Result(1, 1, "d"))]
    for rank in (0, 1):
        job.send(f"n{rank}", Ready(rank=rank, schema="s"))
    assert job.rounds(0) != []


def test_timeout_follows_the_median_of_the_last_rounds() -> None:
    job, round = Driver(2), 0
    job.begin()
    for seconds, times, timeout in ((2.0, 1, 60.0), (50.0, 1, 60.0), (3.0, 1, 9.0), (0.01, 11, 1.0), (100.0, 11, 60.0)):
        for _ in range(times):
            job.now += seconds
            round += 1
            job.end(0, round)
            job.end(1, round)
        assert job.rounds(0)[-1].timeout == pytest.approx(timeout)


def test_outcomes_of_a_round_whose_workers_tell_different_things() -> None:
    """An exchange with one that trains no more has not failed; who completed one alone takes it back."""
    job = Driver(9)
    job.begin()
    training = job.coordinator.training
    assert training is not None
    agree, differ, silent, stopped = training.plan.pairs
    reports = [
        (agree[0], Outcome.DONE, 1.0), (agree[1], Outcome.DONE, 3.0), (differ[0], Outcome.DONE, None),
        (differ[1], Outcome.FAILED, None), (silent[1], Outcome.DONE, None), (stopped[0], Outcome.IDLE, None),
        (stopped[1], Outcome.FAILED, None), (training.plan.idle[0], Outcome.IDLE, None),
    ]  # fmt: skip
    for rank, outcome, distance in reports:
        job.end(rank, 1, outcome, distance=distance)
        job.end(rank, 1, outcome, distance=9.0)  # reported twice
    assert training.waiting == {silent[0]}
    job.now += 61.0
    job.send(f"n{agree[0]}", Beat())
    undone = [rank for rank in range(9) if any(message.undo for message in job.rounds(rank))]
    assert undone == sorted([differ[0], silent[1]]), "the peer of one did not tell in time"
    status = training.status()
    assert (status.failed_exchanges, status.asymmetric_exchanges, status.distance) == (1, 2, 2.0)


def test_worker_that_entered_again_tells_first_how_its_last_round_went() -> None:
    job = Driver(3)
    job.begin()
    paired = job.coordinator.training.plan.pairs[0] if job.coordinator.training else (0, 1)
    worker, other = paired
    job.enter(worker, job="job", round=1)
    job.ready(worker)
    for rank in {0, 1, 2} - {worker}:
        job.end(rank, 1)
    assert [message.undo for message in job.rounds(other)] == [False, True], "it did not say that it completed it"
    job.rounds(worker)
    job.now += 2.5
    job.send(f"n{worker}", Beat())
    (again,) = job.rounds(worker)
    assert (again.round, again.peer) == (1, None)
    job.end(worker, 1)
    for rank in {0, 1, 2} - {worker}:
        job.end(rank, 2)
    assert [message.undo for message in job.rounds(worker)] == [True], "so both take it back"


def test_status_tells_of_the_last_round() -> None:
    job = Driver(2)
    job.begin()
    job.end(0, 1, distance=0.5)
    job.end(1, 1, distance=1.5)
    job.send("tool", AskStatus(sequence=3))
    (status,) = job.take("tool", Status)
    gossip = status.gossip
    assert gossip is not None
    assert (gossip.round, gossip.pairs, gossip.ranks, gossip.distance) == (2, [(0, 1)], [0, 1], 1.0)
    assert gossip.speeds == [[0.0, -1.0], [-1.0, 0.0]]
