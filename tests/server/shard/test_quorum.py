"""The quorum's decisions: whom a round awaits, who is late, and whose pushes count."""

import math

import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.codecs.none import NoneCodec
from kvstore.errors import KVStoreError
from kvstore.network.messages import Gone
from kvstore.runtime.roster import RosterCopy
from kvstore.server.shard.aggregate import Aggregate, EncodedPush
from kvstore.server.shard.quorum import Attendance, OutlierDetector, PendingRound, Quorum
from kvstore.shared_types import Role
from kvstore.values.magnitude import Magnitude


def quorum_after(events, min_workers):
    """Return the quorum of three workers and the key 'w' after events such as "lost 2, replaced 2, enters 2 5"."""
    quorum = Quorum(3, RosterCopy())
    quorum.min_workers = min_workers
    if "init" not in events:
        quorum.add_key("w")
    for event in filter(None, events.split(", ")):
        name, *numbers = event.split()
        match name, *map(int, numbers):
            case ("init",):
                quorum.add_key("w")
            case "lost", rank:
                quorum.roster.note_gone(Gone(Role.WORKER, rank, True))
                quorum.vacate(rank)
            case "replaced", rank:
                quorum.roster.note_replacement(rank, 1)
                quorum.vacate(rank)
            case "enters", rank, after:
                quorum.roster.note_replacement(rank, quorum.roster.worker(rank).incarnation, has_entered=True)
                quorum.enter(rank, "w", after)
            case "late", rank:
                quorum.withdraw(rank, "w")
            case _:
                raise ValueError(event)
    return quorum


@pytest.mark.parametrize(
    ("min_workers", "events", "pushed", "awaited", "in_vain"),
    [
        (0, "", {0, 1, 2}, [], []),
        (0, "", {1}, [0, 2], []),
        (0, "lost 2", {0, 1}, [2], [2]),
        (0, "lost 2, init", {0, 1}, [2], [2]),
        (0, "late 2", {0, 1}, [], []),
        (0, "late 2, enters 2 4", {0, 1}, [2], []),
        (2, "", {0, 1}, [2], []),  # the minimum alone completes no round
        (2, "lost 2", {0}, [1], []),
        (2, "lost 2", {0, 1}, [], []),
        (2, "lost 2, init", {0, 1}, [], []),
        (2, "lost 1, lost 2", {0}, [1, 2], []),  # too few are left, but replacements may come
        (2, "lost 1, late 2", {0}, [1, 2], []),
        (2, "lost 2, replaced 2", {0, 1}, [], []),
        (2, "replaced 2", {0, 1}, [], []),  # this server has missed the loss
        (2, "lost 2, replaced 2, init", {0, 1}, [], []),
        (2, "lost 2, replaced 2, enters 2 4", {0, 1}, [2], []),
        (2, "lost 2, replaced 2, enters 2 5", {0, 1}, [], []),
        (1, "lost 0, late 1, replaced 2, enters 2 5", set(), [1], []),  # only the late worker can push round 5
        (1, "lost 0, late 1, lost 1, replaced 2, enters 2 5", set(), [], []),
    ],
)
def test_whom_round_5_awaits(min_workers, events, pushed, awaited, in_vain):
    quorum = quorum_after(events, min_workers)
    assert quorum.awaited("w", 5, pushed) == awaited
    assert list(quorum.gone_for_good()) == in_vain


@pytest.mark.parametrize(
    ("min_workers", "events", "pushed", "deadline", "seconds", "late"),
    [
        (0, "", {0, 1}, None, 1e9, []),
        (0, "", {0, 1}, 10.0, 9.9, []),
        (0, "", {0, 1}, 10.0, 10.0, [2]),
        (0, "", {0}, 10.0, 10.0, [1, 2]),
        (0, "lost 2", {0, 1}, 10.0, 10.0, []),  # it is lost, not late
        (2, "", {0}, 10.0, 10.0, []),  # too few have pushed
        (2, "lost 1", {0, 1}, 10.0, 10.0, []),  # a lost worker's push does not make up the minimum
        (1, "late 2", {0}, 10.0, 10.0, [1]),
        (1, "replaced 2, enters 2 5", {0}, 10.0, 10.0, [1]),
    ],
)
def test_who_misses_the_deadline_of_round_5(min_workers, events, pushed, deadline, seconds, late):
    quorum = quorum_after(events, min_workers)
    quorum.add_key("v")
    quorum.deadline = deadline
    pending = [PendingRound("w", 0, 5, pushed)]
    assert quorum.drop_late(pending, ["v", "w"], 100.0) == []
    assert quorum.drop_late(pending, ["v", "w"], 100.0 + seconds) == late
    assert [rank for rank in range(3) if quorum.is_late(rank, "v")] == late, "on all keys of the position"
    assert not set(late) & set(quorum.awaited("w", 5, pushed))


def test_each_round_has_its_own_deadline():
    quorum = quorum_after("", 0)
    quorum.deadline = 10.0
    for number, now, late in [(5, 0.0, []), (6, 9.0, []), (6, 18.0, []), (6, 19.0, [2])]:
        assert quorum.drop_late([PendingRound("w", 0, number, {0, 1})], ["w"], now) == late


@pytest.mark.parametrize(
    ("events", "absent"),
    [
        ("", set()),
        ("lost 2", set()),
        ("lost 1, late 2", set()),
        ("lost 1, lost 2", {1, 2}),
        ("lost 1, lost 2, replaced 2", {1, 2}),
        ("lost 1, lost 2, replaced 2, enters 2 4", set()),
    ],
)
def test_whom_a_checkpoint_does_without(events, absent):
    attendance = Attendance()
    attendance.ranks.add(0)
    quorum_after(events, 3).excuse_absent(attendance)
    assert attendance.absent == absent


@pytest.mark.parametrize(
    ("pushes", "error", "left_out"),
    [
        (["plain", "plain"], None, set()),
        (["plain", "refused", "refused"], "rank 1 refused", set()),
        ([1.0, 1.0, 31.0], None, {2}),
        ([1.0, 1.0, 31.0, "refused"], "rank 3 refused", set()),
        ([1.0, 1.0, math.nan], None, {2}),
        ([1.0, math.nan], "rank 1 has NaN", set()),  # two workers have no majority
        ([1.0, math.nan, math.nan], "rank 1 has NaN", set()),
        ([1.0, 1.0, math.nan, math.nan], None, {2, 3}),
        (["sum of 2", "empty"], None, set()),
        (["plain", "empty"], "round 5 of key 'w' is aborted on all ranks: it has the gradients of 1 workers", set()),
    ],
)
def test_the_verdict_on_a_complete_round(pushes, error, left_out):
    attendance = Attendance()
    for rank, push in enumerate(pushes):
        if push == "refused":
            attendance.refused[rank] = KVStoreError(f"rank {rank} refused")
        elif isinstance(push, str):
            attendance.ranks.add(rank)
            attendance.missing_gradients += {"plain": 0, "empty": 1, "sum of 2": -1}[push]
        elif math.isnan(push):
            attendance.add_non_finite(rank, KVStoreError(f"rank {rank} has NaN"), len(pushes))
        else:
            attendance.ranks.add(rank)
            attendance.add_magnitude(rank, Magnitude(push, 100, 30.0), len(pushes))
    assert attendance.settled == set(range(len(pushes)))
    verdict = attendance.verdict("w", 5, tolerates_loss=False)
    assert verdict.left_out == left_out
    if error is None:
        assert verdict.error is None
    else:
        assert verdict.error.text.startswith(error)


def screen_of(norms, steps=None, workers=None):
    screen = OutlierDetector(workers or len(norms))
    for rank, norm in enumerate(norms):
        screen.add(rank, Magnitude(norm, steps[rank] if steps else 100, 30.0))
    return screen


@pytest.mark.parametrize(
    ("norms", "steps", "faulty"),
    [
        ([1, 1, 30], None, set()),
        ([1, 1, 31], None, {2}),
        ([1, 1e9], None, set()),
        ([0, 0, 1], None, set()),
        ([0, 1, 1, 1e3], None, {3}),
        ([1e-9, 1, 1], None, set()),
        ([1, 1, 1, 1e3, 1e6], None, {3, 4}),
        ([1, 1, 500], [1, 1, 500], set()),  # the norm grows with the steps
        ([1, 1, 1], [500, 500, 1], set()),  # or it does not
        ([1, 1, 1e5], [1, 1, 500], {2}),
    ],
)
def test_outliers(norms, steps, faulty):
    assert screen_of(norms, steps).faulty() == faulty


@pytest.mark.parametrize("seed", range(20))
def test_a_push_that_was_safe_never_turns_out_faulty(seed):
    rng = np.random.default_rng(seed)
    norms = (10.0 ** rng.integers(0, 5, 64) * rng.integers(0, 3, 64)).tolist()
    norms[rng.integers(64)] = 1e9
    safe = set()
    for arrived in range(1, 65):
        screen = screen_of(norms[:arrived], workers=64)
        safe |= {rank for rank in range(arrived) if screen.is_safe(rank)}
        assert not safe & screen.faulty()
    assert safe and screen.faulty()


def test_healthy_pushes_are_summed_once_half_of_them_are_there():
    aggregate, held = Aggregate(np.dtype("f4")), []
    aggregate.screen = OutlierDetector(8)
    for rank in range(8):
        context = Context("w", 4, 0, 0, rank=rank, dtype=np.dtype("f4"))
        aggregate.screen.add(rank, Magnitude(1.0 + rank, 10, 30.0))
        aggregate.add(EncodedPush(NoneCodec(), NoneCodec().encode(np.ones(4, "f4"), None, context)[0], context))
        held.append(len(aggregate._held))
    assert held == [1, 2, 3, 0, 0, 0, 0, 0] and aggregate.finish().tolist() == [8] * 4
