"""The text in which checkpoints store an `Agreement`, in the current format and all earlier ones."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Annotated, Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.local_steps.auto_scale.direction import COORDINATES
from kvstore.local_steps.columns import to_row
from kvstore.local_steps.timing.agreement import FIELDS, Agreement, quantize

_EARLIER_FIELDS = (
    *("pivot", "length_before", "length_after", "split_at", "has_shrunk", "slack_rounds", "backoff"),
    *(None, None, "parts_before", "parts_after", None, "fragment_seed", "gain", "learning_rate"),
)
"""The names of the integers in formats 1 to 4, whose lists may end sooner or later.

The integers without a name belong to other scaling rules.
"""
_FORMAT_4_EXPONENT = 0.6
"""The power of the parts by which the rule of format 4 divided the learning rate."""


class _SavedAgreement(msgspec.Struct):
    """The JSON object in which a checkpoint holds the agreement. In format 5, the list has its `FIELDS`."""

    format: Literal[1, 2, 3, 4, 5]
    agreement: Annotated[list[int], msgspec.Meta(min_length=3, max_length=16)]
    direction: Annotated[bytes, msgspec.Meta(min_length=COORDINATES, max_length=COORDINATES)] | None = None
    """The last round's mean pseudo-gradient at the sampled coordinates, as in `UpdateStatistics.direction`."""


def encode_checkpoint(agreement: Agreement, direction: bytes | None) -> str:
    """Return the JSON text that a checkpoint holds for the agreement and the direction of the last update."""
    saved = _SavedAgreement(5, to_row(agreement), direction)
    return msgspec.json.encode(saved).decode()


def decode_checkpoint(text: str) -> tuple[Agreement, bytes | None]:
    """Return the agreement and the direction in a checkpoint's text. Raise `CheckpointError` if it is unreadable."""
    try:
        saved = msgspec.json.decode(text, type=_SavedAgreement)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's state of sync_every='auto' cannot be read: {error}") from error

    names = FIELDS if saved.format == 5 else _EARLIER_FIELDS
    integers = {name: integer for name, integer in zip(names, saved.agreement, strict=False) if name}
    agreement = Agreement.from_integers(integers)

    # Convert the gain of format 4, so that the job continues with the same factor of its learning rate.
    if saved.format == 4:
        gain = agreement.gain * math.sqrt(agreement.parts_after) / math.pow(agreement.parts_after, _FORMAT_4_EXPONENT)
        agreement = replace(agreement, gain=quantize(gain))
    return agreement, saved.direction
