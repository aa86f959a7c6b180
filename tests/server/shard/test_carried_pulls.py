"""A push that carries its pull is served like two messages."""

from kvstore.network.messages import ChunkEntry, Pull, Push, PushEntry
from kvstore.server.shard.push_pull import MAX_ACK_ROUNDS_AHEAD
from tests.server.shard.conftest import f


def push_and_pull(w, number):
    pull = Pull(sequence=8, rank=0, entries=[ChunkEntry("w", 0, number, 1)], timeout=1.0)
    return w.send(0, Push(sequence=7, rank=0, entries=[PushEntry("w", 0, number, "none")], pull=pull), f(1, 2))


def test_a_carried_pull_waits_for_its_round(w):
    assert push_and_pull(w, 1) == ["w0 ack 7"]
    assert w.push(1, "w", 1, f(10, 20)) == ["w1 ack 2", "w0 w@1 [11.0, 22.0]"]


def test_the_last_push_gets_the_sum_at_once(w):
    w.push(1, "w", 1, f(10, 20))
    assert push_and_pull(w, 1) == ["w0 ack 7", "w0 w@1 [11.0, 22.0]"]


def test_a_carried_pull_fails_under_its_own_number(w):
    push_and_pull(w, 1)
    (failure,) = w.tick(w.now + 2)
    assert failure.startswith("w0 failed 8: OperationTimeoutError")


def test_a_worker_that_is_far_ahead_is_held_back(w):
    assert push_and_pull(w, MAX_ACK_ROUNDS_AHEAD) == ["w0 ack 7"]
    assert push_and_pull(w, MAX_ACK_ROUNDS_AHEAD + 1) == []
