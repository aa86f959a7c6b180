"""The arguments of `LocalSteps` that have aliases, and the check that all workers pass the same settings."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from msgspec import Meta

from kvstore.agreement import agree_on_settings
from kvstore.compression.policy import RAW
from kvstore.compression.registry import params_to_strings, parse_params, type_name
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.parameters import convert_value, wrong_parameter
from kvstore.store import KVStore
from kvstore.terms import Key


def sync_interval(sync_every: int | None, every: int | None) -> int:
    """Return the number of steps between rounds, given by either name. Raises ParameterError."""
    return aliased(Annotated[int, Meta(ge=1)], sync_every=sync_every, every=every) or 100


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
    **schedule: int,
) -> None:
    """Raise MismatchError unless all workers have these settings. Defaults are compared by their effective values."""
    settings: dict[str, object] = {
        **schedule,
        "outer_lr": outer.params["learning_rate"],
        "outer_momentum": outer.params["momentum"],
        "outer momentum warm-up": outer.params.get("momentum_warmup"),
        "outer_merge": outer.params.get("merge") or "mean",
    }
    if schedule["fragments"] > 1:  # arrays are assigned to fragments by position
        settings["checksum of the arrays' names and order"] = zlib.crc32(json.dumps(keys).encode())
    codec = RAW if compression_params is None else parse_params(compression_params)
    settings["compression_params"] = params_to_strings(codec) | {"type": type_name(codec)}
    agree_on_settings(kv, "LocalSteps", settings)
