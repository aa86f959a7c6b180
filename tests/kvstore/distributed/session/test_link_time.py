"""The time that a session attributes to the link, on simulated time."""

import pytest

from kvstore.network.messages import Ack
from tests.kvstore.distributed.session.driver import Harness, pull, push, values

SIZE = 1000


def exchange(harness, number, upload):
    """Run a pushpull whose result comes in two messages, and return its handle. Times are in seconds."""
    pulls = [pull("w", number, SIZE // 2, chunk=chunk) for chunk in range(2)]
    harness.submit("pushpull", push("w", number, SIZE), *pulls)
    sequence = harness.messages[-2].sequence
    harness.now += upload
    harness.receive("server-0", Ack(sequences=[sequence]))

    for chunk in range(2):
        harness.now += 0.01
        harness.receive("server-0", *values("w", number, SIZE // 2, chunk))
    assert harness.error("pushpull") is None
    return harness.operations["pushpull"].handle


def test_a_slow_upload_is_the_time_of_the_link():
    harness = Harness()
    for number in (1, 2, 3):
        exchange(harness, number, upload=1.0)
    assert harness.session.link_seconds == pytest.approx(3.0)


def test_delays_on_a_link_that_was_fast_in_between_are_not():
    harness = Harness()
    handles = [exchange(harness, number, upload) for number, upload in enumerate([1.0, 0.1, 1.0, 1.0], start=1)]
    assert handles[-1].push_seconds == pytest.approx(1.0)
    assert harness.session.link_seconds == pytest.approx(1.0 + 3 * 0.1)


def test_servers_share_the_link():
    harness = Harness()
    harness.submit("push", push("a", 1, SIZE), push("b", 1, SIZE, server=1))
    for server, message in enumerate(list(harness.messages)):
        harness.now = 1.0 + server / 1000
        harness.receive(f"server-{server}", Ack(sequences=[message.sequence]))

    before = harness.session.link_seconds
    exchange(harness, 1, upload=3.0)
    assert harness.session.link_seconds - before == pytest.approx(1.001 / 2)
