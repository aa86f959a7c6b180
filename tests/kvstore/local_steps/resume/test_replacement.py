"""A replacement worker must have the settings that the others agreed on."""

import os

import numpy as np
import pytest

import kvstore
from tests.cases.conftest import run_job

__all__ = ["run_job"]

pytestmark = pytest.mark.slow


def replace_with_another_interval():
    """Rank 1 dies after two rounds. Its replacement tries a wrong interval first, while rank 0 waits outside a call."""
    kv, weights, refusal = kvstore.create("dist_sync"), {"w": np.zeros(4, np.float32)}, None
    if kv.replaces:
        refusal = caught(kvstore.LocalSteps, kv, weights, sync_every=10)  # noqa: F821
    local = kvstore.LocalSteps(kv, weights, sync_every=5)
    tell_on_entering(kv, "back")  # noqa: F821
    while local.steps < 20:
        if local.steps == 10 and kv.rank == 0:
            wait_for("back")  # noqa: F821
        elif local.steps == 10 and not kv.replaces:
            os.kill(os.getpid(), 9)
        local.step(weights)
    local.finish(weights)
    return [refusal and refusal[:2], kv.round]


def test_a_replacement_with_another_setting_is_refused_without_waiting(run_job):
    found = run_job(replace_with_another_interval, 2, 1, options=("--max-restarts", "1")).ok()
    text = (
        "worker 1 has joined a running job, and the settings of LocalSteps differ from the job's: it has "
        "sync_every=10, but the job has sync_every=5. Start it with the job's values"
    )
    assert found == [[None, 4], [["MismatchError", text], 4]]
