"""Converts a typed record to a row of a piggyback's table and back, by the annotations of its fields.

A record is a dataclass or a named tuple. Its fields fill the columns in the order of their declaration:

| annotation | columns |
|---|---|
| `int`, `bool` | one |
| `float` | one, with the bits of a float32 |
| another record | those of its fields |
| `Annotated[T, Encoding(...)]` | those that the encoding writes |

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import Annotated, Any, NamedTuple, get_origin, get_type_hints

import numpy as np


class Encoding(NamedTuple):
    """The conversion of one field to integers and back. All values of a field must give equally many integers."""

    encode: Callable[[Any], Iterable[int]]
    decode: Callable[[Iterator[int]], object]
    """Takes the field's integers from the rest of the row."""


def thousandths(rounding: Callable[[float], int]) -> Encoding:
    """Return the encoding of a float as a whole number of thousandths, to which `rounding` converts it."""
    return Encoding(lambda value: [rounding(value * 1000)], lambda cells: next(cells) / 1000)


@np.errstate(over="ignore")
def float32_to_bits(value: float) -> int:
    """Return the bits of `value` as a float32. For values that are not negative, these integers keep the order."""
    return int(np.float32(value).view(np.int32))


def float32_from_bits(bits: int) -> float:
    """Return the float32 number whose bits are the integer `bits`."""
    return float(np.int32(bits).view(np.float32))


_SCALARS = {
    int: Encoding(lambda value: [int(value)], next),
    bool: Encoding(lambda value: [int(value)], lambda cells: bool(next(cells))),
    float: Encoding(lambda value: [float32_to_bits(value)], lambda cells: float32_from_bits(next(cells))),
}


def to_row(record: object) -> list[int]:
    """Return the integers that stand for the fields of `record`."""
    kind: type = type(record)
    return [cell for name, encoding in _encodings(kind).items() for cell in encoding.encode(getattr(record, name))]


def from_row[R](kind: Callable[..., R], row: Iterable[int]) -> R:
    """Return the record of the class `kind` that `to_row` has converted to `row`."""
    cells = iter(row)
    return kind(**{name: encoding.decode(cells) for name, encoding in _encodings(kind).items()})


@cache
def _encodings(kind: type) -> dict[str, Encoding]:
    """Return the encoding of each field of a record class, by name. Raises `TypeError` if `kind` is no such class."""
    encodings = {}
    for name, declared in get_type_hints(kind, include_extras=True).items():
        hint = getattr(declared, "__value__", declared)  # Look through the alias of a `type` statement.
        if get_origin(hint) is Annotated:
            encodings[name] = hint.__metadata__[0]
        else:
            encodings[name] = _SCALARS.get(hint) or Encoding(to_row, partial(from_row, hint))

    if not encodings:
        raise TypeError(f"a table cannot hold a {kind.__name__}: annotate the field with an Encoding")
    return encodings
