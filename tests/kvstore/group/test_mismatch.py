"""What an error shows of settings that differ."""

from __future__ import annotations

import pytest

from kvstore.compression.policy import CompressionPolicy, policy_to_json
from kvstore.group.mismatch import differences, mismatch_error
from kvstore.optimizer.spec import make_spec, spec_to_json


def test_only_what_differs() -> None:
    first, second = (spec_to_json(make_spec("sgd", learning_rate=rate)) for rate in (0.1, 0.2))
    assert differences([first, second]) == ["learning_rate=0.1", "learning_rate=0.2"]


def test_settings_of_single_keys_are_named() -> None:
    bits = ({"*.bias": {"type": "qsgd", "bits": bits}} for bits in (4, 8))
    settings = [policy_to_json(CompressionPolicy.parse({"type": "2bit"}, per_key=per_key)) for per_key in bits]
    assert differences(settings) == ["per_key.*.bias.bits=4", "per_key.*.bias.bits=8"]


def test_a_field_that_one_lacks() -> None:
    assert differences(['{"a": 1}', '{"a": 1, "b": 2}']) == ["no additional settings", "b=2"]


@pytest.mark.parametrize("text", ["null", "{broken", "2bit", '{"a":' * 100_000])
def test_other_texts_are_shown_as_they_are(text: str) -> None:
    assert differences(['{"a": 1}', text]) == ['{"a": 1}', text]


def test_ranks_with_the_same_value_are_named_together():
    error = mismatch_error(
        "compression", {0: "2bit, threshold 0.5", 1: "2bit, threshold 1.0", 2: "2bit, threshold 0.5"}
    )
    assert str(error) == (
        "agreement on compression failed: every rank must pass the same value; ranks 0, 2: 2bit, threshold 0.5; "
        "rank 1: 2bit, threshold 1.0"
    )


def test_disagreement_of_many_is_short():
    text = str(mismatch_error("compression", {rank: f"{rank}" * 1000 for rank in range(500)}))
    assert len(text) < 4000 and "and 492 other values" in text
