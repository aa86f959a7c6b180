"""Operations and their parts: order of pushes and pulls, answers, failures, deadlines, lost servers and connections."""

from __future__ import annotations

import pytest

from kvstore.distributed.operation import UNTIL_DEADLINE, Request
from kvstore.distributed.session.lane import MIN_RECONNECT_SECONDS
from kvstore.errors import KVStoreError, OperationTimeoutError, PeerLostError, ProtocolError
from kvstore.network.messages import (
    Ack,
    Again,
    AskStatus,
    Barrier,
    Beat,
    ChunkEntry,
    Message,
    ReadState,
    State,
    ValueEntry,
    Values,
)
from kvstore.network.messages import Pull as PullMessage
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.shared_types import Frame
from tests.kvstore.distributed.session.driver import LOST, Harness, failed, pull, push, values
from tests.simulator.invariants import check


def test_push_is_done_when_acknowledged() -> None:
    harness = Harness()
    assert harness.submit("push", push("a", 1), push("a", 1, server=1, chunk=1)) == [
        ("server-0", "push a#0@1"),
        ("server-1", "push a#1@1"),
    ]
    harness.receive("server-0", Ack(sequences=[1]))
    assert not harness.operations["push"].done
    harness.receive("server-0", Ack(sequences=[1]))
    harness.receive("server-0", Ack(sequences=[2]))
    assert not harness.operations["push"].done, "server 0 cannot acknowledge what server 1 was sent"
    harness.receive("server-1", Ack(sequences=[2]))
    assert harness.error("push") is None
    assert harness.released == [8, 8]
    assert not harness.session._operations


def test_pull_fills_its_target() -> None:
    harness = Harness()
    part = pull("a", 3)
    harness.submit("pull", part)
    harness.receive("server-0", *values("a", 2))
    harness.receive("server-1", *values("a", 3))
    assert not part.target.any(), "another round, another server"
    harness.receive("server-0", *values("a", 3))
    assert harness.error("pull") is None
    assert part.target.tolist() == [3] * 8


def test_empty_values() -> None:
    harness = Harness()
    harness.submit("pull", pull("empty", 1, size=0))
    harness.receive("server-0", *values("empty", 1, size=0))
    assert harness.error("pull") is None


@pytest.mark.parametrize("size", [0, 4, 16])
def test_values_of_the_wrong_size_fail_their_pull_alone(size: int) -> None:
    harness = Harness()
    bad, good = pull("bad", 1), pull("good", 1)
    harness.submit("bad", bad)
    harness.submit("good", good)
    harness.receive("server-0", *values("bad", 1, size))
    error = harness.error("bad")
    assert isinstance(error, ProtocolError)
    assert error.text == f"chunk 0 of key 'bad' arrived with {size} bytes, expected 8"
    assert not bad.target.any()
    harness.receive("server-0", *values("good", 1))
    assert harness.error("good") is None


@pytest.mark.parametrize(
    ("sender", "message", "frames"),
    [
        ("server-0", Values(entries=[ValueEntry(ChunkEntry("a", 0, 1, 1), 1)]), []),
        ("server-7", Values(entries=[]), []),
        ("scheduler", Values(entries=[]), []),
        ("server-0", Beat(), []),
        ("server-0", PullMessage(sequence=1, rank=0, entries=[], timeout=1.0), []),
    ],
)
def test_what_no_server_sends_is_refused(sender: str, message: Message, frames: list[Frame]) -> None:
    harness = Harness()
    part = pull("a", 1)
    harness.submit("pull", part)
    with pytest.raises(ProtocolError):
        harness.receive(sender, message, frames)
    check(harness.session)
    assert not harness.operations["pull"].done


# --- order ------------------------------------------------------------------------------------------------------------


def test_push_waits_for_the_pull_before_it_and_for_no_other_chunk() -> None:
    harness = Harness()
    assert harness.submit("pull", pull("a", 1)) == [("server-0", "pull a#0@1")]
    assert harness.submit("push", push("a", 2), push("a", 2, chunk=1), push("b", 1)) == [
        ("server-0", "push a#1@2"),
        ("server-0", "push b#0@1"),
    ]
    assert harness.receive("server-0", *values("a", 1)) == [("server-0", "push a#0@2")]


def test_pipelined_rounds_do_not_wait_for_their_own_pull() -> None:
    """A push waited for a pull that waited for that push."""
    harness = Harness()
    assert harness.submit("first", push("a", 1), pull("a", 1)) == [
        ("server-0", "push a#0@1"),
        ("server-0", "pull a#0@1"),
    ]
    assert harness.submit("second", push("a", 2), pull("a", 2)) == [("server-0", "pull a#0@2")]
    assert harness.submit("third", push("a", 3), pull("a", 3)) == [("server-0", "pull a#0@3")]
    assert harness.receive("server-0", *values("a", 1)) == [("server-0", "push a#0@2")]
    assert harness.receive("server-0", *values("a", 2)) == [("server-0", "push a#0@3")]


def test_push_waits_for_every_pull_of_an_earlier_round() -> None:
    harness = Harness()
    harness.submit("one", pull("a", 1))
    harness.submit("two", pull("a", 1), push("b", 1))
    assert harness.submit("push", push("a", 2)) == []
    assert harness.receive("server-0", *values("a", 1)) == [("server-0", "push a#0@2")], "one value answers both"


def test_push_goes_when_the_pull_before_it_fails() -> None:
    harness = Harness()
    harness.submit("pull", pull("a", 1))
    harness.submit("push", push("a", 2))
    assert harness.receive("server-0", failed(1, ChunkEntry("a", 0, 1, 1))) == []
    assert harness.tick(0.1) == [("server-0", "push a#0@2")]


def test_a_deadline_ends_the_wait_for_a_push_not_its_delivery() -> None:
    """A dropped push left its round open for ever, on all ranks."""
    harness = Harness()
    harness.submit("pull", pull("a", 1))
    harness.submit("push", push("a", 2), deadline=1.0)
    harness.submit("next", push("a", 3))
    harness.tick(1.0)
    assert isinstance(harness.error("push"), OperationTimeoutError)
    assert harness.released == []
    assert harness.receive("server-0", *values("a", 1)) == [("server-0", "push a#0@2"), ("server-0", "push a#0@3")]
    harness.receive("server-0", Ack(sequences=[2]))
    assert sum(harness.released) == 16, "what is delivered counts no longer"


def test_larger_priority_is_sent_first() -> None:
    harness = Harness()
    parts = [push(key, 1, 2000, priority=priority) for key, priority in (("a", 0), ("b", 1), ("c", 2))]
    assert harness.submit("all", *parts) == [("server-0", "push c#0@1")]
    assert harness.receive("server-0", Ack(sequences=[1])) == [("server-0", "push b#0@1")]


def test_pushes_never_exceed_their_credit() -> None:
    harness = Harness()
    sent = harness.submit("many", *[push("a", 1, 700, chunk=chunk) for chunk in range(10)])
    sequence, in_flight, total = 0, len(sent), len(sent)
    while in_flight:
        assert in_flight * 700 <= 2048
        sequence += 1
        new = harness.receive("server-0", Ack(sequences=[sequence]))
        total, in_flight = total + len(new), in_flight + len(new) - 1
    assert total == 10
    assert harness.error("many") is None


def test_pull_without_credit_goes_after_some_ticks_without_an_answer() -> None:
    harness = Harness()
    harness.submit("waits", pull("a", 1, 2048))
    assert harness.submit("later", pull("b", 0, 2048)) == []
    assert harness.tick(0.1) == [("server-0", "pull b#0@0")]


# --- requests ---------------------------------------------------------------------------------------------------------


def test_request_is_repeated_on_a_new_connection_with_its_number_and_the_seconds_left() -> None:
    harness = Harness()
    barrier = Barrier(sequence=0, rank=1, turn=1, timeout=UNTIL_DEADLINE)
    assert harness.submit("barrier", Request(SCHEDULER, barrier)) == [(SCHEDULER, "Barrier")]
    assert not [second for second in range(1, 40) if harness.tick(float(second))], "an answer may take its time"
    assert harness.unreachable("server-0") == [("server-0", "reconnect")]
    assert harness.unreachable(SCHEDULER) == [(SCHEDULER, "reconnect"), (SCHEDULER, "Barrier")]
    first, again = harness.messages
    assert isinstance(first, Barrier) and isinstance(again, Barrier)
    assert first.sequence == again.sequence == 1
    assert [first.timeout, again.timeout] == pytest.approx([54.0, 18.9])
    harness.receive(SCHEDULER, Ack(sequences=[1]))
    assert harness.error("barrier") is None
    assert harness.tick(59.0) == []


def test_request_gets_its_answer_once() -> None:
    harness = Harness()
    request = Request("server-1", ReadState(sequence=0, rank=1, key="a", chunk=0))
    harness.submit("state", request)
    answers = [State(sequence=1, key="a", chunk=0, step=step, names=[], dtypes=[]) for step in (3, 4)]
    for answer in answers:
        harness.receive("server-1", answer)
    assert request.answer == (answers[0], ())


def test_failed_request() -> None:
    harness = Harness()
    harness.submit("status", Request("server-1", AskStatus(sequence=0)))
    harness.receive("server-1", failed(99))
    harness.receive(SCHEDULER, failed(98))
    assert not harness.operations["status"].done
    harness.receive("server-1", failed(1))
    error = harness.error("status")
    assert isinstance(error, PeerLostError)
    assert (error.text, error.role, error.rank, error.age) == ("server 0 was lost", "server", 0, 15.0)


# --- failures ---------------------------------------------------------------------------------------------------------


def test_failure_names_the_chunks_that_it_hits() -> None:
    harness = Harness()
    harness.submit("hold", push("z", 1, 2048))
    harness.submit("bad", push("a", 1))
    harness.submit("good", push("b", 1))
    assert harness.receive("server-0", Ack(sequences=[1])) == [("server-0", "push a#0@1"), ("server-0", "push b#0@1")]
    harness.receive("server-0", failed(2, ChunkEntry("a", 0, 1, 0)))
    assert isinstance(harness.error("bad"), PeerLostError)
    assert not harness.operations["good"].done
    harness.receive("server-0", Ack(sequences=[2]))
    assert harness.error("good") is None


def test_one_failed_part_ends_the_operation_but_its_pushes_are_delivered() -> None:
    harness = Harness()
    harness.submit("all", push("a", 1, 2048), push("b", 1, 2048), pull("c", 1, server=1))
    assert harness.submit("behind", push("c", 2, server=1)) == []
    assert harness.receive("server-0", failed(1)) == []
    assert isinstance(harness.error("all"), PeerLostError)
    assert harness.tick(0.1) == [("server-1", "push c#0@2")]
    assert harness.receive("server-0", Ack(sequences=[1])) == [("server-0", "push b#0@1")]
    assert harness.released == [2048]


def test_deadline_names_who_has_not_answered_and_why() -> None:
    harness = Harness()
    harness.now = 100.0
    harness.submit("pull of key 'a'", pull("a", 1), pull("b", 1, server=1), deadline=110.0)
    harness.receive("server-1", failed(None, error=ProtocolError("message of job 'x', this is job 'y'")))
    harness.tick(109.9)
    assert not harness.operations["pull of key 'a'"].done
    harness.tick(110.0)
    error = harness.error("pull of key 'a'")
    assert isinstance(error, OperationTimeoutError)
    assert error.text == (
        "pull of key 'a' did not finish within 10.0 s: no response yet from server-0, server-1; server-1 rejected a "
        "message: message of job 'x', this is job 'y' (KVSTORE_TIMEOUT sets the limit; `gradkv status` lists "
        "the job's processes)"
    )
    assert not harness.session._operations


def test_lost_server_ends_what_waits_for_it_now_and_later() -> None:
    harness = Harness()
    harness.submit("push 0", push("a", 1))
    harness.submit("both", pull("a", 1), pull("a", 1, server=1, chunk=1))
    harness.submit("behind", push("a", 2))
    harness.submit("ask 0", Request("server-0", AskStatus(sequence=0)))
    harness.submit("push 1", push("b", 1, server=1))
    harness.session.fail_server(0, LOST)
    check(harness.session)
    for name in ("push 0", "both", "behind", "ask 0"):
        assert repr(harness.error(name)) == repr(LOST), name
    assert harness.submit("late", push("a", 3), pull("a", 3)) == []
    assert repr(harness.error("late")) == repr(LOST)
    assert harness.released == [8, 8, 8, 0], "the late pull took no room"
    assert not harness.operations["push 1"].done
    harness.receive("server-1", Ack(sequences=[5]))
    assert harness.error("push 1") is None


def test_push_freed_by_a_lost_server_goes_at_the_next_tick() -> None:
    harness = Harness()
    harness.submit("both", pull("a", 1), pull("a", 1, server=1, chunk=1))
    assert harness.submit("behind", push("a", 2, server=1, chunk=1)) == []
    harness.session.fail_server(0, LOST)
    assert harness.tick(0.1) == [("server-1", "push a#1@2")]


def test_broken_job_ends_everything() -> None:
    harness = Harness()
    error = PeerLostError("the scheduler is lost", role="scheduler", rank=0, age=15.0)
    harness.submit("push", push("a", 1))
    harness.submit("pull", pull("a", 1), more=5)
    harness.session.fail_all(error)
    check(harness.session)
    assert harness.submit("late", push("a", 2, 100)) == []
    assert repr([harness.error(name) for name in ("push", "pull", "late")]) == repr([error] * 3)
    assert harness.released == [8, 100]
    assert harness.tick(100.0) == []


def test_batch_of_an_operation_that_has_ended_is_given_up() -> None:
    harness = Harness()
    harness.submit("push", push("a", 1), more=1)
    harness.session.fail_all(LOST)
    assert harness.session.queue(harness.operations["push"], [push("a", 1, 100, chunk=1)], 0.0) == []
    assert harness.session.send_queued(0.0) == []
    assert harness.released == [8, 100]


def test_what_is_unanswered_goes_again_when_its_connection_was_lost_and_only_then() -> None:
    harness = Harness()
    harness.submit("one", push("a", 1), push("b", 1, server=1), pull("a", 1))
    harness.submit("two", push("c", 1))
    harness.receive("server-0", Ack(sequences=[1]))
    assert not any(harness.tick(second) for second in range(1, 59))
    assert harness.unreachable("server-0") == [
        ("server-0", "reconnect"),
        ("server-0", "pull a#0@1"),
        ("server-0", "push c#0@1"),
    ]
    assert harness.unreachable("server-1") == [("server-1", "reconnect"), ("server-1", "push b#0@1")]


def test_a_peer_that_breaks_every_connection_does_not_get_all_the_time() -> None:
    harness = Harness()
    harness.submit("push", push("a", 1))
    again = [("server-0", "reconnect"), ("server-0", "push a#0@1")]
    assert harness.unreachable("server-0") == again
    assert harness.unreachable("server-0") == [("server-0", "reconnect")], "only to drop the transport's queue"
    assert harness.unreachable("server-0") == harness.unreachable("server-0") == []
    assert harness.tick(MIN_RECONNECT_SECONDS) == again
    assert harness.tick(2 * MIN_RECONNECT_SECONDS) == []


def test_a_server_asks_for_what_came_too_early() -> None:
    harness = Harness()
    harness.submit("push", push("a", 1))
    assert harness.receive("server-0", Again(sequence=1)) == [("server-0", "push a#0@1")]
    assert harness.receive("server-0", Again(sequence=7)) == []


def test_a_caller_that_gives_up_learns_of_it_at_once() -> None:
    harness = Harness()
    harness.submit("push", push("b", 1), more=5)
    operation, errors = harness.operations["push"], list[KVStoreError | None]()
    operation.failed = errors.append
    harness.session.fail(operation, LOST)
    assert errors == [LOST]
    harness.receive("server-0", Ack(sequences=[1]))
    assert harness.released == [8], "it was delivered all the same"


def test_time_in_which_pushes_are_on_their_way() -> None:
    harness = Harness()
    harness.submit("push", push("a", 1), push("b", 1, server=1))
    harness.now = 2.0
    harness.receive("server-0", Ack(sequences=[1]))
    harness.now = 3.0
    harness.receive("server-1", Ack(sequences=[2]))
    harness.tick(9.0)
    harness.submit("pull", pull("a", 1))
    harness.tick(10.0)
    assert harness.session.push_seconds == 3.0


def test_a_timeout_names_the_address_of_an_unreachable_server_and_an_outage_is_news_once() -> None:
    harness, problem = Harness(), "10.0.0.2:4711: connection refused"
    harness.submit("push", push("w", 1), deadline=5.0)
    news = [harness.session.note_link("server-0", text) for text in (problem, problem, "", problem)]
    assert news == [True, False, False, True]
    harness.tick(6.0)
    assert f"cannot reach server-0 at {problem}" in str(harness.error("push"))


def test_a_large_transfer_that_times_out_is_blamed_on_the_link_first() -> None:
    harness = Harness()
    harness.submit("pull of key 'a'", pull("a", 1, size=2_000_000), deadline=10.0)
    harness.tick(10.0)
    text = harness.error("pull of key 'a'").text
    assert "up to 2.0 MB are still in flight between this machine and server-0" in text
    assert "this machine's link is too slow" in text and "no response" not in text
