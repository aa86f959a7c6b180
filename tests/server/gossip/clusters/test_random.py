"""Random troubles in a simulated gossip job: whatever happens, the others train on, and no exchange moves the mean.

The simulator calls `validate()` of the coordinator after every step: nobody is in two pairs.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import numpy as np
import pytest

from kvstore.network.wire import Wire
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.values.dtypes import NDArray
from tests.server.gossip.clusters.cluster import GossipCluster, Model, Trainer
from tests.simulator.network import Faults

WORKERS = 5
SEEDS = 12
ROUGH = Faults(delay=(0.001, 0.05), stall=0.01, disconnect=0.01, duplicate=0.03)


class Job:
    """Workers that add random numbers to their models, of which the sum is known."""

    def __init__(self, seed: int, faults: Faults | None = None) -> None:
        self.seed, self.added = seed, np.zeros(200)
        self.random = random.Random(seed)
        self.cluster = GossipCluster(WORKERS, seed=seed, faults=faults, step=self.step, compute=(0.05, 0.2))
        self.cluster.train(2)

    def step(self, rank: int, round: int, model: Model) -> None:
        change = np.random.default_rng((self.seed, rank, round)).normal(size=200).astype(np.float32)
        model["w"] += change[:160]
        model["b"] += change[160:]
        self.added += change

    @property
    def coordinator(self) -> Coordinator:
        machine: Coordinator = self.cluster.simulator.machine("scheduler")
        return machine

    def run(self, seconds: float) -> None:
        for trainer in self.cluster.trainers:
            trainer.stop_after = None
        until = self.cluster.simulator.now + seconds
        self.cluster.run_until(lambda: self.cluster.simulator.now >= until, seconds + 1.0)

    def any_worker(self) -> Trainer:
        return self.random.choice(
            [trainer for trainer in self.cluster.live if not self.cluster.is_stopped(trainer.name)]
        )

    def after_a_while(self, action: Callable[[], object]) -> None:
        """Some troubles pass before anybody is given up (6 s), some after."""
        simulator = self.cluster.simulator
        simulator.at(simulator.now + self.random.uniform(0.1, 12.0), action)

    def finish(self) -> list[NDArray]:
        """Train on without troubles, gather the final model, close; return it as every live worker got it."""
        self.run(13.0)
        cluster, simulator = self.cluster, self.cluster.simulator
        cluster.train(max(trainer.round for trainer in cluster.live) + 10)
        assert [error for trainer in cluster.trainers for error in trainer.errors] == []
        handles = [trainer.final_model() for trainer in cluster.live]
        cluster.run_until(lambda: all(handle.done() for handle in handles), 60.0, "the final model")
        for trainer in cluster.live:
            simulator.call(trainer.name, lambda machine: machine.member.leave(simulator.now))
        simulator.run_until(lambda: self.coordinator.finished, 70.0, "the end of the job")
        return [np.concatenate(list(handle.wait(0).values())) for handle in handles]

    def expected(self) -> NDArray:
        first = np.concatenate(list(self.cluster.trainers[0].first.values()))
        mean: NDArray = first + self.added / WORKERS
        return mean


def stop(job: Job) -> None:
    victim = job.any_worker()
    job.cluster.stop(victim)
    job.after_a_while(lambda: job.cluster.resume(victim))


def cut_from_coordinator(job: Job) -> None:
    victim, simulator = job.any_worker(), job.cluster.simulator
    simulator.cut(victim.name, "scheduler")
    job.after_a_while(lambda: simulator.heal(victim.name, "scheduler"))


def cut_from_each_other(job: Job) -> None:
    first, second = job.random.sample([trainer.name for trainer in job.cluster.live], 2)
    simulator = job.cluster.simulator
    simulator.cut(first, second)
    job.after_a_while(lambda: simulator.heal(first, second))


def kill(job: Job) -> None:
    if len(job.cluster.live) > 2:
        job.cluster.kill(job.any_worker())


def join(job: Job) -> None:
    job.cluster.join()


def restart_coordinator(job: Job) -> None:
    """With a journal that may be a little old, after an outage that may be longer than workers' patience."""
    simulator, journal = job.cluster.simulator, job.coordinator.journal()
    assert journal is not None
    job.run(job.random.uniform(0.0, 1.0))
    simulator.kill("scheduler")
    job.run(job.random.uniform(0.1, 9.0))
    coordinator = Coordinator(job.cluster.config, journal.job)
    coordinator.resume(journal, simulator.now)
    simulator.restart("scheduler", coordinator, Wire(journal.job))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_mean_is_kept_on_a_rough_network(seed: int) -> None:
    job = Job(seed, ROUGH)
    for model in job.finish():
        np.testing.assert_allclose(model, job.expected(), atol=1e-4)


@pytest.mark.parametrize("trouble", [stop, cut_from_coordinator, cut_from_each_other])
@pytest.mark.parametrize("seed", range(SEEDS // 2))
def test_mean_is_kept_when_workers_stand_still_or_are_cut_off(seed: int, trouble: Callable[[Job], None]) -> None:
    job = Job(seed)
    for _ in range(3):
        job.run(job.random.uniform(0.1, 3.0))
        trouble(job)
    for model in job.finish():
        np.testing.assert_allclose(model, job.expected(), atol=1e-4)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_workers_come_and_go(seed: int) -> None:
    job = Job(seed, ROUGH if seed % 2 else None)
    for _ in range(5):
        job.run(job.random.uniform(0.1, 3.0))
        job.random.choice([kill, join, stop, restart_coordinator])(job)
    live = job.cluster.live
    first, *others = job.finish()
    assert len(others) == len(live) - 1
    for model in others:
        np.testing.assert_array_equal(model, first)
    ranks = [trainer.machine.rank for trainer in job.cluster.trainers if trainer.machine.member.joined]
    assert len(ranks) == len(set(ranks)), "a rank was given twice"


def test_links_of_every_window_connect_all_workers() -> None:
    """Models mix: within 1.5 t_thres rounds everybody has met everybody, if only by way of others."""
    t_thres = 8
    cluster = GossipCluster(8, seed=3, settings={"t_thres": t_thres}, compute=(0.01, 0.02))
    pairs: dict[int, tuple[tuple[int, int], ...]] = {}

    def noted() -> bool:
        training = cluster.simulator.machine("scheduler").training
        pairs[training.round] = training.plan.pairs
        return bool(training.round > 100)

    cluster.run_until(noted, 60.0)
    window = 3 * t_thres // 2
    for start in range(1, 100 - window):
        parts = [{rank} for rank in range(8)]
        for worker, other in (pair for round in range(start, start + window) for pair in pairs[round]):
            joined = {rank for part in parts if part & {worker, other} for rank in part}
            parts = [part for part in parts if not part & joined] + [joined]
        assert len(parts) == 1, f"rounds {start} to {start + window}: {parts}"
