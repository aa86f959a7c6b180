"""Exchanges over a bad network and with workers that die: what the mean of all models and the bytes on the wire are."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest

from kvstore.gossip.mask import masks
from kvstore.network.messages import Message
from kvstore.network.messages.gossip import Exchange, Exchanged
from kvstore.network.wire import Wire
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.values.dtypes import NDArray
from tests.server.gossip.clusters.cluster import GossipCluster, Model
from tests.simulator.network import Faults


class Spread:
    """Moves each worker's model once, before its first round; later only exchanges change it. `moved`: by rank."""

    def __init__(self) -> None:
        self.moved: dict[int, NDArray] = {}

    def __call__(self, rank: int, round: int, model: Model) -> None:
        if rank not in self.moved:
            sizes = np.cumsum([value.size for value in model.values()])
            self.moved[rank] = np.random.default_rng(rank).standard_normal(sizes[-1], np.float32)
            for value, part in zip(model.values(), np.split(self.moved[rank], sizes), strict=False):
                value += part


def settled_mean(cluster: GossipCluster) -> NDArray:
    """The mean of all models once all have reported, and what is due to be taken back was taken back."""
    cluster.simulator.run(10.0)
    workers = cluster.simulator.machine(SCHEDULER).workers
    for trainer in cluster.live:
        if workers[trainer.machine.rank].undo or trainer.machine.rounds.must_undo:
            trainer.machine.rounds.undo(trainer.model)
    return np.asarray(cluster.flat().mean(0))


@pytest.mark.parametrize("seed", range(12))
def test_no_round_changes_the_mean_of_all_models(seed: int) -> None:
    """Both average or neither does, whatever is lost, repeated or late."""
    workers = 2 + seed % 6
    faults = Faults(disconnect=0.02, duplicate=0.02, stall=0.01)
    spread = Spread()
    cluster = GossipCluster(workers, seed, faults, step=spread, settings={"c": 2})
    start = np.concatenate(list(cluster.make(0).values()))
    cluster.train(30)
    assert len(spread.moved) == workers
    np.testing.assert_allclose(settled_mean(cluster), start + np.mean(list(spread.moved.values()), 0), atol=2e-6)


@pytest.mark.parametrize("seed", range(8))
def test_whoever_misses_the_last_round_learns_of_the_end(seed: int) -> None:
    cluster = GossipCluster(4, seed, Faults(disconnect=0.04), settings={"rounds": 10})
    cluster.train(10, limit=50.0)
    assert [trainer.errors for trainer in cluster.trainers] == [[]] * 4


def test_one_sided_exchanges_are_taken_back() -> None:
    """The last promise of an exchange is lost, and its connection stays down: the other side has averaged."""
    cluster = GossipCluster(2, 1, step=Spread(), settings={"c": 1})
    cluster.train(4)
    mean = settled_mean(cluster)
    sent: list[str] = []

    def last_promise(sender: str, to: str, message: Message) -> bool:
        sent.extend([sender] if isinstance(message, Exchanged) else [])
        return len(sent) == 2

    for trainer in cluster.trainers:
        trainer.model = {
            key: value + (1 if trainer is cluster.trainers[0] else -1) for key, value in trainer.model.items()
        }
    cluster.simulator.lose(last_promise)
    cluster.train(5)
    cluster.train(8)
    np.testing.assert_allclose(settled_mean(cluster), mean, atol=2e-6)


def test_a_killed_worker_costs_two_deadlines_at_most() -> None:
    """One of eight dies in mid-round; the others go on, and a joiner gets a model of now."""
    cluster = GossipCluster(8, 2, step=Spread(), compute=(0.1, 0.2))
    cluster.train(10)
    simulator, victim = cluster.simulator, cluster.trainers[3]
    simulator.lose(lambda sender, to, message: sender == victim.name and isinstance(message, Exchange))
    for trainer in cluster.trainers:
        trainer.stop_after = None
    cluster.run_until(lambda: not simulator._losses, 10.0, "an exchange")
    cluster.kill(victim)
    timeout = simulator.machine(SCHEDULER).training.timeout
    killed, round = simulator.now, max(trainer.round for trainer in cluster.live)
    cluster.run_until(lambda: min(trainer.round for trainer in cluster.live) >= round + 2, 60.0, "two more rounds")
    assert simulator.now - killed <= 2 * (timeout + cluster.config.heartbeat)
    joiner = cluster.join()
    cluster.run_until(lambda: len(joiner.history) >= 3, 30.0, "the joiner's rounds")
    assert joiner.machine.rank == 8
    assert joiner.history[0] > round
    others = cluster.flat()[:-1]
    first = np.concatenate(list(joiner.first.values()))
    assert np.abs(first - others.mean(0)).max() < 3 * others.std(0).max() + 1e-3, "it began with old parameters"


def test_job_whose_first_model_is_lost_ends_long_before_the_timeout() -> None:
    cluster = GossipCluster(4, 1)
    first, *others = cluster.trainers
    cluster.kill(first)
    cluster.run_until(lambda: all(trainer.errors for trainer in others), 15.0, "errors")
    assert ["worker 0 was lost" in str(trainer.errors[0]) for trainer in others] == [True] * 3


def test_a_slow_worker_neither_holds_others_up_nor_is_left_out() -> None:
    """It takes a hundred times as long for a step, and mixes its model after each."""
    cluster = GossipCluster(4, 1, compute=(0.02, 0.05))
    cluster.train(5)
    *fast, slow = cluster.trainers
    slow.compute = (4.0, 4.4)
    before, done, until = fast[0].round, slow.machine.rounds.counters["done"], cluster.simulator.now + 50.0
    for trainer in cluster.trainers:
        trainer.stop_after = None
    cluster.run_until(lambda: cluster.simulator.now > until, 60.0)
    assert min(trainer.round for trainer in fast) - before > 400
    assert slow.machine.rounds.counters["done"] - done >= 10


def test_workers_that_cannot_reach_each_other_meet_others() -> None:
    """Both reach the coordinator. One exchange fails, and shows it; they are tried again much later."""
    cluster = GossipCluster(4, 1, compute=(0.02, 0.05))
    cluster.train(10)
    cluster.simulator.cut("worker-0", "worker-1")
    cluster.train(100)
    for trainer in cluster.trainers:
        counters = trainer.machine.rounds.counters
        assert (trainer.errors, counters["idle"]) == ([], 0)
        assert counters["failed"] <= 1


def test_bytes_on_the_wire_between_workers() -> None:
    """Per worker and round at most 2 (4 selected + 200): no positions are sent."""
    cluster = GossipCluster(4, 3, settings={"c": 10}, make=lambda rank: {"w": np.zeros(20_000, np.float32)})
    bytes_of: defaultdict[tuple[str, int], int] = defaultdict(int)
    selected = {round: masks(0, round, [20_000], 10)[0].size for round in range(1, 30)}
    wire = Wire("0123456789abcdef")

    def count(sender: str, to: str, message: Message) -> bool:
        """Asked of every message whether it is to be lost."""
        if isinstance(message, Exchange | Exchanged):
            bytes_of[sender, message.round] += len(wire.encode(message)[0])
        if isinstance(message, Exchange):
            bytes_of[sender, message.round] += 4 * selected[message.round]
        return False

    cluster.simulator.lose(count)
    cluster.train(20)
    assert len(bytes_of) == 80
    for (_, round), size in bytes_of.items():
        assert 4 * selected[round] < size <= 4 * selected[round] + 200, "it receives as much"
        assert 1700 < selected[round] < 2300
