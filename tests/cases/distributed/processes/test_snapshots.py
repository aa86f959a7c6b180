"""A job whose processes are all killed, and one that goes on from its snapshots as if nothing had been."""

from __future__ import annotations

import shutil
from typing import Any

import numpy as np
import psutil
import pytest

import kvstore

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

tell: Any = None
wait_for: Any = None  # of the prelude that every worker's script begins with

CHUNKS = {"KVSTORE_CHUNK_ELEMENTS": "256"}  # several on each server


def train(steps: int, killed_at: int = -1) -> dict[str, Any]:
    """Adam, and a learning rate that changes on the way. Returns digests of the weights: at first, after each step."""
    import hashlib

    kv = kvstore.create("dist_sync")
    kv.set_optimizer("adam", learning_rate=0.05, rescale_grad=1 / kv.num_workers)
    first = int(kv.user_state.get("step", 0))
    chance = np.random.default_rng(first)  # a resumed job begins with other values, which nobody may see
    weights: dict[str, Any] = {
        "w": chance.normal(size=(50, 30)).astype(np.float32),
        "half": chance.normal(size=700).astype(np.float16),
        "b": chance.normal(size=3).astype(np.float32),
    }
    kv.init(list(weights), list(weights.values()))
    kv.pull(list(weights), list(weights.values()))

    def digest() -> str:
        return hashlib.sha256(b"".join(array.tobytes() for array in weights.values())).hexdigest()

    digests = [digest()]
    for step in range(first, steps):
        kv.user_state = {"step": step, "epoch": "third"}
        if step == 3:
            kv.set_learning_rate(0.01)
        if killed_at > 0 and kv.rank == 0 and (writing := kv._checkpoints._writer._writing):  # type: ignore[attr-defined]
            writing.wait(60)  # a snapshot that is due while another is being written is left out
        for writer in kv._checkpoints._writer._writers:  # type: ignore[attr-defined]
            writer.join(60)
        if step == killed_at and not first:
            tell(f"waiting{kv.rank}")
            wait_for("nothing")
        noise = np.random.default_rng([step, kv.rank])
        names = [name for name in weights if name != "b" or step % 2]  # one key is pushed at every other step
        gradients = [
            (weights[name] + noise.normal(size=weights[name].shape)).astype(weights[name].dtype) for name in names
        ]
        kv.pushpull(names, gradients, out=[weights[name] for name in names])
        digests.append(digest())
    assert kv.round == (steps if digests[1:] else first), "rounds are those of the whole training"
    return {"first": first, "state": kv.user_state, "digests": digests}


def test_a_killed_job_goes_on_bit_for_bit(run_job: Any) -> None:
    uninterrupted, _ = run_job(train, args={"steps": 16}, env=CHUNKS).ok()
    folder, damaged = run_job.root / "snapshots", run_job.root / "damaged"

    options = ["--checkpoint-dir", str(folder), "--checkpoint-every", "5"]
    with run_job.start(train, args={"steps": 16, "killed_at": 12}, env=CHUNKS, options=options) as job:
        job.wait_for("waiting0"), job.wait_for("waiting1")
        launcher = psutil.Process(job.process.pid)
        for process in (launcher, *launcher.children(recursive=True)):
            process.kill()
        job.process.wait(20)
    assert {path.name.partition(".")[0] for path in folder.iterdir()} == {"round-5", "round-10"}
    shutil.copytree(folder, damaged)

    (alone,) = run_job(train, workers=1, args={"steps": 0}, env=CHUNKS, options=["--resume", str(folder)]).ok()
    assert alone == {"first": 10, "state": {"step": 10, "epoch": "third"}, "digests": [uninterrupted["digests"][10]]}

    options = ["--checkpoint-dir", str(folder), "--resume", str(folder)]
    for result in run_job(train, servers=3, args={"steps": 16}, env=CHUNKS, options=options).ok():
        assert result["first"] == 10
        assert result["digests"] == uninterrupted["digests"][10:]

    (latest,) = damaged.glob("round-10.*.server-1-of-2")
    whole = latest.read_bytes()
    latest.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    before = run_job(train, servers=1, args={"steps": 16}, env=CHUNKS, options=["--resume", str(damaged)])
    assert f"skipping the checkpoint of round 10: {latest} is corrupt" in before.output
    assert [result["digests"] for result in before.ok()] == [uninterrupted["digests"][5:]] * 2
