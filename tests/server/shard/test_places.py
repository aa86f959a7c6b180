"""Every server knows where keys lie, once rank 0 has said so."""

from __future__ import annotations

import pytest

from kvstore.config import Config
from kvstore.network.messages import Ack, Declare, Declared, Failed, Gone, KeyEntry
from kvstore.runtime.roster import RosterCopy
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.shard.shard import Shard
from kvstore.shared_types import Role


def place(*keys: str, server: int = 1, rank: int = 0, epoch: int = 1) -> Declare:
    entries = [KeyEntry(key, (2,), "float32", epoch, True, first=server) for key in keys]
    return Declare(sequence=1, rank=rank, entries=entries, timeout=5.0, defines=True)


def locate(*keys: str, sequence: int = 7, epoch: int = 1) -> Declare:
    return Declare(sequence=sequence, rank=1, entries=place(*keys, server=0, epoch=epoch).entries, timeout=5.0)


def places(actions: list[Action]) -> dict[str, list[int]]:
    """Return the servers that each receiver gets; an acknowledgement names none."""
    found = {}
    for action in actions:
        assert isinstance(action, Send) and isinstance(action.message, Ack | Declared)
        found[action.to] = [entry.definition.first for entry in getattr(action.message, "entries", [])]
    return found


def failure(actions: list[Action]) -> tuple[int | None, str, str]:
    (action,) = actions
    assert isinstance(action, Send) and isinstance(action.message, Failed)
    return action.message.sequence, action.message.failure.error, action.message.failure.text


def lose(shard: Shard, gone: Gone) -> list[Action]:
    shard.quorum.roster.note_gone(gone)
    return shard.peer_gone(gone)


def test_an_early_declaration_is_answered_when_all_of_its_keys_are_placed() -> None:
    shard = Shard(Config(num_workers=3, num_servers=3), RosterCopy())
    assert shard.receive("b", locate("v", "w"), (), 0.0) == []
    assert places(shard.receive("a", place("w", server=2), (), 0.0)) == {"a": []}
    assert places(shard.receive("a", place("v"), (), 0.0)) == {"a": [], "b": [1, 2]}
    assert places(shard.receive("b", locate("v", "w"), (), 0.0)) == {"b": [1, 2]}, "asked again"


def test_a_broadcast_waits_for_its_definition_which_a_late_repeat_does_not_undo() -> None:
    shard = Shard(Config(num_workers=3, num_servers=3), RosterCopy())
    shard.receive("a", place("w"), (), 0.0)
    assert shard.receive("b", locate("w", epoch=2), (), 0.0) == []
    assert places(shard.receive("a", place("w", epoch=2), (), 0.0)) == {"a": [], "b": [1]}
    shard.receive("a", place("w"), (), 0.0)
    assert places(shard.receive("b", locate("w", epoch=2), (), 0.0)) == {"b": [1]}


def test_a_wait_ends_with_its_deadline_or_with_rank_0() -> None:
    shard = Shard(Config(num_workers=3, num_servers=3), RosterCopy())
    shard.receive("a", place("v"), (), 0.0)
    assert shard.receive("b", locate("v", "w"), (), 10.0) == shard.tick(14.9) == []
    text = "worker 0 has not completed init or broadcast for 1 keys, first 'w' (KVSTORE_TIMEOUT sets the limit)"
    assert failure(shard.tick(15.0)) == (7, "OperationTimeoutError", text)
    assert shard.receive("b", locate("w", sequence=8), (), 20.0) == []
    assert lose(shard, Gone(Role.WORKER, 2, True)) == lose(shard, Gone(Role.SERVER, 0, True)) == []
    text = "worker 0 left before it initialized key 'w'"
    assert failure(lose(shard, Gone(Role.WORKER, 0, False))) == (8, "PeerLeftError", text)
    assert failure(shard.receive("b", locate("w", sequence=9), (), 20.0)) == (9, "PeerLeftError", text)
    assert places(shard.receive("b", locate("v"), (), 20.0)) == {"b": [1]}


@pytest.mark.parametrize("wrong", [place("w", rank=1), place("w", server=3)])
def test_nonsense_is_refused(wrong: Declare) -> None:
    shard = Shard(Config(num_workers=3, num_servers=3), RosterCopy())
    assert failure(shard.receive("a", wrong, (), 0.0))[:2] == (1, "ProtocolError")
    assert shard.receive("b", locate("w"), (), 0.0) == []
