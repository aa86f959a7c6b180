"""`StepResult`: what has happened in one local step.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import msgspec


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The events of one step. Each layer returns it to its caller, and a leader sends it to its followers.

    The default describes a step between rounds, which only counts.

    Attributes:
        has_written: Whether a round's result or a catch-up may have overwritten the weights.
        has_caught_up: Whether the worker has entered the rounds at the job's step, after it joined or was late.
        was_left_out: Whether the servers have left the worker out of a round as faulty, so that it continues from the
            global weights.
        stood_by: Whether the worker has stayed on standby after the step, and counted idle steps.
    """

    has_written: bool = False
    has_caught_up: bool = False
    was_left_out: bool = False
    stood_by: bool = False

    @property
    def has_lost_progress(self) -> bool:
        """Whether the global weights have replaced the worker's own, as opposed to being merged with them."""
        return self.has_caught_up or self.was_left_out or self.stood_by

    def __or__(self, later: StepResult) -> StepResult:
        """Return the events of both results."""
        return StepResult(**{name: getattr(self, name) or getattr(later, name) for name in self.__struct_fields__})
