"""Turns a user's names and values (numbers or their text) into a frozen msgspec struct, or says what is wrong."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from kvstore.errors import ParameterError, nearest_first

S = TypeVar("S", bound=msgspec.Struct)

fields_of = functools.cache(msgspec.structs.fields)
"""Returns the fields of a struct class. Cached, since resolving their types takes milliseconds."""

FLOAT32_MAX = 3.4028234663852886e38
"""Larger parameters would be infinite in the arithmetic of float32 values."""


def convert_parameters(
    struct: type[S], parameters: Mapping[str, object], owner: str, variables: Mapping[str, str] | None = None
) -> S:
    """Build `struct` from `parameters`; values may be text, as in '0.1'.

    Args:
        owner: whose parameters they are, for messages.
        variables: the environment variables that set parameters, by the parameter's name, for messages too.

    Raises ParameterError: unknown or missing name, wrong type, out of range, nan or infinity.
    """
    variables = variables or {}
    fields = {field.name: field for field in fields_of(struct)}
    values: dict[str, Any] = {}
    for name, value in parameters.items():
        if name not in fields:
            near = nearest_first(str(name), {**fields, **variables})
            hint = f"did you mean {near[0]!r}? It takes {', '.join(near)}" if near else "it takes none"
            raise ParameterError(f"{owner} has no parameter {name!r}; {hint}", parameter=str(name), given=str(name))
        values[name] = convert_value(value, fields[name].type, name, variables.get(name, owner))
    for name, field in fields.items():
        if field.required and name not in values:
            raise ParameterError(f"{owner} needs the parameter {name!r}", parameter=name)
    return struct(**values)


def convert_value(value: object, annotation: Any, name: str, owner: str) -> Any:
    """Convert one value to the annotated type; text of numbers and booleans is understood."""
    plain = value.item() if hasattr(value, "item") else value  # NumPy scalars
    try:
        converted = msgspec.convert(plain, annotation, strict=False)
    except msgspec.ValidationError:
        raise wrong_parameter(owner, name, value, allowed_values(annotation)) from None
    if isinstance(converted, float) and not (math.isfinite(converted) and abs(converted) <= FLOAT32_MAX):
        raise wrong_parameter(owner, name, value, f"{allowed_values(annotation)}, within the range of float32")
    return converted


def allowed_values(annotation: Any) -> str:
    """Say what a parameter may be, from its type alone: 'an integer >= 1', 'a finite number >= 0 or auto'."""
    return _described(inspect.type_info(annotation))


def _described(kind: inspect.Type) -> str:
    match kind:
        case inspect.UnionType(types=kinds):
            return " or ".join(_described(inner) for inner in kinds)
        case inspect.EnumType(cls=choices):
            return ", ".join(str(choice.value) for choice in choices)
        case inspect.LiteralType(values=choices):
            return ", ".join(map(str, choices))
        case inspect.IntType() | inspect.FloatType():
            noun = "an integer" if isinstance(kind, inspect.IntType) else "a finite number"
            limits = {">=": kind.ge, ">": kind.gt, "<=": kind.le, "<": kind.lt, "a multiple of": kind.multiple_of}
            bounds = [
                f"{relation} {limit if isinstance(limit, int) else format(limit, 'g')}"
                for relation, limit in limits.items()
                if limit is not None
            ]
            return " ".join([noun, " and ".join(bounds)]) if bounds else noun
        case inspect.StructType(cls=struct):
            return struct.__name__
        case inspect.BoolType():
            return "true or false"
    return type(kind).__name__.removesuffix("Type").lower()


def wrong_parameter(owner: str, name: str, value: object, allowed: str) -> ParameterError:
    """The error of a parameter whose value is not allowed."""
    shown = "..." if name == "secret" else repr(value)
    text = f"{owner}: parameter {name!r} is {shown}, allowed: {allowed}"
    return ParameterError(text, parameter=name, given=shown, allowed=allowed)
