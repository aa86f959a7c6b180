"""Validates the arguments of `LocalSteps`, and checks that all workers pass the same settings."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeAlias

from msgspec import Meta

from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.compression.registry import codec_class, params_to_strings, parse_params, type_name
from kvstore.errors import ConfigError, ParameterError
from kvstore.local_steps.outer.optimizer import AUTO_SCALED_DEFAULT
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.units import SECONDS
from kvstore.validation import convert_value, wrong_parameter

OUTLIER_FACTOR = 30.0
"""Healthy workers' norms differ far less; `scripts/tools/pseudo_gradient_norms.py` measures them."""

Delay: TypeAlias = int | Literal["auto"]
Interval: TypeAlias = int | Literal["auto"]


@dataclass(frozen=True)
class Timing:
    """The settings of a `Schedule`. `may_split`: it chooses the number of fragments."""

    sync_every: Interval
    delay: Delay = 0
    fragments: int = 1
    may_split: bool = False
    balance: bool = False


@dataclass(frozen=True)
class Settings:
    """The validated arguments of `LocalSteps`."""

    timing: Timing
    outer: OptimizerSpec
    compression_params: Mapping[str, Any] | str | None
    round_deadline: float | None
    outlier_factor: float | None
    cpu_offload: bool
    auto_scale: bool
    """Whether it was asked for or is the default, even if `outer` rules it out."""

    @property
    def follows_diversity(self) -> bool:
        return follows_diversity(self.timing.sync_every, self.outer)


_NAMES = frozenset({
    "sync_every", "every", "delay", "fragments", "balance", "round_deadline", "outlier_factor", "compression_params",
    "outer_lr", "learning_rate", "outer_momentum", "momentum", "outer_merge", "auto_scale", "cpu_offload",
    "auto_resume", "exclude", "sync_frozen", "detect_edits", "weight_copies", "run_name",
})  # fmt: skip


class FixedSettings:
    """Refuses the assignment of a setting that has no setter, which would only create an unused attribute."""

    if not TYPE_CHECKING:  # a type checker would accept the assignment of any name

        def __setattr__(self, name: str, value: object) -> None:
            # A script's subclass may keep attributes of its own under these names.
            if name in _NAMES and type(self).__module__.partition(".")[0] == "kvstore":
                has_setter = getattr(getattr(type(self), name, None), "fset", None) is not None
                if not has_setter:
                    owner = type(self).__name__
                    raise AttributeError(f"{owner}.{name} cannot be assigned: pass {name}={value!r} when you create it")
            super().__setattr__(name, value)


def check_timing(sync_every: Interval, delay: object, fragments: object, balance: object, arrays: int) -> Timing:
    """Return these arguments for a model of so many `arrays`. Raises ParameterError."""
    checked_delay = check_delay(delay, sync_every)
    most = arrays if sync_every == "auto" else min(sync_every, arrays)
    given = 1 if fragments is None else fragments
    count = convert_value(given, Annotated[int, Meta(ge=1, le=most)], "fragments", "LocalSteps")
    return Timing(sync_every, checked_delay, count, fragments is None and checked_delay == "auto", bool(balance))


def follows_diversity(sync_every: Interval, outer: OptimizerSpec) -> bool:
    """Return whether a job's scaling follows the gradient diversity. Only then can it divide its accumulation."""
    return sync_every == "auto" and outer == AUTO_SCALED_DEFAULT


def check_division(owner: str, is_possible: bool) -> None:
    """Raise ParameterError for a `divide_accumulation=True` that cannot hold."""
    if not is_possible:
        allowed = "False, unless the job has share_data, sync_every='auto', auto_scale and no outer_* setting"
        raise wrong_parameter(owner, "divide_accumulation", True, allowed)


def check_store(kv: object) -> None:
    """Raise ConfigError unless it is a synchronous store that can run the outer optimizer."""
    if not isinstance(kv, KVStore):
        name = type(kv).__name__
    elif not kv.is_capable("optimizer") or kv.type.endswith("_async"):
        name = kv.type
    else:
        return
    raise ConfigError(f"LocalSteps requires a synchronous store such as 'dist_sync', got {name!r}")


def check_outlier_factor(value: object) -> float | None:
    """Return the argument of this name. Raises ParameterError."""
    factor: float | None = convert_value(value, Annotated[float, Meta(gt=1)] | None, "outlier_factor", "LocalSteps")
    return factor


def _is_auto(value: object) -> bool:
    return isinstance(value, str) and value.strip().lower() == "auto"


def sync_interval(sync_every: object, every: object) -> Interval:
    """Return the number of steps between rounds, given by either name. Raises ParameterError."""
    given = aliased(Any, sync_every=sync_every, every=every)
    if _is_auto(given):
        return "auto"
    try:
        return aliased(Annotated[int, Meta(ge=1)], sync_every=sync_every, every=every) or 100
    except ParameterError:
        name = "every" if sync_every is None else "sync_every"
        raise wrong_parameter("LocalSteps", name, given, "an integer >= 1, or 'auto'") from None


def check_delay(delay: object, sync_every: Interval) -> Delay:
    """Return the argument of this name. Raises ParameterError."""
    if delay is None:
        return "auto" if sync_every == "auto" else 0
    if _is_auto(delay):
        return "auto"
    if sync_every == "auto":
        if delay not in (0, "0"):
            raise wrong_parameter("LocalSteps", "delay", delay, "'auto' or 0 with sync_every='auto'")
        return 0
    try:
        steps: int = convert_value(delay, Annotated[int, Meta(ge=0, lt=sync_every)], "delay", "LocalSteps")
    except ParameterError:
        allowed = f"'auto', or an integer in [0, {sync_every}): fewer steps than sync_every"
        raise wrong_parameter("LocalSteps", "delay", delay, allowed) from None
    return steps


def deadline_seconds(round_deadline: object, compression_params: Mapping[str, Any] | str | None) -> float | None:
    """Return the seconds for which a round stays open, None for no limit. Raises ParameterError."""
    if round_deadline is None:
        return None
    for params in () if compression_params is None else CompressionPolicy.parse(compression_params).all_params():
        if codec_class(params.type).accumulates:
            allowed = f"None with the codec {params.type}, which needs the push of every worker in every round"
            raise wrong_parameter("LocalSteps", "round_deadline", round_deadline, allowed)
    duration = Annotated[float, Meta(gt=0, le=1e9), SECONDS.meta]
    return float(convert_value(round_deadline, duration, "round_deadline", "LocalSteps"))


def aliased(annotation: Any, **values: object) -> Any:
    """Return the validated value of a parameter with two names, the standard one first; None if neither was given."""
    given = [name for name, value in values.items() if value is not None]
    if len(given) > 1:
        name, alias = given
        allowed = f"only one of {name!r} and its alias {alias!r}"
        raise wrong_parameter("LocalSteps", alias, values[alias], allowed)
    return convert_value(values[given[0]], annotation, given[0], "LocalSteps") if given else None


def check_equal_on_all_ranks(kv: KVStore, given: Settings, keys: Sequence[Key]) -> None:
    """Raise MismatchError unless all workers have these settings. Defaults are compared by their effective values."""
    timing, outer, compression_params = given.timing, given.outer, given.compression_params
    settings: dict[str, object] = {
        "round_deadline": given.round_deadline,
        "outlier_factor": given.outlier_factor,
        "sync_every": timing.sync_every,
        "delay": timing.delay,
        "fragments": "auto" if timing.may_split else timing.fragments,
        "balance": timing.balance,
        "outer_lr": outer.params["learning_rate"],
        "outer_momentum": outer.params["momentum"],
        "outer momentum warm-up": outer.params.get("momentum_warmup"),
        "outer_merge": outer.params.get("merge") or "mean",
        "auto_scale": given.auto_scale,
    }
    if timing.fragments > 1:  # arrays are assigned to fragments by position
        settings["checksum of the arrays' names and order"] = zlib.crc32(json.dumps(keys).encode())
    codec = RAW if compression_params is None else parse_params(compression_params)
    settings["compression_params"] = params_to_strings(codec) | {"type": type_name(codec)}
    kv.group.check_settings("LocalSteps", settings)
