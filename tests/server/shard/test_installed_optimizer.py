"""Whose optimizer is installed when, and what the others' calls are compared with."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from kvstore.errors import (
    ConfigError,
    MismatchError,
    NotSupportedError,
    ParameterError,
    ProtocolError,
    UnknownNameError,
)
from kvstore.optimizer import spec as optimizers
from kvstore.optimizer.rules import Sgd
from kvstore.optimizer.spec import make_spec, spec_to_json
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.installed_optimizer import ActiveOptimizers, OptimizerInstaller
from kvstore.server.shard.stored import StoredKey

SGD, ADAM = spec_to_json(make_spec("sgd", learning_rate=0.5)), spec_to_json(make_spec("adam"))


@pytest.fixture
def installed() -> OptimizerInstaller:
    return OptimizerInstaller(ActiveOptimizers())


def test_rank_0_installs_and_the_others_are_compared(installed: OptimizerInstaller) -> None:
    assert not installed.offer(1, 1, SGD, {})
    assert installed.current is None
    assert installed.offer(0, 1, SGD, {})
    assert installed.offer(1, 1, SGD, {})
    assert installed.current == SGD
    with pytest.raises(MismatchError) as caught:
        installed.offer(1, 1, ADAM, {})
    assert caught.value.rank == 1
    assert "rank 1 passed" in caught.value.text


def test_each_call_has_its_turn(installed: OptimizerInstaller) -> None:
    installed.offer(0, 1, SGD, {})
    installed.offer(0, 2, ADAM, {})
    assert installed.offer(1, 1, SGD, {}), "a late rank is compared with the call of its turn"
    assert installed.offer(1, 2, ADAM, {})
    assert installed.offer(0, 1, SGD, {}), "a repeated call installs nothing"
    assert installed.current == ADAM


def test_call_left_out_is_refused(installed: OptimizerInstaller) -> None:
    with pytest.raises(ProtocolError, match="call 3 of rank 0 arrived after call 0"):
        installed.offer(0, 3, SGD, {})
    assert installed.current is None


def test_failed_call_fails_for_all_and_the_next_one_works(installed: OptimizerInstaller) -> None:
    unknown = '{"name":"mine","params":{}}'
    for rank in (0, 1):
        with pytest.raises(UnknownNameError, match="mine"):
            installed.offer(rank, 1, unknown, {})
    with pytest.raises(ParameterError):
        installed.offer(0, 2, "no json", {})
    assert installed.offer(0, 3, SGD, {})


def test_turn_0_installs_what_a_checkpoint_holds(installed: OptimizerInstaller) -> None:
    installed.offer(0, 1, SGD, {})
    assert installed.offer(0, 0, ADAM, {})
    assert installed.current == ADAM
    assert installed.offer(1, 1, SGD, {})
    assert installed.offer(1, 0, SGD, {}) and installed.current == SGD, "by whoever read it"


def test_rule_that_needs_whole_arrays_refuses_spread_keys(
    installed: OptimizerInstaller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(optimizers.OPTIMIZERS, "whole", type("Whole", (Sgd,), {"whole": True}))
    stored = StoredKey("w", (100,), np.dtype(np.float32), 100, True, False, False)
    value: Any = np.zeros(64, np.float32)
    stored.chunks[0] = DenseChunk("w", 0, 0, value, value)
    with pytest.raises(ConfigError, match=r"'whole' requires whole arrays, but key 'w' .* call set_optimizer before"):
        installed.offer(0, 1, spec_to_json(make_spec("whole")), {"w": stored})
    assert installed.current is None


def test_learning_rate_changes_what_is_in_force(installed: OptimizerInstaller) -> None:
    with pytest.raises(ConfigError, match="no optimizer is set"):
        installed.set_learning_rate(0.1, None)
    installed.offer(0, 1, SGD, {})
    installed.set_learning_rate(0.25, {"*.bias": 2.0})
    rule = installed._optimizers.default
    assert rule is not None
    assert [rule.learning_rate(key, 1) for key in ("w", "a.bias")] == [0.25, 0.5]
    installed.set_learning_rate(None, {"w": 4.0})
    assert [installed._optimizers.default.learning_rate(key, 1) for key in ("w", "a.bias")] == [1.0, 0.25]  # type: ignore[union-attr]
    with pytest.raises(ParameterError):
        installed.set_learning_rate(float("nan"), None)
    assert installed.offer(1, 1, SGD, {}), "others are compared with what was given, not with what is in force"


def test_schedule_decides_the_rate(installed: OptimizerInstaller) -> None:
    schedule = {"name": "factor", "step": 10, "factor": 0.5}
    installed.offer(0, 1, spec_to_json(make_spec("sgd", schedule=schedule)), {})
    with pytest.raises(NotSupportedError, match="schedule"):
        installed.set_learning_rate(0.1, None)
