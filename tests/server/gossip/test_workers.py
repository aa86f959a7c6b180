"""Settings that differ, and the way to a model; the coordinator's answers are in test_coordinator.py."""

from __future__ import annotations

import pytest
from msgspec.json import encode

from kvstore.errors import JoinError
from kvstore.gossip.settings import GossipSettings
from kvstore.runtime.roster import SlotState
from kvstore.server.gossip.coordinator import settings_error
from kvstore.server.gossip.workers import GossipWorkerPhase, GossipWorkerSlot, GossipWorkerSlots
from kvstore.shared_types import Role


def workers(*states: SlotState | GossipWorkerPhase, ready: tuple[int, ...] = ()) -> GossipWorkerSlots:
    found = GossipWorkerSlots()
    for rank, state in enumerate(states):
        found[rank] = worker = GossipWorkerSlot(
            Role.WORKER, rank, SlotState.ACTIVE, schema="s" if rank in ready else ""
        )
        if isinstance(state, GossipWorkerPhase):
            worker.phase = state
        else:
            worker.state = state
    return found


def source(known: GossipWorkerSlots, rank: int, lost: int | None = None) -> int | None:
    found = known.source_for(known[rank], lost)
    return None if found is None else found.rank


J, A, S, D = GossipWorkerPhase.PREPARING, GossipWorkerPhase.TRAINING, GossipWorkerPhase.SUSPECT, SlotState.LOST


def test_first_models_come_down_a_tree() -> None:
    known = workers(*[J] * 8)
    assert [source(known, rank) for rank in range(8)] == [None, 0, 0, 1, 1, 2, 2, 3]


def test_lost_source_is_passed_by() -> None:
    known = workers(J, D, J, D, J, J, J, J)
    assert source(known, 7) == 0, "3 and 1 are lost"
    assert source(known, 6, lost=2) == 0, "2 does not answer"
    assert source(known, 2, lost=0) == 0, "there is nobody else"


def test_those_who_have_a_model_are_asked_first_and_in_turn() -> None:
    known = workers(D, S, A, A, J, ready=(0, 1, 2, 3))
    known[2].served = 1
    assert source(known, 4) == 3
    assert source(known, 4, lost=3) == 2
    known[2].state = known[3].state = SlotState.LOST
    assert source(known, 4) == 1, "a suspect is better than nobody"


def test_model_that_is_lost_is_named() -> None:
    with pytest.raises(JoinError, match="worker 0 was lost, and no other worker has the model"):
        source(workers(D, J, J), 2)


def test_difference_names_settings_and_values() -> None:
    settings, other = (encode(GossipSettings(c=c, seed=seed)).decode() for c, seed in ((10, 3), (20, 4)))
    assert settings_error("worker 1", settings, settings) is None
    text = "worker 1 was started with different gossip settings than worker 0: c=20 instead of 10, seed=4 instead of 3"
    assert text in str(settings_error("worker 1", other, settings))


def test_settings_of_another_release_are_refused() -> None:
    assert "install the same version on all machines" in str(settings_error("worker 1", '{"unheard_of": 1}', "{}"))
