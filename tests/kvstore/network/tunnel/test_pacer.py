"""Paced senders before one bottleneck, on simulated time."""

from collections import deque

import pytest

from kvstore.network.tunnel.pacer import QUEUE, Pacer
from kvstore.network.tunnel.protocol import FrameReader, StreamAck
from kvstore.network.tunnel.segments import SegmentSender
from kvstore.network.tunnel.stream import StreamEnd

BANDWIDTH, ROUND_TRIP, SIZE = 12.5e6, 0.15, 10_000


def congested(share, queue=0.1):
    pacer = Pacer()
    pacer.share = share
    for number in range(7):
        sent_at = number / 20 - 1
        pacer.acknowledged(SIZE, sent_at, sent_at + ROUND_TRIP + (queue if number else 0))
    return pacer


def transfer(pacers, seconds):
    """Return each sender's share of the link in the last second, and the longest queue."""
    flights, in_flight, delivered = deque(), dict.fromkeys(pacers, 0), dict.fromkeys(pacers, 0)
    link_free = longest = 0.0
    for now in (step / 200 for step in range(200 * seconds)):
        while flights and flights[0][0] <= now:
            _, pacer, sent_at = flights.popleft()
            pacer.acknowledged(SIZE, sent_at, now)
            in_flight[pacer] -= SIZE
            delivered[pacer] += SIZE * (now >= seconds - 1)
        for pacer in pacers:
            while pacer.allows(in_flight[pacer], now):
                pacer.sent(SIZE, now)
                in_flight[pacer] += SIZE
                link_free = max(link_free, now) + SIZE / BANDWIDTH
                flights.append((link_free + ROUND_TRIP, pacer, now))
        longest = max(longest, link_free - now)
    return [size / BANDWIDTH for size in delivered.values()], longest


def test_seven_senders_that_start_together_fill_the_link_equally_with_a_short_queue():
    shares, queue = transfer([congested(BANDWIDTH // 7) for _ in range(7)], 3)
    assert shares == pytest.approx([1 / 7] * 7, rel=0.03)
    assert queue == pytest.approx(QUEUE, abs=0.01)


def test_shares_that_are_far_too_low_do_not_keep_the_link_idle():
    shares, _ = transfer([congested(BANDWIDTH // 30) for _ in range(3)], 5)
    assert sum(shares) == pytest.approx(1, rel=0.02)


@pytest.mark.parametrize(("share", "queue", "allowed"), [(1000, 0.1, False), (1000, 0.0, True), (0, 0.1, True)])
def test_a_limit_needs_both_a_share_and_a_queue(share, queue, allowed):
    assert congested(share, queue).allows(1 << 30, 0.0) == allowed


def test_only_the_gateway_gives_shares():
    dialer, gateway = StreamEnd(30.0, 0.0), StreamEnd(30.0, 0.0)
    gateway.is_gateway, gateway.peer_share, gateway.sender.pacer.share = True, 5, 7
    for source, target in ((gateway, dialer), (dialer, gateway)):
        target.receive(*FrameReader().feed(source.ack().encode()), 0.0)
    assert (dialer.sender.pacer.share, gateway.sender.pacer.share) == (5, 7)


@pytest.mark.parametrize("share", [0, 1000])
def test_a_paced_segment_that_was_overtaken_is_resent_early(share):
    sender = SegmentSender()
    sender.pacer = congested(share)
    first, *_ = (sender.send(b"data", number, number / 100) for number in range(6))
    sender.acknowledge(StreamAck(0, 1, (1,)), 1.0)
    sender.find_overdue(1.5)
    assert [sender.resend(["other"], 1.5) for _ in range(2)] == [("other", first) if share else None, None]
