"""The conversion of typed records to the rows of a table."""

import math
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import pytest

from kvstore.local_steps.columns import from_row, thousandths, to_row

type Cost = Annotated[float, thousandths(math.ceil)]


class Inner(NamedTuple):
    count: int
    cost: Cost


@dataclass(frozen=True, kw_only=True)
class Outer:
    flag: bool
    inner: Inner
    rate: float


@pytest.mark.parametrize(
    ("sent", "row", "received"),
    [
        (Inner(-3, 0.25), [-3, 250], Inner(-3, 0.25)),
        (Inner(2**40, 1e-9), [2**40, 1], Inner(2**40, 0.001)),
        (Outer(flag=True, inner=Inner(7, 2), rate=1), [1, 7, 2000, 0x3F800000], None),
        (
            Outer(flag=False, inner=Inner(0, 0), rate=1e300),
            [0, 0, 0, 0x7F800000],
            Outer(flag=False, inner=Inner(0, 0), rate=math.inf),
        ),
    ],
    ids=["exact", "rounded", "nested", "beyond float32"],
)
def test_fields_fill_the_columns_in_their_order(sent, row, received):
    assert to_row(sent) == row
    assert from_row(type(sent), row) == (received or sent)


def test_a_flag_is_read_as_a_bool():
    assert from_row(Outer, [1, 0, 0, 0]).flag is True


def test_a_field_without_an_encoding_is_refused():
    class Named(NamedTuple):
        name: str

    with pytest.raises(TypeError, match="cannot hold a str"):
        to_row(Named("x"))
