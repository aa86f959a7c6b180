"""The features that follow from a run's settings and from the facts about its script."""

import pytest

from kvstore.local_steps.run_config import Milestones, RunConfig
from kvstore.local_steps.settings import Settings

AUTO, FIXED = Settings("auto"), Settings(10)


@pytest.mark.parametrize(
    ("settings", "slots", "job_runs_loop", "balances"),
    [
        (AUTO, 2, True, True),
        (AUTO, 2, False, False),
        (AUTO, 1, True, False),
        (FIXED, 2, True, False),
        (Settings("auto", balance=False), 2, True, False),
        (Settings(10, balance=True), 1, False, True),
    ],
)
def test_which_jobs_balance(settings, slots, job_runs_loop, balances):
    assert RunConfig(settings=settings, slots=slots, job_runs_loop=job_runs_loop).balances is balances


@pytest.mark.parametrize(
    ("balance", "allows_skipping", "may_skip"),
    [(None, None, False), (None, True, True), (True, None, True), (True, False, False)],
)
def test_a_worker_skips_steps_only_if_its_script_allows_it(balance, allows_skipping, may_skip):
    settings = Settings("auto", balance=balance)
    config = RunConfig(settings=settings, slots=2, job_runs_loop=True, allows_skipping=allows_skipping)
    assert config.may_skip is config.shares_may_change is may_skip


@pytest.mark.parametrize(
    ("settings", "job_runs_loop", "allows_standby"),
    [
        (AUTO, True, True),
        (AUTO, False, False),
        (Settings("auto", round_deadline=5), True, False),
        (Settings("auto", auto_scale=False), True, True),
        (FIXED, True, True),
        (Settings(10, auto_scale=False), True, False),
    ],
)
def test_which_jobs_allow_standby(settings, job_runs_loop, allows_standby):
    assert RunConfig(settings=settings, slots=2, job_runs_loop=job_runs_loop).allows_standby is allows_standby


@pytest.mark.parametrize(
    ("facts", "has_auto_scale", "is_scaled"),
    [
        ({}, True, True),
        ({"slots": 1}, False, False),
        ({"settings": Settings(10, auto_scale=False)}, False, False),
        ({"inner_obstacle": "SGD"}, True, False),
        ({"outer_obstacle": "an old checkpoint"}, True, False),
    ],
)
def test_which_jobs_are_scaled(facts, has_auto_scale, is_scaled):
    config = RunConfig(**{"settings": FIXED, "slots": 2} | facts)
    assert (config.has_auto_scale, config.is_scaled) == (has_auto_scale, is_scaled)


@pytest.mark.parametrize("facts", [{"workers_replaceable": True}, {"settings": Settings(10, round_deadline=5)}])
def test_shares_may_change_in_a_job_that_may_lose_workers(facts):
    assert RunConfig(**{"settings": FIXED} | facts).shares_may_change
    assert not RunConfig(settings=FIXED).shares_may_change


@pytest.mark.parametrize(
    ("intervals", "milestones", "common"),
    [
        ((), Milestones(), []),
        ((4, 5), Milestones(), [4, 5, 8, 10, 12]),
        ((0.25,), Milestones(11), [11]),
        ((), Milestones(12, lambda step: step == 7), [7, 12]),
        ((0.25,), Milestones(12, intervals_at=lambda step, share: step // (12 * share)), [3, 6, 9, 12]),
    ],
)
def test_the_common_steps(intervals, milestones, common):
    config = RunConfig(settings=AUTO, intervals=frozenset(intervals), milestones=milestones)
    assert list(filter(config.is_common_step, range(1, 13))) == common
