"""Detects a training loss that ends well above its best value.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import Literal, NamedTuple

import msgspec

from kvstore.errors import CheckpointError

PARTS = 10
"""The number of parts into which the run is divided, to compare their mean losses."""
STANDARD_ERRORS = 5
"""The number of standard errors by which a rise must exceed the noise of the loss."""
MIN_RISE_OF_BEST_LOSS = 0.05
"""The smallest rise that is reported, as a fraction of the best loss."""
MIN_RISE_OF_PROGRESS = 0.1
"""The smallest rise that is reported, as a fraction of the drop from the first loss to the best.

For a loss near 0, a large ratio alone means little.
"""
_MEDIAN_DIFFERENCE = 0.954
"""The median absolute difference of two independent normal variables, in their standard deviations."""


class Rise(NamedTuple):
    """A rise of the training loss from its best part of the run to the last part.

    Attributes:
        best: The mean loss of the best part.
        share: The fraction of the run up to the end of the best part.
        last: The mean loss of the last part.
    """

    best: float
    share: float
    last: float


def find_rise(losses: Sequence[float], first_loss: float) -> Rise | None:
    """Return a `Rise` if the last tenth of `losses` is clearly above the best tenth, and otherwise None.

    With fewer than `PARTS` losses, the result is None.

    `losses` has the mean loss of each round since this worker has joined or resumed, and `first_loss` is that of the
    job's first round. The rise must exceed the noise, and minimum fractions of both the best loss and the job's
    progress up to it.
    """
    part_size = len(losses) // PARTS
    if not part_size:
        return None

    # Average the losses in parts of equal size, counted back from the last round and keyed by their ends.
    means = {end: fmean(losses[end - part_size : end]) for end in range(len(losses), part_size - 1, -part_size)}
    end = min(means, key=means.__getitem__)
    best = means[end]
    last = means[len(losses)]

    # Estimate the noise from the differences between consecutive rounds.
    deviation = median(abs(after - before) for before, after in pairwise(losses)) / _MEDIAN_DIFFERENCE

    # The difference of two means of `part_size` losses has sqrt(2 / part_size) times the deviation of one loss.
    noise = STANDARD_ERRORS * deviation * math.sqrt(2 / part_size)
    threshold = max(noise, MIN_RISE_OF_BEST_LOSS * abs(best), MIN_RISE_OF_PROGRESS * (first_loss - best))
    if last - best <= threshold:
        return None
    return Rise(best, end / len(losses), last)


class _SavedFirstLoss(msgspec.Struct):
    """The loss of the job's first round, as checkpoints store it."""

    format: Literal[1]
    loss: float


def encode_first_loss(loss: float) -> str:
    """Return the JSON text in which a checkpoint stores the job's first loss, a finite number."""
    return msgspec.json.encode(_SavedFirstLoss(1, loss)).decode()


def decode_first_loss(text: str) -> float:
    """Return the loss in a result of `encode_first_loss`, or NaN for the empty text of a checkpoint without one."""
    try:
        return msgspec.json.decode(text, type=_SavedFirstLoss).loss if text else math.nan
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's first loss cannot be read ({error}): upgrade gradkv") from error
