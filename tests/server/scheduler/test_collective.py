"""Barriers and all-gathers: one outcome for all, whatever the order of calls, repeats and departures."""

from __future__ import annotations

import pytest

from kvstore.errors import ProtocolError
from kvstore.group.description import Subject
from kvstore.network.messages import Ack, AllGather, AllGathered, Barrier, Failed, Gone
from kvstore.server.scheduler.collective import CollectiveCalls, CollectiveReply, Participants
from kvstore.shared_types import LAST_STEP_TOPIC, Role
from tests.simulator.invariants import check

LOST = Gone(Role.WORKER, 2, True, 15.5)
LEFT = Gone(Role.WORKER, 2, False)


def barrier(rank: int, turn: int = 0, *, sequence: int | None = None, timeout: float = 60.0) -> Barrier:
    return Barrier(sequence=10 * turn + rank if sequence is None else sequence, rank=rank, turn=turn, timeout=timeout)


def gather(rank, value, turn=0, topic="compression", round=None, sequence=None):
    sequence = 10 * turn + rank if sequence is None else sequence
    return AllGather(sequence=sequence, rank=rank, topic=topic, turn=turn, round=round, value=value, timeout=60.0)


def values_of(answer):
    assert isinstance(answer.message, AllGathered)
    return [(rank, answer.frames[index].decode()) for rank, index in answer.message.ranks]


def acks(*ranks: int) -> list[CollectiveReply]:
    return [CollectiveReply(rank, Ack(sequences=[rank])) for rank in ranks]


def failures(answers: list[CollectiveReply]) -> list[tuple[int, str]]:
    found = []
    for rank, message, _ in answers:
        assert isinstance(message, Failed)
        found.append((rank, message.failure.error))
    return found


def text_of(answer: CollectiveReply) -> str:
    assert isinstance(answer[1], Failed)
    return answer[1].failure.text


def test_barrier_is_answered_when_all_have_called() -> None:
    collective = CollectiveCalls(3)
    assert collective.call(barrier(2), 0.0) == []
    assert collective.call(barrier(0), 1.0) == []
    assert collective.call(barrier(0), 2.0) == []  # repeated while it is open
    assert collective.call(barrier(1), 3.0) == acks(0, 1, 2)
    assert collective.call(barrier(2), 4.0) == acks(2)  # the Ack was lost
    check(collective)


def test_turns_do_not_mix() -> None:
    collective = CollectiveCalls(3)
    collective.call(barrier(0, 0), 0.0)
    assert collective.call(barrier(1, 1), 0.0) == []
    assert collective.call(gather(1, "x"), 0.0) == []
    assert collective.call(barrier(1, 0), 0.0) == []
    assert collective.call(barrier(2, 0), 0.0) == acks(0, 1, 2)
    check(collective)


def test_one_turn_called_twice_is_refused() -> None:
    collective = CollectiveCalls(2)
    collective.call(barrier(0, sequence=4), 0.0)
    with pytest.raises(ProtocolError, match="worker 0 called barrier 0 twice, with sequence numbers 4 and 5"):
        collective.call(barrier(0, sequence=5), 0.0)


def test_timeout_names_who_has_not_called_and_late_callers_get_the_same() -> None:
    collective = CollectiveCalls(4)
    collective.call(barrier(1, timeout=60.0), 0.0)
    collective.call(barrier(3, timeout=10.0), 1.0)
    collective.call(barrier(2, turn=1, timeout=5.0), 1.0)
    collective.call(barrier(1, turn=1, timeout=50.0), 1.0)
    assert failures(collective.tick(6.0)) == [(1, "OperationTimeoutError"), (2, "OperationTimeoutError")]
    assert collective.tick(10.9) == []
    answers = collective.tick(11.0)
    assert failures(answers) == [(1, "OperationTimeoutError"), (3, "OperationTimeoutError")]
    assert text_of(answers[0]) == (
        "barrier 0 did not complete within 11 s: not called yet by worker 0, 2 (of 4) (KVSTORE_TIMEOUT sets the limit)"
    )
    assert collective.tick(400.0) == []  # nothing is forgotten that a worker has yet to get
    assert failures(collective.call(barrier(0), 500.0)) == [(0, "OperationTimeoutError")]
    check(collective)


@pytest.mark.parametrize(("gone", "kind"), [(LOST, "PeerLostError"), (LEFT, "PeerLeftError")])
def test_gone_worker_ends_waits_of_now_and_later(gone: Gone, kind: str) -> None:
    collective = CollectiveCalls(3)
    collective.call(barrier(0), 0.0)
    collective.call(gather(1, "x"), 0.0)
    answers = collective.set_participants(Participants({0, 1, 2}, gone={2: gone}))
    assert failures(answers) == [(0, kind), (1, kind)]
    failed = answers[0][1]
    assert isinstance(failed, Failed)
    assert failed.failure.facts["rank"] == 2
    assert failed.failure.facts["role"] == "worker"
    assert failed.failure.facts.get("age") == (15.5 if gone.lost else None)
    assert "worker 2" in failed.failure.text
    assert failures(collective.call(barrier(1), 1.0)) == [(1, kind)]
    assert failures(collective.call(barrier(0, 1), 2.0)) == [(0, kind)]
    check(collective)


def test_lost_worker_with_exit_code_is_named_with_it() -> None:
    collective = CollectiveCalls(2)
    collective.call(barrier(0), 0.0)
    (answer,) = collective.set_participants(Participants({0, 1}, gone={1: Gone(Role.WORKER, 1, True, 0.5, -9)}))
    assert "worker 1 ended with exit code -9; its last heartbeat was 0.5 s before" in text_of(answer)


def test_worker_that_called_before_it_left_counts_but_not_one_that_died() -> None:
    for gone, expected in ((LEFT, ["Ack", "Ack", "Ack"]), (LOST, ["Failed", "Failed"])):
        collective = CollectiveCalls(3)
        collective.call(barrier(0), 0.0)
        collective.call(barrier(2), 0.0)
        answers = collective.set_participants(Participants({0, 1, 2}, gone={2: gone}))
        if not answers:
            answers = collective.call(barrier(1), 0.0)
        assert [type(message).__name__ for _, message, _ in answers] == expected
        check(collective)


def test_settled_call_stays_settled() -> None:
    collective = CollectiveCalls(3)
    for rank in range(3):
        collective.call(barrier(rank), 0.0)
    assert collective.set_participants(Participants({0, 1, 2}, gone={2: LOST})) == []
    assert collective.tick(59.0) == []
    assert collective.call(barrier(1), 59.0) == acks(1)


def test_all_gather_gives_every_rank_all_values_and_sends_equal_ones_once() -> None:
    collective = CollectiveCalls(3)
    assert collective.call(gather(1, "b"), 0.0) == []
    assert collective.call(gather(2, "a"), 0.0) == []
    answers = collective.call(gather(0, "a"), 0.0)
    assert [answer.rank for answer in answers] == [0, 1, 2]
    for answer in answers:
        assert values_of(answer) == [(0, "a"), (1, "b"), (2, "a")]
        assert answer.frames == [b"a", b"b"] and not answer.message.is_late


def test_workers_in_different_calls_fail_at_once() -> None:
    collective = CollectiveCalls(3)
    assert collective.call(gather(0, "2bit", turn=2), 0.0) == []
    assert collective.call(barrier(1, turn=7), 0.0) == []
    answers = collective.call(gather(2, "w", topic="broadcast"), 0.0)
    assert sorted(failures(answers)) == [(rank, "MismatchError") for rank in range(3)]
    assert {text_of(answer) for answer in answers} == {
        "deadlock: the workers are waiting for each other in different calls: worker 0 in "
        "agreement on compression (call 2); worker 1 "
        "in barrier 7; worker 2 in agreement on broadcast (call 0). Make these calls on every rank, in the same order"
    }
    check(collective)


def test_a_late_copy_of_a_finished_call_is_nobody_waiting() -> None:
    collective = CollectiveCalls(2)
    collective.call(barrier(0, turn=1), 0.0)
    collective.call(barrier(1, turn=1), 0.0)
    collective.tick(100.0)  # forgotten
    assert collective.call(barrier(0, turn=1), 101.0) == []
    assert collective.call(barrier(1, turn=2), 102.0) == []  # worker 0 is still computing
    assert collective.call(barrier(0, turn=2), 103.0) == [
        CollectiveReply(0, Ack(sequences=[20])),
        CollectiveReply(1, Ack(sequences=[21])),
    ]


def test_nothing_is_kept_for_ever() -> None:
    collective = CollectiveCalls(2)
    for turn in range(100):
        collective.call(barrier(0, turn), float(turn))
        collective.call(barrier(1, turn), float(turn))
        collective.tick(float(turn))
    assert len(collective._gatherings) == 61  # those of the last 60 s, which a worker may still repeat
    collective.tick(1000.0)
    assert not collective._gatherings


# --- jobs that tolerate lost workers ----------------------------------------------------------------------------------


def test_complete_when_all_that_can_have_called() -> None:
    collective = CollectiveCalls(3)
    collective.call(barrier(0, sequence=5), 0.0)
    collective.call(barrier(2, sequence=7), 2.0)
    assert collective.set_participants(Participants({0, 2})) == [
        CollectiveReply(0, Ack(sequences=[5])),
        CollectiveReply(2, Ack(sequences=[7])),
    ], "1 was lost"
    assert collective.call(barrier(0, sequence=5), 4.0) == [CollectiveReply(0, Ack(sequences=[5]))], (
        "its answer was lost"
    )
    assert collective.call(barrier(0, 1, sequence=6), 4.0) == [], "the next barrier"
    assert collective.set_participants(Participants({0, 2})) == []
    check(collective)


def test_calls_of_the_lost_are_forgotten_with_their_deadlines() -> None:
    collective = CollectiveCalls(3)
    collective.call(barrier(0, timeout=5.0), 0.0)
    collective.call(barrier(1, timeout=50.0), 0.0)
    assert collective.set_participants(Participants({1, 2})) == []
    assert collective.tick(10.0) == []
    assert collective.call(barrier(2), 11.0) == acks(1, 2)
    assert collective.set_participants(Participants({0, 1, 2})) == []
    collective.call(barrier(0, 1), 12.0)
    assert collective.set_participants(Participants({1, 2})) == []
    assert not collective.has_open_calls
    check(collective)


def test_turn_is_that_of_the_barrier_in_which_workers_wait() -> None:
    collective = CollectiveCalls(2)
    assert collective.turn == 1
    collective.call(barrier(0, 1), 0.0)
    assert collective.turn == 1
    collective.call(barrier(1, 1), 0.0)
    assert collective.turn == 2


def test_joiners_do_not_keep_old_calls() -> None:
    collective = CollectiveCalls(2)
    for turn in (1, 2, 3):
        collective.call(barrier(0, turn), 0.0)
        collective.call(barrier(1, turn), 0.0)
    collective.set_participants(Participants({0, 1, 2}))
    collective.tick(100.0)
    assert not collective._gatherings


def test_replacement_passes_barriers_and_gets_the_settings_of_the_job() -> None:
    collective, topic = CollectiveCalls(2), "the settings of LocalSteps"
    for turn, value in enumerate(("first", "second")):
        for rank in (0, 1):
            collective.call(gather(rank, value, turn, topic), 0.0)
    collective.set_participants(Participants({0}, entering={1}))
    collective.tick(1000.0)
    assert collective.call(barrier(1), 1000.0, incarnation=1) == acks(1)
    for value, recorded in (("first", "first"), ("other", "second")):
        (answer,) = collective.call(gather(1, value, topic=topic), 1000.0, incarnation=1)
        assert values_of(answer) == [(0, recorded), (1, recorded)] and answer.message.is_late
    (answer,) = collective.call(gather(1, "w", topic="broadcast"), 1000.0, incarnation=1)
    assert values_of(answer) == []


def test_all_gather_at_a_round_waits_for_replacements_and_puts_an_original_worker_first() -> None:
    collective = CollectiveCalls(3)
    collective.set_participants(Participants({2}, replacements={1}, entering={0}))
    assert collective.call(gather(0, "entering", round=7), 0.0, incarnation=1) == []
    assert collective.call(gather(2, "original", round=7), 0.0) == []
    answers = collective.call(gather(1, "replacement", round=7), 0.0, incarnation=1)
    assert [values_of(answer) for answer in answers] == [[(2, "original"), (1, "replacement"), (0, "entering")]] * 3
    check(collective)


def test_worker_that_enters_after_an_all_gather_gets_its_result_until_a_later_round() -> None:
    collective = CollectiveCalls(2)
    collective.call(gather(0, "a", round=7), 0.0)
    collective.call(gather(1, "b", round=7), 0.0)
    collective.set_participants(Participants({0}, entering={1}))
    collective.tick(1000.0)
    (answer,) = collective.call(gather(1, "late", round=7, sequence=99), 1000.0, incarnation=1)
    assert values_of(answer) == [(0, "a"), (1, "b")] and answer.message.is_late
    collective.call(gather(0, "a", round=8, sequence=5), 1000.0)
    collective.tick(1001.0)
    assert [name.round for name in collective._gatherings] == [8]


def test_barrier_of_the_original_workers_is_no_deadlock_with_a_waiting_replacement() -> None:
    collective = CollectiveCalls(3)
    collective.set_participants(Participants({0, 1}, replacements={2}))
    assert collective.call(gather(2, "c", round=7), 0.0, incarnation=1) == []
    assert collective.call(barrier(0), 0.0) == []
    assert collective.call(barrier(1), 0.0) == acks(0, 1)
    check(collective)


def ends_at(rank, step):
    return gather(rank, str(step), topic=f"{LAST_STEP_TOPIC}{step}", round=3, sequence=step)


def test_a_worker_that_wants_to_end_learns_of_each_later_step():
    collective = CollectiveCalls(2)
    assert collective.call(ends_at(0, 33), 0.0) == collective.note_step(1, 33) == []
    assert [values_of(answer) for answer in collective.note_step(1, 34)] == [[(1, "34")]]
    assert collective.call(ends_at(1, 36), 0.0) == []
    assert [values_of(answer) for answer in collective.call(ends_at(0, 34), 0.0)] == [[(1, "36")]]
    assert [values_of(answer) for answer in collective.call(ends_at(0, 36), 0.0)] == [[(0, "36"), (1, "36")]] * 2


def test_the_end_waits_for_a_joiner_from_its_first_step_until_it_is_gone():
    collective = CollectiveCalls(1)
    collective.set_participants(Participants({0}, entering={1}))
    assert len(collective.call(ends_at(0, 30), 0.0)) == 1
    assert collective.note_step(1, 31) == collective.call(ends_at(0, 33), 0.0) == []
    assert [values_of(answer) for answer in collective.set_participants(Participants({0}))] == [[(0, "33")]]


@pytest.mark.parametrize("topic", [f"{LAST_STEP_TOPIC}3", Subject.DATA.topic])
def test_a_value_that_the_scheduler_has_to_read_is_checked(topic):
    collective = CollectiveCalls(2)
    with pytest.raises(ProtocolError, match="worker 0 sent"):
        collective.call(gather(0, "[", topic=topic), 0.0)
    assert not collective.has_open_calls


def test_a_restarted_scheduler_has_no_description_for_a_joiner():
    (answer,) = CollectiveCalls(2).call(gather(1, "{}", 1, Subject.DATA.topic), 0.0, incarnation=1)
    assert values_of(answer) == []
