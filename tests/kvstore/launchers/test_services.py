"""Workers that somebody starts again whenever they fail, as Ray does: here a thread for each."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.launchers.services import Services

WORKER = """
import json, os, pathlib, sys, time
import numpy as np, psutil
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(1000, np.float32)
    kv.broadcast("w", value, out=value)
    first = kv.round
    while kv.round < 30:
        if kv.round == 15 and kv.rank == 1 and not first:
            while not any(pathlib.Path(os.environ["KVSTORE_SNAPSHOT_DIR"]).glob("round-*")):
                time.sleep(0.01)
            for process in psutil.Process(os.getppid()).children():
                if process.cmdline()[-1] == sys.argv[1]:
                    process.kill()
        kv.pushpull("w", np.ones(1000, np.float32), out=value)
    print(json.dumps([kv.replaces, first, *np.unique(value).tolist()]))
"""


@pytest.fixture
def services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Services]:
    monkeypatch.setenv("KVSTORE_KERNELS", "numpy")
    monkeypatch.setenv("KVSTORE_MIN_WORKERS", "2")  # who is left waits for the other
    monkeypatch.setenv("KVSTORE_SNAPSHOT_DIR", str(tmp_path / "new"))
    monkeypatch.setenv("KVSTORE_SNAPSHOT_EVERY", "5")
    made = Services(2, 1, "127.0.0.1")
    yield made
    made.end()


def train(services: Services, rank: int, kills: str) -> tuple[int, list[float]]:
    """Return how often the worker was started, and what it printed. `kills`: the last argument of what dies."""
    for started in range(1, 6):
        ran = subprocess.run(
            [sys.executable, "-c", WORKER, kills, str(rank)], env={**os.environ, **services.enter(rank)},
            stdout=subprocess.PIPE, timeout=100, check=False,
        )  # fmt: skip
        if ran.returncode == 0:
            return started, json.loads(ran.stdout)
    raise AssertionError("it failed five times")


def test_a_killed_worker_goes_on_from_the_round_of_the_others(services: Services) -> None:
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(train, [services] * 2, range(2), ["1"] * 2)
    assert first == (1, [False, 0, -60.0])
    assert second == (2, [True, 15, -60.0])


def test_a_lost_server_lets_all_begin_anew_from_the_last_snapshot(services: Services) -> None:
    with ThreadPoolExecutor() as threads:
        found = list(threads.map(train, [services] * 2, range(2), ["server"] * 2))
    for _, (replaces, first, value) in found:
        assert (replaces, first in (5, 10, 15), value) == (False, True, -60.0)


def test_local_ranks_count_on_each_machine(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "_running", (Mock(exit_codes=[None]), Mock()))
    entries = [(0, "a"), (1, "a"), (0, "a"), (1, "b"), (0, "b")]
    assert [services.enter(*entry)["KVSTORE_LOCAL_RANK"] for entry in entries] == ["0", "1", "0", "0", "1"]
