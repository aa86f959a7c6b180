"""`Agreement`: the state that all workers share about the length of rounds, the accumulation and the learning rate."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Annotated, NamedTuple

from kvstore.local_steps.columns import from_row, thousandths, to_row

type _Fraction = Annotated[float, thousandths(round)]
"""Tables and checkpoints hold integers, so fractions are stored in thousandths."""


class Grid(NamedTuple):
    """The step counts at which rounds begin, with at most one change of their length.

    A round begins at the step count `pivot`. Rounds have `before` steps up to there, and `after` steps from there on.
    """

    pivot: int
    before: int
    after: int

    def length(self, step: int) -> int:
        """Return the number of steps in the round that contains the step count `step`."""
        return self.before if step < self.pivot else self.after

    def last_start(self, step: int) -> int:
        """Return the last step count, up to `step`, at which a round begins."""
        return step - (step - self.pivot) % self.length(step)

    def next_start(self, step: int) -> int:
        """Return the first step count after `step` at which a round begins."""
        return self.last_start(step) + self.length(step)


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

    parts_before: _Fraction = 1.0
    parts_after: _Fraction = 1.0
    """The number of optimizer steps into which each machine divides the script's step."""
    fragment_seed: int = 0
    """The seed of the hash that assigns arrays to fragments."""

    gain: _Fraction = 1.0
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

    @classmethod
    def from_integers(cls, integers: Mapping[str, int]) -> Agreement:
        """Return the agreement with these stored fields, by name. Missing fields get the values of a new job."""
        defaults = zip(FIELDS, to_row(cls(pivot=0, length_before=0, length_after=0)), strict=True)
        return from_row(cls, (integers.get(name, default) for name, default in defaults))


FIELDS = tuple(field.name for field in fields(Agreement))
"""The names of the integers in an agreement's row."""


def quantize(value: float) -> float:
    """Round a fraction to the nearest thousandth."""
    return round(value * 1000) / 1000
