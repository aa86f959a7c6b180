"""A push that carries its pull, as in the direct exchange of a small key."""

from msgspec import structs

from kvstore.network.messages import Ack, Again, ChunkEntry, Pull, Push, PushEntry, Values
from kvstore.server.shard.push_pull import NEAR
from tests.server.shard.conftest import f


def push_and_withdraw(w, number):
    """Return the types of the answers to each of the two messages."""
    pull = Pull(sequence=7, rank=0, entries=[ChunkEntry("w", 0, number, 1)], timeout=1.0)
    push = Push(sequence=7, rank=0, entries=[PushEntry("w", 0, number, "none")], pull=pull)
    sent = [(push, [f(1, 2).tobytes()]), (structs.replace(pull, withdraws=True), [])]
    return [[type(answer.message) for answer in w.shard.receive("direct", *message, 0.0)] for message in sent]


def test_a_withdrawn_pull_gets_no_value_and_its_push_counts(w):
    assert push_and_withdraw(w, 1) == [[], [Ack]]
    assert w.push(1, "w", 1, f(10, 20)) == ["w1 ack 2"]
    assert w.pull(0, "w", 1) == ["w0 w@1 [11.0, 22.0]"]


def test_an_answered_pull_cannot_be_withdrawn(w):
    w.push(1, "w", 1, f(10, 20))
    assert push_and_withdraw(w, 1) == [[Values], []]


def test_a_worker_that_is_far_ahead_is_sent_the_usual_way(w):
    assert push_and_withdraw(w, NEAR)[0] == []
    assert push_and_withdraw(w, NEAR + 1)[0] == [Again]
