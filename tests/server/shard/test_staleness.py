"""How old a push is, and what that does to it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from kvstore.network.messages import Gone
from kvstore.runtime.roster import RosterCopy
from kvstore.server.shard.async_updates import MAX_HISTOGRAM_AGE, StalenessTracker
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.shared_types import OnStale, Role
from tests.server.shard.conftest import f


def stored(bound: int, policy: OnStale = OnStale.BLOCK, sync: bool = False) -> tuple[StoredKey, StoredChunk]:
    key = StoredKey("w", (4,), np.dtype(np.float32), 4, sync, False, False, bound, policy)
    chunk = DenseChunk("w", 0, 0, np.zeros(4, np.float32), np.zeros(4, np.float32))
    key.chunks[0] = chunk
    return key, chunk


@pytest.mark.parametrize(
    ("bound", "policy", "factor"),
    [(-1, OnStale.DROP, 1), (6, OnStale.DROP, 1), (5, OnStale.DROP, 0), (3, OnStale.SCALE, 0.5), (0, OnStale.BLOCK, 1)],
)
def test_a_push_six_updates_old(bound: int, policy: OnStale, factor: float) -> None:
    key, chunk = stored(bound, policy)
    chunk.step, chunk.seen[1] = 10, 4
    staleness = StalenessTracker()
    assert staleness.factor(key, [chunk], 1) == factor
    assert staleness.histogram() == [(6, 1)]
    assert (staleness.dropped, staleness.scaled) == (int(factor == 0), int(factor == 0.5))


def test_the_oldest_chunk_counts_where_several_are_updated_together() -> None:
    key, chunk = stored(3, OnStale.DROP)
    other = stored(3)[1]
    chunk.step = other.step = 5
    chunk.seen[0], other.seen[0] = 5, 1
    assert StalenessTracker().factor(key, [chunk, other], 0) == 0


def test_joint_rounds_have_no_age(make_shard: Any) -> None:
    harness = make_shard()
    harness.assign("w", f(0), staleness=0, on_stale=OnStale.DROP)
    harness.set_optimizer(0, "test")
    for number in (1, 2, 3):
        harness.push(0, "w", number, f(1))
        harness.push(1, "w", number, f(1))
    assert harness.pull(0, "w", 3) == ["w0 w@3 [6.0]"]
    assert harness.shard.staleness.histogram() == []


def test_counting_starts_where_updates_do() -> None:
    key, chunk = stored(0, OnStale.DROP)
    chunk.seen[0] = 3
    chunk.start_counting(7)
    assert StalenessTracker().factor(key, [chunk], 0) == 1


def test_the_histogram_is_bounded() -> None:
    key, chunk = stored(-1)
    staleness = StalenessTracker()
    for chunk.step in (0, 5, 5, MAX_HISTOGRAM_AGE, MAX_HISTOGRAM_AGE + 9):
        staleness.factor(key, [chunk], 0)
    assert staleness.histogram() == [(0, 1), (5, 2), (MAX_HISTOGRAM_AGE, 2)]


@pytest.mark.parametrize(
    ("change", "expected"),
    [({}, {1: 2, 2: 0}), ({"staleness": 3}, {2: 0}), ({"staleness": 5}, {}), ({"staleness": -1}, {}),
     ({"sync": True}, {}), ({"on_stale": OnStale.DROP}, {})],
)  # fmt: skip
def test_who_is_waited_for(change: dict[str, Any], expected: dict[int, int]) -> None:
    key, chunk = stored(2)
    chunk.done.update({0: 5, 1: 2, 3: 3})
    for name, value in change.items():
        setattr(key, name, value)
    roster = RosterCopy()
    updates = ServerKeys(Quorum(4, roster), ActiveOptimizers()).add(key)
    chunk.done[JOINT] = 5
    assert updates.can_answer(chunk, 0, 5) == (not expected)
    if expected:
        listed = ", ".join(f"rank {rank} has pushed {done} times" for rank, done in expected.items())
        assert updates.waiting_text(chunk, 0, 5).startswith(f"rank 0 has pushed 5 times, {listed}, and the staleness")
    for rank in (1, 2):
        roster.note_gone(Gone(Role.WORKER, rank, True))
    assert updates.can_answer(chunk, 0, 5)
    roster.note_replacement(2, 1)
    assert updates.can_answer(chunk, 0, 5), "a replacement is not waited for before it enters"
    roster.note_replacement(2, 1, has_entered=True)
    assert updates.can_answer(chunk, 0, 5) == (2 not in expected)
