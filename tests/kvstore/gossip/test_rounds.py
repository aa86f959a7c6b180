"""One worker's rounds, message by message; whole jobs are in tests/server/gossip/clusters/."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from msgspec import structs

from kvstore.config import Config
from kvstore.errors import NonFiniteError
from kvstore.gossip.model import GossipCall, LocalModel, Schema
from kvstore.gossip.peers import PeerConnections
from kvstore.gossip.rounds import GossipRounds
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages import Message
from kvstore.network.messages.gossip import (
    Exchange,
    Exchanged,
    Exchanging,
    ModelEntry,
    Outcome,
    Peer,
    Receipt,
    Round,
    RoundEnd,
    Speed,
)
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame
from kvstore.values.dtypes import NDArray


class Worker:
    """With a model of four elements, all of which are exchanged. Its clock stands until a test moves it."""

    def __init__(self, rank: int, **settings: Any) -> None:
        self.model = LocalModel(rank, entries={"w": ModelEntry("w", (4,), "float32")})
        self.model.schema = Schema(self.model.entries, GossipSettings(c=1, **settings))
        config = Config(num_workers=2, retry=2.0)
        self.peers = PeerConnections(config)
        self.rounds = GossipRounds(config, self.model, self.peers)
        self.now = 100.0
        self.box: list[Send] = []
        """What it has sent and nobody has taken."""

    def do(self, actions: Sequence[Action]) -> None:
        self.box += [action for action in actions if isinstance(action, Send)]

    def begin(self, value: float) -> Handle:
        handle = Handle("round")
        self.do(self.rounds.begin(GossipCall(handle, math.inf, {"w": np.full(4, value, np.float32)}), self.now))
        return handle

    def round(self, number: int, peer: int | None = None, **fields: Any) -> None:
        other = None if peer is None else Peer(peer, f"tcp://{peer}")
        message = Round(round=number, peer=other, **{"timeout": 8.0, **fields})
        self.do(self.rounds.receive_round(message, self.now))

    def tick(self, now: float) -> None:
        self.now = now
        self.do(self.rounds.tick(now))

    def take(self, kind: type[Message]) -> list[Send]:
        """What it sent of a kind; each once."""
        found = [send for send in self.box if isinstance(send.message, kind)]
        self.box = [send for send in self.box if send not in found]
        return found

    def reports(self) -> list[RoundEnd]:
        assert all(send.to == SCHEDULER for send in self.box if isinstance(send.message, RoundEnd))
        return [send.message for send in self.take(RoundEnd) if isinstance(send.message, RoundEnd)]

    def receive(self, message: Message, frames: Sequence[Frame] = ()) -> None:
        match message:
            case Exchange():
                receipts, _, payload = self.peers.transfers.receive_head("node", message, frames, self.now)
                self.do(receipts + self.rounds.receive_exchange("node", message, payload))
            case Exchanged():
                self.do(self.rounds.receive_exchanged(message))
            case Receipt():
                self.do(self.peers.transfers.receive_receipt("peer-0", message, self.now))


def deliver(sender: Worker, receiver: Worker, kind: type[Message]) -> None:
    """From one worker to another."""
    for send in sender.take(kind):
        receiver.receive(send.message, send.frames)


def pair(round: int = 1, **settings: Any) -> tuple[Worker, Worker]:
    """Two workers that know that they meet in a round."""
    worker, other = Worker(0, **settings), Worker(1, **settings)
    worker.round(round, 1)
    other.round(round, 0)
    return worker, other


def result(handle: Handle) -> list[float]:
    values: dict[str, NDArray] = handle.wait(0)
    found: list[float] = values["w"].tolist()
    return found


def exchange(worker: Worker, other: Worker, values: tuple[float, float]) -> tuple[Handle, Handle]:
    """A whole round."""
    handles = worker.begin(values[0]), other.begin(values[1])
    for kind in (Exchange, Exchanged):
        deliver(worker, other, kind)
        deliver(other, worker, kind)
    return handles


def test_a_round_with_a_faster_peer() -> None:
    worker, other = pair()
    waiting = worker.begin(2.0)
    deliver(worker, other, Exchange)
    worker.now = 100.25
    deliver(other, worker, Receipt)
    assert other.box == [], "its user still trains"
    worker.now = other.now = 103.0
    handle = other.begin(4.0)
    worker.now = other.now = 103.5
    deliver(other, worker, Exchange)
    deliver(worker, other, Receipt)
    deliver(worker, other, Exchanged)
    deliver(other, worker, Exchanged)
    assert result(handle) == result(waiting) == [3.0] * 4
    first, second = worker.reports()[0], other.reports()[0]
    assert (first.outcome, first.round, first.distance) == (Outcome.DONE, 1, 4.0)
    assert first.speeds == [Speed(1, 64.0)], "its wait for the other's user does not count"
    assert second.speeds == [Speed(0, 32.0)]
    assert worker.model.round == 1


def test_an_idle_round_and_a_repeated_one() -> None:
    worker = Worker(0)
    handle = worker.begin(2.0)
    assert not handle.done()
    worker.round(7)
    assert result(handle) == [2.0] * 4
    (end,) = worker.reports()
    assert end.outcome is Outcome.IDLE
    worker.round(7)
    assert worker.reports() == [end], "its report was lost"
    worker.round(6)
    assert worker.box == []


def test_no_answer_leaves_the_model_as_it_was() -> None:
    worker, _ = pair()
    handle = worker.begin(2.0)
    assert len(worker.take(Exchange)) == 1
    for now in (100.4, 100.6, 101.5, 101.7, 103.6, 103.8, 107.7):
        worker.tick(now)
    assert [send.frames for send in worker.take(Exchange)] == [()] * 3, "it asks after 0.5 s, 1 and 2, without values"
    assert not handle.done()
    worker.tick(108.0)
    assert result(handle) == [2.0] * 4
    (end,) = worker.reports()
    assert (end.outcome, end.speeds) == (Outcome.FAILED, [Speed(1, 0.0)])
    assert "worker 1 did not respond" in end.reason


def test_a_busy_peer_does_not_count_as_unreachable() -> None:
    worker, other = pair()
    worker.begin(2.0)
    deliver(worker, other, Exchange)
    worker.now = 102.0
    deliver(other, worker, Receipt)
    worker.tick(108.0)
    (end,) = worker.reports()
    assert (end.speeds, end.reason) == ([Speed(1, 8.0)], "worker 1 did not begin the exchange in time")


def test_progress_extends_the_deadline_and_the_coordinator_is_told() -> None:
    worker = Worker(0)
    worker.round(1, 1, speed=16.0)  # so it may stall for 2 s, and 3 s for its size
    handle = worker.begin(2.0)
    worker.tick(101.0)
    assert worker.take(Exchanging) == [], "the round's timeout is enough so far"
    worker.now = 107.0
    worker.receive(Receipt(transfer=1, received=8))
    worker.tick(107.5)
    assert worker.take(Exchanging) == [Send(SCHEDULER, Exchanging(rank=0, round=1, timeout=4.5))]
    worker.now = 111.0
    worker.receive(Receipt(transfer=1, received=8))  # no progress
    worker.tick(111.9)
    assert not handle.done()
    worker.tick(112.0)
    assert result(handle) == [2.0] * 4


def test_an_exchange_ends_when_the_coordinator_has_gone_on() -> None:
    worker, _ = pair()
    handle = worker.begin(2.0)
    worker.round(1, 1)
    assert not handle.done()
    worker.round(1, None)
    assert result(handle) == [2.0] * 4


def test_a_worker_that_comes_too_late_takes_part_in_the_next_round() -> None:
    worker, other = pair()
    worker.now = other.now = 109.0
    handle = worker.begin(2.0)
    assert [(end.round, end.outcome) for end in worker.reports()] == [(1, Outcome.FAILED)]
    assert not handle.done()
    worker.round(2, 1)
    other.round(2, 0)
    other.begin(4.0)
    for kind in (Exchange, Exchanged):
        deliver(worker, other, kind)
        deliver(other, worker, kind)
    assert result(handle) == [3.0] * 4


def test_too_late_for_the_last_round() -> None:
    worker, _ = pair(round=5, rounds=5)
    worker.now = 109.0
    assert result(worker.begin(2.0)) == [2.0] * 4


def test_what_the_peer_did_not_complete_is_taken_back_once() -> None:
    worker, other = pair()
    first, _ = exchange(worker, other, (2.0, 4.0))
    assert result(first) == [3.0] * 4
    worker.round(2, undo=True)
    assert result(worker.begin(3.5)) == [2.5] * 4, "trained on by 0.5, less the 1.0 that came from the peer"
    worker.round(3, undo=True)
    assert result(worker.begin(2.5)) == [2.5] * 4
    assert worker.rounds.counters["undone"] == 1


def test_a_lost_promise_is_given_again_after_the_end() -> None:
    worker, other = pair()
    handle, late = worker.begin(2.0), other.begin(4.0)
    deliver(worker, other, Exchange)
    deliver(other, worker, Exchange)
    deliver(other, worker, Exchanged)
    worker.take(Exchanged)  # lost
    assert handle.done()
    assert not late.done()
    other.tick(102.0)
    deliver(other, worker, Exchange)
    deliver(worker, other, Exchanged)
    assert result(late) == [3.0] * 4


def test_a_lost_peer_ends_the_exchange_at_once() -> None:
    worker, _ = pair()
    handle = worker.begin(2.0)
    worker.do(worker.rounds.lost([5]))
    assert not handle.done()
    worker.do(worker.rounds.lost([1]))
    assert result(handle) == [2.0] * 4
    assert worker.reports()[0].reason == "the peer was lost"


def test_a_damaged_model_is_not_sent_and_the_peer_learns_of_it() -> None:
    worker, other = pair()
    waiting = other.begin(4.0)
    bad = worker.begin(float("nan"))
    with pytest.raises(NonFiniteError) as error:
        bad.wait(0)
    assert error.value.rank == 0
    assert worker.model.round == 1, "the round is over for it too; it may have been the job's last"
    assert worker.take(Exchange) == []
    deliver(other, worker, Exchange)
    deliver(worker, other, Exchanged)
    assert result(waiting) == [4.0] * 4
    assert "NaN" in other.reports()[0].reason


def test_a_call_after_an_interrupted_one_does_not_take_over_its_exchange() -> None:
    """Else the peer averages, and this worker goes on with a model that is not mixed."""
    worker, other = pair()
    worker.begin(2.0)
    waiting = other.begin(4.0)
    again = worker.begin(6.0)
    assert [end.outcome for end in worker.reports()] == [Outcome.FAILED]
    for kind in (Exchange, Exchanged):
        deliver(worker, other, kind)
        deliver(other, worker, kind)
    assert result(waiting) == [4.0] * 4
    assert not again.done()
    worker.round(2)
    assert result(again) == [6.0] * 4


def test_values_of_a_round_that_never_comes_do_not_stand_in_the_way() -> None:
    worker, other = pair()
    other.begin(4.0)
    (send,) = other.take(Exchange)
    worker.receive(structs.replace(send.message, round=99, transfer=9), send.frames)
    worker.receive(send.message, send.frames)
    worker.begin(2.0)
    assert len(worker.take(Exchanged)) == 1, "the peer has its answer at once"


def test_values_of_other_rounds_are_refused_or_kept() -> None:
    worker, other = pair(round=5)
    other.begin(4.0)
    (send,) = other.take(Exchange)
    assert isinstance(send.message, Exchange)
    behind, ahead = Worker(0), Worker(0)
    behind.round(4, 1)
    behind.receive(send.message, send.frames)
    assert behind.take(Exchanged) == [], "its own Round is still in flight"
    ahead.round(6, 1)
    ahead.receive(send.message, send.frames)
    (answer,) = ahead.take(Exchanged)
    assert isinstance(answer.message, Exchanged)
    assert answer.message.failure is not None
    worker.do(worker.rounds.close("worker 0 has finished training"))
    worker.receive(send.message, send.frames)
    deliver(worker, other, Exchanged)
    assert "has finished training" in other.reports()[0].reason
