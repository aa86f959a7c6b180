"""The whole machine of a gossip worker: what it passes on, and how its user's calls end."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.errors import ClosedError, MismatchError, OperationTimeoutError, ProtocolError
from kvstore.gossip.worker import GossipWorker
from kvstore.network.messages import Failed, Pull, SetCompression
from kvstore.network.messages.gossip import Ready
from kvstore.runtime.handle import Handle
from kvstore.runtime.member import MemberState
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.shared_types import Failure
from tests.server.gossip.clusters.cluster import GossipCluster, Trainer


def barrier(trainer: Trainer) -> Handle:
    return trainer.call("barrier", GossipWorker.barrier)


def test_a_call_that_takes_too_long_says_for_whom() -> None:
    cluster = GossipCluster(3, timeout=20.0, dead_after=100.0)
    first, second, third = cluster.trainers
    first.stop_after = second.stop_after = 1
    cluster.stop(third)
    cluster.run_until(lambda: bool(first.errors and second.errors), 60.0, "the end of their calls")
    (error,) = first.errors
    assert isinstance(error, OperationTimeoutError)
    assert "missing: worker 2" in str(error)


def test_a_call_that_the_coordinator_does_not_answer_says_so() -> None:
    cluster = GossipCluster(1, timeout=5.0)
    cluster.train(2)
    cluster.simulator.kill(SCHEDULER)
    (trainer,) = cluster.trainers
    trainer.stop_after = 3
    cluster.run_until(lambda: bool(trainer.errors), 10.0, "the end of its call")
    assert "the scheduler at memory://scheduler has been silent for " in str(trainer.errors[0])


def test_calls_after_the_end_fail_at_once() -> None:
    cluster = GossipCluster(1)
    (trainer,) = cluster.trainers
    member = trainer.machine.member
    member.state, member.error = MemberState.FAILED, MismatchError("other settings")
    with pytest.raises(MismatchError):
        barrier(trainer).wait(0)
    member.state, member.error = MemberState.ACTIVE, None
    handle = barrier(trainer)
    trainer.machine.end(ClosedError("closed"))
    assert handle.done()


def test_barrier_over_a_bad_connection() -> None:
    cluster = GossipCluster(3, seed=3)
    cluster.train(1)
    handles = [barrier(trainer) for trainer in cluster.trainers[:2]]
    cluster.simulator.run(5.0)
    assert not any(handle.done() for handle in handles)
    cluster.simulator.lose(lambda sender, to, message: to == SCHEDULER)
    handles.append(barrier(cluster.trainers[2]))
    cluster.run_until(lambda: all(handle.done() for handle in handles), 20.0, "the barrier")
    assert all(handle.succeeded() for handle in handles)


def test_ready_is_repeated_until_the_first_round() -> None:
    cluster = GossipCluster(2, seed=1)
    cluster.simulator.lose(lambda sender, to, message: isinstance(message, Ready))
    cluster.train(3)
    assert [trainer.errors for trainer in cluster.trainers] == [[], []]


def test_messages_of_other_jobs_parts_are_refused() -> None:
    machine = GossipCluster(1).trainers[0].machine
    for sender in (SCHEDULER, "peer-0"):
        with pytest.raises(ProtocolError, match="a gossip worker received an unexpected"):
            machine.receive(sender, SetCompression(sequence=1, rank=0, params="{}"), (), 0.0)
    with pytest.raises(ProtocolError):
        machine.receive("node", Pull(sequence=1, rank=0, entries=[], timeout=1.0), (), 0.0)


def test_a_model_with_whole_numbers_keeps_them() -> None:
    def make(rank: int) -> dict[int | str, np.ndarray[tuple[int, ...], np.dtype[np.generic]]]:
        return {"n": np.full(3, rank), "w": np.full(8, rank, np.float32)}

    def step(rank: int, round: int, model: dict[int | str, np.ndarray[tuple[int, ...], np.dtype[np.generic]]]) -> None:
        if round == 0:
            for value in model.values():
                value += rank  # type: ignore[misc]

    cluster = GossipCluster(2, make=make, step=step, settings={"c": 1})
    cluster.train(4)
    assert [trainer.model["n"].tolist() for trainer in cluster.trainers] == [[0] * 3, [1] * 3]
    assert [trainer.model["w"].tolist() for trainer in cluster.trainers] == [[0.5] * 8] * 2


def test_a_peers_refusal_is_not_answered():
    cluster = GossipCluster(2)
    cluster.train(1)
    refusal = Failed(failure=Failure.of(ProtocolError("malformed")), sequence=0)
    assert cluster.trainers[0].machine.receive("peer", refusal, (), 0.0) == []
