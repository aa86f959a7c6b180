"""A table on the servers outlasts a lost worker and resumes on other servers, with real processes."""

# mypy: disable-error-code="name-defined"

from __future__ import annotations

import os

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow


def train_a_table(rounds, store="dist_sync", dies=False):
    """All workers push the same rows, so the mean does not depend on who takes part."""
    kv = kvstore.create(store, average=True)
    kv.init("t", kvstore.SeededTable((1001, 4), seed=7))
    kv.set_optimizer("adam", keys=["t"])
    first = kv.round
    if dies:
        tell_on_entering(kv, "back")  # noqa: F821
    while kv.round < rounds:
        if dies and kv.rank == 0 and kv.round == 4 and not kv.replaces:
            os.kill(os.getpid(), 9)
        if dies and kv.rank == 1 and kv.round == 8:
            wait_for("back")  # noqa: F821
        kv.pushpull("t", kvstore.RowSparse([0, 999], np.ones((2, 4), np.float32), (1001, 4)))
    return [first, kv.row_sparse_pull("t", row_ids=[0, 1, 999]).values.tolist()]


def test_a_replacement_and_a_resumed_job_continue_bit_for_bit(run_job):
    _, expected = train_a_table(20, "local")
    folder = str(run_job.root / "checkpoints")
    options = ["--max-restarts", "1", "--checkpoint-dir", folder, "--checkpoint-every", "12"]
    replacement, survivor = run_job(train_a_table, 2, 2, args={"rounds": 20, "dies": True}, options=options).ok()
    assert replacement[0] >= 4 and replacement[1] == expected and survivor == [0, expected]
    ((first, found),) = run_job(train_a_table, 1, 1, args={"rounds": 20}, options=["--resume", folder]).ok()
    assert first == 12 and found == expected
