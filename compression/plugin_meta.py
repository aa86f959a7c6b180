"""Turns the values of a third-party codec's `meta` that a message cannot carry into strings, and back.

Such a string is JSON. A value that JSON cannot represent exactly is a list that begins with the name of its type.
"""

from __future__ import annotations

import json
from typing import Any

import numpy as np

_NUMERIC = "biufc"


def to_text(value: Any) -> str:
    """Raises TypeError for a value of another type than those of `_tagged`."""
    return json.dumps(_tagged(value), separators=(",", ":"))


def from_text(text: str) -> Any:
    """The inverse of `to_text`. Raises TypeError, ValueError, OverflowError or RecursionError for other texts."""
    return _untagged(json.loads(text))


def _tagged(value: Any) -> Any:
    match value.item() if isinstance(value, np.generic) else value:
        case (None | int() | float() | str()) as plain:
            return plain
        case bytes() | bytearray():
            return ["bytes", value.hex()]
        case list():
            return ["list", *map(_tagged, value)]
        case tuple() if not hasattr(value, "_fields"):  # a named tuple would lose its names
            return ["tuple", *map(_tagged, value)]
        case dict():
            return ["dict", *map(_tagged, value.items())]
        case np.dtype() if value.kind in _NUMERIC:
            return ["dtype", value.str]
        case np.ndarray():
            return ["array", _tagged(value.dtype), value.shape, value.tobytes().hex()]
    raise TypeError(type(value).__name__)


def _untagged(value: Any) -> Any:
    match value:
        case None | int() | float() | str():
            return value
        case ["bytes", digits]:
            return bytes.fromhex(digits)
        case ["list", *items]:
            return list(map(_untagged, items))
        case ["tuple", *items]:
            return tuple(map(_untagged, items))
        case ["dict", *items]:
            return dict(map(_untagged, items))
        case ["dtype", str(name)] if name[1:].isalnum() and np.dtype(name).kind in _NUMERIC:
            return np.dtype(name)
        case ["array", ["dtype", name], shape, digits]:
            return np.frombuffer(bytearray.fromhex(digits), _untagged(["dtype", name])).reshape(shape)
    raise ValueError("unknown type")
