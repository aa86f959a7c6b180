"""The length of a large model's first rounds under `sync_every="auto"`, before any has been measured."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvstore.local_steps.timing.schedule import Schedule
from kvstore.store import KVStore

LARGE_MODEL = 20_000_000
"""The number of parameters from which the length is estimated. Smaller models lose too little to need a collective."""
MAX_ESTIMATED_LENGTH = 99
"""The limit of the estimated length, in steps. A step looks far too short if the host has only queued its kernels."""


def agree_on_first_length(
    kv: KVStore,
    schedule: Schedule,
    parameters: int,
    last_step: int | None,
    clock: Callable[[], float],
) -> None:
    """Agree with all workers on a longer length for a large model's first rounds, estimated from its size.

    The shortest of the workers' estimates is adopted by `schedule.auto`, and recorded in the state of the store's
    checkpoints.

    Short rounds would block training until their costs are measured. This is a collective. It does nothing for a small
    model, for a fixed length, or after the first round.
    """
    auto = schedule.auto
    parameters = kv.timings.parameters or parameters
    if not (schedule.config.length_adapts and auto.is_first_round(schedule.steps)) or parameters < LARGE_MODEL:
        return

    rule = replace(auto.rule, parts=schedule.parts_at(schedule.steps))
    length = rule.estimate(parameters, schedule.time.shortest_step, len(kv.workers))
    length = min(length, auto.rule.round_up_length(MAX_ESTIMATED_LENGTH))

    # The data plan needs a result before the end, so a round takes at most about a quarter of the remaining steps.
    if last_step is not None:
        length = min(length, auto.rule.round_up_length((last_step - schedule.steps) / 4))

    with schedule.time.waiting(clock):
        group = kv.group_at_round(schedule.config.settings.round_deadline)
        lengths = group.all_gather(length, "the length of the first rounds", int)

    # Take the slowest worker's length, since speeds are not balanced before the first result.
    auto.assume(schedule.steps, min(lengths.values()))
    kv.checkpoints.user_state.update(auto.user_state())
