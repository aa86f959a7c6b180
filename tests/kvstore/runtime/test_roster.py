"""A process's copy of the roster reaches the same state in whichever order the news arrives."""

from __future__ import annotations

from itertools import permutations

import pytest

from kvstore.network.messages import Gone, Replacement, Roster
from kvstore.runtime.roster import KnownSlot, RosterCopy
from kvstore.shared_types import Role

FIRST_LOST = Gone(Role.WORKER, 0, lost=True)
SECOND_LOST = Gone(Role.WORKER, 0, lost=True, incarnation=1)
HISTORY = [
    (Roster(), KnownSlot()),
    (Roster(gone=[FIRST_LOST]), KnownSlot(0, False, FIRST_LOST)),
    (Roster(replacements=[Replacement(0, 1, False)]), KnownSlot(1, False)),
    (Roster(replacements=[Replacement(0, 1, True)]), KnownSlot(1, True)),
    (Roster(gone=[SECOND_LOST]), KnownSlot(1, False, SECOND_LOST)),
    (Roster(replacements=[Replacement(0, 2, False)]), KnownSlot(2, False)),
]


@pytest.mark.parametrize("length", range(1, len(HISTORY) + 1))
def test_the_latest_news_wins_in_every_order(length: int) -> None:
    _, expected = HISTORY[length - 1]
    for order in permutations(HISTORY[:length]):
        copy = RosterCopy()
        for message, _ in order:
            copy.follow(message)
        assert copy.worker(0) == expected
        assert copy.is_leader(1) == (length not in (1, 4))


def test_a_loss_is_news_once_and_not_after_its_replacement() -> None:
    copy = RosterCopy()
    assert copy.follow(Roster(gone=[FIRST_LOST])) == [FIRST_LOST]
    assert copy.follow(Roster(gone=[FIRST_LOST])) == []
    copy.note_replacement(0, 1)
    assert not copy.note_gone(FIRST_LOST)
    assert copy.follow(Roster(gone=[SECOND_LOST])) == [SECOND_LOST]


def test_only_the_scheduler_changes_the_details_of_a_departure() -> None:
    copy = RosterCopy()
    copy.follow(Roster(gone=[Gone(Role.WORKER, 0, lost=False)]))
    copy.note_gone(FIRST_LOST)
    assert copy.gone() == [Gone(Role.WORKER, 0, lost=False)]
    assert copy.follow(Roster(gone=[Gone(Role.WORKER, 0, lost=True, vacant=True)])) == []
    assert (copy.gone(), copy.num_dead()) == ([Gone(Role.WORKER, 0, lost=True, vacant=True)], 0)


def test_the_copy_can_be_sent_back() -> None:
    roster = Roster(gone=[SECOND_LOST], replacements=[Replacement(2, 3, True)])
    copy = RosterCopy()
    copy.follow(roster)
    assert copy.as_message() == roster
