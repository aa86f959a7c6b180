"""Gives the default codec more bits in a run with few rounds, where later training cannot correct its noise.

The rule uses no measured time, so a job with fixed rounds is still reproducible bit for bit.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from kvstore.compression.policy import AUTO
from kvstore.compression.registry import Setting, codec_fields
from kvstore.local_steps.timing.auto_length_rule import assumed_transfer

MORE_BITS = 4
"""The bits per element in a run with few rounds. They have a fourteenth of the squared error of two bits."""
ENOUGH_ROUNDS = 32
"""The number of rounds from which a run keeps the codec's own bits."""
AFFORDABLE_SECONDS_PER_STEP = 0.02
"""The time per step that the additional bytes may take on the assumed link: about a tenth of a short GPU step."""


def is_default_codec(params: Setting | None) -> bool:
    """Return whether the setting is `auto` without parameters, which leaves the number of bits to gradkv."""
    return params is not None and codec_fields(params) == AUTO


def bits_for(length: int, last_step: int | None, parameters: int, workers: int) -> int | None:
    """Return `MORE_BITS` for a round of `length` steps if the run has few rounds and can afford them, or else None.

    A run has few rounds if `last_step` is below `ENOUGH_ROUNDS` times `length`. It can afford the bits if
    `assumed_transfer` takes at most `AFFORDABLE_SECONDS_PER_STEP` for each step of the round.

    The bits apply to both pushes and pulls, and None keeps the codec's own. A single worker, or a run whose `last_step`
    is unknown, gets None.
    """
    has_few_rounds = last_step is not None and last_step < ENOUGH_ROUNDS * length
    is_affordable = assumed_transfer(parameters, workers) <= AFFORDABLE_SECONDS_PER_STEP * length
    return MORE_BITS if workers > 1 and has_few_rounds and is_affordable else None
