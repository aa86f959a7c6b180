"""Snapshots that simulated servers take while workers go on: every key as it was between the same two steps."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from kvstore.checkpoint.periodic import (
    complete,
    latest_whole,
    parts_in,
    read_parts,
    resume_text,
    resumed,
    worker_files_in,
)
from kvstore.checkpoint.registry import Entry, Registry
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.checkpoint.periodic import PeriodicWriter
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.errors import KVStoreError
from kvstore.runtime.roster import RosterCopy
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
STEPS = 9
ELEMENTS = 200


class Calls:
    """Starts operations of one simulated worker, as a store's `Calls` does."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self.errors: list[KVStoreError] = []

    def start(self, what: str, requests: Any, failed: Any = lambda error: None, longer: float = 0.0) -> Any:
        def note(error: KVStoreError) -> None:
            self.errors.append(error)
            failed(error)

        operation = self._worker.submit(what, requests)
        operation.failed = note
        operation.deadline += longer
        return operation.handle


def gradient(rank: int, step: int) -> Any:
    return np.random.default_rng([rank, step]).integers(-9, 9, ELEMENTS).astype(np.float32)


def writer_of(cluster: Any, worker: Any, calls: Any, registry: Any = None, machine: Any = None) -> PeriodicWriter:
    ranks, no_settings = tuple(range(len(cluster.workers))), None
    state = WorkerState(calls, no_settings, worker.keys, registry or Registry(), worker.rank, len(ranks), ranks)
    machine = machine or cluster.simulator.machine(worker.name)
    return PeriodicWriter(state, cluster.config, machine, OwnFiles(cluster.config, machine.member), 0, enabled=True)


def train(worker: Any, snapshots: PeriodicWriter, chance: random.Random) -> Iterator[Any]:
    """Key 'slow' is pushed at every other step. Workers run ahead of each other: they pull rarely."""
    for step in range(STEPS):
        snapshots.before_push([worker.keys["w"]], {"step": step})
        yield worker.push("w", gradient(worker.rank, step))
        if step % 2:
            yield worker.push("slow", gradient(worker.rank, step))
        if chance.random() < 0.3:
            yield worker.pull("w")[0]


def expected(steps: int) -> dict[str, Any]:
    """Values and momentum (lr 1, momentum 0.5) after so many steps, in exact arithmetic."""
    found = {}
    for key, every in (("w", 1), ("slow", 2)):
        value, momentum = np.zeros(ELEMENTS, np.float32), np.zeros(ELEMENTS, np.float32)
        for step in range(every - 1, steps, every):
            momentum = momentum * np.float32(0.5) - sum(gradient(rank, step) for rank in range(3))
            value = value + momentum
        found[key] = (value, momentum)
    return found


@pytest.mark.parametrize("seed", range(12))
def test_a_snapshot_is_one_moment_between_two_steps(seed: int, make_cluster: MakeCluster, tmp_path: Path) -> None:
    faults = Faults(delay=(0.001, 0.3), duplicate=0.05, disconnect=0.01 if seed % 2 else 0.0)
    cluster = make_cluster(seed, 3, 2, faults, checkpoint_dir=str(tmp_path), checkpoint_every=4)
    cluster.set_optimizer("sgd", learning_rate=1, momentum=0.5)
    for key in ("w", "slow", "frozen"):
        cluster.init(key, np.zeros(ELEMENTS, np.float32))
    calls = [Calls(worker) for worker in cluster.workers]
    programs = []
    for worker in cluster.workers:
        snapshots = writer_of(cluster, worker, calls[worker.rank])
        programs.append(train(worker, snapshots, random.Random(f"{seed} {worker.rank}")))
    cluster.run_programs(programs)
    cluster.simulator.run(5.0)
    assert not calls[0].errors
    found = latest_whole(tmp_path)
    assert found.round == 8
    assert resumed(resume_text(found)) == (found, {"step": 8})
    saved = read_parts(found)
    assert saved.arrays.keys() == {"w", "slow"}
    for key, (value, momentum) in expected(8).items():
        np.testing.assert_array_equal(saved.arrays[key]["value"], value)
        np.testing.assert_array_equal(saved.arrays[key]["state/momentum"], momentum)
    assert saved.steps == {"w": 8, "slow": 4}


@pytest.mark.parametrize("seed", range(6))
def test_two_workers_ask_for_the_same_snapshot(seed: int, make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Rank 0 was replaced, and rank 1 has not heard of it yet: both are answered, so both can ask for the next one."""
    cluster = make_cluster(seed, 3, 2, Faults(delay=(0.001, 0.3)), checkpoint_dir=str(tmp_path), checkpoint_every=4)
    cluster.set_optimizer("sgd", learning_rate=1, momentum=0.5)
    for key in ("w", "slow"):
        cluster.init(key, np.zeros(ELEMENTS, np.float32))
    calls: list[Any] = [Calls(worker) for worker in cluster.workers]
    members = [SimpleNamespace(rank=rank, job="", holds_model=False, roster=RosterCopy()) for rank in range(3)]
    members[1].roster.note_replacement(0, 1)  # in its copy rank 0 is entering, so both take themselves for the leader
    machines: list[Any] = [SimpleNamespace(member=member, snapshot_rounds=()) for member in members]
    snapshots = [
        writer_of(cluster, worker, calls[worker.rank], machine=machines[worker.rank]) for worker in cluster.workers
    ]
    programs = [
        train(worker, snapshots[worker.rank], random.Random(f"{seed} {worker.rank}")) for worker in cluster.workers
    ]
    cluster.run_programs(programs)
    cluster.simulator.run(5.0)
    assert latest_whole(tmp_path).round == 8
    assert [writer._writing is None or writer._writing.done() for writer in snapshots] == [True] * 3


@pytest.mark.parametrize(
    ("megabytes", "copied", "first", "seconds"), [(0.1, 0, 2, 2), (9, 0, 9, 9), (500, 0, 30, 30), (0.1, 7, 2, 7)]
)
def test_by_default_a_smaller_model_gets_snapshots_more_often(
    megabytes: float,
    copied: int,
    first: int,
    seconds: int,
    make_cluster: MakeCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = make_cluster(workers=1, servers=1, checkpoint_dir=str(tmp_path))
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    cluster.set_optimizer("sgd", learning_rate=1)
    (worker,) = cluster.workers
    key, announced = worker.keys["w"], []
    monkeypatch.setattr("kvstore.distributed.checkpoint.periodic.time", SimpleNamespace(monotonic=lambda: key.round))
    calls: Any = Calls(worker)
    snapshots = writer_of(cluster, worker, calls, registry := Registry())
    monkeypatch.setattr(type(key), "nbytes", megabytes * 1e6)
    monkeypatch.setattr("kvstore.distributed.checkpoint.taken.CheckpointWriteTask.start", lambda self: None)
    entry = Entry("average", False, bytes, serialize_periodic=lambda: np.zeros(copied * 10**6, np.uint8))
    registry.add("average", entry)
    for second in range(61):  # a round takes one
        snapshots.before_push([key], {})
        if snapshots.due:
            announced.append(second)
        cluster.wait([worker.push("w", gradient(0, second))])
        cluster.simulator.run(1.0)
    assert announced == list(range(first, 61, seconds))


@pytest.mark.parametrize("seed", range(6))
def test_a_worker_that_starts_slowly_is_in_the_first_checkpoint(seed, make_cluster, tmp_path):
    cluster = make_cluster(seed, 2, 2, Faults(delay=(0.001, 0.3)), checkpoint_dir=str(tmp_path), checkpoint_every=1)
    cluster.set_optimizer("sgd", learning_rate=1)
    writers = []
    for worker in cluster.workers:  # rank 0 has announced and pushed before rank 1 declares the key
        cluster.wait([worker.init("w", np.zeros(ELEMENTS, np.float32))])
        writers.append(writer_of(cluster, worker, Calls(worker), registry := Registry()))
        registry.add("own", own := Entry("own", False, bytes, serialize_periodic=lambda: np.ones(1, np.uint8)))
        writers[-1].include(own)
        writers[-1].before_push([worker.keys["w"]], {})
        cluster.wait([worker.push("w", gradient(worker.rank, 0))])
    cluster.pull_all("w")
    for worker, writer in zip(cluster.workers, writers, strict=True):
        writer.before_push([worker.keys["w"]], {})
        writer.join(30)
    assert sorted((file.round, file.rank) for file in worker_files_in(tmp_path)) == [(1, 0), (1, 1)]


@pytest.mark.parametrize("seed", range(12))
def test_broken_connections_cost_no_checkpoint_and_no_workers_file(seed, make_cluster, tmp_path):
    faults = Faults(delay=(0.001, 0.05), disconnect=0.1)
    cluster = make_cluster(seed, 3, 1 + (seed % 3 == 0), checkpoint_dir=str(tmp_path), checkpoint_every=3)
    cluster.set_optimizer("sgd", learning_rate=1)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    calls, writers = [Calls(worker) for worker in cluster.workers], []
    for worker in cluster.workers:
        writers.append(writer_of(cluster, worker, calls[worker.rank], registry := Registry()))
        registry.add("own", own := Entry("own", False, bytes, serialize_periodic=lambda: np.ones(1, np.uint8)))
        writers[-1].include(own)

    def program(worker, writer):
        for step in range(7):
            writer.before_push([worker.keys["w"]], {})
            writer.join(30)
            yield worker.push("w", gradient(worker.rank, step))
            yield worker.pull("w")[0]

    cluster.simulator.network.faults = faults
    cluster.run_programs(list(map(program, cluster.workers, writers, strict=True)))
    cluster.simulator.network.faults = Faults()
    cluster.simulator.run(5.0)
    assert not calls[0].errors
    assert [(found.round, found.ranks()) for found in complete(parts_in(tmp_path))] == [(3, {0, 1, 2}), (6, {0, 1, 2})]


def test_a_joiner_is_not_told_of_earlier_checkpoints(make_cluster, tmp_path):
    cluster = make_cluster(workers=2, servers=1, min_workers=1, checkpoint_dir=str(tmp_path), checkpoint_every=1)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    leader, lost = cluster.workers
    writer_of(cluster, leader, Calls(leader)).before_push([leader.keys["w"]], {})
    cluster.run_until(lambda: cluster.simulator.machine(lost.name).snapshot_rounds == (1,))
    cluster.simulator.kill(lost.name)
    joiner = cluster.add_joiner("joiner", lost.rank)
    cluster.run_until(lambda: cluster.session(joiner.name) is not None)
    joiner.enter("w", lost)
    assert cluster.simulator.machine(joiner.name).snapshot_rounds == ()
