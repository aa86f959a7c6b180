"""Which failures are worth a warning."""

from __future__ import annotations

from kvstore.server.gossip.bridges import MixingMonitor


def warned(bridges: MixingMonitor, failing: range, rounds: int, bridged: range = range(0)) -> list[int]:
    """Workers 0, 1 and 2, 3 mix in every round. 0 and 2 fail in some, and 1 and 3 are `bridged` in some."""
    found = []
    for round in range(1, rounds):
        if round in failing:
            bridges.failed((0, 2), round, "a reason")
        for pair in [(0, 1), (2, 3), *([(1, 3)] if round in bridged else [])]:
            bridges.mixed(pair)
        found += [round for _ in bridges.warnings(round)]
    return found


def test_groups_that_stay_apart_are_reported_once() -> None:
    assert warned(MixingMonitor(20), range(5, 200), 200) == [25]
    assert warned(MixingMonitor(20), range(5, 200, 30), 200) == [65], "at the third failure"


def test_failures_do_not_matter_while_another_bridge_works() -> None:
    assert warned(MixingMonitor(20), range(5, 200), 200, bridged=range(0, 200, 20)) == []


def test_failures_with_a_worker_that_has_left_are_forgotten() -> None:
    bridges = MixingMonitor(20)
    assert warned(bridges, range(5, 10), 10) == []
    bridges.leave(2)
    assert bridges.warnings(100) == []
