"""Serializes the values in a third-party codec's `meta` that a message header cannot carry, and restores them.

Such a value becomes a JSON string. A value that JSON cannot represent exactly is written as a list that begins with the
name of its type.
"""

from __future__ import annotations

import json
from typing import Any

import numpy as np

_NUMERIC = "biufc"
"""The `dtype.kind` codes of the supported arrays: bool, signed and unsigned integer, float and complex."""


def to_text(value: Any) -> str:
    """Serialize a value as compact JSON with type tags. Raises TypeError if `_tagged` does not support its type."""
    return json.dumps(_tagged(value), separators=(",", ":"))


def from_text(text: str) -> Any:
    """Restore a value that `to_text` has serialized.

    Malformed text raises TypeError, ValueError, OverflowError or RecursionError.
    """
    return _untagged(json.loads(text))


def _tagged(value: Any) -> Any:
    """Convert a value recursively to a form that JSON can hold, such as `["tuple", 1, 2]` for `(1, 2)`.

    None, numbers and strings are unchanged. Bytes, lists, plain tuples, dicts, and numeric NumPy dtypes and arrays are
    tagged with their type. Any other type raises TypeError.
    """
    # A NumPy scalar is converted to the Python value first.
    match value.item() if isinstance(value, np.generic) else value:
        case (None | int() | float() | str()) as plain:
            return plain
        case bytes() | bytearray():
            return ["bytes", value.hex()]
        case list():
            return ["list", *map(_tagged, value)]
        case tuple() if not hasattr(value, "_fields"):  # A named tuple would lose its names.
            return ["tuple", *map(_tagged, value)]
        case dict():
            return ["dict", *map(_tagged, value.items())]
        case np.dtype() if value.kind in _NUMERIC:
            return ["dtype", value.str]
        case np.ndarray():
            return ["array", _tagged(value.dtype), value.shape, value.tobytes().hex()]
    raise TypeError(type(value).__name__)


def _untagged(value: Any) -> Any:
    """Rebuild the value that `_tagged` has converted to a tagged list. Raises ValueError for an unknown tag."""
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
