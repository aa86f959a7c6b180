"""The default codec takes more bits in a run with few rounds, where later training cannot correct its noise. Pure.

The rule uses no measured time, so a job with fixed rounds still repeats bit for bit.
"""

from __future__ import annotations

from kvstore.compression.policy import AUTO
from kvstore.local_steps.timing.auto_length_rule import assumed_transfer

MORE_BITS = 4
"""They have a fourteenth of the squared error of two bits."""
ENOUGH_ROUNDS = 32
AFFORDABLE_SECONDS_PER_STEP = 0.02
"""What the additional bytes may take on the assumed link: about a tenth of a short step on a GPU."""


class DefaultCodec(dict[str, object]):
    """A copy of the default `compression_params` that can be pickled, and differs from a user's equal choice."""


def is_default_codec(params: object) -> bool:
    return params is AUTO or isinstance(params, DefaultCodec)


def bits_for(length: int, last_step: int | None, parameters: int, workers: int) -> int | None:
    """Return the bits of a round of this length, in both directions. None keeps the codec's."""
    has_few_rounds = last_step is not None and last_step < ENOUGH_ROUNDS * length
    is_affordable = assumed_transfer(parameters, workers) <= AFFORDABLE_SECONDS_PER_STEP * length
    return MORE_BITS if workers > 1 and has_few_rounds and is_affordable else None
