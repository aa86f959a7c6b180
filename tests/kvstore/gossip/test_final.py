"""The final model, in jobs of the simulator."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.errors import ConfigError, ProtocolError
from kvstore.gossip.final import FinalModelExchange
from kvstore.gossip.model import GossipCall, LocalModel, Schema
from kvstore.gossip.peers import PeerConnections
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import Agreed, Fetch, Finish, Gather, Model, ModelEntry, Peer, Ready, Result
from kvstore.network.wire import Wire
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.values.dtypes import NDArray
from tests.server.gossip.clusters.cluster import GossipCluster, Trainer
from tests.server.gossip.clusters.cluster import Model as Values
from tests.simulator.network import Faults


def is_model(message: object, sums: bool) -> bool:
    return isinstance(message, Model) and (message.models is not None) is sums


def trained(workers: int, seed: int = 0, **settings: Any) -> GossipCluster:
    """After one round, with models that differ: worker r's has r more in each element."""

    def step(rank: int, round: int, model: Values) -> None:
        for value in model.values():
            value += rank

    cluster = GossipCluster(workers, seed, step=step, settings=settings, compute=(0.0, 0.001))
    cluster.train(1)
    return cluster


def gather(cluster: GossipCluster, trainers: list[Trainer], losses: dict[int, float] | None = None) -> list[NDArray]:
    """What `final_model` gives each, as one array."""
    handles = [trainer.final_model((losses or {}).get(rank)) for rank, trainer in enumerate(trainers)]
    cluster.run_until(lambda: all(handle.done() for handle in handles), 60.0, "the final model")
    return [np.concatenate(list(handle.wait(0).values())) for handle in handles]


@pytest.mark.parametrize("workers", range(1, 9))
def test_everybody_gets_the_exact_mean(workers: int) -> None:
    cluster = trained(workers)
    expected = cluster.flat().mean(0)
    for found in gather(cluster, cluster.trainers):
        np.testing.assert_array_equal(found, expected.astype(np.float32))


def test_the_best_model_and_any_model_reach_everybody() -> None:
    cluster = trained(5, final="best")
    models = cluster.flat()
    for found in gather(cluster, cluster.trainers, {1: 0.5, 3: 0.25, 4: 0.75}):
        np.testing.assert_array_equal(found, models[3])
    other = trained(5, final="any")
    models = other.flat()
    for found in gather(other, other.trainers):
        np.testing.assert_array_equal(found, models[0])


def test_the_best_of_unknown_losses_is_an_error() -> None:
    cluster = trained(2, final="best")
    with pytest.raises(ConfigError, match="pass `loss`"):
        gather(cluster, cluster.trainers)


def test_a_damaged_model_does_not_count() -> None:
    cluster = trained(4)
    expected = cluster.flat()[[0, 1, 3]].mean(0)
    held = cluster.trainers[2].machine.model
    held.values = {key: np.full_like(value, np.nan) for key, value in held.values.items()}
    for found in gather(cluster, cluster.trainers):
        np.testing.assert_array_equal(found, expected.astype(np.float32))


def test_repeated_sums_count_once() -> None:
    cluster = trained(5)
    cluster.simulator.network.faults = Faults(duplicate=0.9, stall=0.5, stall_seconds=5.0)
    expected = cluster.flat().mean(0)
    for found in gather(cluster, cluster.trainers):
        np.testing.assert_array_equal(found, expected.astype(np.float32))


@pytest.mark.parametrize("sums", [True, False])
def test_a_worker_that_dies_meanwhile(sums: bool) -> None:
    cluster = trained(6)
    victim = cluster.trainers[1]  # two others are below it
    simulator = cluster.simulator
    simulator.lose(lambda sender, to, message: is_model(message, sums) and sender == victim.name)
    handles = [trainer.final_model() for trainer in cluster.trainers]
    cluster.run_until(lambda: bool(simulator._losses == []), 30.0, "the loss")
    cluster.kill(victim)
    rest = [handle for handle, trainer in zip(handles, cluster.trainers, strict=True) if trainer is not victim]
    cluster.run_until(lambda: all(handle.done() for handle in rest), 60.0, "the final model")
    found = [np.concatenate(list(handle.wait(0).values())) for handle in rest]
    assert all((model == found[0]).all() for model in found), "some got another model"


@pytest.mark.parametrize("kind", [Ready, Finish, Gather, Fetch, Model])
def test_without_any_round(kind: type) -> None:
    """Whatever is lost; a late Ready does not mean that the worker trains on."""
    cluster = GossipCluster(3, 5)
    cluster.train(0)
    cluster.simulator.lose(lambda sender, to, message: isinstance(message, kind))
    first = np.concatenate(list(cluster.trainers[0].first.values()))
    for found in gather(cluster, cluster.trainers):
        np.testing.assert_array_equal(found, first)


def test_who_has_it_hands_it_on_though_it_was_not_notified_at_first() -> None:
    """Its own call has ended, so it asks for nothing any more."""
    cluster = trained(3)
    *early, late = cluster.trainers
    cluster.kill(late)
    found = gather(cluster, early)
    joiner = cluster.join()
    joiner.stop_after = 0
    cluster.run_until(lambda: joiner.rests, 10.0, "the joiner's model")
    cluster.simulator.lose(lambda sender, to, message: isinstance(message, Gather) and to == early[0].name)
    np.testing.assert_array_equal(gather(cluster, [joiner])[0], found[0])


def test_a_final_model_is_forgotten_once_training_goes_on() -> None:
    """It takes as much memory as the model."""
    cluster = trained(3)
    gather(cluster, cluster.trainers)
    held = [weakref.ref(trainer.machine.model.values["w"]) for trainer in cluster.trainers]
    assert all(reference() is not None for reference in held)
    cluster.train(2)
    cluster.simulator.run(1.0)
    gc.collect()
    assert [reference() for reference in held] == [None] * 3


def test_who_was_taken_for_dead_gets_the_model_of_the_others() -> None:
    """It does not begin a round alone when it comes back: the others' model would be outdated by that."""
    cluster = trained(3)
    handles = [trainer.final_model() for trainer in cluster.trainers]
    cluster.stop(cluster.trainers[2])
    cluster.run_until(lambda: handles[0].done() and handles[1].done(), 30.0, "the others' model")
    cluster.resume(cluster.trainers[2])
    cluster.run_until(handles[2].done, 30.0, "its model")
    first, *others = [np.concatenate(list(handle.wait(0).values())) for handle in handles]
    for found in others:
        np.testing.assert_array_equal(found, first)


def test_a_lost_word_that_it_came_is_repeated() -> None:
    """Else all would wait until their timeout."""
    cluster, lost = trained(3), []

    def is_dropped(sender: str, to: str, message: object) -> bool:
        lost.append(isinstance(message, Finish) and message.result is not None)
        return lost[-1]

    cluster.simulator.lose(is_dropped)
    gather(cluster, cluster.trainers)
    assert any(lost)


def test_sums_of_strangers_do_not_stand_in_the_way() -> None:
    """They came before the worker knew its place."""
    cluster = trained(3)
    expected = cluster.flat().mean(0)
    for trainer in cluster.trainers:
        for rank in range(4):
            entries = [ModelEntry("w", (1,), "float64")]
            message = Model(rank=rank, attempt=1, round=1, entries=entries, models=1, size=8)
            trainer.machine.receive("stranger", message, [bytes(8)], cluster.simulator.now)
    for found in gather(cluster, cluster.trainers):
        np.testing.assert_array_equal(found, expected.astype(np.float32))


@pytest.mark.parametrize("restart", [False, True])
def test_a_later_final_model_is_a_new_one(restart: bool) -> None:
    """Also to a coordinator that knows nothing of the first. Who calls long before the others waits for them."""
    cluster = trained(3)
    simulator = cluster.simulator
    gather(cluster, cluster.trainers)
    if restart:
        coordinator, journal = cluster.coordinator(), simulator.machine(SCHEDULER).journal()
        coordinator.resume(journal, simulator.now)
        simulator.kill(SCHEDULER)
        simulator.restart(SCHEDULER, coordinator, Wire("job"))
    cluster.train(8)
    expected = cluster.flat().mean(0)
    early, until = cluster.trainers[0].final_model(), simulator.now + 5 * cluster.config.heartbeat
    cluster.run_until(lambda: simulator.now > until, 30.0)
    assert not early.done()
    others = gather(cluster, cluster.trainers[1:])
    cluster.run_until(early.done, 30.0, "the first one's model")
    for found in [*others, np.concatenate(list(early.wait(0).values()))]:
        np.testing.assert_array_equal(found, expected.astype(np.float32))


@pytest.mark.parametrize("seed", range(5))
def test_it_comes_over_a_bad_network_and_training_goes_on(seed: int) -> None:
    faults = Faults(disconnect=0.03, duplicate=0.03, stall=0.03)
    cluster = GossipCluster(5, seed, faults)
    cluster.train(5)
    found = gather(cluster, cluster.trainers)
    assert all((model == found[0]).all() for model in found)
    cluster.train(10)
    assert min(trainer.round for trainer in cluster.trainers) >= 10


NEIGHBOR = Peer(1, "memory://1")


def model_of(rank):
    entries = {"w": ModelEntry("w", (1,), "float32")}
    return LocalModel(rank, {"w": np.ones(1, np.float32)}, entries, Schema(entries, GossipSettings()))


@pytest.mark.parametrize(
    ("place", "value", "models", "text"),
    [
        ({"parent": NEIGHBOR}, np.float16([1]), None, "different keys, shapes or dtypes"),
        ({"parent": NEIGHBOR, "result": Result(0, 1, "other")}, np.float32([1]), None, "a different final model"),
        ({"children": [NEIGHBOR], "sums": True}, np.float64([np.nan]), 1, "contains NaN or infinity"),
    ],
)
def test_a_wrong_model_of_a_neighbor_is_refused(place, value, models, text):
    final = FinalModelExchange(Config(), model_of(0), PeerConnections(Config()))
    final.receive_gather(Gather(attempt=1, round=0, **place), 0.0)
    with pytest.raises(ProtocolError, match=text):
        final.receive_model(*model_of(1).answer({"w": value}, attempt=1, round=0, models=models), 0.0)


def test_the_answer_to_an_earlier_call_does_not_end_this_one():
    final, handle = FinalModelExchange(Config(), model_of(0), PeerConnections(Config())), Handle("final_model")
    final.begin(GossipCall(handle, 60.0), 2, 0.0)
    (finish,) = final.receive_gather(Gather(attempt=1, round=0), 0.0)
    for sequence in (1, 2):
        final.receive_agreed(Agreed(sequence=sequence, result=finish.message.result))
        assert handle.done() == (sequence == 2)
