"""`Timings`: the job setting that replaces measured times by a model, so that tests and benchmarks repeat."""

from __future__ import annotations

import os
from functools import lru_cache
from typing import Annotated

import msgspec

from kvstore.validation import wrong_parameter

VARIABLE = "KVSTORE_TIMINGS"
PASS_FLOOR_SECONDS = 0.15
"""The least time of a forward and backward pass on a GPU, however small its batch.

Published times of short passes are 0.10 s for T5-base on an RTX 3090, and 0.13 s and 0.15 s for LoRA on models of 1.8
and 7 billion parameters on an A100.
"""
type _Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e6)]
type _Positive = Annotated[float, msgspec.Meta(ge=1e-6, le=1e6)]
_AtLeastOne = msgspec.Meta(min_length=1)


class Durations(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The modeled durations, in seconds, of a training step and of the parts of a round. None means not given.

    A list has a value for each rank, and its last value also applies to all further ranks.
    """

    step: _Positive | Annotated[tuple[_Positive, ...], _AtLeastOne] | None = None
    exchange: _Seconds | Annotated[tuple[_Seconds, ...], _AtLeastOne] | None = None
    latency: _Seconds | None = None
    overhead: _Seconds | None = None


class Timings(Durations, frozen=True):
    """The job's `timings` setting, a model of step and link times that replaces measurements in tests and benchmarks.

    If `step` is set, nothing is measured. docs/project/rules.md describes the entries.
    """

    floor: _Seconds = PASS_FLOOR_SECONDS
    jitter: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    changes: dict[int, Durations] = msgspec.field(default_factory=dict)
    parameters: Annotated[int, msgspec.Meta(ge=1)] | None = None
    round_trip: _Seconds | None = None
    scale: _Positive = 1.0

    def __post_init__(self) -> None:
        """Raise ValueError if modeled durations lack a `step`, or if `scale` is combined with one."""
        if self.step is None and (self.exchange or self.latency or self.overhead or self.jitter or self.changes):
            raise ValueError("`exchange`, `latency`, `overhead`, `jitter` and `changes` need a `step`")
        if self.step is not None and self.scale != 1:
            raise ValueError("`scale` applies to measured times, so it excludes a `step`")

    def seconds(self, name: str, rank: int, step: int) -> float:
        """Return the duration `name`, a field of `Durations`, for this rank at this step count. It is 0 if unset.

        The latest entry of `changes` that sets it at or before `step` overrides the initial value.
        """
        value = getattr(self, name)
        for start, change in sorted(self.changes.items()):
            if start <= step and getattr(change, name) is not None:
                value = getattr(change, name)

        # A tuple has a value for each rank, and its last one applies to all further ranks.
        return float(value[min(rank, len(value) - 1)] if isinstance(value, tuple) else value or 0)

    def round_trip_of(self, measured: float) -> float:
        """Return the round-trip time, in seconds, by which to decide whether a link is distant.

        That is `round_trip` if it is set, 0 if steps are modeled, and otherwise `measured`. On a busy machine, a near
        link can be measured as distant.
        """
        if self.round_trip is not None:
            return self.round_trip
        return measured if self.step is None else 0.0


@lru_cache(maxsize=8)
def parse_timings(text: str) -> Timings:
    """Parse the JSON of the `timings` setting, with defaults for blank text. Raises ParameterError if it is invalid."""
    try:
        return msgspec.json.decode(text.strip() or "{}", type=Timings)
    except msgspec.DecodeError as error:
        allowed = f'JSON such as {{"step": 1, "exchange": 2}}, with the entries {", ".join(Timings.__struct_fields__)}'
        raise wrong_parameter(VARIABLE, "timings", text, f"{allowed} ({error})") from None


def timings_in_environment() -> Timings:
    """Return the `Timings` in KVSTORE_TIMINGS, for a process that has no `Config`."""
    return parse_timings(os.environ.get(VARIABLE, ""))
