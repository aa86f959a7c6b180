"""The workers of `chaos.py`: each finds out at its end whether every round counted exactly once.

For that, every round changes the key `count` by the same gradient, whoever takes part. In the job's folder, `total`
says how many rounds to train, and may change meanwhile; workers write each round into `progress`, and at the end what
they found into `result-RANK`.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

import kvstore

RULE: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.05, "momentum": 0.9}
ONE = np.ones(1, np.float32)


def counted(rounds: int) -> float:
    """The value of `count` after so many rounds."""
    kv, value = kvstore.create("local"), np.zeros(1, np.float32)
    kv.set_optimizer(**RULE)
    kv.init("count", value)
    for _ in range(rounds):
        kv.push("count", ONE)
    kv.pull("count", out=value)
    return float(value[0])


def train(folder: Path, compression: str, step_time: float) -> None:
    """Find the mean of noisy values: one worker's part. A step lasts `step_time` seconds beside the exchange."""
    kv = kvstore.create("dist_sync", average=True)
    if compression != "none":
        kv.set_gradient_compression({"type": compression}, per_key={"count": {"type": "none"}})
    kv.set_optimizer(**RULE)
    goal = np.random.default_rng(0).standard_normal(100_000, np.float32)  # chunks that travel through shared memory
    weights = {"w": np.zeros_like(goal), "count": np.zeros(1, np.float32)}
    kv.broadcast(weights, out=weights)
    with (folder / "progress").open("a", buffering=1) as progress:
        while kv.round < int((folder / "total").read_text()):
            noise = np.random.default_rng((kv.rank, kv.round)).standard_normal(len(goal), np.float32)
            kv.pushpull({"w": weights["w"] - goal + 0.1 * noise, "count": ONE}, out=weights)
            progress.write(f"{kv.rank} {kv.round} {time.monotonic()}\n")
            time.sleep(step_time)
    result = {
        "rounds": kv.round,
        "weights": hashlib.sha256(weights["w"].tobytes()).hexdigest(),
        "counted once": float(weights["count"][0]) == counted(kv.round),
        "learnt": float(np.abs(weights["w"] - goal).mean()) < 0.1,
    }
    (folder / f"result-{kv.rank}").write_text(json.dumps(result))


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2], float(sys.argv[3]))
