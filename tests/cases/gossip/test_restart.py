"""A gossip job outlives its workers and its coordinator, with real processes."""

# mypy: disable-error-code="name-defined"

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow

GOSSIP = ("--gossip",)


def train_on(rounds_after: int = 20) -> list[Any]:
    """Train until some rounds after the coordinator was started again."""
    kv: Any = kvstore.create("dist_gossip", c=2)
    model = kv.init({"w": np.zeros(1000, np.float32)})
    rank, last = kv.rank, 0
    while not last or kv.round < last:
        model["w"] += 0.001
        kv.pushpull(model, out=model)
        if kv.round == 20:
            tell(f"{NAME}-trains")  # noqa: F821
        if not last and (FOLDER / "again").exists():  # noqa: F821
            last = kv.round + rounds_after
    final = kv.final_model("w")
    kv.close()
    return [rank, kv.rank, float(final.sum())]


def test_coordinator_that_is_killed_and_started_again_goes_on(by_hand: Any) -> None:
    journal = by_hand.folder / "journal"
    first = by_hand.scheduler(3, 0, *GOSSIP, "--journal", str(journal))
    workers = [by_hand.worker(name, train_on) for name in "abc"]
    by_hand.wait_for("a-trains", "b-trains", "c-trains", "journal")
    port = by_hand.environment["DMLC_PS_ROOT_PORT"]
    first.kill()
    first.wait()
    second = by_hand.scheduler(3, 0, *GOSSIP, "--journal", str(journal), "--port", port)
    by_hand.tell("again")
    assert by_hand.ended(*workers, second) == [0, 0, 0, 0]
    results = [by_hand.result(name) for name in "abc"]
    assert sorted(before for before, *_ in results) == [0, 1, 2]
    assert all(before == after for before, after, _ in results), "ranks are kept"
    assert len({final for *_, final in results}) == 1
    assert "resuming job" in Path(by_hand.folder / "scheduler.output").read_text()
    assert not journal.exists(), "the job is over"


def train_40_rounds() -> list[Any]:
    """Worker 1 dies in round 10; all train on until the one in its place has taken part."""
    back = FOLDER / "back"  # noqa: F821
    kv: Any = kvstore.create("dist_gossip", c=2)
    model = kv.init({"w": np.zeros(1000, np.float32)})
    first = float(model["w"].max())
    while kv.round < 40 or not back.exists():
        model["w"] += 0.001
        kv.pushpull(model, out=model)
        if kv.rank == 1 and kv.round == 10:
            os.kill(os.getpid(), 9)
        if kv.rank > 2 and kv.stats()["rounds"]["done"] == 3:
            back.touch()
    final = kv.final_model("w")
    rank = kv.rank
    kv.close()
    return [rank, first > 0, float(final.sum())]


def test_launch_replaces_workers(run_job: Any) -> None:
    found = run_job(train_40_rounds, 3, 0, options=("--gossip", "--max-restarts", "2")).ok()
    assert [rank for rank, *_ in found] == [0, 3, 2], "a rank is never given twice"
    assert [trained for _, trained, _ in found] == [False, True, False], "who joins late gets a model of now"
    assert len({final for *_, final in found}) == 1
