"""Validates users' parameters, given as numbers or as text, and converts them into frozen msgspec structs."""

from __future__ import annotations

import difflib
import functools
import math
import re
from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from typing import Annotated, Any

import msgspec
from msgspec import inspect

from kvstore.errors import ParameterError, nearest_first
from kvstore.units import SECONDS, AmbiguousError, Unit, read_number

fields_of = functools.cache(msgspec.structs.fields)
"""Returns the fields of a struct class. Cached, since resolving their types takes milliseconds."""

FLOAT32_MAX = 3.4028234663852886e38
"""The limit for float parameters. Larger ones would be infinite in float32 arithmetic."""

_SYNONYMS = {
    "float16": "fp16",
    "half": "fp16",
    "bfloat16": "bf16",
    "float32": "fp32",
    "float8": "fp8",
    "twobit": "2bit",
    "onebit": "1bit",
    "warn": "warning",
}
_BOOLEANS = {**dict.fromkeys(("true", "yes", "on", "1"), True), **dict.fromkeys(("false", "no", "off", "0"), False)}
_MISSPELT = 0.85
"""The similarity, as `difflib` measures it, above which a name is taken for a misspelling of another."""


def convert_parameters[S: msgspec.Struct](
    struct: type[S],
    parameters: Mapping[str, object],
    owner: str,
    variables: Mapping[str, str] | None = None,
) -> S:
    """Validate `parameters` and build `struct` from them. Names may be in any case, and values may be text.

    Args:
        struct: The msgspec struct class whose fields define the parameters.
        parameters: The user's values, by name.
        owner: The name of the object that takes the parameters, for messages.
        variables: The environment variable of each parameter, for messages.

    Raises:
        ParameterError: A name is unknown, missing or given twice, or a value has the wrong type, is out of range, or is
            NaN or infinite.
    """
    variables = variables or {}
    fields = {field.name: field for field in fields_of(struct)}

    # `given_as` keeps the user's spelling of each name, to notice two spellings of one parameter.
    values: dict[str, Any] = {}
    given_as: dict[str, str] = {}
    for given, value in parameters.items():
        name = canonical(given, fields)
        if name not in fields:
            suggestions = nearest_first(str(name), {**fields, **variables})
            hint = f"{did_you_mean(str(name), suggestions) or '.'} It takes {', '.join(suggestions) or 'none'}"
            raise ParameterError(f"{owner} has no parameter {name!r}{hint}", parameter=str(name), given=str(name))
        if given_as.setdefault(name, given) != given:
            raise given_twice(owner, given_as[name], given)
        values[name] = convert_value(value, fields[name].type, name, variables.get(name, owner))

    for name, field in fields.items():
        if field.required and name not in values:
            raise ParameterError(f"{owner} needs the parameter {name!r}", parameter=name)
    return struct(**values)


def convert_value(value: object, annotation: Any, name: str, owner: str) -> Any:
    """Convert one value to the annotated type. Text may spell numbers, booleans, choices and `kvstore.units`.

    Raises ParameterError, for the parameter `name` of `owner`, if the value does not fit the annotation or is a float
    beyond the finite range of float32.
    """
    plain = value.item() if hasattr(value, "item") else value  # This unwraps NumPy scalars.
    try:
        converted = _converted(plain, annotation)
    except ValueError as error:
        raise wrong_parameter(owner, name, value, str(error)) from None
    if isinstance(converted, float) and not (math.isfinite(converted) and abs(converted) <= FLOAT32_MAX):
        raise wrong_parameter(owner, name, value, f"{allowed_values(annotation)}, within the range of float32")
    return converted


def convert_timeout(timeout: object, owner: str) -> float | None:
    """Return the seconds of a `timeout` argument: a number, text such as '500ms', a timedelta, or None.

    A number or None is returned unchanged, without a range check. Anything else that cannot be converted raises
    ParameterError.
    """
    if timeout is None or isinstance(timeout, int | float):
        return timeout
    return float(convert_value(timeout, Annotated[float, SECONDS.meta], "timeout", owner))


def _converted(value: object, annotation: Any) -> Any:
    """Convert `value` to the annotated type, directly or else through the first of its `_readings` that fits.

    Raises ValueError, whose text says what is allowed.
    """
    try:
        return msgspec.convert(value, annotation, strict=False)
    except msgspec.ValidationError:
        pass

    for reading in _readings(value, inspect.type_info(annotation)):
        try:
            return msgspec.convert(reading, annotation, strict=False)
        except msgspec.ValidationError:
            continue
    raise ValueError(allowed_values(annotation))


def _readings(value: object, kind: inspect.Type, unit: Unit | None = None) -> Iterator[object]:
    """Yield alternative interpretations of a value that does not have the type `kind`.

    For example, 'yes' may be True, '2 min' may be 120, and 'Auto' may be the choice 'auto'. Raises ValueError for a
    wrong unit or an ambiguous number.
    """
    match kind:
        case inspect.Metadata(type=inner):
            yield from _readings(value, inner, _unit_of(kind))
        case inspect.UnionType(types=kinds):
            words = [member for member in kinds if isinstance(member, inspect.LiteralType)]

            # Try members with a unit last, because they raise.
            try:
                for member in sorted(kinds, key=lambda member: isinstance(member, inspect.Metadata)):
                    yield from _readings(value, member, unit)
            except AmbiguousError:
                raise
            except ValueError as error:
                raise ValueError(", or ".join([str(error), *map(_described, words)])) from None
        case inspect.EnumType(cls=choices):
            yield _choice(value, [choice.value for choice in choices])
        case inspect.LiteralType(values=literals):
            yield _choice(value, literals)
        case inspect.BoolType() if read_boolean(value) is not None:
            yield read_boolean(value)
        case inspect.NoneType() if isinstance(value, str) and value.strip().lower() in ("none", "null"):
            yield None
        case inspect.IntType() | inspect.FloatType() if isinstance(value, timedelta) and unit is SECONDS:
            yield value.total_seconds()
        case inspect.IntType() | inspect.FloatType() if isinstance(value, str):
            try:
                number = unit.read(value) if unit else read_number(value)
            except ValueError as error:
                if unit or isinstance(error, AmbiguousError):
                    raise
                return
            yield int(number) if isinstance(kind, inspect.IntType) and number == int(number) else float(number)


def _unit_of(kind: inspect.Metadata) -> Unit | None:
    """Return the `Unit` that an annotation's metadata carries, or None."""
    return (kind.extra or {}).get("unit")


def _choice(value: object, choices: Collection[object]) -> object:
    """Return the member of `choices` that `value` spells, or else `value`. A boolean may select 'on' or 'off'."""
    switch = {True: "on", False: "off", None: None}[read_boolean(value)]
    if switch is not None and switch in choices:
        return switch
    return canonical(value, [choice for choice in choices if isinstance(choice, str)])


def read_boolean(value: object) -> bool | None:
    """Read a bool, 0 or 1, or text such as 'True', 'yes' and 'off'; return None for anything else."""
    return _BOOLEANS.get(str(value).strip().lower()) if isinstance(value, str | int) else None


def canonical[T](name: T, known: Collection[str]) -> T | str:
    """Return the member of `known` that `name` spells, or else `name` itself.

    If several members match, or `name` is not a string, it is returned unchanged.

    Letter case, spaces, hyphens and underscores are ignored, and common synonyms such as float16 and fp16 match.
    """
    if not isinstance(name, str) or name in known:
        return name
    matches = [candidate for candidate in known if _folded(candidate) == _folded(name)]
    return matches[0] if len(matches) == 1 else name


def _folded(name: str) -> str:
    """Normalize a name for comparison: lower case, without spaces, hyphens and underscores, and synonyms resolved."""
    folded = re.sub(r"[\s_-]", "", name).lower()
    return _SYNONYMS.get(folded, folded)


def did_you_mean(name: str, known: Collection[str], prefix: str = "") -> str:
    """Return "; did you mean 'x'?" if `name` looks like a misspelling of members of `known`, else ''.

    Names with other digits, such as int4 and int8, are different things. A `prefix` that all share is not compared.
    """

    def similarity(candidate: str) -> float:
        """Return how closely `candidate` resembles `name`: from 0, as for other digits, to 1, as for an anagram."""
        folded_name, folded_other = (_folded(text.removeprefix(prefix)) for text in (name, candidate))
        if re.findall(r"\d", folded_name) != re.findall(r"\d", folded_other):
            return 0.0
        return (
            1.0
            if sorted(folded_name) == sorted(folded_other)
            else difflib.SequenceMatcher(None, folded_name, folded_other).ratio()
        )

    # All candidates that tie for the best similarity are suggested, if it reaches `_MISSPELT`.
    best = max([_MISSPELT, *map(similarity, known)])
    suggestions = [repr(candidate) for candidate in known if similarity(candidate) == best]
    return f"; did you mean {' or '.join(suggestions)}?" if suggestions else ""


def given_twice(owner: str, first: str, second: str) -> ParameterError:
    """Build the ParameterError for a parameter that was given under two names. The caller raises it."""
    return ParameterError(f"{owner}: {first!r} and {second!r} set the same parameter; give only one", parameter=second)


def allowed_values(annotation: Any) -> str:
    """Describe the valid values of a type annotation for a message, as in 'an integer >= 1'."""
    return _described(inspect.type_info(annotation))


def _described(kind: inspect.Type) -> str:
    """Describe a msgspec type with its bounds, choices and unit for a message, as in 'a finite number >= 0 or auto'."""
    match kind:
        case inspect.Metadata(type=inner):
            unit = _unit_of(kind)
            return f"{_described(inner)} (in {unit.name})" if unit else _described(inner)
        case inspect.UnionType(types=kinds):
            return " or ".join(map(_described, kinds))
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


def refuse_url(owner: str, name: str, path: object) -> None:
    """Raise ParameterError if a path is a URL, which would otherwise create a local folder such as `s3:`."""
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]+://", str(path)):
        allowed = (
            "a path, not a URL. Mount the bucket, as with `mount-s3 --allow-delete BUCKET /mnt/bucket`, goofys or "
            "gcsfuse, and pass a directory there"
        )
        raise wrong_parameter(owner, name, path, allowed)


def wrong_parameter(owner: str, name: str, value: object, allowed: str) -> ParameterError:
    """Return a ParameterError that says which values are `allowed` for the parameter `name` of `owner`.

    The message and the details show the given value, unless the parameter is the `secret`.
    """
    shown = "..." if name == "secret" else repr(value)
    text = f"{owner}: parameter {name!r} is {shown}, allowed: {allowed}"
    return ParameterError(text, parameter=name, given=shown, allowed=allowed)
