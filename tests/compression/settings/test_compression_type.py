"""The parsed type of a built-in codec is a `CompressionType`, which serves wherever its string does."""

from __future__ import annotations

import io
import json

import msgspec
import pytest

import kvstore
from kvstore import CompressionType
from kvstore.compression import codec, registry
from kvstore.compression.policy import CompressionPolicy, policy_to_json
from kvstore.compression.registry import codec_fields, params_to_strings, parse_params, type_name


def test_the_members_are_the_built_in_codecs():
    built_in = {name for name, target in registry._CODECS.items() if str(target).startswith("kvstore.compression.")}
    assert {member.value for member in CompressionType} == built_in
    assert codec.CompressionType is kvstore.CompressionType


@pytest.mark.parametrize("member", CompressionType)
def test_parameters_carry_the_member_however_it_was_given(member):
    for setting in ({"type": member}, {"type": member.value}, member):
        params = parse_params(setting, top_level=False)
        assert params.type is member
        texts = params_to_strings(params)["type"], type_name(params), codec_fields(setting)["type"]
        assert {*map(type, texts)} == {str}


def test_a_member_serves_as_its_string():
    member = parse_params({"type": "2bit", "threshold": "0.5"}).type
    assert member is CompressionType.TWO_BIT
    assert {"2bit": 1}[member] == 1
    assert f"{member} {member!r} {member:>5}" == "2bit '2bit'  2bit"
    assert json.dumps({member: member}) == '{"2bit": "2bit"}'
    assert msgspec.msgpack.encode({member: member}) == msgspec.msgpack.encode({"2bit": "2bit"})


def test_members_select_pulls_and_the_codecs_of_single_keys():
    def text(push, pull, bias):
        return policy_to_json(CompressionPolicy.parse({"type": push, "pull": pull}, {"*.bias": {"type": bias}}))

    assert text(CompressionType.QSGD, CompressionType.FP16, CompressionType.NONE) == text("qsgd", "fp16", "none")


def test_a_third_party_name_stays_a_string():
    class MineParams(codec.Params, frozen=True, tag="mine"):
        pass

    assert type(MineParams().type) is str


@pytest.mark.slow
def test_the_state_of_the_ddp_hook_loads_with_weights_only():
    torch = pytest.importorskip("torch")
    from kvstore.bindings.torch.ddp.reduce.state import SavedReducerState

    torch.save(SavedReducerState(CompressionType.TWO_BIT).as_dict(), file := io.BytesIO())
    file.seek(0)
    assert torch.load(file, weights_only=True)["codec"] == "2bit"
