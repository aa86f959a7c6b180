"""Whole models between sites, sites that cannot connect, and a killed worker, with the product's default timeouts."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import combinations

import numpy as np
import pytest

from kvstore.errors import OperationTimeoutError
from kvstore.gossip.worker import GossipWorker
from kvstore.network.messages.gossip import Load, ModelEntry
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import SCHEDULER
from tests.server.gossip.clusters.test_slow_links import DEFAULTS, Resting, Sites

ELEMENTS = 100_000
SIZE = 4 * ELEMENTS
CAUSE = r"worker ([01] cannot connect to worker [23]|[23] cannot connect to worker [01]) at memory://worker-\d, "


class Held(Resting):
    """Its workers enter the job, and make no call while it `is_held`."""

    is_held = True

    def is_stopped(self, name: str) -> bool:
        return self.is_held or super().is_stopped(name)


class Starting(Sites):
    """Sites with links of 1 Mbit/s, whose workers have different models and have not called `init`."""

    def __init__(self, sites: Sequence[int], elements: int = ELEMENTS) -> None:
        self.sites, self.mbit, self.crossed = list(sites), [1.0] * 3, 0
        self.cluster = Held(
            len(sites), 1, make=lambda rank: {"w": np.full(elements, rank + 7, np.float32)}, compute=(0.04, 0.06),
            settings={"c": 100}, **DEFAULTS,
        )  # fmt: skip
        self.simulator, self.cluster.is_held = self.cluster.simulator, False
        self.simulator.network.carry = self._carry

    def between_sites(self, action: Callable[[str, str], None]) -> None:
        for first, second in combinations(range(len(self.sites)), 2):
            if self.sites[first] != self.sites[second]:
                action(f"worker-{first}", f"worker-{second}")

    def final_models(self) -> list[Handle]:
        handles = [trainer.final_model() for trainer in self.cluster.live]
        self.simulator.run_until(lambda: all(handle.done() for handle in handles), 100.0)
        return handles


@pytest.mark.parametrize("rounds", [1, 30])
@pytest.mark.parametrize("sites", [[0, 0, 0, 0, 1, 1, 1, 1], [1, 0, 2, 2, 1, 0, 1, 0, 2]])
def test_the_first_and_the_final_model_cross_once_for_each_site(sites: list[int], rounds: int, caplog) -> None:
    job = Starting(sites)
    job.cluster.train(0)
    assert (job.cluster.flat() == 7).all()
    assert 1 < job.crossed / (max(sites) * SIZE) < 1.25, "probes and headers count too"
    job.spread()
    job.cluster.train(rounds)
    job.crossed = 0
    for handle in job.final_models():
        np.testing.assert_allclose(handle.wait(0)["w"], np.mean(sites), atol=1e-6)
    assert 3 < job.crossed / (max(sites) * SIZE) < 3.1, "a sum in float64, and a mean"
    assert caplog.text == ""


def test_a_joiner_fetches_at_its_site_and_the_final_model_needs_no_first_source() -> None:
    job = Starting([0, 0, 0, 1, 1, 1])
    job.cluster.train(2)
    job.sites.append(0)
    job.crossed = 0
    job.cluster.join()
    job.cluster.train(0)
    assert job.crossed < SIZE / 10
    job.cluster.kill(job.cluster.trainers[3])
    job.cluster.train(40)
    job.crossed = 0
    assert all(handle.succeeded() for handle in job.final_models())
    assert 3 < job.crossed / SIZE < 3.1


def test_a_late_caller_gets_the_final_model_at_its_site() -> None:
    job = Starting([0, 1, 1])
    job.cluster.train(5)
    *early, late = job.cluster.trainers
    job.cluster.stop(late)
    handles = [trainer.final_model() for trainer in early]
    job.simulator.run_until(lambda: all(handle.succeeded() for handle in handles), 60.0)
    job.cluster.resume(late)
    job.crossed = 0
    job.simulator.run_until(late.final_model().succeeded, 20.0)
    assert job.crossed < SIZE / 10


def test_keys_that_are_initialized_one_by_one_count_together() -> None:
    job = Starting([0, 0, 1, 1])
    for key in range(4):
        job.crossed, entries = 0, {key: ModelEntry(key, (25_000,), "float32")}
        handles = [
            trainer.call("init", GossipWorker.init, entries=entries, values={key: trainer.model["w"][:25_000]})
            for trainer in job.cluster.trainers
        ]
        job.simulator.run(3.0)
        assert all((handle.wait(0)[key] == 7).all() for handle in handles)
    assert 1 < job.crossed / 100_000 < 1.01


def test_lost_probes_are_repeated() -> None:
    job = Starting([0, 0, 1])
    for name in ("peer-0", "peer-1"):
        job.simulator.lose(lambda sender, to, message, name=name: to == name and isinstance(message, Load))
    job.cluster.train(0, limit=15.0)
    assert not job.simulator._losses and (job.cluster.flat() == 7).all()


@pytest.mark.parametrize("elements", [100, ELEMENTS])
@pytest.mark.parametrize("exits", [False, True])
def test_sites_that_cannot_connect_are_told_at_the_start(elements: int, exits: bool, caplog) -> None:
    job = Starting([0, 0, 1, 1], elements)
    job.between_sites(job.simulator.cut)
    trainers = job.cluster.trainers
    for trainer in trainers:
        trainer.stop_after = 1
    job.cluster.run_until(lambda: len(re.findall(CAUSE, caplog.text)) == 4, 22.0, "a warning on each worker")
    if exits:
        for trainer in trainers[:2]:
            job.simulator.call(trainer.name, lambda machine: machine.member.leave(job.simulator.now))
        trainers = trainers[2:]
    job.cluster.run_until(lambda: all(trainer.errors for trainer in trainers))
    assert all(re.search(CAUSE, str(trainer.errors[0])) for trainer in trainers)


def test_sites_that_are_cut_off_are_told_in_the_rounds_and_in_the_final_model(caplog) -> None:
    job = Starting([0, 0, 1, 1], 100)
    job.cluster.train(10)
    job.between_sites(job.simulator.cut)
    job.cluster.train(100)
    assert len(re.findall(CAUSE, caplog.text)) == 4
    for handle in job.final_models():
        with pytest.raises(OperationTimeoutError, match=r"TIMEOUT\): " + CAUSE):
            handle.wait(0)
    assert len(re.findall(CAUSE, caplog.text)) == 4, "once on each worker"


def test_an_outage_that_ends_fails_no_call_and_is_forgotten(caplog) -> None:
    job = Starting([0, 0, 1, 1], 100)
    job.cluster.train(10)
    job.between_sites(job.simulator.cut)
    job.simulator.at(job.simulator.now + 40, job.between_sites, job.simulator.heal)
    assert all(handle.succeeded() for handle in job.final_models())
    assert len(re.findall(CAUSE, caplog.text)) == 4
    job.simulator.kill(SCHEDULER)
    with pytest.raises(OperationTimeoutError) as caught:
        job.final_models()[0].wait(0)
    assert "cannot connect" not in str(caught.value)


@pytest.mark.parametrize("hangs", [False, True])
def test_a_source_that_is_late_or_hangs_is_not_blamed_on_the_network(hangs: bool, caplog) -> None:
    job = Starting([0, 1], 100)
    first, second = job.cluster.trainers
    second.init()
    if hangs:
        job.cluster.stop(first)
    job.simulator.run(27.0)
    job.cluster.resume(first)
    job.cluster.train(2)
    assert (second.errors, caplog.text) == ([], "")


@pytest.mark.parametrize("rounds", [1, 6])
def test_a_worker_that_is_killed_in_an_exchange_holds_up_nobody(rounds: int) -> None:
    job = Sites([0, 1, 2, 3], [2] * 4, ELEMENTS, c=1)
    job.cluster.train(rounds)
    job.run_into_exchange()
    job.cluster.kill(job.cluster.trainers[0])
    training = job.simulator.machine(SCHEDULER).training
    job.cluster.run_until(lambda: training.round == rounds + 2, 4.0, "the next round")
    job.cluster.train(rounds + 3, limit=6.0)
    assert (job.count("failed"), job.count("undone")) == (1, 0)


def test_a_connection_to_the_coordinator_that_is_opened_again_ends_no_exchange() -> None:
    job = Sites([0, 1], [0.5, 0.5], ELEMENTS, c=1)
    job.run_into_exchange()
    job.simulator.disconnect("worker-1", SCHEDULER)
    job.simulator.call(SCHEDULER, lambda machine: machine.unreachable("worker-1", job.simulator.now))
    job.cluster.train(2)
    assert (job.count("done"), job.count("undone")) == (4, 0)
