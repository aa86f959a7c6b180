"""Validates the arguments of `LocalSteps`, and checks that all workers pass the same settings."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta

from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.compression.registry import codec_class, params_to_strings, parse_params, type_name
from kvstore.errors import ConfigError, ParameterError
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.units import SECONDS
from kvstore.validation import convert_value, wrong_parameter

OUTLIER_FACTOR = 30.0
"""Healthy workers' norms differ far less; `scripts/tools/pseudo_gradient_norms.py` measures them."""

Delay: TypeAlias = int | Literal["auto"]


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


def sync_interval(sync_every: int | None, every: int | None) -> int:
    """Return the number of steps between rounds, given by either name. Raises ParameterError."""
    return aliased(Annotated[int, Meta(ge=1)], sync_every=sync_every, every=every) or 100


def check_delay(delay: object, sync_every: int) -> Delay:
    """Return the argument of this name. Raises ParameterError."""
    if isinstance(delay, str) and delay.strip().lower() == "auto":
        return "auto"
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


def check_equal_on_all_ranks(
    kv: KVStore,
    outer: OptimizerSpec,
    compression_params: Mapping[str, Any] | str | None,
    keys: Sequence[Key],
    **schedule: float | str | None,
) -> None:
    """Raise MismatchError unless all workers have these settings. Defaults are compared by their effective values."""
    settings: dict[str, object] = {
        **schedule,
        "outer_lr": outer.params["learning_rate"],
        "outer_momentum": outer.params["momentum"],
        "outer momentum warm-up": outer.params.get("momentum_warmup"),
        "outer_merge": outer.params.get("merge") or "mean",
    }
    if schedule["fragments"] not in (1, "auto"):  # arrays are assigned to fragments by position
        settings["checksum of the arrays' names and order"] = zlib.crc32(json.dumps(keys).encode())
    codec = RAW if compression_params is None else parse_params(compression_params)
    settings["compression_params"] = params_to_strings(codec) | {"type": type_name(codec)}
    kv.group.check_settings("LocalSteps", settings)
