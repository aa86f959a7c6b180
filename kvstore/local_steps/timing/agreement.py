"""`Agreement`: the state that all workers share about the length of rounds, the accumulation and the learning rate."""

from __future__ import annotations

from collections.abc import Sequence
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

    Checkpoints store the fields in this order. Earlier formats end sooner, and the defaults supply the rest. These are
    the values of a new job, so a job that resumes without a gain starts from 1, and measures it in its next round.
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

    diversity: float = 1.0
    """The last measured gradient diversity. Updates count as equal at first, since a few long steps can ruin a run."""
    parts_before: float = 1.0
    parts_after: float = 1.0
    """The number of optimizer steps into which each machine divides the script's step."""
    max_parts: float = 1.0
    """A place in the stored layout, whose value no rule reads."""
    fragment_seed: int = 0
    """The seed of the hash that assigns arrays to fragments."""

    gain: float = 1.0
    """The factor of the inner learning rate that follows the updates."""
    learning_rate: float = 0.0
    """The script's learning rate at the last round, rounded to float32, or 0 if it is unknown."""
    has_gained: bool = False
    """Whether the gain has ever been above 1."""

    @property
    def grid(self) -> Grid:
        """The steps at which rounds begin."""
        return Grid(self.pivot, self.length_before, self.length_after)

    def parts_at(self, step: int) -> float:
        """Return the number of parts for the step that follows the step count `step`."""
        return self.parts_before if step < self.pivot else self.parts_after

    def to_integers(self) -> list[int]:
        """Return the fields, in their order, as the integers that tables and checkpoints hold.

        Fractions are in thousandths, flags are 0 or 1, and the learning rate is its float32 bits. The version of the
        scaling rule is inserted among them.
        """
        integers = [_to_integer(field.name, getattr(self, field.name)) for field in fields(self)]
        integers.insert(_RULE_VERSION_INDEX, _RULE_VERSION)
        return integers

    @classmethod
    def from_integers(cls, integers: Sequence[int]) -> Agreement:
        """Return the agreement that `to_integers` stored. Fields beyond the end of `integers` get their defaults."""
        names = [field.name for field in fields(cls)]
        values = [*integers[:_RULE_VERSION_INDEX], *integers[_RULE_VERSION_INDEX + 1 :]]
        return cls(**{name: _from_integer(name, integer) for name, integer in zip(names, values, strict=False)})


_RULE_VERSION = 3
"""The number of the scaling rule, which is part of the stored layout. Readers skip it: every job follows one rule."""
_RULE_VERSION_INDEX = 7
"""The position of that number among the stored integers, after `backoff`."""
STORED_INTEGERS = len(fields(Agreement)) + 1
"""The length of the list that `Agreement.to_integers` returns."""
_FRACTIONS = frozenset({"diversity", "parts_before", "parts_after", "max_parts", "gain"})
"""The fields that are stored in thousandths."""
_FLAGS = frozenset({"has_shrunk", "has_gained"})
"""The boolean fields, which are stored as 0 or 1."""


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
    return bool(integer) if name in _FLAGS else integer
