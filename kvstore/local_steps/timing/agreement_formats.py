"""The stored forms of an `Agreement`: a worker's row in the round's table, and the text in checkpoints."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.local_steps.auto_scale.coordinates import COORDINATES
from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.timing.agreement import (
    FIELDS,
    FIXED_POINT,
    Agreement,
    float32_from_bits,
    float32_to_bits,
    quantize,
)
from kvstore.local_steps.timing.auto_length_rule import RoundCosts
from kvstore.local_steps.timing.decision import WorkerReport

NO_REPORT = WorkerReport(step=StepSize(0, 0), beta1=0.0)
"""The report in a row that only carries an agreement, as at the start of a job. All its cells are 0."""
_EARLIER_FIELDS = (
    *("pivot", "length_before", "length_after", "split_at", "has_shrunk", "slack_rounds", "backoff"),
    *(None, None, "parts_before", "parts_after", None, "fragment_seed", "gain", "learning_rate"),
)
"""The names of the integers in formats 1 to 4, whose lists may end sooner or later.

The integers without a name belong to other scaling rules.
"""
_FORMAT_4_EXPONENT = 0.6
"""The power of the parts by which the rule of format 4 divided the learning rate."""


def encode_row(agreement: Agreement, report: WorkerReport = NO_REPORT) -> list[int]:
    """Return one worker's row of the table: its agreement, followed by its report, as integers.

    Costs are rounded up to thousandths, and the learning rate is stored as its float32 bits.
    """
    costs = [math.ceil(cost * FIXED_POINT) for cost in report.costs]
    optimizer = float32_to_bits(report.learning_rate), int(report.beta1 * FIXED_POINT)
    return [*agreement.to_integers(), *report.step, *optimizer, *costs]


def decode_row(cells: Sequence[int]) -> tuple[Agreement, WorkerReport]:
    """Return the agreement and the report in a row that `encode_row` wrote."""
    batches, batch_units, learning_rate, beta1, *costs = cells[len(FIELDS) :]

    report = WorkerReport(
        step=StepSize(batches, batch_units),
        learning_rate=float32_from_bits(learning_rate),
        beta1=beta1 / FIXED_POINT,
        costs=RoundCosts._make(cost / FIXED_POINT for cost in costs),
    )
    return Agreement.from_integers(dict(zip(FIELDS, cells, strict=False))), report


class _SavedAgreement(msgspec.Struct):
    """The JSON object in which a checkpoint holds the agreement. In format 5, the list has its `FIELDS`."""

    format: Literal[1, 2, 3, 4, 5]
    agreement: Annotated[list[int], msgspec.Meta(min_length=3, max_length=16)]
    direction: Annotated[bytes, msgspec.Meta(min_length=COORDINATES, max_length=COORDINATES)] | None = None
    """The last round's mean pseudo-gradient at the sampled coordinates, as in `Direction.last`."""


def encode_checkpoint(agreement: Agreement, direction: bytes | None) -> str:
    """Return the JSON text that a checkpoint holds for the agreement and the direction of the last update."""
    saved = _SavedAgreement(5, agreement.to_integers(), direction or None)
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
