"""Both ends of a stream on simulated time, over connections that each carry a fixed window per round trip."""

import heapq
import itertools
import random

import pytest

from kvstore.errors import ProtocolError
from kvstore.network.tunnel.protocol import MAX_SEGMENT, StreamAck, StreamSegment
from kvstore.network.tunnel.segments import WINDOW, SegmentReceiver, SegmentSender
from kvstore.network.tunnel.stream import MAX_CONNECTIONS, StreamEnd

STEP = 0.005
TIMEOUT = 30.0


class Transfer:
    """The dialer sends `data` to the gateway. Connections in `silent` lose all that they carry."""

    def __init__(self, data, bandwidth, round_trip, window):
        self.data, self.bandwidth, self.round_trip, self.window = data, bandwidth, round_trip, window
        self.now = self.link_free = self.dialed_at = 0.0
        self.ends = self.dialer, self.gateway = StreamEnd(TIMEOUT, 0.0), StreamEnd(TIMEOUT, 0.0)
        self.numbers, self.events, self.free_at, self.silent = itertools.count(), [], {}, set()
        self.read = self.sent = 0
        self.arrived = bytearray()
        self.is_down = False
        self.dial()

    def dial(self):
        connection = next(self.numbers)
        self.free_at[connection], self.dialed_at = self.now + 2 * self.round_trip, self.now
        for end in self.ends:
            end.hear(connection, self.now)

    def drop(self, connection):
        for end in self.ends:
            if connection in end.connections:
                end.remove(connection)

    def carry(self, to, connection, frame, at):
        if connection not in self.silent:
            heapq.heappush(self.events, (at + self.round_trip / 2, next(self.numbers), to, connection, frame))

    def step(self):
        self.now += STEP
        while self.events and self.events[0][0] <= self.now:
            _, _, to, connection, frame = heapq.heappop(self.events)
            if connection in to.connections:
                to.hear(connection, self.now)
                to.receive(frame, self.now)
        while data := self.gateway.receiver.consume():
            self.arrived += data
        for end, peer in (self.ends, self.ends[::-1]):
            for connection in end.tick(self.now):
                self.drop(connection)
            acked = list(end.connections) if end.heartbeat_due(self.now) else []
            for connection in acked or [end.ack_connection()] * end.receiver.has_news:
                self.carry(peer, connection, end.ack(), self.now)
        if not self.is_down and self.now > self.dialed_at + 2 * self.round_trip:
            for _ in range(self.dialer.connections_to_open(self.now)):
                self.dial()
        for connection in self.dialer.data_connections():
            while self.free_at[connection] <= self.now and (segment := self.next_segment(connection)):
                size = len(segment.data)
                self.sent += size
                self.link_free = max(self.link_free, self.now) + size / self.bandwidth
                start = max(self.free_at[connection], self.now - STEP)
                self.free_at[connection] = start + size / self.window * self.round_trip
                self.carry(self.gateway, connection, segment, max(self.link_free, self.free_at[connection]))

    def next_segment(self, connection):
        if resent := self.dialer.sender.resend([connection], self.now):
            return resent[1]
        if not (size := self.dialer.segment_size()):
            return None
        self.read += size
        return self.dialer.sender.send(self.data[self.read - size : self.read], connection, self.now)

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end and not self.gateway.receiver.ended:
            self.step()
            assert not any(end.is_expired(self.now) for end in self.ends)

    def finish(self):
        self.run(120)
        assert self.gateway.receiver.ended and self.arrived == self.data


def test_a_long_lossy_link_is_filled():
    """One connection would need 136 s."""
    transfer = Transfer(bytes(50_000_000), bandwidth=12.5e6, round_trip=0.15, window=55_000)
    transfer.finish()
    assert transfer.now < 6.5
    assert len(transfer.dialer.connections) == MAX_CONNECTIONS
    assert transfer.sent == len(transfer.data)


@pytest.mark.parametrize(
    ("bandwidth", "round_trip", "connections"), [(60e3, 0.06, range(1, 3)), (2.5e6, 0.04, range(12, 20))]
)
def test_a_slow_link_gets_few_connections_and_no_duplicates(bandwidth, round_trip, connections):
    transfer = Transfer(bytes(int(10 * bandwidth)), bandwidth, round_trip, window=25_000)
    transfer.finish()
    assert len(transfer.dialer.connections) in connections
    assert transfer.sent == len(transfer.data)
    assert transfer.now < 10.6


def test_a_near_link_gets_one_connection():
    transfer = Transfer(bytes(50_000_000), bandwidth=125e6, round_trip=0.0005, window=1e6)
    transfer.dialer.sender.link.observe_round_trip(0.0005)  # as the handshake does
    transfer.finish()
    assert list(transfer.dialer.connections) == [0]
    assert transfer.now < 0.5


@pytest.mark.parametrize("seed", range(12))
def test_every_byte_arrives_once_and_in_order_whatever_happens_to_connections(seed):
    rng = random.Random(seed)
    transfer = Transfer(rng.randbytes(6_000_000), bandwidth=1e6, round_trip=0.1, window=20_000)
    while not transfer.gateway.receiver.ended and transfer.now < 60:
        transfer.run(rng.uniform(0, 1.5))
        known = list(transfer.dialer.connections)
        hit = rng.sample(known, rng.choice([min(1, len(known)), len(known) // 2, len(known)]))
        if rng.random() < 0.5:
            transfer.silent.update(hit)
        else:
            for connection in hit:
                transfer.drop(connection)
    transfer.finish()
    assert transfer.sent > len(transfer.data)


def test_a_stream_resumes_after_an_outage_as_long_as_its_timeout_and_drops_the_dead_connections():
    transfer = Transfer(random.Random(0).randbytes(6_000_000), bandwidth=1e6, round_trip=0.1, window=20_000)
    transfer.run(2)
    old = set(transfer.dialer.connections)
    transfer.silent, transfer.is_down = old, True
    transfer.run(TIMEOUT)
    assert set(transfer.dialer.connections) == old, "they might have come back"
    transfer.is_down = False
    transfer.finish()
    assert not old & set(transfer.dialer.connections)


def test_silence_expires_a_stream_unless_this_process_was_paused():
    running, paused = StreamEnd(TIMEOUT, 0.0), StreamEnd(TIMEOUT, 0.0)
    for tenth in range(332):
        running.tick(tenth / 10)
    paused.tick(100.0)
    assert (running.is_expired(33.1), paused.is_expired(100.0)) == (True, False)


def test_a_receiver_that_does_not_consume_stops_its_sender_at_the_window():
    sender, receiver, data, count = SegmentSender(), SegmentReceiver(), bytes(MAX_SEGMENT), 0
    while sender.has_room:
        receiver.receive(sender.send(data, "connection", 0.0))
        sender.acknowledge(StreamAck(receiver.consumed, 1, receiver.take_received()), 0.1)
        count += 1
    assert count == WINDOW // MAX_SEGMENT
    with pytest.raises(ProtocolError, match="more than the window"):
        receiver.receive(StreamSegment(count, data))
    assert receiver.consume() == data
    sender.acknowledge(StreamAck(receiver.consumed, 1), 0.2)
    assert sender.has_room


def test_an_overdue_segment_is_resent_once_on_another_connection():
    sender = SegmentSender()
    segment = sender.send(b"data", "stalled", 0.0)
    sender.find_overdue(0.1)
    assert sender.resend(["stalled", "other"], 0.1) is None
    sender.find_overdue(5.0)
    assert sender.resend(["stalled"], 5.0) is None
    assert sender.resend(["stalled", "other"], 5.0) == ("other", segment)
    assert sender.resend(["stalled", "other"], 5.0) is None


def test_an_acknowledgement_of_what_was_never_sent_is_refused():
    with pytest.raises(ProtocolError, match="never sent"):
        SegmentSender().acknowledge(StreamAck(2**60, 1), 0.0)
