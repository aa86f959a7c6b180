"""Encodes and decodes the settings of the callback that `launch --local-steps` attaches.

The settings reach other machines in the join token, so each is plain data, and is validated again there.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.config import ENVIRONMENT
from kvstore.errors import ConfigError
from kvstore.local_steps.settings import Interface, Settings
from kvstore.wording import OPTION

DEFAULTS = {"sync_every": "auto", "delay": "auto", "share_data": True}
"""The callback's settings under `launch --local-steps`, unless an option overrides them."""


def encode_options(options: Iterable[str]) -> str:
    """Validate options of the form NAME=VALUE, and return them as the JSON text for `Config.local_steps`.

    Dashes in a name become underscores. An invalid option raises `ConfigError`.
    """
    given = {}
    for option in options:
        name, _, text = option.partition("=")
        if not text.strip():
            raise ConfigError(f"{OPTION} {option!r} has no value: write NAME=VALUE, such as sync_every=50")
        given[name.strip().replace("-", "_")] = _read_value(text.strip())

    # This only validates. The JSON holds the settings as the user gave them, without the defaults.
    _checked(given)
    return json.dumps(given, separators=(",", ":"))


def decode_options(text: str) -> dict[str, Any]:
    """Parse the JSON text of `Config.local_steps`, and return the callback's validated arguments with `DEFAULTS`.

    Invalid text or settings raise `ConfigError`.
    """
    given = _read_value(text)
    if not isinstance(given, dict):
        raise ConfigError(f"{ENVIRONMENT['local_steps']} is {text!r}: unset it, and use `gradkv launch --local-steps`")
    return _checked(given)


def _read_value(text: str) -> Any:
    """Parse an option's value: "none" is None, JSON is decoded, and other text is returned as it is.

    Invalid JSON that starts with a brace or bracket raises `ConfigError`.
    """
    if text.lower() == "none":
        return None
    try:
        return json.loads(text)
    except ValueError as error:
        if text.startswith(("{", "[")):
            raise ConfigError(f"{OPTION}: {text} is not JSON ({error}). Put the option in single quotes") from None
        return text


def _checked(given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the `given` settings on top of `DEFAULTS`, and return the converted values of both by name.

    Invalid settings raise. A tool may take minutes to reach its Trainer, so everything that does not depend on the
    model is checked early.
    """
    arguments = {**DEFAULTS, **given}
    settings = Settings.parse(arguments, Interface.LAUNCH, OPTION)
    settings.check_codec()
    return settings.values_of(arguments)
