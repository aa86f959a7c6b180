"""Payloads between two workers, segment by segment; whole jobs are in tests/server/gossip/clusters/."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.gossip.deadlines import SEGMENT_BYTES
from kvstore.gossip.transfers import WINDOW, Transfers
from kvstore.network.messages.gossip import Load, Receipt, Segment
from kvstore.runtime.state_machine import Action, Reconnect, Send


class Pair:
    """Worker 0 sends a payload in three frames to worker 1."""

    def __init__(self, size: int) -> None:
        self.sender, self.receiver = Transfers(Config()), Transfers(Config())
        self.payload = np.random.default_rng(0).bytes(size)
        self.delivered: list[bytes] = []
        frames = [self.payload[: size // 3], b"", self.payload[size // 3 :]]
        self.outflow, self.first = self.sender.send("b", 1, Load(rank=0), frames, 0.0)

    def arrive(self, sends: Iterable[Action]) -> list[Action]:
        """Hand messages to the receiver, and its receipts to the sender. Return what that sends next."""
        following: list[Action] = []
        for send in sends:
            assert isinstance(send, Send) and isinstance(send.message, Load | Segment)
            if isinstance(send.message, Segment):
                arrival = self.receiver.receive_segment("a", send.message, send.frames, 1.0)
            else:
                arrival = self.receiver.receive_head("a", send.message, send.frames, 1.0)
            self.delivered += [] if arrival.frames is None else [b"".join(arrival.frames)]
            for receipt in arrival.actions:
                assert isinstance(receipt, Send) and isinstance(receipt.message, Receipt)
                following += self.sender.receive_receipt("b", receipt.message, 2.0)
        return following


@pytest.mark.parametrize("size", [0, 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, 2 * WINDOW + 5])
def test_a_payload_is_delivered_once_although_every_message_arrives_twice(size: int) -> None:
    pair = Pair(size)
    assert pair.sender.sent[Load] == min(size, WINDOW)
    sends = pair.first
    while sends:
        sends = pair.arrive(send for send in sends for _ in range(2))
    assert pair.delivered == [pair.payload]
    assert (pair.sender.sent[Load], pair.receiver.received[Load], pair.outflow.seconds) == (size, size, 2.0)


def test_questions_behind_a_slow_payload_cost_no_payload() -> None:
    pair = Pair(5 * SEGMENT_BYTES)
    questions = pair.sender.ask(pair.outflow, 0.5) + pair.sender.ask(pair.outflow, 0.9)
    assert pair.arrive(pair.first + questions) == []
    assert (pair.delivered, pair.sender.sent[Load]) == ([pair.payload], 5 * SEGMENT_BYTES)


@pytest.mark.parametrize(("lost", "again"), [(0, 5), (1, 5), (3, 3), (5, 1)])
def test_sending_resumes_once_at_the_first_gap(lost: int, again: int) -> None:
    """Message 0 is the head."""
    pair = Pair(5 * SEGMENT_BYTES)
    del pair.first[lost]
    resent = pair.arrive(pair.first + pair.sender.ask(pair.outflow, 0.5) + pair.sender.ask(pair.outflow, 0.9))
    assert (len(resent), pair.arrive(resent), pair.delivered) == (again, [], [pair.payload])


def test_the_receiver_reports_progress_and_both_forget_an_idle_transfer() -> None:
    pair = Pair(5 * SEGMENT_BYTES)
    pair.arrive(pair.first[:3])
    assert pair.receiver.tick(2.0) == [Send("a", Receipt(transfer=1, received=2 * SEGMENT_BYTES))]
    assert pair.receiver.tick(3.0) == []
    assert pair.receiver.arriving(0) and pair.sender.outflow("b", Load)
    assert pair.receiver.tick(62.0) == pair.sender.tick(62.0) == []
    assert not pair.receiver.arriving(0) and not pair.sender.outflow("b", Load)


def test_the_queue_of_a_cancelled_transfer_is_dropped() -> None:
    large, small = Pair(5 * SEGMENT_BYTES), Pair(10)
    assert (large.sender.cancel(large.outflow), small.sender.cancel(small.outflow)) == ([Reconnect("b")], [])


def test_more_bytes_than_announced_are_refused() -> None:
    with pytest.raises(ProtocolError, match="received 9 bytes from worker 0, but expected 8 more"):
        Transfers(Config()).receive_head("a", Load(rank=0, size=8), [bytes(9)], 0.0)
