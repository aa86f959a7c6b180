"""The tree of the final model, attempt by attempt."""

from __future__ import annotations

from kvstore.network.messages import Failed
from kvstore.network.messages.gossip import Agreed, Finish, Gather, Result
from kvstore.server.gossip.gather import Answer, FinalModelCoordinator
from kvstore.server.gossip.workers import GossipWorkerSlot
from kvstore.server.scheduler.process import Identity
from kvstore.shared_types import Role
from tests.simulator.invariants import check


def worker(rank: int, loss: float | None) -> GossipWorkerSlot:
    return GossipWorkerSlot(Role.WORKER, rank, identity=Identity(endpoint=f"e{rank}"), loss=loss)


WORKERS = {rank: worker(rank, loss) for rank, loss in enumerate([0.5, 0.2, None, 0.3, 0.2])}


def finish(
    rank: int, result: Result | None = None, *, round: int = 1, timeout: float = 20.0, attempt: int = 0
) -> Finish:
    return Finish(
        sequence=10 + rank, rank=rank, round=round, schema="s", timeout=timeout, attempt=attempt, result=result
    )


def called(gathering: FinalModelCoordinator, *ranks: int, now: float = 0.0, round: int = 1) -> None:
    for rank in ranks:
        assert gathering.finish(finish(rank, round=round), now) == []


def places(answers: list[Answer]) -> dict[int, tuple[int | None, list[int]]]:
    """By rank: parent, children."""
    found = {}
    for rank, message in answers:
        assert isinstance(message, Gather)
        found[rank] = (message.parent.rank if message.parent else None, [child.rank for child in message.children])
    return found


def agreed(answers: list[Answer], result: Result) -> list[int]:
    """Who was given this final model, and nothing else was said."""
    assert [message for _, message in answers] == [Agreed(sequence=10 + rank, result=result) for rank, _ in answers]
    return [rank for rank, _ in answers]


def test_mean_is_gathered_when_nobody_trains_any_more() -> None:
    gathering = FinalModelCoordinator("average", WORKERS)
    called(gathering, 4, 0, 1, 3)
    assert gathering.settle(True, 1.0) == []
    answers = gathering.settle(False, 1.0)
    assert places(answers) == {0: (None, [1, 3]), 1: (0, [4]), 3: (0, []), 4: (1, [])}
    assert all(isinstance(message, Gather) and message.sums for _, message in answers)
    assert gathering.settle(False, 2.0) == [], "once"


def test_what_was_lost_is_sent_again_until_it_is_answered() -> None:
    gathering = FinalModelCoordinator("average", WORKERS)
    called(gathering, 0, 1)
    answers = dict(gathering.settle(False, 1.0))
    assert gathering.repeat(1) == [(1, answers[1])]
    gathering.finish(finish(1, attempt=1), 2.0)
    assert gathering.repeat(1) == gathering.repeat(3) == []
    assert gathering.repeat(0) == [(0, answers[0])]


def test_those_who_wait_for_half_their_time_begin_without_the_others() -> None:
    gathering = FinalModelCoordinator("average", WORKERS)
    called(gathering, 0, 1, now=5.0)
    assert gathering.settle(True, 14.9) == []
    assert set(places(gathering.settle(True, 15.0))) == {0, 1}


def test_one_models_way_to_all() -> None:
    for choice, first in (("any", 0), ("best", 1)):
        gathering = FinalModelCoordinator(choice, WORKERS)
        called(gathering, 0, 1, 2, 3, 4)
        answers = gathering.settle(False, 1.0)
        assert not any(isinstance(message, Gather) and message.sums for _, message in answers)
        found = places(answers)
        assert len(found) == 5
        assert found[first][0] is None


def test_best_needs_a_loss() -> None:
    gathering = FinalModelCoordinator("best", WORKERS)
    called(gathering, 2)
    ((rank, answer),) = gathering.settle(False, 1.0)
    assert rank == 2
    assert isinstance(answer, Failed)
    assert answer.sequence == 12
    assert "loss" in answer.failure.text
    check(gathering)


def test_loss_of_a_worker_begins_another_attempt() -> None:
    gathering = FinalModelCoordinator("average", WORKERS)
    called(gathering, 0, 1, 3)
    first = gathering.settle(False, 1.0)
    gathering.leave(1)
    second = gathering.settle(False, 2.0)
    assert places(second) == {0: (None, [3]), 3: (0, [])}
    assert [message.attempt for _, message in first + second if isinstance(message, Gather)] == [1, 1, 1, 2, 2]


def test_it_is_given_once_all_who_wait_have_it() -> None:
    gathering, result = FinalModelCoordinator("average", WORKERS), Result(1, 1, "d")
    called(gathering, 0, 1)
    gathering.settle(False, 1.0)
    gathering.finish(finish(0, result), 1.0)
    assert gathering.settle(False, 1.0) == []
    gathering.finish(finish(1, result), 1.0)
    assert agreed(gathering.settle(False, 1.0), result) == [0, 1]
    gathering.finish(finish(1, result), 3.0)
    assert agreed(gathering.settle(False, 3.0), result) == [1], "again, as that was lost"
    assert gathering.settle(False, 3.0) == []


def test_a_final_model_that_is_there_is_handed_on() -> None:
    """So whoever was left out by a lost worker, or comes late, gets the one that others have."""
    gathering, result = FinalModelCoordinator("average", WORKERS), Result(1, 1, "d")
    called(gathering, 0, 1, 3)
    gathering.settle(False, 1.0)
    gathering.finish(finish(3, result), 1.0)
    gathering.leave(0)
    answers = gathering.settle(False, 2.0)
    assert places(answers) == {3: (None, [1]), 1: (3, [])}
    assert [message.result for _, message in answers if isinstance(message, Gather)] == [result, result]
    gathering.finish(finish(1, result), 2.0)
    assert agreed(gathering.settle(False, 2.0), result) == [1, 3]
    called(gathering, 4)
    assert places(gathering.settle(True, 3.0)) == {1: (None, [4]), 4: (1, [])}, "at once"


def test_another_coordinator_learns_who_has_it() -> None:
    """Its attempts have numbers that workers do not know yet."""
    gathering, result = FinalModelCoordinator("average", WORKERS), Result(1, 7, "d")
    assert gathering.finish(finish(1, result, timeout=0.0, attempt=8), 1.0) == [(1, Agreed(sequence=11))]
    called(gathering, 0)
    assert gathering.settle(True, 2.0) == [], "others may come back"
    answers = gathering.settle(False, 2.0)
    assert places(answers) == {1: (None, [0]), 0: (1, [])}
    assert [message.attempt for _, message in answers if isinstance(message, Gather)] == [9, 9]


def test_after_more_rounds_it_is_outdated() -> None:
    gathering, result = FinalModelCoordinator("average", WORKERS), Result(1, 1, "d")
    gathering.finish(finish(1, result, timeout=0.0), 1.0)
    called(gathering, 0, 3, round=2)
    answers = gathering.settle(False, 2.0)
    assert places(answers) == {0: (None, [3]), 3: (0, [])}
    assert all(isinstance(message, Gather) and message.sums and message.round == 2 for _, message in answers)


def test_who_comes_after_all_have_left_gets_no_other_model() -> None:
    """Also of the next coordinator, which reads in the journal that there was one."""
    gathering = FinalModelCoordinator("average", WORKERS, final=Result(1, 1, "d"))
    called(gathering, 0)
    ((_, answer),) = gathering.settle(False, 1.0)
    assert isinstance(answer, Failed)
    assert (answer.sequence, answer.failure.error) == (10, "PeerLostError")
    assert "requested it too late" in answer.failure.text


def test_half_the_time_restarts_for_each_final_model() -> None:
    gathering, result = FinalModelCoordinator("average", WORKERS), Result(1, 1, "d")
    called(gathering, 0)
    gathering.settle(False, 1.0)
    gathering.finish(finish(0, result), 1.0)
    assert agreed(gathering.settle(False, 1.0), result) == [0]
    called(gathering, 0, now=100.0, round=2)
    assert gathering.settle(True, 109.0) == []
    assert set(places(gathering.settle(True, 110.0))) == {0}
