"""The settings of the callback that `launch --local-steps` attaches.

They reach other machines in the join token, so each is plain data, and is checked again there.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.config import ENVIRONMENT
from kvstore.errors import ConfigError, nearest_first
from kvstore.local_steps.outer.optimizer import Merge, outer_optimizer, with_auto_scale
from kvstore.local_steps.settings import (
    check_delay,
    check_division,
    check_outlier_factor,
    deadline_seconds,
    follows_diversity,
    sync_interval,
)
from kvstore.validation import convert_value
from kvstore.wording import OPTION

DEFAULTS = {"sync_every": "auto", "delay": "auto", "share_data": True}
_TYPES: dict[str, Any] = {
    **dict.fromkeys(("sync_every", "delay", "round_deadline", "compression_params", "exclude", "weight_copies"), Any),
    **dict.fromkeys(("share_data", "auto_scale", "balance", "cpu_offload", "detect_edits", "sync_frozen"), bool),
    "divide_accumulation": bool,
    **dict.fromkeys(("outer_lr", "outer_momentum", "outlier_factor"), float | None),
    "outer_merge": Merge,
    "fragments": int,
}
"""The callback's other settings take objects, or mean nothing where each machine has a Trainer of its own."""


def encode_options(options: Iterable[str]) -> str:
    """Return the value of `Config.local_steps` for options of the form NAME=VALUE. Raises ConfigError."""
    given = {}
    for option in options:
        name, _, text = option.partition("=")
        if not text.strip():
            raise ConfigError(f"{OPTION} {option!r} has no value: write NAME=VALUE, such as sync_every=50")
        given[name.strip().replace("-", "_")] = _read_value(text.strip())
    _checked(given)
    return json.dumps(given, separators=(",", ":"))


def decode_options(text: str) -> dict[str, Any]:
    """Return the arguments of the callback, given `Config.local_steps`. Raises ConfigError."""
    given = _read_value(text)
    if not isinstance(given, dict):
        raise ConfigError(f"{ENVIRONMENT['local_steps']} is {text!r}: unset it, and use `gradkv launch --local-steps`")
    return _checked(given)


def _read_value(text: str) -> Any:
    if text.lower() == "none":
        return None
    try:
        return json.loads(text)
    except ValueError as error:
        if text.startswith(("{", "[")):
            raise ConfigError(f"{OPTION}: {text} is not JSON ({error}). Put the option in single quotes") from None
        return text


def _checked(given: Mapping[str, Any]) -> dict[str, Any]:
    """A tool may take minutes to reach its Trainer, so check now what does not depend on the model."""
    settings: dict[str, Any] = dict(DEFAULTS)
    for name, value in given.items():
        if name not in _TYPES:
            listed = ", ".join(nearest_first(name, _TYPES))
            raise ConfigError(f"{OPTION} has no setting {name!r}; available, closest first: {listed}")
        settings[name] = value if _TYPES[name] is Any else convert_value(value, _TYPES[name], name, OPTION)
    interval, compression = sync_interval(settings["sync_every"], None), settings.get("compression_params")
    check_delay(settings["delay"], interval)
    check_outlier_factor(settings.get("outlier_factor"))
    deadline_seconds(settings.get("round_deadline"), compression)
    outer = outer_optimizer(
        settings.get("outer_lr"), settings.get("outer_momentum"), interval, compression, settings.get("outer_merge")
    )
    outer = with_auto_scale(outer, settings.get("auto_scale"), is_on_by_default=settings.get("auto_scale") is None)
    if settings.get("divide_accumulation"):
        check_division(OPTION, settings["share_data"] and follows_diversity(interval, outer))
    return settings
