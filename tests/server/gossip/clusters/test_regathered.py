"""Troubles while workers gather the final model: whoever gets one gets the same one, or an error that says so.

Whoever has it leaves at once, as a program that ends does. `GRADKV_TEST_SIZE=full` tries many more seeds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable

import numpy as np
import pytest

from kvstore.errors import PeerLostError
from kvstore.network.wire import Wire
from kvstore.runtime.handle import Handle
from kvstore.server.gossip.coordinator import Coordinator
from tests.server.gossip.clusters.cluster import GossipCluster, Model, Trainer
from tests.simulator.network import Faults

HARSH = Faults(delay=(0.001, 0.05), stall=0.08, disconnect=0.08, duplicate=0.08)
SEEDS = range(400 if os.environ.get("GRADKV_TEST_SIZE") == "full" else 16)


def step(rank: int, round: int, model: Model) -> None:
    for value in model.values():
        value += rank


class Ending:
    """Some workers after their last round, which call `final_model` within `spread` seconds."""

    def __init__(self, seed: int, spread: float = 0.0) -> None:
        self.random = random.Random(seed)
        self.cluster = GossipCluster(self.random.randint(2, 7), seed, HARSH if seed % 4 else None, step=step)
        self.cluster.train(3)
        self.calls: dict[str, Handle] = {}
        self.left: set[str] = set()
        simulator = self.cluster.simulator
        for trainer in self.cluster.trainers:
            simulator.at(simulator.now + self.random.uniform(0.0, spread), self._call, trainer)

    def _call(self, trainer: Trainer) -> None:
        self.calls[trainer.name] = trainer.final_model()

    def soon(self, action: Callable[..., object], *arguments: object) -> None:
        """At a random moment of the gathering."""
        simulator, within = self.cluster.simulator, self.random.choice([0.1, 1.0, 10.0])
        simulator.at(simulator.now + self.random.uniform(0.0, within), action, *arguments)

    def restart_coordinator(self) -> None:
        """Another one takes its place, with the journal."""
        simulator, config = self.cluster.simulator, self.cluster.config
        if not simulator.is_alive("scheduler"):
            return
        journal = simulator.machine("scheduler").journal()
        simulator.kill("scheduler")

        def again() -> None:
            coordinator = Coordinator(config, journal.job)
            coordinator.resume(journal, simulator.now)
            simulator.restart("scheduler", coordinator, Wire(journal.job))

        simulator.at(simulator.now + self.random.uniform(0.1, 8.0), again)

    def stop(self, victim: Trainer) -> None:
        """It stands still for a while, maybe until it is given up."""
        if victim.alive and victim.name in self.calls:
            self.cluster.stop(victim)
            simulator = self.cluster.simulator
            simulator.at(simulator.now + self.random.uniform(0.1, 12.0), lambda: self.cluster.resume(victim))

    def models(self, leave: bool = True) -> tuple[int, int]:
        """How many workers got a final model, and how many different ones there are."""
        self.cluster.run_until(lambda: self._done(leave), 80.0, "the final model")
        found = []
        for call in self.calls.values():
            try:
                found.append(np.concatenate(list(call.wait(0).values())).tobytes())
            except PeerLostError as error:
                assert "requested it too late" in error.text
        return len(found), len(set(found))

    def _done(self, leave: bool) -> bool:
        simulator = self.cluster.simulator
        done = {name for name, call in self.calls.items() if call.done()}
        for name in done - self.left if leave else ():
            if not self.cluster.is_stopped(name):
                self.left.add(name)
                simulator.call(name, lambda machine: machine.member.leave(simulator.now))
        return len(done) == len(self.cluster.trainers)


@pytest.mark.parametrize("seed", SEEDS)
def test_restarted_coordinator(seed: int) -> None:
    """Nobody is too late, as all stay until all have it."""
    ending = Ending(seed)
    for _ in range(1 + seed % 2):
        ending.soon(ending.restart_coordinator)
    assert ending.models(leave=False) == (len(ending.cluster.trainers), 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_restarted_coordinator_and_workers_that_leave_or_stand_still(seed: int) -> None:
    ending = Ending(seed)
    ending.soon(ending.restart_coordinator)
    if seed % 2:
        ending.soon(ending.stop, ending.cluster.trainers[-1])
    got, different = ending.models()
    assert got >= 1
    assert different == 1


@pytest.mark.parametrize("seed", SEEDS)
def test_worker_that_stands_still(seed: int) -> None:
    """It gets the model that others have, though these have ended their calls long ago."""
    ending = Ending(seed, spread=2.0)
    ending.soon(ending.stop, ending.cluster.trainers[0])
    assert ending.models(leave=False) == (len(ending.cluster.trainers), 1)
