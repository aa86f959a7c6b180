"""A fault at every event of a round, two at once, and jobs with one random fault after another; on simulated time."""

from __future__ import annotations

import gc
import os
import random
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import numpy as np
import pytest

from tests.server.clusters.test_elastic import DEATH, ELEMENTS, join, push_and_pull, sums
from tests.server.clusters.test_scheduler import restart
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
Strike = Callable[[Any], object]

EVENTS = 30
"""A round has about 24."""
FULL = os.environ.get("GRADKV_TEST_SIZE") == "full"
KINDS = ("kill", "stop", "pause", "cut", "disconnect", "scheduler")
FAULTS: dict[str, tuple[Strike, int]] = {
    "worker 0 dies": (lambda cluster: cluster.simulator.kill("worker-0"), 1),
    "worker 1 dies": (lambda cluster: cluster.simulator.kill("worker-1"), 2),
    "the scheduler dies and is replaced": (restart, 0),
    "a connection to a server breaks": (lambda cluster: cluster.simulator.disconnect("worker-2", "server-0"), 0),
}
"""Name to what happens, and what the lost workers would have added to each sum."""


def suffer(make_cluster: MakeCluster, strikes: Iterable[tuple[int, Strike]], missing: int) -> None:
    """Let things happen after so many events of a round, then check that round and two more."""
    cluster = make_cluster(workers=3, servers=2, min_workers=1, job="job")
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    sums(cluster, push_and_pull(cluster.workers))
    pulls, events = push_and_pull(cluster.workers), 0
    for after, strike in strikes:
        while events < after:
            cluster.simulator.clock.step(cluster.simulator.now + 1.0)
            events += 1
        strike(cluster)
    living = [worker for worker in cluster.workers if cluster.simulator.is_alive(worker.name)]
    found = sums(cluster, [pulls[worker.rank] for worker in living], 3 * DEATH)
    assert all(values == found[0] for values in found), "all have the same sum"
    assert found[0] <= {7.0 - lost for lost in range(missing + 1) if lost & missing == lost}, "sums of whole pushes"
    for _ in range(2):
        assert sums(cluster, push_and_pull(living), 3 * DEATH) == [{7.0 - missing}] * len(living)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_at_every_event_of_a_round(make_cluster: MakeCluster, fault: str) -> None:
    strike, missing = FAULTS[fault]
    for after in range(EVENTS):
        suffer(make_cluster, [(after, strike)], missing)


@pytest.mark.parametrize("seed", range(40))
def test_two_faults_at_once(make_cluster: MakeCluster, seed: int) -> None:
    chance = random.Random(seed)
    (fault, lacks), (other, lacks_too) = chance.sample(list(FAULTS.values()), 2)
    first = chance.randrange(EVENTS)
    suffer(make_cluster, [(first, fault), (first + chance.randrange(EVENTS), other)], lacks + lacks_too)


def harm(cluster: Any, kind: str, worker: Any, chance: random.Random) -> None:
    """Do a fault of `KINDS` to this worker, to a server or to the scheduler."""
    simulator, server = cluster.simulator, chance.choice(cluster.servers)
    soon = simulator.now + chance.uniform(0.1, 4.0)
    match kind:
        case "kill":
            simulator.kill(worker.name)
        case "stop":
            simulator.stop(worker.name)
        case "pause":
            simulator.stop(server)
            simulator.at(soon, simulator.resume, server)
        case "cut":
            simulator.cut(worker.name, server)
            simulator.at(soon, simulator.heal, worker.name, server)
        case "disconnect":
            with suppress(AssertionError):  # the network has just broken it
                simulator.disconnect(worker.name, server)
        case "scheduler":
            restart(cluster)


@pytest.mark.parametrize("seed", range(2000 if FULL else 20))
def test_every_push_counts_once_through_random_faults(make_cluster: MakeCluster, seed: int) -> None:
    """Each round has one or two faults, and joiners replace the lost. The weights add up all that was applied."""
    chance = random.Random(seed)
    rough = Faults(delay=(0.0002, 0.05), disconnect=0.005, duplicate=0.05)
    cluster = make_cluster(
        seed, chance.randint(3, 5), chance.randint(1, 3), rough, min_workers=1, job="job", dead_after=10.0
    )
    simulator, weights = cluster.simulator, np.zeros(ELEMENTS, np.float32)
    cluster.init("w", weights)
    cluster.set_optimizer("sgd", learning_rate=1.0)
    for number in range(6):
        pulls, lost = push_and_pull(cluster.workers), []
        count = chance.randint(1, 2) if number else 0
        for kind, worker in zip(chance.sample(KINDS, count), chance.sample(cluster.workers, count), strict=True):
            simulator.run(chance.uniform(0.0, 0.15))
            harm(cluster, kind, worker, chance)
            if kind in ("kill", "stop"):
                lost.append(worker)
        pulls = [pulls[worker.rank] for worker in cluster.workers if worker not in lost]
        cluster.wait([operation for operation, _ in pulls])
        assert all(np.array_equal(value, pulls[0][1]) for _, value in pulls), simulator.story()
        applied, weights = (weights - pulls[0][1]).astype(int), pulls[0][1]  # a bit for each rank
        may_lack = sum(2**worker.rank for worker in lost)
        assert set(applied | may_lack) == {2 ** len(cluster.workers) - 1}, simulator.story()
        simulator.run(2 * DEATH if lost else 4.0)
        for worker in lost:
            cluster.workers[worker.rank] = join(cluster, worker, f"worker-{worker.rank}-after-round-{number}")
            cluster.workers[worker.rank].enter("w", worker)


@pytest.mark.slow
def test_a_large_job_stays_exact_and_does_not_grow(make_cluster: MakeCluster) -> None:
    workers, servers, rounds = (64, 8, 1000) if FULL else (8, 2, 150)
    cluster = make_cluster(workers=workers, servers=servers)
    ones = np.ones(64 * servers, np.float32)  # a chunk on each server
    cluster.init("w", ones)
    blocks = []
    for number in range(1, rounds + 1):
        for worker in cluster.workers:
            worker.push("w", number * ones)
        assert all((value == number * workers).all() for value in cluster.pull_all("w"))
        if number in (rounds // 2, rounds):
            cluster.simulator.forget_story()
            gc.collect()
            blocks.append(sys.getallocatedblocks())
    assert blocks[1] - blocks[0] < workers * rounds // 2, "less than one object for each push"
