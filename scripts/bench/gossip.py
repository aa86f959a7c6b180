"""What a round of a gossip job costs its coordinator and a worker.

    python scripts/bench/gossip.py

Processor time of one thread, medians, so that other programs disturb little. The coordinator decides on pairs, on links
between all workers with speeds uniform up to 5 MB/s, where every tenth round chooses the threshold of fast links anew;
and it handles the messages of all workers, in whose place there is a second thread. A worker's steps are shown beside
one copy of its model; the mask is drawn while the user trains. Ends with 1 if a bar is missed.
"""

from __future__ import annotations

import math
import statistics
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import click
import msgspec
import numpy as np
import zmq
from rich.console import Console
from rich.table import Table

from kvstore.config import Config
from kvstore.gossip.model import Schema
from kvstore.gossip.settings import GossipSettings
from kvstore.network import security
from kvstore.network.messages import Register, Start
from kvstore.network.messages.gossip import ModelEntry, Outcome, Ready, Round, RoundEnd, Speed
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.server.gossip.matching import Matcher, Pairing, Pairings
from kvstore.server.gossip.speeds import SpeedBook, choose_threshold
from kvstore.server.measure.gossip import uniform
from kvstore.shared_types import Key, Role
from kvstore.values.arrays import write_at
from kvstore.values.dtypes import NDArray

T = TypeVar("T")

DECISION_BARS = {32: 1.0, 512: 60.0, 1000: 250.0}
MESSAGE_BARS = {512: 60.0}
"""Milliseconds, by the number of workers."""


def decide(workers: int, rounds: int) -> float:
    """Milliseconds to choose the pairs of a round."""
    speeds, book, matcher = uniform(workers, 0) * 1e6, SpeedBook(0), Matcher(0, t_thres=20)
    for rank in range(workers):
        book.join(rank)
        matcher.join(rank, 0)
    times, threshold = [], 0.0
    for round in range(1, rounds + 1):
        start = time.thread_time()
        book.matrix(range(workers), round)  # all unknown; this takes as long as any
        if round % 10 == 1:
            threshold = choose_threshold("auto", speeds)
        matcher.pair(round, range(workers), speeds, threshold)
        times.append(time.thread_time() - start)
    return 1e3 * statistics.median(times)


class TimedPairings(Pairings):
    """Tells how long decisions took."""

    seconds = 0.0

    def plan(self, round: int, members: Sequence[int]) -> Pairing:
        start = time.thread_time()
        found = super().plan(round, members)
        self.seconds += time.thread_time() - start
        return found


def serve(workers: int, rounds: int) -> float:
    """Milliseconds to take all messages of a round and to send those of the next, without the decision."""
    config = Config(num_workers=workers, timeout=600.0, heartbeat=100.0, dead_after=300.0)
    security.MOST_UNPROVEN = workers  # they connect all at once
    transport, coordinator = ZmqTransport(config), Coordinator(config, "job")
    loop, times = Loop(coordinator, transport, Wire("job")), []
    others = threading.Thread(target=answer, args=(workers, rounds, transport.bind("ipc://*")))
    others.start()
    pairings, round, start = None, 0, 0.0
    while round <= rounds:
        loop.step(0.1)
        training = coordinator.training
        if coordinator.started and pairings is None:
            training.pairings = pairings = TimedPairings(GossipSettings())
        if pairings is not None and training.round > round:
            now = time.thread_time()
            times.append(now - start - pairings.seconds)
            round, start, pairings.seconds = training.round, now, 0.0
    others.join()
    transport.close()
    return 1e3 * statistics.median(times[1:])


def answer(workers: int, rounds: int, endpoint: str) -> None:
    """Be all workers of a job, without models, for some rounds."""
    context, poller, wire, ranks = zmq.Context(), zmq.Poller(), Wire("job"), {}
    for rank in range(workers):
        socket = context.socket(zmq.DEALER)
        socket.setsockopt(zmq.IDENTITY, b"\1" + rank.to_bytes(7, "big"))
        socket.connect(endpoint)
        poller.register(socket, zmq.POLLIN)
        ranks[socket] = rank
        socket.send_multipart(wire.encode(register(rank, workers)))
    last = 0
    while last <= rounds:
        for socket, _ in poller.poll():
            message, _ = wire.decode(socket.recv_multipart())
            if isinstance(message, Start):
                socket.send_multipart(wire.encode(Ready(rank=ranks[socket], schema="schema")))
            elif isinstance(message, Round) and (last := message.round) <= rounds:
                socket.send_multipart(wire.encode(end(ranks[socket], message)))
    context.destroy(linger=0)


def register(rank: int, workers: int) -> Register:
    return Register(
        role=Role.WORKER, endpoint=f"tcp://host:{rank}", rank=rank, num_workers=workers, num_servers=0,
        chunk_elements=64, settings=msgspec.json.encode(GossipSettings()).decode(),
    )  # fmt: skip


def end(rank: int, round: Round) -> RoundEnd:
    speeds = [Speed(peer.rank, 1e6) for peer in (round.peer, round.probe) if peer is not None]
    return RoundEnd(rank=rank, round=round.round, outcome=Outcome.DONE, speeds=speeds, distance=0.1)


def mix(elements: int, c: int, round: int) -> dict[str, float]:
    """Do what a worker does in a round; return the milliseconds of each step. The model has 160 arrays."""
    taken: dict[str, float] = {}

    def timed(step: str, call: Callable[[], T]) -> T:
        start = time.thread_time()
        result = call()
        taken[step] = 1e3 * (time.thread_time() - start)
        return result

    model: dict[Key, NDArray] = {key: np.full(elements // 160, key, np.float32) for key in range(160)}
    entries = {key: ModelEntry(key, value.shape, "float32") for key, value in model.items()}
    schema = Schema(entries, GossipSettings(c=c))
    timed("draw the mask", lambda: schema.positions(round))
    mixed = timed("copy the model", lambda: {key: value.copy() for key, value in model.items()})
    sent = timed("gather what is sent", lambda: schema.select(round, mixed))
    change, _ = timed("average", lambda: schema.average(round, mixed, sent, sent))

    def write_back() -> None:
        for key, (at, _) in change.items():
            write_at(model[key], at, mixed[key], key)

    timed("write back", write_back)
    return taken


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(1), default=30, show_default=True)
@click.option("--elements", default=25_000_000, show_default=True, help="Of the model, float32.")
@click.option("-c", default=100, show_default=True, help="One element in C is exchanged.")
def main(rounds: int, elements: int, c: int) -> None:
    table = Table("workers", "decision", "bar", "messages", "bar", title="ms of a coordinator's round")
    missed = False
    for workers, bar in DECISION_BARS.items():
        decision, messages, allowed = (
            decide(workers, rounds),
            serve(workers, rounds),
            MESSAGE_BARS.get(workers, math.inf),
        )
        table.add_row(str(workers), f"{decision:.2f}", f"{bar:g}", f"{messages:.2f}", f"{allowed:g}")
        missed |= decision > bar or messages > allowed
    Console().print(table)
    found = [mix(elements, c, round) for round in range(1, 10)]
    table = Table("step", "ms", "copies", title=f"a worker's round, {elements:,} elements, one in {c} exchanged")
    copy = statistics.median(steps["copy the model"] for steps in found)
    for step in found[0]:
        taken = statistics.median(steps[step] for steps in found)
        table.add_row(step, f"{taken:.1f}", f"{taken / copy:.2f}")
    Console().print(table)
    sys.exit(missed)


if __name__ == "__main__":
    main()
