"""Which process may use a rank, whether the scheduler's notice or the replacement's declaration arrives first."""

import pytest

from kvstore.errors import PeerLostError, ProtocolError
from kvstore.network.messages import Declare, Gone, Push
from kvstore.runtime.roster import RosterCopy
from kvstore.server.shard.addresses import WorkerAddresses
from kvstore.shared_types import Role

PUSH = Push(sequence=2, rank=1, entries=[])


def declaration(incarnation, rank=1):
    return Declare(sequence=1, rank=rank, entries=[], timeout=1.0, incarnation=incarnation)


@pytest.mark.parametrize("notice", ["none", "loss", "replacement"])
def test_a_replacement_takes_the_rank_from_its_predecessor(notice):
    roster = RosterCopy()
    addresses = WorkerAddresses(2, roster)
    assert not addresses.note("old", declaration(0))
    addresses.check("old", PUSH)
    if notice == "loss":
        roster.note_gone(Gone(Role.WORKER, 1, True))
    elif notice == "replacement":
        roster.note_replacement(1, 1)
    if notice != "none":
        with pytest.raises(PeerLostError, match="worker 1 was declared lost"):
            addresses.check("old", PUSH)
    assert addresses.note("new", declaration(1))
    assert not addresses.note("new", declaration(1)), "only its first declaration is news"
    assert not addresses.note("old", declaration(0))
    addresses.check("new", PUSH)
    with pytest.raises(PeerLostError, match="another process has replaced it"):
        addresses.check("old", PUSH)
    assert addresses.all() == ["new"]
    assert addresses.is_current(1, "new")
    roster.note_replacement(1, 2)
    assert not addresses.is_current(1, "new")


def test_a_rank_outside_the_job_does_not_enter_the_roster():
    roster = RosterCopy()
    with pytest.raises(ProtocolError, match="rank 2, but the job has ranks 0 to 1"):
        WorkerAddresses(2, roster).note("a", declaration(1, rank=2))
    assert roster.as_message().replacements == []
