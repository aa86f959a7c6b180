"""Whole clusters in which workers refuse to push now and then: those rounds are aborted for all, all others exact."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from kvstore.errors import NonFiniteError
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
Array = np.ndarray[Any, Any]

ROUGH = Faults(delay=(0.0002, 0.05), stall=0.02, stall_seconds=3.0, disconnect=0.01, duplicate=0.05)
SIZES = {"small": 10, "spread": 300}
ROUNDS = 8
SEEDS = 200


def gradient(key: str, rank: int, number: int) -> Array:
    generator = np.random.default_rng([len(key), rank, number])
    return generator.standard_normal(SIZES[key]).astype(np.float32)


def refusing(seed: int, key: str, rank: int, number: int) -> bool:
    """Known to all ranks, so that they know what to expect."""
    return random.Random(f"{seed} {key} {rank} {number}").random() < 0.15


def steps(worker: Any, seed: int, workers: int) -> Iterator[Any]:
    """Push or refuse each key in each round, and pull it, now or later."""
    chance = random.Random(f"{seed} {worker.rank}")
    pulls: list[tuple[str, int, Any, Array]] = []
    for number in range(1, ROUNDS + 1):
        for key in chance.sample(sorted(SIZES), len(SIZES)):
            if refusing(seed, key, worker.rank, number):
                worker.refuse(key)
            else:
                worker.push(key, gradient(key, worker.rank, number), chance.randrange(3))
                pulls.append((key, number, *worker.pull(key, chance.randrange(3))))
        earlier = [pull for pull in pulls if pull[1] < number]
        if earlier and chance.random() < 0.5:
            yield chance.choice(earlier)[2]
    for key, number, operation, value in pulls:
        yield operation
        where = f"seed {seed}: {key!r}, round {number}, rank {worker.rank}"
        ranks = [rank for rank in range(workers) if refusing(seed, key, rank, number)]
        if ranks:
            error = operation.error
            assert isinstance(error, NonFiniteError) and error.rank in ranks and error.round == number, where
            continue
        assert operation.error is None, f"{where}: {operation.error}"
        expected = gradient(key, 0, number)
        for rank in range(1, workers):
            expected = expected + gradient(key, rank, number)
        assert value.tobytes() == expected.tobytes(), where


def run_refusals(make_cluster: MakeCluster, seed: int) -> None:
    cluster = make_cluster(seed, 3, 2, ROUGH, timeout=200.0)
    for key, size in SIZES.items():
        cluster.init(key, np.zeros(size, np.float32))
    cluster.run_programs([steps(worker, seed, 3) for worker in cluster.workers])


@pytest.mark.parametrize("seed", range(15))
def test_other_rounds_are_exact_when_some_are_refused(make_cluster: MakeCluster, seed: int) -> None:
    run_refusals(make_cluster, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3000, 3000 + SEEDS))
def test_other_rounds_are_exact_in_many_clusters(make_cluster: MakeCluster, seed: int) -> None:
    run_refusals(make_cluster, seed)


def test_increments_and_their_sum_stay_together(make_cluster: MakeCluster) -> None:
    """What the other ranks sent in an aborted round is known to the servers, as those ranks assume."""
    cluster = make_cluster(workers=3, servers=2)
    cluster.init("spread", np.zeros(300, np.float32))
    for number in range(1, 13):
        chosen = number % 5  # 3 and 4: nobody
        for worker in cluster.workers:
            if worker.rank == chosen:
                worker.refuse("spread")
            else:
                worker.push("spread", gradient("spread", worker.rank, number), type="ef21", ratio="0.1")
        if chosen < 3:
            continue
        for worker in cluster.workers:
            worker.keys["spread"].aborts_raised_until = number - 1
        sent = [worker.keys["spread"].encoder.state() for worker in cluster.workers]
        parts = [name for name in sent[0] if name.startswith("state/ef21/")]
        parts.sort(key=lambda name: int(name.split("/")[2]))
        expected = sum(np.concatenate([state[part] for part in parts]) for state in sent)
        for value in cluster.pull_all("spread"):
            np.testing.assert_allclose(value, expected, rtol=1e-5, atol=1e-5)
