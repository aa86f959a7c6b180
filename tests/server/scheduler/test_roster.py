"""Walks the roster's table of transitions."""

from __future__ import annotations

from itertools import product

import pytest

from kvstore.network.messages import Gone, Register
from kvstore.network.report import Report
from kvstore.runtime.roster import RosterCopy, SlotState
from kvstore.server.scheduler.process import RegisteredProcess
from kvstore.server.scheduler.roster import TRANSITIONS, SlotEvent, SlotTable, TransitionError
from kvstore.shared_types import Role
from kvstore.values.throughput import Throughput

# The events that lead a new slot to each state.
PATHS = {
    "vacant": [],
    "active": [SlotEvent.ADMIT],
    "reconnecting": [SlotEvent.RESTORE],
    "left": [SlotEvent.ADMIT, SlotEvent.LEAVE],
    "lost": [SlotEvent.ADMIT, SlotEvent.LOSE],
}
ALLOWED = {
    "vacant": {"ADMIT": "active", "REPLACE": "active", "RETURN": "active", "RESTORE": "reconnecting"},
    "active": {"LEAVE": "left", "LOSE": "lost", "VACATE": "vacant", "RETURN": "active"},
    "reconnecting": {"RECONNECT": "active", "RETURN": "active", "LEAVE": "left", "LOSE": "lost", "VACATE": "vacant"},
    "left": {"VACATE": "vacant"},
    "lost": {"REPLACE": "active", "RETURN": "active"},
}


def table_in(state: str) -> SlotTable:
    table = SlotTable.vacant(1, 0)
    for event in PATHS[state]:
        table.apply(table.workers[0], event, 0.0)
    assert table.workers[0].state == state
    return table


def process(node: str, rank: int | None, now: float) -> RegisteredProcess:
    register = Register(role=Role.WORKER, rank=rank, host=node, num_workers=1, num_servers=1, chunk_elements=64)
    return RegisteredProcess(node, register, now)


def test_a_slot_counts_the_samples_of_all_its_workers() -> None:
    table = table_in("vacant")
    slot = table.workers[0]
    for node, samples in ("a", 5), ("b", 7), ("c", 1):
        table.occupy(slot, SlotEvent.REPLACE, process(node, 0, 0.0), 0.0)
        slot.report = Report(samples=samples, throughput=Throughput(rate=1 / samples))
        table.apply(slot, SlotEvent.VACATE, 0.0)
    assert slot.status(0.0).samples == 13
    assert slot.status(0.0).earlier_throughput == Throughput(rate=1 / 5)


@pytest.mark.parametrize(("state", "event"), list(product(PATHS, SlotEvent)))
def test_every_event_in_every_state(state: str, event: SlotEvent) -> None:
    table = table_in(state)
    slot = table.workers[0]
    if event.name in ALLOWED[state]:
        table.apply(slot, event, 1.0)
        assert (slot.state, slot.changed_at) == (ALLOWED[state][event.name], 1.0)
    else:
        with pytest.raises(TransitionError, match=f"worker 0 is {state}, and cannot take the event {event.name}"):
            table.apply(slot, event, 1.0)
        assert (slot.state, slot.changed_at) == (state, 0.0)


def test_the_walk_covers_the_table() -> None:
    assert {state for state, _ in TRANSITIONS} == set(TRANSITIONS.values()) == set(map(SlotState, PATHS))


@pytest.mark.parametrize("state", PATHS)
def test_the_status_and_other_processes_see_the_same_state(state: str) -> None:
    table, copy = table_in(state), RosterCopy()
    for gone in table.gone():
        copy.note_gone(gone)
    assert table.workers[0].status(0.0).state == state.replace("reconnecting", "active")
    gone = copy.worker(0).gone
    if state in ("active", "reconnecting"):
        assert gone is None
    else:
        assert gone is not None and (gone.lost, gone.vacant) == (state != "left", state == "vacant")


def test_a_replacement_inherits_nothing_but_the_rank() -> None:
    table = SlotTable.vacant(1, 0)
    slot = table.workers[0]
    table.occupy(slot, SlotEvent.ADMIT, process("first", 0, 0.0), 0.0)
    slot.has_entered, slot.report, slot.exit_code, slot.replaced, slot.failed = True, Report(round=3), 1, True, True
    table.apply(slot, SlotEvent.LOSE, 2.0)
    assert table.gone() == [Gone(Role.WORKER, 0, lost=True, age=2.0, exit_code=1)]
    assert slot.replaced

    table.occupy(slot, SlotEvent.REPLACE, process("second", 0, 3.0), 3.0)
    assert (table.of_node("first"), table.of_node("second")) == (None, slot)
    status = slot.status(3.0)
    assert (slot.has_entered, status.host, status.report, status.failed) == (False, "second", None, False)
    table.apply(slot, SlotEvent.LEAVE, 4.0)
    assert table.gone() == [Gone(Role.WORKER, 0, lost=False, incarnation=1)]
