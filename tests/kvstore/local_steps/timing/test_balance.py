"""Workers of different speed come to the rounds of `LocalSteps` at the same time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import kvstore
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import TimeSplit
from kvstore.local_steps.timing import balance
from kvstore.local_steps.timing.agreement import Grid
from tests.kvstore.conftest import make_job
from tests.kvstore.local_steps.schedules import new_schedule

__all__ = ["make_job"]

SECONDS = (1.0, 1.0, 2.0, 4.0)
"""What a step takes on each worker."""


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"delay": 8}, {"fragments": 2, "delay": 3}, {"compression_params": None}])
def test_nobody_waits_after_the_first_round(make_job: Any, settings: dict[str, Any]) -> None:
    every, rounds = 20, 6

    def train(store: Any) -> tuple[list[float], float]:
        weights = {"w": np.zeros(1000, np.float32), "b": np.zeros(3, np.float32)}
        local = kvstore.LocalSteps(store, weights, every, outer_lr=1.0, outer_momentum=0.0, balance=True, **settings)
        computed = [0.0] * rounds
        while local.steps < rounds * every:
            computed[local.steps // every] += SECONDS[store.rank]
            for array in weights.values():
                array += 1.0
            local.step(weights)
        return computed, float(weights["w"].mean())

    found = make_job(4, 1, timings={"step": SECONDS}).parallel(train)
    for (computed, _), seconds in zip(found, SECONDS, strict=True):
        assert computed[0] == every * seconds, "nobody knows the others yet"
        assert computed[2:] == pytest.approx([every] * (rounds - 2), abs=SECONDS[-1])
    if settings == {"compression_params": None}:  # each step of any worker counts equally
        steps = sum(sum(computed) / seconds for (computed, _), seconds in zip(found, SECONDS, strict=True))
        assert [mean for _, mean in found] == pytest.approx([steps / 4] * 4)


def test_a_step_that_reaches_the_split_begins_no_round_from_before_it():
    schedule = new_schedule(Settings("auto", "auto", balance=True), 0, 2, 0.0)
    schedule.auto.agreement = replace(schedule.auto.agreement, length_before=6, length_after=6, split_at=6)
    schedule.balancer.after_round((1, 6), balance.Conditions())
    assert schedule.update_fragments()
    assert [schedule.due(fragment, False)[0] for fragment in range(3)] == [True, False, False]


def no_common_step(step):
    return False


def test_speeds_that_come_late_count_at_once() -> None:
    balancer = balance.Balancer(0, 2, TimeSplit(0.0))
    assert balancer.next_step(0, Grid(0, 10, 10), no_common_step) == 1
    balancer.after_round((20, 100), balance.Conditions())  # two steps to a round
    for steps, following in ((1, 10), (5, 10), (9, 10), (10, 15)):
        assert balancer.next_step(steps, Grid(0, 10, 10), no_common_step) == following


def test_steps_add_up_to_rounds_at_any_pace() -> None:
    for speeds in ([7, 100], [100, 100], [1, 1000], [99, 100], [0, 5]):
        balancer = balance.Balancer(0, 2, TimeSplit(0.0))
        balancer.after_round(speeds, balance.Conditions())
        steps, passed = 0, [0]
        while steps < 90:
            steps = balancer.next_step(steps, Grid(0, 30, 30), no_common_step)
            passed.append(steps)
        assert {30, 60, 90} <= set(passed), "it meets the others at every round"
        assert len(passed) - 1 == 3 * max(round(30 * (speeds[0] or 5) / max(speeds)), 1)


def test_a_joiners_first_step_that_counts_has_its_duration():
    """Otherwise a round of only that step would put all other workers on standby."""
    time = TimeSplit(0.0)
    balancer = balance.Balancer(1, 2, time)
    time.block(2.0)
    balancer.after_catch_up((0, 0), balance.Conditions(), keeps_step=True, parts=1)
    time.count_step(1, parts=1)
    assert balancer.measure() == balance.SPEED_SCALE / 2


def steps_in_rounds(seconds, end):
    """Return a joiner's steps in 40 rounds of 3. Its n-th step takes `seconds(n)`, and the other worker's take 1."""
    time, now, taken = TimeSplit(0.0), seconds(0), []
    balancer = balance.Balancer(1, 2, time)
    conditions = balance.Conditions(allows_standby=True, steps_left=end)
    time.block(now)
    balancer.after_catch_up((balance.SPEED_SCALE, 0), conditions, keeps_step=False, parts=1)
    for _ in range(40):
        time.unblock(now)
        taken.append(balancer.own_steps(3))
        for _ in range(taken[-1]):
            time.count_step(0, parts=1)
            now += seconds(time.own_steps)
            time.note_step_end(now)
        time.block(now)
        time.count_step(3, parts=None)
        balancer.after_round(
            (balance.SPEED_SCALE, balancer.measure()), conditions._replace(steps_left=end - time.steps)
        )
    return taken


@pytest.mark.parametrize(("slow_steps", "end"), [(2, 300), (3, 300), (4, 300), (9, 10_000), (20, 100_000)])
def test_a_joiner_takes_all_steps_one_round_after_its_slow_ones(slow_steps, end):
    taken = steps_in_rounds(lambda step: 50 if step < slow_steps else 1, end)
    assert taken == [1] * slow_steps + [3] * (40 - slow_steps)


def test_recompilations_between_fast_steps_cause_no_standby():
    taken = steps_in_rounds(lambda step: 50 if step in (0, 2, 5, 6, 7) else 1, 300)
    assert min(taken) == 1 and set(taken[8:]) == {3}


@pytest.mark.parametrize(("end", "steps"), [(300, 4), (10_000, 10), (10**6, 20)])
def test_the_warm_up_of_a_machine_that_stays_slow_is_limited(end, steps):
    assert steps_in_rounds(lambda step: 50, end) == [1] * steps + [0] * (40 - steps)
