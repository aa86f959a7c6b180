"""Readers of numbers, counts, sizes, rates and durations, shared by flags, environment variables and parameters.

Each reader raises ValueError with a text that completes "allowed: ...". If the input has two common meanings, it raises
`AmbiguousError`, whose text spells out both. Arithmetic is decimal, so '0.1 GB' is exactly 100,000,000 bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal

import msgspec

_NUMBER = r"[+-]?(?:\d[\d_,]*\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?"
"""The pattern of a number, with an optional sign, digit separators, fraction and exponent."""
_THOUSANDS = r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"
"""The pattern of a number whose commas may separate thousands."""
_PREFIXES: dict[str, int] = {
    "": 1,
    **{letter: 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("kmgt", 1)},
}
"""The factor of each unit prefix in lower case: powers of 1000, or of 1024 with an "i"."""


def _spellings(factors: Mapping[str, str]) -> dict[str, Decimal]:
    """Expand a mapping from space-separated spellings to factors into one with a Decimal for each spelling."""
    return {name: Decimal(factor) for names, factor in factors.items() for name in names.split()}


_COUNTS = _spellings({"k thousand": "1e3", "m mn million": "1e6", "b bn g billion": "1e9", "t trillion": "1e12"})
_SECONDS = _spellings(
    {
        "us \N{GREEK SMALL LETTER MU}s": "1e-6",
        "ms msec millisecond milliseconds": "1e-3",
        "s sec secs second seconds": "1",
        "m min mins minute minutes": "60",
        "h hr hrs hour hours": "3600",
        "d day days": "86400",
    }
)


class AmbiguousError(ValueError):
    """An error for input that has several common meanings. `choices` are unambiguous spellings of them."""

    def __init__(self, *choices: str) -> None:
        """Build a message that offers the `choices`, and keep them as an attribute."""
        super().__init__(f"{' or '.join(choices)}; the value as written could mean either")
        self.choices = choices


def read_number(text: str) -> Decimal:
    """Parse a number such as '.5', '7e9', '1_000', '124,000,000' or '0,5' (with a decimal comma).

    Raises AmbiguousError for a single comma before three digits, as in '1,500', and ValueError for other text.
    """
    text = text.strip()
    if not re.fullmatch(_NUMBER, text):
        raise ValueError("a number")

    if re.fullmatch(_THOUSANDS, text):
        if text.count(",") == 1 and "." not in text:
            raise AmbiguousError(text.replace(",", ""), text.replace(",", "."))
        text = text.replace(",", "")

    # Any comma that is left is a decimal comma.
    try:
        return Decimal(text.replace(",", "."))
    except ArithmeticError:
        raise ValueError("a number") from None


def _split(text: str, allowed: str) -> tuple[Decimal, str]:
    """Split text such as '12 MB' into its number and its unit, which may be empty and has its spaces removed.

    Raises `ValueError(allowed)` if the text has another form. An AmbiguousError from the number passes through.
    """
    match = re.fullmatch(rf"({_NUMBER})\s*(\D*)", text.strip())
    try:
        return read_number(match[1] if match else ""), "".join(match[2].split()) if match else ""
    except AmbiguousError:
        raise
    except ValueError:
        raise ValueError(allowed) from None


def read_count(text: str) -> Decimal:
    """Parse a number of elements or parameters, such as '300k', '125M', '7B', '1.5 billion' or '7e9'."""
    allowed = "a count such as 300k, 125M, 7B or 7e9"
    number, unit = _split(text, allowed)
    if unit and unit.lower() not in _COUNTS:
        raise ValueError(allowed)
    return number * _COUNTS.get(unit.lower(), 1)


def read_size(text: str) -> Decimal:
    """Parse a size such as '4096', '12 MB' (powers of 1000) or '4MiB' (powers of 1024), and return the bytes.

    A bare prefix, as in '12M', raises AmbiguousError.
    """
    allowed = "a size such as 4096, 12MB or 4MiB"
    number, unit = _split(text, allowed)
    match = re.fullmatch(r"([kmgt]i?|)(b|bytes?|)", unit.lower())
    if match is None:
        raise ValueError(allowed)

    # A decimal prefix without a "B" could mean a power of 1000 or of 1024.
    if len(match[1]) == 1 and not match[2]:
        raise AmbiguousError(f"{number:f}{unit.upper()}B", f"{number:f}{unit.upper()}iB")
    return number * _PREFIXES[match[1]]


def read_rate(text: str) -> Decimal:
    """Parse a rate such as '1gbit', '100 Mbps', '12.5MB/s' or '10MiB/s', and return the bytes per second.

    A lone b is a bit, and B a byte. A unit that could mean either raises AmbiguousError.
    """
    allowed = "a rate such as 100Mbit/s, 1gbit, 12.5MB/s or 10MiB/s"
    number, unit = _split(text, allowed)
    match = re.fullmatch(r"([kmgt]i?|)(bits?|bytes?|b|)(/s|/sec|/second|ps|)", unit, re.IGNORECASE)
    if match is None:
        raise ValueError(allowed)

    prefix, base, per = match.groups()
    # Where the whole unit is in one case, as in MBPS and mib/s, the case of the b says nothing.
    if not base or (base, per) == ("B", "PS") or (base == "b" and len(prefix) == 2):
        shown = prefix.capitalize() or "M"
        raise AmbiguousError(f"{number:f}{shown}bit/s", f"{number:f}{shown}B/s")

    in_bits = base == "b" or base.lower().startswith("bit")
    return number * _PREFIXES[prefix.lower()] / (8 if in_bits else 1)


def read_duration(text: str) -> Decimal:
    """Parse a duration such as '60', '500ms', '2 min', '1h30m' or '01:30:00', and return the seconds."""
    allowed = "a duration such as 500ms, 60s, 5min or 1h"
    text = text.strip().casefold()
    if clock := re.fullmatch(r"(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)", text):
        text = "{}h{}m{}s".format(*clock.groups())

    # Split where a digit follows a letter, except for the e of an exponent.
    parts = [_split(part, allowed) for part in re.split(r"(?<=[a-df-z])\s*(?=\d)", text)]

    # Each part is a number and a unit. A single number without a unit is in seconds.
    if len(parts) == 1 and not parts[0][1]:
        return parts[0][0]
    if any(unit not in _SECONDS for _, unit in parts):
        raise ValueError(allowed)
    return sum((number * _SECONDS[unit] for number, unit in parts), Decimal(0))


@dataclass(frozen=True)
class Unit:
    """The unit of a setting, which converts text such as '2 min' to a number. A bare number is taken in this unit.

    Attributes:
        name: The unit's name in messages.
        reader: The function that parses text with units.
        factor: The size of this unit in the base unit that `reader` returns.
    """

    name: str
    reader: Callable[[str], Decimal]
    factor: Decimal = Decimal(1)

    def read(self, text: str) -> Decimal:
        """Parse a bare number or text with a unit, and return the amount in this unit. Raises ValueError."""
        return read_number(text) if re.fullmatch(_NUMBER, text.strip()) else self.reader(text) / self.factor

    @property
    def meta(self) -> msgspec.Meta:
        """The annotation that lets a parameter take text with units: `Annotated[float, SECONDS.meta]`."""
        return msgspec.Meta(extra={"unit": self})


ELEMENTS = Unit("elements", read_count)
BYTES = Unit("bytes", read_size)
MEGABYTES_PER_SECOND = Unit("MB/s", read_rate, Decimal(10**6))
SECONDS = Unit("seconds", read_duration)
MILLISECONDS = Unit("ms", read_duration, Decimal("1e-3"))
