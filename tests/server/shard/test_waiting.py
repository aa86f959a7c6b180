"""Requests that wait: retried in order, replaced when sent again, ended by their deadline; and what is sent."""

from __future__ import annotations

from functools import partial

from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.network.messages import Ack, ChunkEntry, Failed, ValueEntry, Values
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.waiting import OnTimeout, Outbox, PendingRequest, PendingRequests
from kvstore.shared_types import Failure

ENTRY = ChunkEntry("w", 0, 1, 1)


class Harness:
    def __init__(self) -> None:
        self.out = Outbox(100)
        self.waiting = PendingRequests(self.out)
        self.ready: set[str] = set()
        self.answered: list[str] = []

    def add(self, subject: str, name: str, sender: str = "a", sequence: int = 1, deadline: float = 10.0) -> None:
        def attempt() -> OnTimeout | None:
            if name not in self.ready:
                return lambda: OperationTimeoutError(name)
            self.answered.append(name)
            return None

        self.waiting.serve(subject, PendingRequest(sender, sequence, deadline, attempt))

    def left(self) -> int:
        return sum(map(len, self.waiting._by_subject.values()))

    def expire(self, now: float) -> list[str]:
        self.waiting.expire(now)
        messages = [action.message for action in self.out.take() if isinstance(action, Send)]
        return [message.failure.text for message in messages if isinstance(message, Failed)]


def test_waiters_of_a_subject_are_retried_in_order_until_they_are_answered() -> None:
    harness = Harness()
    for sequence, name in enumerate(["one", "two", "three"]):
        harness.add("x", name, sequence=sequence)
    harness.add("y", "other", sequence=3)
    harness.ready |= {"three", "one", "other"}
    harness.waiting.retry("x")
    assert harness.answered == ["one", "three"]
    assert harness.left() == 2
    harness.ready.add("two")
    harness.waiting.retry("x")
    harness.waiting.retry("x")
    assert harness.answered == ["one", "three", "two"]
    harness.waiting.retry_all()
    assert harness.answered == ["one", "three", "two", "other"]
    assert harness.left() == 0


def test_request_that_comes_again_takes_the_place_of_the_first() -> None:
    harness = Harness()
    harness.add("x", "first", deadline=5.0)
    harness.add("x", "again", deadline=9.0)
    harness.add("x", "of another sender", sender="b")
    assert harness.left() == 2
    assert harness.expire(5.0) == []
    harness.ready |= {"first", "again"}
    harness.waiting.retry("x")
    assert harness.answered == ["again"]


def test_deadline_ends_a_wait_with_its_reason() -> None:
    harness = Harness()
    harness.add("x", "soon", sequence=1, deadline=5.0)
    harness.add("x", "later", sequence=2, deadline=6.0)
    assert harness.expire(5.0) == ["soon (KVSTORE_TIMEOUT sets the limit)"]
    assert harness.expire(5.5) == []
    assert harness.expire(7.0) == ["later (KVSTORE_TIMEOUT sets the limit)"]
    assert harness.left() == 0


def test_waiter_may_come_while_others_are_retried() -> None:
    harness = Harness()
    harness.waiting.keep("x", PendingRequest("a", 1, 10.0, partial(harness.add, "x", "new", sequence=2)))
    harness.waiting.retry("x")
    assert harness.left() == 1
    harness.ready.add("new")
    harness.waiting.retry("x")
    assert harness.answered == ["new"]


def test_values_to_one_receiver_share_messages_up_to_the_limit() -> None:
    outbox = Outbox(100)
    entries = [ValueEntry(ChunkEntry("w", chunk, 1, 1), 1) for chunk in range(4)]
    for entry, size in zip(entries, (60, 40, 1, 500), strict=True):
        outbox.value("a", entry, bytes(size))
    outbox.value("b", entries[0], bytes(60))
    outbox.add(Send("a", Ack(sequences=[1])))
    sent = outbox.take()
    values = [
        (action.to, action.message.entries)
        for action in sent
        if isinstance(action, Send) and isinstance(action.message, Values)
    ]
    assert values == [("a", entries[:2]), ("a", entries[2:3]), ("a", entries[3:]), ("b", entries[:1])]
    assert outbox.take() == []


def test_error_is_sent_with_its_facts() -> None:
    outbox = Outbox(100)
    outbox.failed("a", 7, OperationTimeoutError("late", key="w", rank=2), ENTRY)
    outbox.failed("b", 8, KVStoreError("whole"))
    failure = Failure("OperationTimeoutError", "late", {"key": "w", "rank": 2})
    assert outbox.take() == [
        Send("a", Failed(failure=failure, sequence=7, entries=[ENTRY])),
        Send("b", Failed(failure=Failure("KVStoreError", "whole"), sequence=8)),
    ]
