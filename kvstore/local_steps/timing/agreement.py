"""`Agreement`: the state that all workers share about the length of rounds, the accumulation and the learning rate."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np

from kvstore.local_steps.timing.grid import Grid

FIXED_POINT = 1000
"""Tables and checkpoints hold integers, so fractions are stored in thousandths."""


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """The choices that a job has made for its rounds, and the history that the next choice depends on.

    A choice takes effect at the step `pivot`, so lengths and parts have one value before it and one from there on.
    Fractions are multiples of 1/1000 (see `quantize`), so a worker that reads them from a table has the same bits.

    Tables and checkpoints hold the fields in this order, so a change of the fields needs a new format.
    """

    pivot: int
    """The step count at which a round begins, and from which the values named `_after` apply."""
    length_before: int
    length_after: int
    """The number of steps in a round."""
    split_at: int = 0
    """The step from which the model is split into fragments, or 0 if it is whole."""

    has_shrunk: bool = False
    """Whether the last change of the length shortened the rounds."""
    slack_rounds: int = 0
    """The number of consecutive rounds in which a much shorter length would have sufficed."""
    backoff: int = 1
    """The `slack_rounds` after which rounds shrink. It quadruples whenever a shortening has to be undone."""

    parts_before: float = 1.0
    parts_after: float = 1.0
    """The number of optimizer steps into which each machine divides the script's step."""
    fragment_seed: int = 0
    """The seed of the hash that assigns arrays to fragments."""

    gain: float = 1.0
    """The factor of the inner learning rate that follows the updates."""
    learning_rate: float = 0.0
    """The script's learning rate at the last round, rounded to float32, or 0 if it is unknown."""

    @property
    def grid(self) -> Grid:
        """The steps at which rounds begin."""
        return Grid(self.pivot, self.length_before, self.length_after)

    def parts_at(self, step: int) -> float:
        """Return the number of parts for the step that follows the step count `step`."""
        return self.parts_before if step < self.pivot else self.parts_after

    def to_integers(self) -> list[int]:
        """Return the fields, in their order, as the integers that tables and checkpoints hold.

        Fractions are in thousandths, flags are 0 or 1, and the learning rate is its float32 bits.
        """
        return [_to_integer(name, getattr(self, name)) for name in FIELDS]

    @classmethod
    def from_integers(cls, integers: Mapping[str, int]) -> Agreement:
        """Return the agreement with these stored fields, by name. Missing fields get the values of a new job."""
        return cls(**{name: _from_integer(name, integer) for name, integer in integers.items()})


FIELDS = tuple(field.name for field in fields(Agreement))
"""The names of the integers that `Agreement.to_integers` returns."""
_FRACTIONS = frozenset({"parts_before", "parts_after", "gain"})
"""The fields that are stored in thousandths."""


def quantize(value: float) -> float:
    """Round a fraction to the nearest thousandth."""
    return _thousandths(value) / FIXED_POINT


def float32_to_bits(value: float) -> int:
    """Return the bits of `value` as a float32. For values that are not negative, these integers keep the order."""
    return int(np.float32(value).view(np.int32))


def float32_from_bits(bits: int) -> float:
    """Return the float32 number whose bits are the integer `bits`."""
    return float(np.int32(bits).view(np.float32))


def _thousandths(value: float) -> int:
    """Return `value` as a whole number of thousandths."""
    return round(value * FIXED_POINT)


def _to_integer(name: str, value: float) -> int:
    """Return the stored form of the field `name`: float32 bits, thousandths, or the integer itself."""
    if name == "learning_rate":
        return float32_to_bits(value)
    return _thousandths(value) if name in _FRACTIONS else int(value)


def _from_integer(name: str, integer: int) -> Any:
    """Return the value of the field `name` from its stored form. This is the inverse of `_to_integer`."""
    if name == "learning_rate":
        return float32_from_bits(integer)
    if name in _FRACTIONS:
        return integer / FIXED_POINT
    return bool(integer) if name == "has_shrunk" else integer
