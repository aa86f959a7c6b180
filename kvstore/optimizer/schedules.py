"""Learning-rate schedules, as functions of the largest update count of an optimizer's keys (1, 2, ...).

Formulas, names and defaults are those of MXNet 1.9.1's `lr_scheduler`. Schedules are stateless, so every server
computes the same rate, also after a restart.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from kvstore.errors import ParameterError, UnknownNameError, nearest_first
from kvstore.validation import canonical, convert_parameters, wrong_parameter

Count: TypeAlias = Annotated[int, Meta(ge=0)]
Positive: TypeAlias = Annotated[int, Meta(ge=1)]
Rate: TypeAlias = Annotated[float, Meta(ge=0)]
Fraction: TypeAlias = Annotated[float, Meta(ge=0, le=1)]


class _Schedule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="name"):
    """What all schedules share: a warm-up over the updates below `warmup_steps`.

    It rises towards `warmup_final_lr`, which by default is the optimizer's rate.
    """

    warmup_steps: Count = 0
    warmup_begin_lr: Rate = 0.0
    warmup_mode: Literal["linear", "constant"] = "linear"
    warmup_final_lr: Rate | msgspec.UnsetType = msgspec.UNSET  # files have it only if it is set

    def rate(self, base: float, update: int) -> float:
        """Return the learning rate of the `update`-th update (from 1), where `base` is the optimizer's rate."""
        if update >= self.warmup_steps:
            return self.decayed(base, update)
        if self.warmup_mode == "constant":
            return self.warmup_begin_lr
        return self.warmup_begin_lr + (self.warmup_end(base) - self.warmup_begin_lr) * update / self.warmup_steps

    def warmup_end(self, base: float) -> float:
        return base if self.warmup_final_lr is msgspec.UNSET else self.warmup_final_lr

    def decayed(self, base: float, update: int) -> float:
        """Return the rate after the warm-up."""
        return base

    def refusal(self, name: str, allowed: str) -> ParameterError:
        return wrong_parameter(f"schedule {self.__struct_config__.tag!r}", name, getattr(self, name), allowed)


class Constant(_Schedule, frozen=True, kw_only=True, tag="constant"):
    """The optimizer's own learning rate; useful with a warm-up."""


class Factor(_Schedule, frozen=True, kw_only=True, tag="factor"):
    """The rate is multiplied by `factor` after every `step` updates, and never falls below `stop_factor_lr`."""

    step: Positive
    factor: Fraction = 1.0
    stop_factor_lr: Rate = 1e-8

    def decayed(self, base: float, update: int) -> float:
        drops = max(0, update - 1) // self.step
        return max(base * self.factor**drops, self.stop_factor_lr) if drops else base


class MultiFactor(_Schedule, frozen=True, kw_only=True, tag="multi_factor"):
    """The rate is multiplied by `factor` after each of the increasing update numbers in `step`."""

    step: Annotated[list[Positive], Meta(min_length=1)]
    factor: Fraction = 1.0

    def __post_init__(self) -> None:
        if any(later <= earlier for earlier, later in zip(self.step, self.step[1:], strict=False)):
            raise self.refusal("step", "increasing update numbers")

    def decayed(self, base: float, update: int) -> float:
        for _ in range(sum(update > step for step in self.step)):
            base *= self.factor
        return base


class _UntilMaximum(_Schedule, frozen=True, kw_only=True):
    """From the optimizer's rate down to `final_lr` at update `max_update`, and no further."""

    max_update: Positive
    final_lr: Rate = 0.0

    def __post_init__(self) -> None:
        if self.max_update <= self.warmup_steps:
            raise self.refusal("max_update", f"more than warmup_steps ({self.warmup_steps})")

    def decayed(self, base: float, update: int) -> float:
        progress = (min(update, self.max_update) - self.warmup_steps) / (self.max_update - self.warmup_steps)
        return self.final_lr + (base - self.final_lr) * self.remaining(progress)

    def remaining(self, progress: float) -> float:
        raise NotImplementedError


class Poly(_UntilMaximum, frozen=True, kw_only=True, tag="poly"):
    """Polynomial decay with power `pwr`."""

    pwr: Annotated[float, Meta(gt=0)] = 2.0

    def remaining(self, progress: float) -> float:
        return float((1 - progress) ** self.pwr)


class Cosine(_UntilMaximum, frozen=True, kw_only=True, tag="cosine"):
    """Cosine decay over half a period."""

    def remaining(self, progress: float) -> float:
        return (1 + math.cos(math.pi * progress)) / 2


Schedule: TypeAlias = Constant | Factor | MultiFactor | Poly | Cosine

SCHEDULES: Mapping[str, type[Schedule]] = {
    str(schedule.__struct_config__.tag): schedule for schedule in (Constant, Factor, MultiFactor, Poly, Cosine)
}


def make_schedule(schedule: Mapping[str, object] | Schedule) -> Schedule:
    """Return a checked schedule from {'name': 'factor', 'step': 100, 'factor': '0.5'}.

    Raises:
        UnknownNameError: the name is missing or is none of `SCHEDULES`.
        ParameterError: one of the numbers, or `schedule` is no mapping.
    """
    plain = msgspec.to_builtins(schedule) if isinstance(schedule, msgspec.Struct) else schedule
    if not isinstance(plain, Mapping):
        allowed = "a mapping such as {'name': 'cosine', 'max_update': 1000}"
        raise wrong_parameter("optimizer", "schedule", schedule, allowed)
    numbers = dict(plain)
    name = canonical(str(numbers.pop("name", "")), SCHEDULES)
    if name not in SCHEDULES:
        known = ", ".join(nearest_first(name, SCHEDULES))
        raise UnknownNameError(f"unknown learning-rate schedule {name!r}; available: {known}", name=name)
    return convert_parameters(SCHEDULES[name], numbers, f"schedule {name!r}")
