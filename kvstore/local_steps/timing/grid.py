"""`Grid`: the step counts at which rounds begin.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from typing import NamedTuple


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
