"""Workers that somebody starts again whenever they fail, as Ray does: here a thread for each."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from kvstore.launchers.ray import RayJobServices

WORKER = """
import json, os
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(1000, np.float32)
    kv.broadcast("w", value, out=value)
    first = kv.round
    while kv.round < 30:
        if kv.round == 15 and kv.rank == 1 and not first:
            os.kill(os.getpid(), 9)
        kv.pushpull("w", np.ones(1000, np.float32), out=value)
    print(json.dumps([kv.replaces, first, *np.unique(value).tolist()]))
"""


@pytest.fixture
def services(monkeypatch: pytest.MonkeyPatch) -> Iterator[RayJobServices]:
    monkeypatch.setenv("KVSTORE_KERNELS", "numpy")
    monkeypatch.setenv("KVSTORE_MIN_WORKERS", "2")  # who is left waits for the other
    made = RayJobServices(2, 1, "127.0.0.1")
    yield made
    made.end()


def train(services: RayJobServices, rank: int) -> tuple[int, list[float]]:
    """Return how often the worker was started, and what it printed."""
    for started in range(1, 6):
        ran = subprocess.run(
            [sys.executable, "-c", WORKER], env={**os.environ, **services.enter(rank)},
            stdout=subprocess.PIPE, timeout=100, check=False,
        )  # fmt: skip
        if ran.returncode == 0:
            return started, json.loads(ran.stdout)
    raise AssertionError("it failed five times")


@pytest.mark.slow
def test_a_killed_worker_goes_on_from_the_round_of_the_others(services: RayJobServices) -> None:
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(train, [services] * 2, range(2))
    assert first == (1, [False, 0, -60.0])
    assert second == (2, [True, 15, -60.0])


def test_local_ranks_count_on_each_machine(services: RayJobServices, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "_supervised", Mock(settings={}))
    entries = [(0, "a"), (1, "a"), (0, "a"), (1, "b"), (0, "b")]
    assert [services.enter(*entry)["KVSTORE_LOCAL_RANK"] for entry in entries] == ["0", "1", "0", "0", "1"]
