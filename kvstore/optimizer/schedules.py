"""Learning-rate schedules, as functions of the largest update count of an optimizer's keys (1, 2, ...).

Formulas, names and defaults are those of MXNet 1.9.1's `lr_scheduler`. Schedules are stateless, so every server
computes the same rate, also after a restart.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvstore.errors import ParameterError, UnknownNameError, nearest_first
from kvstore.validation import canonical, convert_parameters, wrong_parameter

type Count = Annotated[int, Meta(ge=0)]
type Positive = Annotated[int, Meta(ge=1)]
type Rate = Annotated[float, Meta(ge=0)]
type Fraction = Annotated[float, Meta(ge=0, le=1)]


class _Schedule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="name"):
    """The base class of schedules, which implements a warm-up over the updates below `warmup_steps`.

    A linear warm-up rises from `warmup_begin_lr` towards `warmup_final_lr`, which by default is the optimizer's rate. A
    constant one stays at `warmup_begin_lr`.
    """

    warmup_steps: Count = 0
    warmup_begin_lr: Rate = 0.0
    warmup_mode: Literal["linear", "constant"] = "linear"
    warmup_final_lr: Rate | msgspec.UnsetType = msgspec.UNSET  # Files have it only if it is set.

    def rate(self, base: float, update: int) -> float:
        """Return the learning rate of the `update`-th update (from 1), where `base` is the optimizer's rate.

        Below `warmup_steps` it is the warm-up's rate, and from then on the result of `decayed`.
        """
        if update >= self.warmup_steps:
            return self.decayed(base, update)
        if self.warmup_mode == "constant":
            return self.warmup_begin_lr
        return self.warmup_begin_lr + (self.warmup_end(base) - self.warmup_begin_lr) * update / self.warmup_steps

    def warmup_end(self, base: float) -> float:
        """Return the rate at the end of the warm-up: `warmup_final_lr` if it is set, and otherwise `base`."""
        return base if self.warmup_final_lr is msgspec.UNSET else self.warmup_final_lr

    def decayed(self, base: float, update: int) -> float:
        """Return the rate of an update after the warm-up. Subclasses decay it, and this default returns `base`."""
        return base

    def refusal(self, name: str, allowed: str) -> ParameterError:
        """Return the ParameterError for this schedule's field `name`, which says what is `allowed`."""
        return wrong_parameter(f"schedule {self.__struct_config__.tag!r}", name, getattr(self, name), allowed)


class Constant(_Schedule, frozen=True, kw_only=True, tag="constant"):
    """A schedule that keeps the optimizer's learning rate, which is useful with a warm-up."""


class Factor(_Schedule, frozen=True, kw_only=True, tag="factor"):
    """A schedule that multiplies the rate by `factor` after every `step` updates, down to `stop_factor_lr`."""

    step: Positive
    factor: Fraction = 1.0
    stop_factor_lr: Rate = 1e-8

    def decayed(self, base: float, update: int) -> float:
        """Return `base * factor ** ((update - 1) // step)`, but at least `stop_factor_lr`.

        Before the first drop, `base` is returned even if it is below `stop_factor_lr`. The warm-up's updates count too.
        """
        drops = max(0, update - 1) // self.step
        return max(base * self.factor**drops, self.stop_factor_lr) if drops else base


class MultiFactor(_Schedule, frozen=True, kw_only=True, tag="multi_factor"):
    """A schedule that multiplies the rate by `factor` after each of the increasing update numbers in `step`."""

    step: Annotated[list[Positive], Meta(min_length=1)]
    factor: Fraction = 1.0

    def __post_init__(self) -> None:
        """Raise ParameterError unless the update numbers in `step` are strictly increasing."""
        if any(later <= earlier for earlier, later in zip(self.step, self.step[1:], strict=False)):
            raise self.refusal("step", "increasing update numbers")

    def decayed(self, base: float, update: int) -> float:
        """Return `base`, multiplied by `factor` once for each milestone in `step` that is less than `update`."""
        milestones_passed = sum(update > step for step in self.step)
        for _ in range(milestones_passed):
            base *= self.factor
        return base


class _UntilMaximum(_Schedule, frozen=True, kw_only=True):
    """The base class of schedules that decay the optimizer's rate to `final_lr` at `max_update`, and no further."""

    max_update: Positive
    final_lr: Rate = 0.0

    def __post_init__(self) -> None:
        """Raise ParameterError unless `max_update` is greater than `warmup_steps`."""
        if self.max_update <= self.warmup_steps:
            raise self.refusal("max_update", f"more than warmup_steps ({self.warmup_steps})")

    def decayed(self, base: float, update: int) -> float:
        """Return `final_lr + (base - final_lr) * remaining(progress)`.

        The progress rises linearly from 0 at `warmup_steps` to 1 at `max_update`, and then stays there.
        """
        updates_done = min(update, self.max_update) - self.warmup_steps
        progress = updates_done / (self.max_update - self.warmup_steps)
        return self.final_lr + (base - self.final_lr) * self.remaining(progress)

    def remaining(self, progress: float) -> float:
        """Return the fraction of the decay that is still ahead, from 1 at `progress` 0 to 0 at `progress` 1.

        Subclasses implement it. This base raises NotImplementedError.
        """
        raise NotImplementedError


class Poly(_UntilMaximum, frozen=True, kw_only=True, tag="poly"):
    """Polynomial decay with power `pwr`."""

    pwr: Annotated[float, Meta(gt=0)] = 2.0

    def remaining(self, progress: float) -> float:
        """Return (1 - progress) ** pwr, the fraction of the decay that is still ahead."""
        return float((1 - progress) ** self.pwr)


class Cosine(_UntilMaximum, frozen=True, kw_only=True, tag="cosine"):
    """Cosine decay over half a period."""

    def remaining(self, progress: float) -> float:
        """Return the fraction of the decay that is still ahead, on a half cosine from 1 to 0."""
        return (1 + math.cos(math.pi * progress)) / 2


type Schedule = Constant | Factor | MultiFactor | Poly | Cosine

SCHEDULES: Mapping[str, type[Schedule]] = {
    str(schedule.__struct_config__.tag): schedule for schedule in (Constant, Factor, MultiFactor, Poly, Cosine)
}


def make_schedule(schedule: Mapping[str, object] | Schedule) -> Schedule:
    """Validate and return a schedule, given as one or as a mapping such as {'name': 'factor', 'step': 100}.

    Raises:
        UnknownNameError: The name is missing or is not in `SCHEDULES`.
        ParameterError: A parameter is invalid, or `schedule` is not a mapping.
    """
    # A schedule object is converted to a mapping, so that its fields are validated too.
    fields = msgspec.to_builtins(schedule) if isinstance(schedule, msgspec.Struct) else schedule
    if not isinstance(fields, Mapping):
        allowed = "a mapping such as {'name': 'cosine', 'max_update': 1000}"
        raise wrong_parameter("optimizer", "schedule", schedule, allowed)

    parameters = dict(fields)
    name = canonical(str(parameters.pop("name", "")), SCHEDULES)
    if name not in SCHEDULES:
        known = ", ".join(nearest_first(name, SCHEDULES))
        raise UnknownNameError(f"unknown learning-rate schedule {name!r}; available: {known}", name=name)
    return convert_parameters(SCHEDULES[name], parameters, f"schedule {name!r}")
