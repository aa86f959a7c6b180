"""`log` and `metrics`: one flat dictionary of numbers for trackers of experiments."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore.errors import ParameterError


def test_metrics_has_counters_and_what_was_logged_last() -> None:
    with kvstore.create("local") as kv:
        kv.init("w", np.zeros(10, np.float32))
        kv.push("w", np.ones(10, np.float32))
        kv.log(loss=np.float32(0.5), accuracy=1)
        kv.log(loss=np.array([0.25]))  # float() minds it, as it does a loss of torch
        metrics = kv.metrics()
    assert metrics["gradkv/round"] == 1 and metrics["gradkv/raw_bytes"] == 40
    assert (metrics["loss"], metrics["accuracy"]) == (0.25, 1.0)
    assert {type(value) for value in metrics.values()} <= {int, float}


def test_what_is_no_number_is_refused_and_nothing_kept() -> None:
    with kvstore.create("local") as kv:
        with pytest.raises(ParameterError, match="'loss' is 'ndarray', allowed: a single number"):
            kv.log(accuracy=1, loss=np.zeros(3))
        with pytest.raises(ParameterError, match="32"):
            kv.log(**{f"n{number}": number for number in range(33)})
        assert [name for name in kv.metrics() if not name.startswith("gradkv/")] == []
