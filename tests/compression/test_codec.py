"""Parameters are checked wherever they come from; the length of a chunk follows from the key alone."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import (
    CHUNK_ELEMENTS,
    MAX_SMALL_KEY_CHUNKS,
    MIN_CHUNK_ELEMENTS,
    Context,
    Payload,
    chunk_length,
)
from kvstore.compression.codecs.none import NoneCodec, NoneParams
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.errors import ParameterError, PayloadError


def test_parameters_say_whose_they_are() -> None:
    assert TwoBitParams().type == "2bit"
    assert NoneParams().type == "none"


@pytest.mark.parametrize("wrong_value", [math.nan, math.inf, -math.inf, -1.0, 0.0, "abc", None, [0.5], True])
def test_a_constructor_checks_as_the_text_form_does(wrong_value: Any) -> None:
    with pytest.raises(ParameterError, match="threshold") as raised:
        TwoBitParams(threshold=wrong_value)
    assert raised.value.parameter == "threshold"
    assert raised.value.given == repr(wrong_value)
    assert "> 0" in str(raised.value.allowed)


def test_a_constructor_takes_text_and_numpy_numbers() -> None:
    params = TwoBitParams(min_elements=np.int64(7), threshold="0.5", error_feedback="off")  # type: ignore[arg-type]
    assert params == TwoBitParams(min_elements=7, threshold=0.5, error_feedback="off")
    assert type(params.min_elements) is int


@pytest.mark.parametrize(
    ("elements", "length"),
    [
        (0, 4096),
        (MIN_CHUNK_ELEMENTS, MIN_CHUNK_ELEMENTS),
        (784 * 256, 53_248),
        (CHUNK_ELEMENTS - 64, 65_536),
        (CHUNK_ELEMENTS, CHUNK_ELEMENTS),
        (300_000, 151_552),
        (1_000_000, 253_952),
        (MAX_SMALL_KEY_CHUNKS * CHUNK_ELEMENTS, CHUNK_ELEMENTS),
        (25_000_000, CHUNK_ELEMENTS),
        (2**1984, CHUNK_ELEMENTS),
    ],
)
def test_length(elements: int, length: int) -> None:
    assert chunk_length(elements) == length
    assert length % 64 == 0, "codes of a chunk fill whole words"


@pytest.mark.parametrize("most", [64, 4096, 1 << 20])
def test_a_setting_is_never_exceeded(most: int) -> None:
    assert max(chunk_length(elements, most) for elements in range(0, 10**7, 9999)) == most


def test_check_refuses_a_payload_of_the_wrong_size():
    codec, payload = NoneCodec(), Payload(bytes(8), {})
    codec.check(payload, Context("w", 2))
    with pytest.raises(PayloadError):
        codec.check(payload, Context("w", 3))
