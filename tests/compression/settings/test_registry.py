"""Names, parameters as text, and what is said about mistakes."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.metadata import EntryPoint
from typing import Any, ClassVar

import numpy as np
import pytest

from kvstore.compression import registry
from kvstore.compression.codec import Codec, Params
from kvstore.compression.codecs.balanced import BalancedParams
from kvstore.compression.codecs.eden import EdenParams
from kvstore.compression.codecs.none import NoneCodec, NoneParams
from kvstore.compression.codecs.rounded import Int8Params
from kvstore.compression.codecs.twobit import TwoBit, TwoBitParams
from kvstore.compression.registry import (
    codec_class,
    codec_named,
    feedback_enabled,
    known_names,
    make_codec,
    params_to_strings,
    parse_params,
    register,
)
from kvstore.errors import ConfigError, ParameterError, UnknownNameError


class NoisyParams(Params, frozen=True, tag="noisy"):
    """Parameters of a codec that is unbiased, with a required one."""

    levels: int
    scaled: bool = False


class Noisy(NoneCodec):
    """Stands for a codec of a third party."""

    params_type: ClassVar[type[Params]] = NoisyParams
    contraction = False

    def __init__(self, params: Any = None) -> None:
        super().__init__(params or NoisyParams(levels=1))
        self.takes_feedback = self.params.scaled  # type: ignore[attr-defined]


@pytest.fixture
def noisy(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(registry._CODECS, "noisy", Noisy)
    yield
    codec_named.cache_clear()


def test_every_built_in_codec_is_registered_by_the_name_of_its_parameters() -> None:
    assert {"none", "2bit", "1bit", "topk", "powersgd", "ef21"} <= set(known_names())
    for name in known_names():
        assert codec_class(name).params_type().type == name


def test_a_taken_name_is_refused() -> None:
    with pytest.raises(ConfigError, match="'2bit' is already registered"):
        register("2bit", Noisy)
    assert codec_class("2bit") is TwoBit


def test_a_registered_codec_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_CODECS", dict(registry._CODECS))
    register("noisy", Noisy)
    assert parse_params({"type": "noisy", "levels": "3"}) == NoisyParams(levels=3)


@pytest.mark.parametrize(
    ("bases", "members", "advice"),
    [
        ((), "params_type max_bytes encode check decode_add", "Codec and define add, open"),
        ((Codec,), "params_type max_bytes encode check decode_add", "Codec and define add, open"),
        ((Codec,), "max_bytes encode open add", "Codec and define params_type"),
        ((), "params_type max_bytes encode open add", "derive it from kvstore.compression.codec.Codec"),
    ],
)
def test_an_incomplete_codec_is_told_what_it_lacks(monkeypatch, bases, members, advice) -> None:
    codec = type("Half", bases, {name: getattr(NoneCodec, name) for name in members.split()})
    monkeypatch.setitem(registry._CODECS, "half", codec)
    with pytest.raises(ConfigError, match=f"Half.* is not a complete codec: .*{advice}$"):
        parse_params({"type": "half"})


def test_an_entry_point_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    points = [EntryPoint("theirs", "kvstore.compression.codecs.twobit:TwoBit", registry.ENTRY_POINTS)]
    monkeypatch.setattr(
        "importlib.metadata.entry_points", lambda group: points if group == registry.ENTRY_POINTS else []
    )
    registry._entry_points.cache_clear()
    try:
        assert codec_class("theirs") is TwoBit
        assert "theirs" in known_names()
    finally:
        registry._entry_points.cache_clear()


def test_unknown_names_list_the_known_ones_nearest_first() -> None:
    with pytest.raises(UnknownNameError, match=r"did you mean '2bit'\? Available: 2bit, .*none") as raised:
        codec_class("2bits")
    assert raised.value.name == "2bits"


@pytest.mark.parametrize("threshold", ["0.5", 0.5, "5e-1", np.float32(0.5), np.float64(0.5)])
def test_text_and_values_mean_the_same(threshold: object) -> None:
    assert parse_params({"type": "2bit", "threshold": threshold}) == TwoBitParams(threshold=0.5)


def test_defaults() -> None:
    params = parse_params({"type": "2bit"})
    assert params == TwoBitParams(threshold="auto")
    assert (params.min_elements, params.momentum, params.warmup_rounds, params.seed, params.pull) == (
        0,
        0,
        0,
        0,
        "none",
    )
    assert params.on_nonfinite == "refuse"
    assert params.error_feedback == "auto"


@pytest.mark.parametrize(
    "params",
    [
        TwoBitParams(threshold=0.1),
        TwoBitParams(threshold=1 / 3, min_elements=1000, on_nonfinite="propagate"),
        TwoBitParams(threshold=1.2e-38, error_feedback="off", warmup_rounds=3, seed=2**63 - 1),
        NoneParams(),
        TwoBitParams(pull=EdenParams()),
        TwoBitParams(pull=EdenParams(bits=3, min_elements=1000, seed=5)),
    ],
)
def test_to_strings_and_back_loses_nothing(params: Params) -> None:
    texts = params_to_strings(params)
    assert all(isinstance(text, str) for text in texts.values())
    assert parse_params(texts, top_level=False) == params


@pytest.mark.parametrize(
    ("mapping", "parameter", "text"),
    [
        ({}, "type", "'type' is None, allowed: the name of a codec"),
        ({"threshold": 1}, "type", "one of .*2bit.*none"),
        ({"type": 2}, "type", "is 2, allowed"),
        ({"type": "none"}, "type", r"clear_gradient_compression\(\)"),
        ({"type": "2bit", "threshold": 0}, "threshold", "> 0"),
        ({"type": "2bit", "threshold": "-1"}, "threshold", "is '-1', allowed"),
        ({"type": "2bit", "threshold": "abc"}, "threshold", "a finite number > 0"),
        ({"type": "2bit", "threshold": "nan"}, "threshold", "finite"),
        ({"type": "2bit", "threshold": "inf"}, "threshold", "finite"),
        ({"type": "2bit", "threshold": 1e-60}, "threshold", "range of float32"),
        ({"type": "2bit", "threshold": 1e39}, "threshold", "range of float32"),
        ({"type": "2bit", "treshold": 1}, "treshold", "no parameter 'treshold'; did you mean 'threshold'"),
        ({"type": "2bit", 3: 1}, "3", "2bit has no parameter 3"),
        ({"type": "2bit", "min_elements": "1.5"}, "min_elements", "an integer >= 0"),
        ({"type": "2bit", "min_elements": -1}, "min_elements", ">= 0"),
        ({"type": "2bit", "on_nonfinite": "ignore"}, "on_nonfinite", "propagate, refuse"),
        ({"type": "2bit", "pull": "2bit"}, "pull", "2bit relies on a residual at the sender"),
        ({"type": "2bit", "pull": "topk"}, "pull", "topk relies on a residual at the sender"),
        ({"type": "2bit", "pull": "terngrad"}, "pull", "terngrad changes pulled values too much"),
        ({"type": "2bit", "pull": {"type": "qsgd", "bits": 3}}, "pull", "qsgd from 4 bits"),
        ({"type": "2bit", "pull": {"type": "qsgd", "norm": "l2"}}, "pull", "with norm max"),
        ({"type": "2bit", "pull": {"type": "eden", "bits": 1}}, "pull", "eden from 2 bits"),
        ({"type": "2bit", "pull": {"type": "eden", "bits": 5}}, "bits", "<= 4"),
        ({"type": "2bit", "pull": {"type": "eden", "pull": "auto"}}, "pull", "without 'pull'"),
        ({"type": "2bit", "pull": {"type": "eden", "momentum": 0.9}}, "pull", "without 'momentum'"),
        ({"type": "2bit", "pull": 2}, "pull", "is 2, allowed: none, auto, balanced"),
        ({"type": "2bit", "pull": "{2"}, "pull", "is '{2', allowed: none, auto, balanced"),
        ({"type": "2bit", "pull": {"bits": 2}}, "type", "'type' is None, allowed: the name of a codec"),
        ({"type": "2bit", "momentum": "1"}, "momentum", "< 1"),
        ({"type": "2bit", "seed": 2**64}, "seed", "an integer"),
        (2, "compression", "a mapping such as"),
        ("topk,0.01", "codec", "expected NAME=VALUE"),
        ({"type": "2bit", "seed": 1, "Seed": 2}, "Seed", "set the same parameter"),
        ({"type": "auto", "bits": 9}, "bits", "the codec auto: "),
        ({"type": "auto", "ratio": 0.1}, "ratio", "the codec auto has no parameter 'ratio'. It takes"),
        ({"type": "auto", "error_feedback": True}, "error_feedback", "off with auto: "),
    ],
)
def test_mistakes_name_the_parameter(mapping: Any, parameter: str, text: str) -> None:
    with pytest.raises(ParameterError, match=text) as raised:
        parse_params(mapping)
    assert raised.value.parameter == parameter


@pytest.mark.parametrize(
    "pull",
    [
        {"type": "eden", "bits": 3},
        {"type": "eden", "bits": "3"},
        '{"type": "eden", "bits": "3"}',
    ],
)
def test_pulls_have_a_codec_of_their_own(pull: object) -> None:
    assert parse_params({"type": "2bit", "pull": pull}) == TwoBitParams(pull=EdenParams(bits=3))


@pytest.mark.parametrize("name", ["eden", "qsgd", "int8", "fp8", "fp16", "bf16"])
def test_codecs_with_small_errors_suit_pulls(name: str) -> None:
    assert parse_params({"type": "1bit", "pull": name}).pull == parse_params({"type": name})


def test_a_new_codec_that_suits_pulls_is_offered_for_them(noisy: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Noisy, "suits_pulls", True)
    with pytest.raises(ParameterError, match="fp16, bf16, fp8, int8 or noisy: topk relies"):
        parse_params({"type": "2bit", "pull": "topk"})


def test_a_codec_that_cannot_be_imported_does_not_hide_a_wrong_pull(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(registry._CODECS, "absent", "absent_module:Absent")
    with pytest.raises(ParameterError, match="topk relies"):
        parse_params({"type": "2bit", "pull": "topk"})


def test_auto_is_two_bits_in_both_directions() -> None:
    two_bits = BalancedParams(bits=2)
    assert parse_params({"type": "2bit", "pull": {"type": "auto", "bits": 3}}).pull == BalancedParams(bits=3)
    assert parse_params({"type": "auto"}) == BalancedParams(bits=2, pull=two_bits)
    assert parse_params({"type": "2bit", "pull": "auto"}) == TwoBitParams(pull=two_bits)
    assert parse_params({"type": "auto", "pull": "none", "min_elements": "9"}) == BalancedParams(bits=2, min_elements=9)
    assert parse_params({"type": "auto", "bits": "4"}) == BalancedParams(bits=4, pull=BalancedParams(bits=4))
    assert parse_params({"type": "auto", "bits": 1}) == BalancedParams(bits=1, pull=two_bits)
    assert parse_params({"type": "auto", "pull": "int8"}) == BalancedParams(bits=2, pull=Int8Params())


def test_raw_is_for_single_keys() -> None:
    assert parse_params({"type": "none"}, top_level=False) == NoneParams()


def test_a_missing_required_parameter_is_named(noisy: None) -> None:
    with pytest.raises(ParameterError, match="noisy needs the parameter 'levels'"):
        parse_params({"type": "noisy"})


def test_feedback_follows_the_codec_the_user_and_reason(noisy: None) -> None:
    assert feedback_enabled(make_codec(TwoBitParams()))
    assert not feedback_enabled(make_codec(TwoBitParams(error_feedback="off")))
    assert not feedback_enabled(make_codec(NoneParams()))
    with pytest.raises(ParameterError, match=r"error_feedback.*noisy.*diverges"):
        parse_params({"type": "noisy", "levels": 1, "error_feedback": "on"})
    assert parse_params({"type": "noisy", "levels": 1, "error_feedback": "on", "scaled": "true"})


def test_decoders_are_shared() -> None:
    assert codec_named("2bit") is codec_named("2bit")
    with pytest.raises(UnknownNameError):
        codec_named("3bit")


def test_pulls_are_turned_off_by_the_codec_none_too():
    assert parse_params({"type": "auto", "pull": {"type": "none"}}).pull == "none"
