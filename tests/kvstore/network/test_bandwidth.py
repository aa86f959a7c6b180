"""The estimate of a link's round-trip time and bandwidth."""

import pytest

from kvstore.network.bandwidth import LinkEstimate

SIZE = 10_000


def transfer(link, start, seconds, rate, round_trip=0.1):
    """Send segments back to back at a rate, each acknowledged a round trip later."""
    times = [start + number * SIZE / rate for number in range(int(seconds * rate / SIZE))]
    departures = {}
    for now, is_sent, sent_at in sorted(
        [(at, True, at) for at in times] + [(at + round_trip, False, at) for at in times]
    ):
        if is_sent:
            departures[sent_at] = link.depart(now, idle=not departures)
        else:
            link.deliver(departures.pop(sent_at), SIZE, now)


def test_nothing_is_known_at_first():
    link = LinkEstimate()
    assert (link.bandwidth, link.bandwidth_delay(), link.is_far) == (0, 0, False)


def test_a_steady_transfer_shows_bandwidth_and_round_trip():
    link = LinkEstimate()
    transfer(link, 0, 2, 1e7)
    assert link.round_trip == pytest.approx(0.1)
    assert link.bandwidth == pytest.approx(1e7, rel=0.02)
    assert link.bandwidth_delay() == pytest.approx(1e6, rel=0.02)
    assert link.is_far


def test_a_pause_with_heartbeats_does_not_lower_the_bandwidth():
    link = LinkEstimate()
    transfer(link, 0, 2, 1e7)
    for second in range(3, 600):
        link.deliver(link.depart(second, idle=True), 50, second + 0.1)
    transfer(link, 600, 0.1, 1e5)
    assert link.bandwidth == pytest.approx(1e7, rel=0.02)


def test_the_bandwidth_follows_a_link_that_became_slower():
    link = LinkEstimate()
    transfer(link, 0, 2, 1e7)
    transfer(link, 3, 12, 1e6)
    assert link.bandwidth == pytest.approx(1e6, rel=0.1)
