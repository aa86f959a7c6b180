"""Lossless pulls with real processes, through the loss of a worker and a resumed job."""

# mypy: disable-error-code="name-defined"

from __future__ import annotations

import os

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow


def train(rounds, store="dist_sync", dies=False):
    """All workers push the same quanta, so the mean does not depend on who takes part, and no residual is left."""
    kv = kvstore.create(store, average=True)
    kv.set_optimizer("sgd", learning_rate=0.1, momentum=0.9, wd=1e-3)
    kv.set_gradient_compression({"type": "2bit", "threshold": "0.5"})
    kv.init("w", np.linspace(-1, 1, 3000, dtype=np.float32))
    if dies:
        tell_on_entering(kv, "back")  # noqa: F821
    while kv.round < rounds:
        if dies and kv.rank == 0 and kv.round == 4 and not kv.replaces:
            os.kill(os.getpid(), 9)
        if dies and kv.rank == 1 and kv.round == 8:
            wait_for("back")  # noqa: F821
        before = kv.stats()["total"]["pulled_bytes"]
        weights = kv.pushpull("w", np.random.default_rng(kv.round).integers(-1, 2, 3000).astype(np.float32) / 2)
    return [weights.tobytes().hex(), kv.stats()["total"]["pulled_bytes"] - before]


def test_a_replacement_and_a_resumed_job_continue_bit_for_bit(run_job):
    expected, _ = train(20, "device")
    folder, env = str(run_job.root / "checkpoints"), {"KVSTORE_RATE_LIMIT": "1000", "KVSTORE_TIMINGS": '{"step": 1}'}
    options = ["--max-restarts", "1", "--checkpoint-dir", folder, "--checkpoint-every", "12"]
    results = run_job(train, 2, 2, args={"rounds": 20, "dies": True}, options=options, env=env).ok()
    assert results == [[expected, 34 + 752]] * 2  # the other's push, with its header
    results = run_job(train, 1, 1, args={"rounds": 20}, options=["--resume", folder], env=env).ok()
    assert results == [[expected, 0]]
