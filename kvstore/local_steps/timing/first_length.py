"""The length of a large model's first rounds under `sync_every="auto"`, before any has been measured."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvstore.local_steps.timing.schedule import Schedule
from kvstore.store import KVStore

LARGE_MODEL = 20_000_000
"""In parameters. A smaller one loses too little in its first rounds to be worth a collective."""
LONGEST_ESTIMATE = 99
"""In steps. A step looks far too short if the host has only queued its kernels."""


def agree_on_first_length(
    kv: KVStore,
    schedule: Schedule,
    parameters: int,
    last_step: int | None,
    round_deadline: float | None,
    clock: Callable[[], float],
) -> None:
    """Lengthen a large model's rounds before the first one. They would block training until they are measured."""
    auto = schedule.auto
    parameters = kv.timings.parameters or parameters
    if not (schedule.length_adapts and auto.is_at_first_round) or parameters < LARGE_MODEL:
        return
    rule = replace(auto.rule, parts=schedule.parts_at(schedule.steps))
    length = rule.estimate(parameters, schedule.time.shortest_step, len(kv.workers))
    length = min(length, auto.rule.allowed(LONGEST_ESTIMATE))
    if last_step is not None:  # the plan of the data counts on a result before the end
        length = min(length, auto.rule.allowed((last_step - schedule.steps) / 4))
    with schedule.time.waiting(clock):
        lengths = kv.group_at_round(round_deadline).all_gather(length, "the length of the first rounds", int)
    auto.assume(min(lengths.values()))  # a straggler's, which is not balanced before the first result
    kv.checkpoints.user_state.update(auto.user_state())
