"""The resume tests leave out a release's checkpoint only if another release has written the same one."""

import numpy as np
import pytest
from safetensors.numpy import save

from tests.resume.formats import distinct


def checkpoint(run="0123abcd", version="1", entry="steps", value=1.0, count=7, dtype=np.float32, suffix="worker-0"):
    inner = save({"momentum": np.full(2, value, dtype), entry: np.array([count])}, {"version": version})
    return {"case": {f"round-1.{run}.{suffix}": save({"state": np.frombuffer(inner, np.uint8)}, {"run": run})}}


def test_identifiers_and_rounding_errors_are_no_new_format():
    assert [*distinct({"old": checkpoint(), "new": checkpoint(run="4567cdef", value=1 + 2e-7)})] == [("old", "case")]


@pytest.mark.parametrize(
    "change",
    [{"version": "2"}, {"entry": "round"}, {"value": 0.5}, {"count": 8}, {"dtype": np.int32}, {"suffix": "rank-0"}],
    ids=str,
)
def test_any_other_difference_is_one(change):
    assert [*distinct({"old": checkpoint(), "new": checkpoint(**change)})] == [("old", "case"), ("new", "case")]
