"""What is read for a save after a worker has died in the middle of a round: all chunks at one round."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from kvstore.distributed.checkpoint.server_state import read_states

MakeCluster = Callable[..., Any]


class Calls:
    """Runs operations of one simulated worker, as a store's `Calls` does."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker

    def in_waves(self, what: str, requests: Iterable[Any]) -> Iterator[Any]:
        sent = list(requests)
        self._worker.cluster.wait([self._worker.submit(what, sent)])
        yield from (request.answer for request in sent)


def half_a_round(make_cluster: MakeCluster, **settings: Any) -> Any:
    """Round 1 is complete; of round 2 worker 2 has pushed some chunks when it dies, worker 0 all, worker 1 none."""
    cluster = make_cluster(workers=3, servers=2, credit_bytes=256, **settings)
    cluster.init("w", np.zeros(640, np.float32))
    cluster.wait([worker.push("w", np.ones(640, np.float32)) for worker in cluster.workers])
    cluster.workers[2].push("w", np.full(640, 100, np.float32))
    shards = [cluster.simulator.machine(name).shard for name in cluster.servers]

    def arrived() -> int:
        return sum((-1, 2) in chunk.open for shard in shards for chunk in shard.stored["w"].chunks.values())

    cluster.run_until(lambda: 2 <= arrived() < 8, 1.0, "some of the last push")
    cluster.simulator.kill("worker-2")
    cluster.wait([cluster.workers[0].push("w", np.full(640, 10, np.float32))])
    member = cluster.simulator.machine("server-0").member
    cluster.run_until(lambda: member.roster.worker(2).gone, 20.0, "the news")
    cluster.simulator.run(2.0)
    assert 2 <= arrived() <= 10
    return cluster


def read(cluster: Any) -> tuple[Any, set[int]]:
    """The saved value, and the rounds of its chunks."""
    worker = cluster.workers[0]
    calls: Any = Calls(worker)
    checkpoint, rounds = read_states(calls, worker.keys.values(), values=True, all_live=False)
    return checkpoint.arrays["w"]["value"], rounds["w"]


def test_the_last_round_is_completed_from_the_pushes_of_those_who_live(make_cluster: MakeCluster) -> None:
    """10.5 million elements were of round 8, 6.3 million of round 9."""
    cluster = half_a_round(make_cluster)
    simulator = cluster.simulator
    simulator.at(simulator.now + 1.0, cluster.workers[1].push, "w", np.full(640, 1, np.float32))
    value, rounds = read(cluster)
    assert rounds == {2}
    assert set(value) == {11.0, 111.0}, "with what the lost worker had pushed, and without"


def test_a_round_that_a_living_worker_does_not_push_is_left_out_everywhere(make_cluster: MakeCluster) -> None:
    value, rounds = read(half_a_round(make_cluster))
    assert rounds == {1}
    assert set(value) == {3.0}


def test_a_mean_is_that_of_those_who_pushed(make_cluster: MakeCluster) -> None:
    cluster = half_a_round(make_cluster, average=True)
    cluster.workers[1].push("w", np.full(640, 1, np.float32))
    value, rounds = read(cluster)
    assert rounds == {2}
    assert set(value) == {5.5, 37.0}
