"""Conversion of names and values into a typed struct."""

from typing import Annotated, Any, Literal

import msgspec
import numpy as np
import pytest
from msgspec import Meta

from kvstore.errors import ParameterError
from kvstore.shared_types import Role
from kvstore.validation import allowed_values, convert_parameters


class Params(msgspec.Struct, frozen=True):
    steps: int
    rate: Annotated[float, Meta(ge=0)] = 0.5
    centered: bool = False
    limit: float | None = None


@pytest.mark.parametrize(
    "settings",
    [
        {"steps": 3, "rate": 0.25, "centered": True, "limit": None},
        {"steps": "3", "rate": "0.25", "centered": "true", "limit": "null"},
        {"steps": "3", "rate": "0.25", "centered": "true", "limit": "None"},
        {"steps": np.int64(3), "rate": np.float32(0.25), "centered": np.bool_(True)},
    ],
)
def test_values_and_their_texts_are_the_same(settings: dict[str, object]) -> None:
    assert convert_parameters(Params, settings, "p") == Params(steps=3, rate=0.25, centered=True)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"steps": 1, "rate": "-1"}, "rate"),
        ({"steps": 1, "rate": float("nan")}, "rate"),
        ({"steps": 1, "rate": "inf"}, "rate"),
        ({"steps": 1, "rate": 1e39}, "rate"),
        ({"steps": 1, "limit": "infinity"}, "limit"),
        ({"steps": 1.5}, "steps"),
        ({"steps": "many"}, "steps"),
        ({"steps": [1]}, "steps"),
        ({"steps": 1, "centered": 3}, "centered"),
        ({}, "steps"),
        ({"STEPS": 1, "steps": 2}, "steps"),
    ],
)
def test_refusals_name_the_parameter(settings: dict[str, object], name: str) -> None:
    with pytest.raises(ParameterError, match=name) as caught:
        convert_parameters(Params, settings, "p")
    assert caught.value.parameter == name


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (Annotated[int, Meta(ge=64, multiple_of=64)], "an integer >= 64 and a multiple of 64"),
        (Annotated[float, Meta(gt=0, lt=1)] | Literal["auto"], "a finite number > 0 and < 1 or auto"),
        (Role, "scheduler, server, worker"),
        (bool | None, "true or false or none"),
        (dict[str, int], "dict"),
    ],
)
def test_what_is_allowed_is_read_from_the_type(annotation: Any, text: str) -> None:
    assert allowed_values(annotation) == text


def test_a_misspelt_name_gets_the_nearest_first() -> None:
    with pytest.raises(ParameterError, match="no parameter 'rat'; did you mean 'rate'\\? It takes rate, "):
        convert_parameters(Params, {"steps": 1, "rat": 1}, "p")
