"""The stored forms of an `Agreement`: a worker's row in the round's table, and the text in checkpoints."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.local_steps.auto_scale.coordinates import COORDINATES
from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.timing.agreement import (
    FIXED_POINT,
    STORED_INTEGERS,
    Agreement,
    float32_from_bits,
    float32_to_bits,
)
from kvstore.local_steps.timing.auto_length_rule import RoundCosts
from kvstore.local_steps.timing.decision import WorkerReport

NO_REPORT = WorkerReport(step=StepSize(0, 0), beta1=0.0)
"""The report in a row that only carries an agreement, as at the start of a job. All its cells are 0."""


def encode_row(agreement: Agreement, report: WorkerReport = NO_REPORT) -> list[int]:
    """Return one worker's row of the table: its agreement, followed by its report, as integers.

    Costs are rounded up to thousandths, and the learning rate is stored as its float32 bits. The width of the row must
    not change, because it is part of the table's key in checkpoints.
    """
    costs = [math.ceil(cost * FIXED_POINT) for cost in report.costs]
    optimizer = float32_to_bits(report.learning_rate), int(report.beta1 * FIXED_POINT)
    return [*agreement.to_integers(), *report.step, *optimizer, *costs]


def decode_row(cells: Sequence[int]) -> tuple[Agreement, WorkerReport]:
    """Return the agreement and the report in a row that `encode_row` wrote."""
    batches, batch_units, learning_rate, beta1, *costs = cells[STORED_INTEGERS:]

    report = WorkerReport(
        step=StepSize(batches, max(batch_units, 1)),  # A table from an older checkpoint has 0 in that cell.
        learning_rate=float32_from_bits(learning_rate),
        beta1=beta1 / FIXED_POINT,
        costs=RoundCosts._make(cost / FIXED_POINT for cost in costs),
    )
    return Agreement.from_integers(cells[:STORED_INTEGERS]), report


class _SavedAgreement(msgspec.Struct):
    """The JSON object in which a checkpoint holds the agreement.

    In format 1 the list ends with `backoff`, in format 2 with `max_parts`, and in format 3 with `fragment_seed`.
    """

    format: Literal[1, 2, 3, 4]
    agreement: Annotated[list[int], msgspec.Meta(min_length=3, max_length=STORED_INTEGERS)]
    direction: Annotated[bytes, msgspec.Meta(min_length=COORDINATES, max_length=COORDINATES)] | None = None
    """The last round's mean pseudo-gradient at the sampled coordinates, as in `Diversity.direction`."""


def encode_checkpoint(agreement: Agreement, direction: bytes | None) -> str:
    """Return the JSON text that a checkpoint holds for the agreement and the direction of the last update."""
    saved = _SavedAgreement(4, agreement.to_integers(), direction or None)
    return msgspec.json.encode(saved).decode()


def decode_checkpoint(text: str) -> tuple[Agreement, bytes | None]:
    """Return the agreement and the direction in a checkpoint's text. Raise `CheckpointError` if it is unreadable."""
    try:
        saved = msgspec.json.decode(text, type=_SavedAgreement)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's state of sync_every='auto' cannot be read: {error}") from error
    return Agreement.from_integers(saved.agreement), saved.direction
