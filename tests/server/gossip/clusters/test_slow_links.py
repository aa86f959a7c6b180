"""Sites that are fast inside and joined by slow links with latency and loss, with the product's default timeouts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.gossip.deadlines import predict
from kvstore.network.messages.gossip import Exchange, Model, Segment
from kvstore.runtime.state_machine import SCHEDULER
from tests.server.gossip.clusters.cluster import GossipCluster, Trainer
from tests.simulator.network import Faults

DEFAULTS = {name: getattr(Config(), name) for name in ("heartbeat", "dead_after", "timeout", "retry")}
LOSSY = Faults(stall=0.02, stall_seconds=0.5, silence=15.0)
"""TCP turns a lost packet into a delay."""
LATENCY = 0.04


class Resting(GossipCluster):
    """Its workers do not train until they are told to."""

    def join(self, rank: int | None = None) -> Trainer:
        trainer = super().join(rank)
        trainer.stop_after = 0
        return trainer


class Sites:
    """A job whose worker r is at site `sites[r]`, with a model full of that number. The coordinator is at site 0.

    `mbit`: the Mbit/s of each site's link, which may be changed. `crossed`: the bytes that workers sent between sites.
    """

    def __init__(self, sites: Sequence[int], mbit: Sequence[float], elements: int, c: int, **config: Any) -> None:
        self.sites, self.mbit, self.crossed = list(sites), list(mbit), 0
        self.cluster = Resting(
            len(sites), 1, make=lambda rank: {"w": np.zeros(elements, np.float32)}, compute=(0.04, 0.06),
            settings={"c": c}, **DEFAULTS | config,
        )  # fmt: skip
        self.simulator = self.cluster.simulator
        self.simulator.network.carry, self.simulator.network.faults = self._carry, LOSSY
        self.cluster.train(0)
        self.spread()

    def _carry(self, sender: str, receiver: str, size: int) -> tuple[float, float]:
        sites = {0 if host == SCHEDULER else self.sites[int(host.split("-")[1])] for host in (sender, receiver)}
        if len(sites) == 1:
            return size / 125e6, 0.0
        self.crossed += size * (SCHEDULER not in (sender, receiver))
        return size / (125e3 * min(self.mbit[site] for site in sites)), LATENCY

    def spread(self) -> None:
        for trainer, site in zip(self.cluster.trainers, self.sites, strict=True):
            trainer.model["w"][:] = site

    def distance(self) -> float:
        return float(self.cluster.flat().var(axis=0).mean())

    def count(self, outcome: str) -> int:
        return sum(trainer.machine.rounds.counters[outcome] for trainer in self.cluster.trainers)

    def sent(self, kind: type) -> int:
        return sum(trainer.machine.transfers.sent[kind] for trainer in self.cluster.trainers)

    def run_into_exchange(self) -> None:
        """Begin another round, and run until a part of its values has arrived."""
        transfers = self.cluster.trainers[0].machine.transfers
        before = transfers.received[Exchange]
        for trainer in self.cluster.trainers:
            trainer.stop_after = trainer.round + 1
        self.cluster.run_until(lambda: transfers.received[Exchange] > before + 100_000)

    def check_whole(self) -> None:
        """No call has failed, and the mean of the models is what it was."""
        assert [error for trainer in self.cluster.trainers for error in trainer.errors] == []
        np.testing.assert_allclose(self.cluster.flat().mean(axis=0), np.mean(self.sites), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sites", "mbit"),
    [([0, 0, 0, 0, 1, 1, 1, 1], [1, 1]), ([0, 0, 1, 1], [10, 10]), ([0, 0, 1, 1, 2, 2], [10, 3, 1])],
)
def test_sites_reach_consensus(sites: list[int], mbit: list[float], caplog: pytest.LogCaptureFixture) -> None:
    """An exchange takes 2 s at 1 Mbit/s, forty times as long as a round within a site."""
    job = Sites(sites, mbit, 62_500, c=1)
    job.cluster.train(25)  # every link has been measured
    job.spread()
    first = job.distance()
    job.cluster.train(110)
    assert job.distance() < first / 100
    assert (job.count("failed"), job.count("undone"), caplog.text) == (0, 0, "")
    assert job.sent(Exchange) == 250_000 * job.count("done"), "nothing was sent twice"
    job.check_whole()


def test_the_link_carries_what_is_counted() -> None:
    job = Sites([0, 1], [1, 1], 1_000_000, c=10)
    job.crossed = 0
    job.cluster.train(8)
    assert job.count("done") == 16
    assert job.sent(Exchange) == pytest.approx(16 * 400_000, rel=0.01)
    assert job.sent(Exchange) < job.crossed < 1.01 * job.sent(Exchange)


def test_a_link_that_becomes_a_thousand_times_slower_gets_through() -> None:
    """The exchange then outlasts `KVSTORE_TIMEOUT`, also for the third worker, which waits for the next round."""
    job = Sites([0, 1, 2], [100] * 3, 250_000, c=1)
    job.cluster.train(12)
    job.spread()
    job.mbit, began = [0.1] * 3, job.simulator.now
    job.cluster.train(14)
    assert job.simulator.now - began > 2 * 80
    assert (job.count("done"), job.count("failed"), job.count("undone")) == (28, 0, 0)
    assert job.sent(Exchange) == 28 * 1_000_000
    job.check_whole()


def test_a_broken_connection_costs_only_what_was_lost() -> None:
    job = Sites([0, 1], [1, 1], 100_000, c=1)
    job.cluster.train(4)
    job.spread()
    job.run_into_exchange()
    lost = 400_000 - job.cluster.trainers[0].machine.transfers.received[Exchange] % 400_000
    job.simulator.disconnect("worker-1", "peer-0")
    job.cluster.train(5)
    assert (job.count("done"), job.distance()) == (10, 0.0)
    assert job.sent(Exchange) == 10 * 400_000 + lost


@pytest.mark.parametrize("trouble", ["stop", "cut"])
def test_a_transfer_that_stalls_is_given_up_in_bounded_time_and_keeps_the_mean(trouble: str) -> None:
    job = Sites([0, 1], [1, 1], 100_000, c=1)
    cluster, simulator = job.cluster, job.simulator
    first, second = cluster.trainers
    cluster.train(4)
    job.spread()
    job.run_into_exchange()
    cluster.stop(second) if trouble == "stop" else simulator.cut(first.name, second.name)
    cluster.run_until(lambda: first.round == 5, 21.0, "the end of the exchange")  # 3 rounds and 3 transfers
    assert first.machine.rounds.counters["failed"] == 1
    cluster.resume(second) if trouble == "stop" else simulator.heal(first.name, second.name)
    cluster.train(30)
    assert job.distance() == 0.0
    job.check_whole()


def test_a_joiner_and_the_final_model_take_longer_than_the_timeout() -> None:
    """The model takes 32 s, and its sum 64 s. The third worker waits for the final model while others' move."""
    job = Sites([0, 0], [0.25, 0.25], 250_000, c=100, timeout=20.0)
    cluster = job.cluster
    cluster.trainers[0].model["w"] += 6
    cluster.train(3)
    job.sites.append(1)
    joiner = cluster.join()
    job.simulator.lose(lambda sender, to, message: isinstance(message, Segment) and message.offset > 900_000)
    cluster.run_until(lambda: joiner.rests, 60.0, "the joiner's model")
    cluster.train(8)
    expected, before = cluster.flat().mean(axis=0), job.sent(Model)
    handles = [trainer.final_model() for trainer in cluster.trainers]
    cluster.run_until(lambda: all(handle.done() for handle in handles), 110.0, "the final model")
    for handle in handles:
        np.testing.assert_array_equal(handle.wait(0)["w"], expected.astype(np.float32))
    assert job.sent(Model) - before == 2 * (2_000_000 + 1_000_000), "two sums and two means, each once"


@pytest.mark.parametrize("sites", [[0, 1], [0, 0, 1, 1]])
def test_a_bridge_that_keeps_failing_is_reported_once(sites: list[int], caplog: pytest.LogCaptureFixture) -> None:
    job = Sites(sites, [10, 10], 1000, c=1)
    half = len(sites) // 2
    for near in range(half):
        for far in range(half, len(sites)):
            job.simulator.cut(f"worker-{near}", f"worker-{far}")
    job.cluster.train(150)
    (record,) = [record for record in caplog.records if record.name == "kvstore.server"]
    names = ("worker 0", "worker 1") if half == 1 else ("workers 0, 1", "workers 2, 3")
    assert "the models of {} have not mixed with those of {} since".format(*names) in record.getMessage()
    assert "did not respond" in record.getMessage() and "can connect to each other" in record.getMessage()
    job.check_whole()


@pytest.mark.parametrize(("speed", "completes"), [(1200.0, True), (1000.0, False)])
def test_simulate_gossip_predicts_the_deadline_of_a_job(speed: float, completes: bool) -> None:
    """A segment must arrive within half of `KVSTORE_TIMEOUT`."""
    job = Sites([0, 1], [8e-6 * 3000] * 2, 32_000, c=1)
    job.cluster.train(1)  # measures the link
    job.mbit, began = [8e-6 * speed] * 2, job.simulator.now
    job.cluster.train(2)
    assert job.count("done") == 2 + 2 * completes
    assert predict(Config(), [], 128_000, speed) == (pytest.approx(job.simulator.now - began, rel=0.05), completes)
