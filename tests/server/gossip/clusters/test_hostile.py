"""Messages in any order and with any content: coordinator and workers refuse or take them, and stay whole."""

from __future__ import annotations

import contextlib
import random

import numpy as np
import pytest

from kvstore.errors import KVStoreError
from kvstore.network.messages import Ack, AskStatus, Barrier, Beat, Exited, Leave, Message, Register, Roster
from kvstore.network.messages.gossip import (
    AskSource,
    Exchange,
    Exchanged,
    Exchanging,
    Fetch,
    Finish,
    Load,
    Model,
    ModelEntry,
    Outcome,
    Peer,
    Ready,
    Receipt,
    Result,
    Round,
    RoundEnd,
    Segment,
    Speed,
    Unreachable,
)
from kvstore.shared_types import Role
from tests.server.gossip.clusters.cluster import GossipCluster
from tests.server.gossip.clusters.cluster import Model as Values
from tests.server.gossip.clusters.driver import Driver, settings
from tests.simulator.invariants import check


def anything(draw: random.Random) -> Message:
    """A message that can be read, of a worker that may not exist, about a round that may not either."""
    rank, round, sequence = draw.choice([0, 1, 2, 3, 7, 2**20]), draw.randrange(5), draw.randrange(4)
    number = draw.choice([0.0, 1.0, -5.0, 1e300, float("inf")])
    end = RoundEnd(
        rank=rank, round=round, outcome=draw.choice(list(Outcome)), distance=number, loss=number,
        speeds=[Speed(draw.randrange(9), abs(number))],
    )  # fmt: skip
    ready = Ready(rank=rank, schema=draw.choice("ab"))
    messages: list[Message] = [
        Register(
            role=draw.choice(list(Role)), num_servers=draw.choice([0, 1]), chunk_elements=64,
            endpoint=draw.choice(["", "tcp://h:1", f"tcp://h:{rank}"]), num_workers=draw.choice([0, 3]), rank=rank,
            settings=draw.choice([settings(), settings(c=5), "{"]), job=draw.choice(["", "job", "x"]), round=round,
        ),
        end, end, end, ready, ready, Beat(), Leave(sequence=sequence), Ack(sequences=[sequence]),
        Exchanging(rank=rank, round=round, timeout=abs(number)),
        AskStatus(sequence=sequence), AskSource(rank=rank, lost=draw.randrange(9)),
        Unreachable(rank=rank, peer=Peer(draw.randrange(5), "tcp://h:1"), checks=sequence),
        Finish(
            sequence=sequence, rank=rank, round=round, schema=draw.choice("ab"), timeout=number, loss=number,
            attempt=round, result=draw.choice([None, Result(round, sequence, draw.choice("ab"))]), nearest=sequence,
        ),
        Barrier(sequence=sequence, rank=rank, turn=1, timeout=number),
        Exited(role=draw.choice([Role.WORKER, Role.SERVER]), rank=rank, code=draw.randrange(2)),
    ]  # fmt: skip
    return draw.choice(messages)


@pytest.mark.parametrize("seed", range(60))
def test_any_messages_in_any_order(seed: int) -> None:
    draw, job = random.Random(seed), Driver(3, rounds=seed % 2 * 3)
    if seed % 3:
        job.begin()
    for _ in range(400):
        node = f"n{draw.randrange(5)}"
        if draw.random() < 0.1:
            job.lose(node)
            job.tick(draw.choice([0.1, 3.0, 30.0]))
        try:
            job.send(node, anything(draw))  # the driver validates after each
        except KVStoreError:
            check(job.coordinator)


def from_a_stranger(draw: random.Random) -> Message:
    """What a process that is no peer may send to a worker."""
    rank, round, sequence = draw.randrange(5), draw.randrange(40), draw.randrange(4)
    size = draw.choice([0, 8, 1600, 2**40])
    entries = [ModelEntry(draw.choice(["w", "x"]), (draw.choice([0, 2, 160, 2**40]),), draw.choice(["float32", "O"]))]
    messages: list[Message] = [
        Exchange(rank=rank, round=round, schema="s", transfer=sequence, size=size, turn=draw.randrange(2)),
        Exchanged(rank=9, round=round), Fetch(sequence=sequence, rank=rank, keys=draw.choice([[], ["w"], ["x"]])),
        Model(sequence=9, attempt=sequence, rank=rank, round=round, entries=entries, size=size), Beat(),
        Model(rank=rank, attempt=sequence, round=round, entries=entries, models=sequence, transfer=round, size=size),
        Load(rank=rank, size=size), Segment(transfer=sequence, offset=0), Receipt(transfer=round, received=size),
        Ack(sequences=[sequence]), Round(round=99, timeout=1.0), Roster(gone=[]),
    ]  # fmt: skip
    return draw.choice(messages)


@pytest.mark.parametrize("seed", range(12))
def test_strangers_change_no_model_and_stop_nobody(seed: int) -> None:
    draw, added = random.Random(seed), np.zeros(200)

    def step(rank: int, round: int, model: Values) -> None:
        for _ in range(5):
            message, frames = from_a_stranger(draw), [bytes(draw.choice([0, 3, 8, 1600]))] * draw.randrange(3)
            with contextlib.suppress(KVStoreError):
                draw.choice(cluster.trainers).machine.receive("stranger", message, frames, cluster.simulator.now)
        model["w"] += rank
        added[:160] += rank

    cluster = GossipCluster(4, seed, step=step)
    cluster.train(30, limit=20.0)
    handles = [trainer.final_model() for trainer in cluster.trainers]
    cluster.run_until(lambda: all(handle.done() for handle in handles), 10.0, "the final model")
    first = np.concatenate(list(cluster.trainers[0].first.values()))
    for handle in handles:
        np.testing.assert_allclose(np.concatenate(list(handle.wait(0).values())), first + added / 4, rtol=1e-5)
