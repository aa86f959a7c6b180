"""Settings from variables and keywords."""

from __future__ import annotations

import pytest

from kvstore.errors import ParameterError
from kvstore.gossip.settings import GossipSettings, read_gossip_settings


def test_keywords_win_over_variables_and_text_becomes_typed() -> None:
    variables = {"KVSTORE_GOSSIP_C": "10", "KVSTORE_GOSSIP_B_THRES": "2.5", "KVSTORE_GOSSIP_SEED": "", "KVSTORE_C": "3"}
    found = read_gossip_settings(variables, c="20", final="best", value_dtype="bfloat16", rounds=None)
    assert found == GossipSettings(c=20, b_thres=2.5, final="best", value_dtype="bfloat16")
    assert read_gossip_settings({}) == GossipSettings()
    assert read_gossip_settings({}, b_thres="auto").b_thres == "auto"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("c", 0),
        ("c", "2.5"),
        ("t_thres", 2),
        ("b_thres", "fast"),
        ("b_thres", float("nan")),
        ("b_thres", "inf"),
        ("final", "x"),
        ("seed", -1),
    ],
)
def test_what_is_out_of_range_is_named(name: str, value: object) -> None:
    with pytest.raises(ParameterError, match=f"KVSTORE_GOSSIP_{name.upper()}") as error:
        read_gossip_settings({}, **{name: value})
    assert error.value.parameter == name


def test_an_unknown_name_is_reported_with_the_nearest() -> None:
    with pytest.raises(ParameterError, match="no parameter 't_tres'; did you mean 't_thres'"):
        read_gossip_settings({"KVSTORE_GOSSIP_T_TRES": "5"})
