"""Users' cases with workers that train models of their own (R53, R55), in the simulator and as real processes."""

# mypy: disable-error-code="name-defined"

from __future__ import annotations

import os
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

import kvstore
from tests.server.gossip.clusters.cluster import GossipCluster, Model

GOSSIP = ("--gossip",)
PATIENT = {"KVSTORE_HEARTBEAT": "5", "KVSTORE_DEAD_AFTER": "20"}
"""A round waits for a worker at least a heartbeat: so long may one stand still on a busy machine."""


def differ(rank: int, round: int, model: Model) -> None:
    """Before the first round, every worker's model moves to a place of its own."""
    if round == 0:
        for key, value in model.items():
            value += np.random.default_rng((rank, len(str(key)))).standard_normal(value.shape, np.float32)


@pytest.mark.parametrize("links", [{}, {"b_thres": 0}], ids=["fast links first", "all links alike"])
@pytest.mark.parametrize("peers", [1, 2, 3, 4, 5, 7])
def test_any_number_of_peers(peers: int, links: dict[str, int]) -> None:
    """Every round is a matching; who idles takes turns; models keep their mean and come together."""
    cluster = GossipCluster(peers, seed=peers, step=differ, settings={"c": 1, **links})
    cluster.train(1)
    mean, spreads = cluster.flat().mean(0), [cluster.flat().std(0).max()]
    idle: list[set[int]] = []
    for round in range(2, 41):
        cluster.train(round)
        pairs = cluster.simulator.machine("scheduler").training.plan.pairs
        met = [rank for pair in pairs for rank in pair]
        assert len(met) == len(set(met)) == peers - peers % 2, f"round {round}: {pairs}"
        idle.append(set(range(peers)) - set(met))
        np.testing.assert_allclose(cluster.flat().mean(0), mean, atol=1e-6)
        spreads.append(cluster.flat().std(0).max())
    if peers > 1:
        assert not any(earlier & later for earlier, later in pairwise(idle)), idle
        assert spreads[-1] <= 1e-3 * max(spreads[0], 1e-3)
        assert all(late <= early + 1e-6 for early, late in zip(spreads, spreads[3:], strict=False)), spreads
    assert all(not trainer.errors and trainer.history == list(range(1, 41)) for trainer in cluster.trainers)


def mix(rounds: int) -> list[Any]:
    kv: Any = kvstore.create("dist_gossip", c=1)
    model = kv.init({"w": np.full(100, 4.0)})
    model["w"] += 1 + kv.rank
    while kv.round < rounds:
        kv.pushpull(model, out=model)
    final = kv.final_model("w")
    kv.close()
    return [kv.stats()["rounds"], float(np.ptp(model["w"])), float(final.min()), float(final.max())]


@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 3])
def test_any_number_of_peers_average_in_real_processes(run_job: Any, peers: int) -> None:
    for rounds, spread, least, most in run_job(mix, peers, 0, options=GOSSIP, args={"rounds": 30}, env=PATIENT).ok():
        assert rounds["done"] + rounds["idle"] == 30
        assert (spread, least, most) == (0, 5 + (peers - 1) / 2, 5 + (peers - 1) / 2)


def test_workers_may_join_late() -> None:
    """Alone, then three at once: each has a model that some member had, and takes part at once; nobody stalls."""
    seen: set[bytes] = set()

    def step(rank: int, round: int, model: Model) -> None:
        seen.add(b"".join(value.tobytes() for value in model.values()))
        for value in model.values():
            value += np.float32(0.01 * (rank + 1))

    cluster = GossipCluster(3, seed=5, step=step)
    cluster.train(20)
    for count in (1, 3):
        round = max(trainer.round for trainer in cluster.trainers)
        joiners = [cluster.join() for _ in range(count)]
        cluster.train(round + 20)
        for joiner in joiners:
            assert not joiner.errors
            assert b"".join(value.tobytes() for value in joiner.first.values()) in seen
            assert joiner.history[0] <= round + 4
            assert len(joiner.history) >= 16, "it missed rounds after it had come"
    assert sorted(trainer.machine.rank for trainer in cluster.trainers) == list(range(7))
    assert all(trainer.history == list(range(1, trainer.round + 1)) for trainer in cluster.trainers[:3]), (
        "members lost rounds"
    )


@pytest.mark.slow
def test_a_joiner_waits_for_a_job_that_is_not_complete(by_hand: Any) -> None:
    """Then one joins while the others train: real processes, started one by one."""
    by_hand.scheduler(2, 0, *GOSSIP)
    first = by_hand.worker("first", train_until_told)
    by_hand.wait_until_registered(1)
    second = by_hand.worker("second", train_until_told)
    by_hand.wait_for("first-began", "second-began")
    third = by_hand.worker("third", train_until_told)
    by_hand.wait_for("third-began")
    by_hand.tell("enough")
    assert by_hand.ended(first, second, third) == [0, 0, 0]
    results = [by_hand.result(name) for name in ("first", "second", "third")]
    assert sorted(rank for rank, *_ in results) == [0, 1, 2]
    assert results[2][:2] == [2, True], "the third began with a trained model, at a later round"
    assert len({final for *_, final in results}) == 1


def train_until_told() -> list[Any]:
    kv: Any = kvstore.create("dist_gossip", c=2)
    model = kv.init({"w": np.zeros(1000, np.float32)})
    trained = bool(model["w"].max() > 0 and kv.round > 0)
    while not (FOLDER / "enough").exists():  # noqa: F821
        model["w"] += 0.001
        kv.pushpull(model, out=model)
        if kv.stats()["rounds"]["done"] == 3:
            tell(f"{NAME}-began")  # noqa: F821
    final = kv.final_model("w")
    rank = kv.rank
    kv.close()
    return [rank, trained, float(final.sum())]


def die_in_round_5(when: str) -> list[Any]:
    """Worker 1 is killed with its peer's values in its hands: before, or just after it promised to average them."""
    from unittest import mock

    from kvstore.gossip.exchange import PairExchange

    receive = PairExchange.receive

    def received(self: Any, message: Any, frames: Any) -> Any:
        if kv.rank == 1 and message.round == 5 and when == "before":
            os.kill(os.getpid(), 9)
        return receive(self, message, frames)

    answer = PairExchange.receive_answer

    def answered(self: Any, message: Any) -> None:
        if kv.rank == 1 and message.round == 5 and when == "after":
            os.kill(os.getpid(), 9)
        answer(self, message)

    mock.patch.multiple(PairExchange, receive=received, receive_answer=answered).start()
    kv: Any = kvstore.create("dist_gossip", c=2)
    model = kv.init({"w": np.zeros(1000, np.float32)})
    while kv.round < 30:
        model["w"] += 0.01 * kv.rank
        kv.pushpull(model, out=model)
    final = kv.final_model("w")
    return [kv.round, bool(np.isfinite(final).all()), float(final.sum())]


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "after"])
def test_killed_in_the_middle_of_an_exchange(run_job: Any, when: str) -> None:
    found = run_job(die_in_round_5, 4, 0, options=GOSSIP, args={"when": when})
    assert found.results[1] is None
    assert found.code != 0, "the launch tells that a worker failed"
    rest = [found.results[rank] for rank in (0, 2, 3)]
    assert None not in rest, found.output
    assert all(result == rest[0] for result in rest)
    assert rest[0][:2] == [30, True]
