"""Which key gets which parameters."""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codecs.balanced import BalancedParams
from kvstore.compression.codecs.qsgd import QsgdParams
from kvstore.compression.codecs.rounded import Int8Params
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.policy import RAW, CompressionPolicy, policy_from_json, policy_to_json
from kvstore.errors import ParameterError, UnknownNameError

F4 = np.dtype(np.float32)


def test_nothing_set_means_raw() -> None:
    assert CompressionPolicy().params_for("w", 10**6, F4) is RAW


def test_one_setting_for_all_keys() -> None:
    policy = CompressionPolicy.parse({"type": "2bit", "threshold": "0.25"})
    for key in ("w", "", "embed.weight", 7, -1):
        assert policy.params_for(key, 1, F4) == TwoBitParams(threshold=0.25)


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64, ml_dtypes.bfloat16])
def test_every_float_is_compressed(dtype: type) -> None:
    assert CompressionPolicy.parse({"type": "2bit"}).params_for("w", 9, np.dtype(dtype)) == TwoBitParams()


@pytest.mark.parametrize("dtype", [np.int8, np.int32, np.int64, np.uint8, np.bool_, np.complex64])
def test_integers_are_raw_under_one_setting_and_an_error_by_name(dtype: type) -> None:
    per_key = CompressionPolicy.parse({"type": "2bit"}, {"counts*": {"type": "2bit"}, "raw*": {"type": "none"}})
    assert per_key.params_for("w", 9, np.dtype(dtype)) is RAW
    assert per_key.params_for("raw1", 9, np.dtype(dtype)) == RAW
    with pytest.raises(ParameterError, match=rf"'counts1'.*'counts\*'.*{np.dtype(dtype).name}") as raised:
        per_key.params_for("counts1", 9, np.dtype(dtype))
    assert raised.value.key == "counts1"


def test_first_pattern_that_matches_wins() -> None:
    policy = CompressionPolicy.parse(
        {"type": "2bit"},
        {
            "*.bias": {"type": "none"},
            "embed.*": {"type": "2bit", "threshold": 2},
            "*": {"type": "2bit", "threshold": 3},
        },
    )
    assert policy.params_for("embed.bias", 9, F4) == RAW
    assert policy.params_for("embed.weight", 9, F4) == TwoBitParams(threshold=2)
    assert policy.params_for("Embed.weight", 9, F4) == TwoBitParams(threshold=3)


def test_integer_keys_match_as_text() -> None:
    policy = CompressionPolicy.parse({"type": "2bit"}, {"1?": {"type": "none"}})
    assert policy.params_for(12, 9, F4) == RAW
    assert policy.params_for(2, 9, F4) == TwoBitParams()


def test_small_keys_are_raw() -> None:
    policy = CompressionPolicy.parse({"type": "2bit", "min_elements": 1000}, {"all": {"type": "2bit"}})
    assert policy.params_for("w", 999, F4) is RAW
    assert policy.params_for("w", 1000, F4).type == "2bit"
    assert policy.params_for("all", 1, F4).type == "2bit"


def test_exceptions_without_a_general_setting() -> None:
    policy = CompressionPolicy.parse(None, {"big": {"type": "2bit"}})
    assert policy.params_for("small", 9, F4) is RAW
    assert policy.params_for("big", 9, F4).type == "2bit"


def test_pulls_are_raw_unless_the_setting_says_otherwise() -> None:
    policy = CompressionPolicy.parse(
        {"type": "2bit", "min_elements": 100, "pull": {"type": "int8", "min_elements": 1000}},
        {
            "raw": {"type": "none"},
            "up": {"type": "2bit"},
            "down": {"type": "none", "pull": "auto"},
            "loss": {"type": "auto"},
        },
    )
    codec = policy.pull_codec_for("w", 1000, F4)
    assert codec is not None
    assert codec.params == Int8Params(min_elements=1000)
    assert policy.pull_codec_for("w", 1000, np.dtype(np.int64)) is None
    for key, elements in [("w", 999), ("raw", 10**6), ("up", 10**6), ("loss", 1)]:
        assert policy.pull_codec_for(key, elements, F4) is None
    down = policy.pull_codec_for("down", 10**6, F4)
    assert down is not None
    assert down.params == BalancedParams(bits=2)
    assert CompressionPolicy().pull_codec_for("w", 10**6, F4) is None


def test_servers_read_the_codec_of_pulls_from_the_text_they_get() -> None:
    policy = CompressionPolicy.parse({"type": "auto"}, {"w": {"type": "2bit", "pull": {"type": "qsgd", "bits": 8}}})
    there = policy_from_json(policy_to_json(policy))
    assert there == policy
    codecs = [there.pull_codec_for(key, 100, F4) for key in ("w", "v")]
    assert [codec and codec.params for codec in codecs] == [QsgdParams(bits=8), BalancedParams(bits=2)]


def test_policies_travel_and_compare() -> None:
    policy = CompressionPolicy.parse(
        {"type": "2bit", "threshold": 0.1}, {"b*": {"type": "none"}, "a": {"type": "2bit"}}
    )
    for sent in (policy, CompressionPolicy(), None):
        assert policy_from_json(policy_to_json(sent)) == sent
    assert policy == CompressionPolicy.parse(
        {"type": "2bit", "threshold": "0.1"}, {"b*": {"type": "none"}, "a": {"type": "2bit"}}
    )
    assert policy != CompressionPolicy.parse({"type": "2bit", "threshold": 0.1})


def test_mistakes() -> None:
    with pytest.raises(UnknownNameError):
        CompressionPolicy.parse({"type": "2bit"}, {"w": {"type": "3bit"}})
    with pytest.raises(ParameterError, match="per_key"):
        CompressionPolicy.parse({"type": "2bit"}, {"": {"type": "none"}})
    with pytest.raises(ParameterError, match="clear_gradient_compression"):
        CompressionPolicy.parse({"type": "none"})


def test_keys_of_their_own_are_given_as_a_mapping() -> None:
    with pytest.raises(ParameterError, match=r"'per_key' is \['w'\], allowed: a mapping"):
        CompressionPolicy.parse({"type": "2bit"}, ["w"])  # type: ignore[arg-type]


def test_a_codec_with_state_on_the_servers_is_refused_where_workers_may_be_lost():
    policy = CompressionPolicy.parse({"type": "ef21"})
    policy.check_workers(2)
    with pytest.raises(ParameterError, match="ef21 keeps state for lost workers"):
        policy.check_workers(2, tolerates_loss=True)
