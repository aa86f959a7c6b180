"""The coordinator's answers, message by message. Whole jobs are in clusters/."""

from __future__ import annotations

import random

import pytest

from kvstore.errors import ProtocolError
from kvstore.network.messages import (
    Ack,
    AskStatus,
    Barrier,
    Beat,
    Exited,
    Failed,
    Leave,
    Probe,
    Push,
    Roster,
    Start,
    Status,
    Waiting,
)
from kvstore.network.messages.gossip import AskSource, Finish, Outcome, RoundEnd
from kvstore.runtime.roster import SlotState
from kvstore.server.gossip.workers import GossipWorkerPhase
from kvstore.shared_types import Role
from tests.server.gossip.clusters.driver import Driver, settings, speed


def failure(job: Driver, node: str) -> tuple[str, str]:
    (failed,) = job.take(node, Failed)
    return failed.failure.error, failed.failure.text


def state(job: Driver, rank: int) -> SlotState | GossipWorkerPhase:
    """The phase of a worker that is in the job, else how it went."""
    worker = job.coordinator.workers[rank]
    return worker.phase if worker.state is SlotState.ACTIVE else worker.state


# --- coming -----------------------------------------------------------------------------------------------------------


def test_job_begins_when_all_are_there() -> None:
    job = Driver(5)
    for rank in (3, 0, 4, 1):
        job.enter(rank)
    assert not any(job.take(f"n{rank}", Start) for rank in range(5))
    job.tick(1.0)
    assert job.take("n3", Waiting) == [Waiting(text="4 of 5 workers registered; missing: worker 2")]
    job.enter(2)
    tasks = [job.task(rank) for rank in range(5)]
    assert [task.rank for task in tasks] == [0, 1, 2, 3, 4]
    assert [task.source.rank if task.source else None for task in tasks] == [None, 0, 0, 1, 1]
    assert {task.settings for task in tasks} == {job.settings}
    assert tasks[3].source is not None
    assert tasks[3].source.endpoint == "tcp://h:1"


def test_rank_0s_settings_hold_and_others_must_be_the_same() -> None:
    job = Driver(2)
    job.enter(1, settings=settings(c=10))
    job.enter(0)
    for node in ("n0", "n1"):
        error, text = failure(job, node)
        assert error == "MismatchError"
        assert "worker 1 (host h, pid 1" in text
        assert "c=10 instead of 100" in text
    job.enter(0)
    job.enter(1)
    assert job.task(1).rank == 1, "they may try again"


def test_rounds_begin_when_all_have_the_same_model() -> None:
    job = Driver(3)
    for rank in range(3):
        job.enter(rank)
    job.ready(1, "other")
    job.ready(0)
    error, text = failure(job, "n1")
    assert error == "MismatchError"
    assert "worker 1" in text
    assert job.rounds(0) == []
    job.tick(1.0)
    assert job.take("n0", Waiting)[0].text.endswith("missing: worker 2")
    job.ready(2)
    (round_0,), (round_2,) = job.rounds(0), job.rounds(2)
    assert round_0.round == round_2.round == 1
    assert round_0.peer is not None
    assert round_2.peer is not None
    assert (round_0.peer.rank, round_2.peer.rank) == (2, 0)


def test_joiner_gets_a_new_rank_and_a_source_that_has_the_model() -> None:
    job = Driver(2)
    job.begin()
    job.send("n1", Leave(sequence=1))
    for node, wanted in ((7, 1), (8, 1), (9, None)):
        job.enter(node, rank=wanted)
    tasks = [job.task(node) for node in (7, 8, 9)]
    assert [task.rank for task in tasks] == [2, 3, 4]
    assert {task.source.rank for task in tasks if task.source} == {0}
    assert [task.round for task in tasks] == [1, 1, 1]


def test_sources_of_joiners_take_turns() -> None:
    job = Driver(3)
    job.begin()
    for rank in range(3, 9):
        job.enter(rank, rank=None)
    sources = [job.task(rank).source for rank in range(3, 9)]
    assert sorted(source.rank for source in sources if source) == [0, 1, 1, 1, 2, 2], "0 served two at the start"


def test_place_of_one_that_leaves_before_the_start_is_free() -> None:
    job = Driver(2)
    job.enter(1)
    job.send("n1", Leave(sequence=3))
    assert job.take("n1", Ack) == [Ack(sequences=[3])]
    job.enter(5, rank=1)
    job.enter(0)
    assert job.task(5).rank == 1


def test_worker_of_another_release_is_refused_alone() -> None:
    job = Driver(2)
    job.enter(0)
    job.enter(1, settings='{"unheard_of": 1}')
    assert "install the same version on all machines" in failure(job, "n1")[1]
    job.enter(1)
    assert job.task(0).rank == 0


def test_joiner_with_other_settings_is_refused_alone() -> None:
    job = Driver(2)
    job.begin()
    job.enter(2, settings=settings(t_thres=7))
    assert "t_thres=7 instead of 20" in failure(job, "n2")[1]
    job.end(0, 1)
    job.end(1, 1)
    assert [message.round for message in job.rounds(0)] == [1, 2]


def test_worker_that_ends_before_the_start_is_waited_for_by_nobody() -> None:
    job = Driver(3)
    job.enter(0)
    job.send("launcher", Exited(role=Role.WORKER, rank=2, code=3))
    assert failure(job, "n0") == ("JoinError", "worker 2 ended with exit code 3 before all workers had joined")
    job.enter(1)
    assert failure(job, "n1")[0] == "JoinError"
    assert not job.coordinator.finished
    for rank in (0, 1):
        job.send("launcher", Exited(role=Role.WORKER, rank=rank, code=1))
    assert job.coordinator.finished


def test_lost_source_is_replaced() -> None:
    job = Driver(5)
    for rank in range(5):
        job.enter(rank)
        job.take(f"n{rank}", Start)
    job.sent.clear()
    job.send("launcher", Exited(role=Role.WORKER, rank=1, code=-9))
    assert [gone.rank for gone in job.take("n4", Roster)[0].gone] == [1]
    job.send("n4", AskSource(rank=4, lost=1))
    source = job.task(4).source
    assert source is not None
    assert source.rank == 0
    job.send("launcher", Exited(role=Role.WORKER, rank=0, code=-9))
    job.sent.clear()
    job.send("n4", AskSource(rank=4, lost=0))
    assert failure(job, "n4") == (
        "JoinError",
        "worker 0 was lost, and no other worker has the model: restart the job",
    )
    assert {gone.rank for gone in job.take("n3", Roster)[0].gone} == {0, 1, 4}, "nobody need wait for it"


# --- rounds -----------------------------------------------------------------------------------------------------------


def test_exchange_of_one_side_only_is_taken_back() -> None:
    job = Driver(2)
    job.begin()
    job.end(0, 1)
    job.end(1, 1, Outcome.FAILED, reason="no answer")
    assert [message.undo for message in job.rounds(0)] == [False, True]
    assert [message.undo for message in job.rounds(1)] == [False, False]
    job.end(0, 2)
    job.end(1, 2)
    assert [message.undo for message in job.rounds(0) + job.rounds(1)] == [False, False]
    job.send("tool", AskStatus(sequence=1))
    (status,) = job.take("tool", Status)
    assert status.gossip is not None
    assert (status.gossip.failed_exchanges, status.gossip.asymmetric_exchanges) == (1, 1)


def test_silent_worker_misses_rounds_until_it_tells() -> None:
    job = Driver(3)
    job.begin()
    for round in (1, 2, 3):
        job.now += 0.5
        for rank in range(3):
            job.end(rank, round)
    (*_, last) = job.rounds(0)
    assert (last.round, last.timeout) == (4, 1.5), "three times the median"
    job.end(0, 4)
    job.end(1, 4)
    job.tick(2.4)
    assert job.rounds(0) == []
    job.tick(0.2)
    assert [message.round for message in job.rounds(0)] == [5]
    job.rounds(2)
    job.send("n2", Beat())
    (again,) = job.rounds(2)
    assert (again.round, again.peer) == (4, None), "the others have gone on"
    job.end(2, 4, Outcome.FAILED)
    job.end(0, 5)
    job.end(1, 5)
    assert [message.round for message in job.rounds(2)] == [6]


def test_round_is_sent_again_to_who_does_not_answer() -> None:
    job = Driver(2)
    job.begin()
    (first,) = job.rounds(0)
    job.now += 1.0
    job.send("n0", Beat())
    assert job.rounds(0) == []
    job.now += 1.5
    job.send("n0", Beat())
    (again,) = job.rounds(0)
    assert (again.round, again.peer, again.timeout) == (1, first.peer, first.timeout - 2.5)


def test_messages_out_of_place_are_refused() -> None:
    job = Driver(2)
    with pytest.raises(ProtocolError, match="messages of type Push"):
        job.send("n0", Push(sequence=1, rank=0, entries=[]))
    job.begin()
    with pytest.raises(ProtocolError, match=r"worker 0 .* sent RoundEnd on behalf of worker 1"):
        job.send("n0", RoundEnd(rank=1, round=1, outcome=Outcome.DONE))
    with pytest.raises(ProtocolError, match="the latest round is 1"):
        job.end(0, 2)


def test_a_finish_says_all_that_a_ready_does() -> None:
    """Whose Ready was lost, or who entered again after its last round, is not taken for one that trains."""
    job = Driver(2)
    job.begin()
    job.enter(2)
    job.send("n2", Finish(sequence=1, rank=2, round=1, schema="s", timeout=50.0))
    assert state(job, 2) is GossipWorkerPhase.DONE
    job.enter(3)
    job.send("n3", Finish(sequence=1, rank=3, round=1, schema="other", timeout=50.0))
    assert state(job, 3) is SlotState.LEFT
    (failed,) = job.take("n3", Failed)
    assert failed.failure.error == "MismatchError"


def test_pairs_follow_from_seed_reports_and_members() -> None:
    """Neither times nor the order in which reports arrive matter."""

    def pairs(order_seed: int) -> list[object]:
        order = random.Random(order_seed)
        found: list[object] = []
        job = Driver(7, seed=5, t_thres=5)
        job.begin()
        for round in range(1, 60):
            assert job.coordinator.training is not None
            found.append((job.coordinator.training.plan.pairs, job.coordinator.training.pairings.threshold))
            ranks = [rank for rank in range(7) if rank != 3 or round < 30]
            for rank in order.sample(ranks, len(ranks)):
                speeds = [speed(other, 1e6 * (1 + (rank * other + round) % 9)) for other in range(7) if other != rank]
                job.now += order.uniform(0.0, 0.1)
                job.end(rank, round, speeds=speeds)
            if round == 29:
                job.send("launcher", Exited(role=Role.WORKER, rank=3, code=1))
        return found

    assert pairs(1) == pairs(2)


# --- going, and coming back -------------------------------------------------------------------------------------------


def test_death_needs_silence_and_a_broken_connection() -> None:
    job = Driver(3)
    job.begin()
    job.sent.clear()
    job.tick(7.0)
    assert job.take("n2", Probe) != []
    for rank in (0, 1):
        job.send(f"n{rank}", Beat())
    job.tick(20.0)
    assert state(job, 2) is not SlotState.LOST
    job.lose("n2")
    job.tick(0.1)
    assert state(job, 2) is SlotState.LOST
    job.send("n0", Beat())
    assert [gone.rank for gone in job.take("n0", Roster)[-1].gone] == [2]
    job.send("n2", Beat())
    assert failure(job, "n2")[0] == "PeerLostError"
    job.enter(2, job="job", round=1)
    assert job.task(2).rank == 2
    job.ready(2)
    assert job.coordinator.table.gone() == []


def test_partner_of_a_lost_worker_learns_at_once_and_others_at_their_next_beat() -> None:
    job = Driver(4)
    job.begin()
    assert job.coordinator.training is not None
    (partner, lost), others = job.coordinator.training.plan.pairs
    job.send("launcher", Exited(role=Role.WORKER, rank=lost, code=-9))
    assert [[gone.rank for gone in roster.gone] for roster in job.take(f"n{partner}", Roster)] == [[lost]]
    for other in others:
        assert job.take(f"n{other}", Roster) == []
        job.send(f"n{other}", Beat())
        assert [gone.rank for gone in job.take(f"n{other}", Roster)[0].gone] == [lost]


def test_launcher_knows_workers_by_the_rank_they_wished_for() -> None:
    job = Driver(3)
    job.begin()
    job.send("launcher", Exited(role=Role.WORKER, rank=1, code=-9))
    job.enter(8, rank=1)  # started in its place
    assert job.task(8).rank == 3
    job.send("launcher", Exited(role=Role.WORKER, rank=1, code=-9))
    assert (state(job, 1), state(job, 3)) == (SlotState.LOST, SlotState.LOST)
    job.send("n2", Exited(role=Role.WORKER, rank=2, code=1))
    assert (state(job, 0), state(job, 2)) == (GossipWorkerPhase.TRAINING, SlotState.LOST)


def test_end_of_the_job() -> None:
    job = Driver(2)
    job.begin()
    job.send("n0", Leave(sequence=4))
    assert job.take("n0", Ack) == [Ack(sequences=[4])]
    assert not job.coordinator.finished
    job.enter(0)  # a message that was overtaken
    job.lose("n1")
    job.tick(7.0)
    assert state(job, 1) is SlotState.LOST
    assert not job.coordinator.finished, "it may come back"
    job.tick(60.0)
    assert job.coordinator.finished


def test_foreign_and_older_jobs_are_refused() -> None:
    job = Driver(2)
    job.enter(0, job="old")
    assert "belongs to job 'old'" in failure(job, "n0")[1]
    job.enter(0, num_workers=5)
    assert "DMLC_NUM_WORKER=5" in failure(job, "n0")[1]
    job.begin()
    job.enter(3, rank=1, job="job", endpoint="tcp://elsewhere")
    assert "which worker 1 (host h, pid 1, at tcp://h:1) already has" in failure(job, "n3")[1]


def test_barrier_waits_for_all_but_those_who_catch_up() -> None:
    job = Driver(2)
    job.begin()
    job.enter(2)
    job.send("n2", Barrier(sequence=1, rank=2, turn=1, timeout=9.0))
    assert job.take("n2", Ack) == [Ack(sequences=[1])]
    job.send("n0", Barrier(sequence=5, rank=0, turn=1, timeout=9.0))
    assert job.take("n0", Ack) == []
    job.send("n1", Barrier(sequence=6, rank=1, turn=1, timeout=9.0))
    assert job.take("n0", Ack) + job.take("n1", Ack) == [Ack(sequences=[5]), Ack(sequences=[6])]


def test_joiner_joins_the_barrier_of_now() -> None:
    """The others have called two barriers before it came."""
    job = Driver(2)
    job.begin()
    for sequence in (1, 2):
        for rank in (0, 1):
            job.send(f"n{rank}", Barrier(sequence=sequence, rank=rank, turn=sequence, timeout=9.0))
    job.enter(2, rank=None)
    job.ready(2)
    job.take("n0", Ack)
    job.send("n2", Barrier(sequence=1, rank=2, turn=1, timeout=9.0))
    job.send("n0", Barrier(sequence=3, rank=0, turn=3, timeout=9.0))
    assert job.take("n0", Ack) == job.take("n2", Ack) == []
    job.send("n1", Barrier(sequence=3, rank=1, turn=3, timeout=9.0))
    assert job.take("n0", Ack) + job.take("n2", Ack) == [Ack(sequences=[3]), Ack(sequences=[1])]
