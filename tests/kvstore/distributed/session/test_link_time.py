"""The time that a session attributes to the link, on simulated time."""

import pytest

from kvstore.network.messages import Ack
from tests.kvstore.distributed.session.driver import Harness, pull, push, values

SIZE = 1000


def exchange(harness, number, upload, wait=0.0, download=(0.01, 0.01)):
    """Run a pushpull whose result comes in two messages, and return its handle. Times are in seconds."""
    pulls = [pull("w", number, SIZE // 2, chunk=chunk) for chunk in range(2)]
    harness.submit("pushpull", push("w", number, SIZE), *pulls)
    sequence = harness.messages[-2].sequence
    harness.now += upload
    harness.receive("server-0", Ack(sequences=[sequence]))

    harness.now += wait
    for chunk, seconds in enumerate(download):
        harness.now += seconds
        harness.receive("server-0", *values("w", number, SIZE // 2, chunk))
    assert harness.error("pushpull") is None
    return harness.operations["pushpull"].handle


def test_a_slow_upload_is_the_time_of_the_link():
    harness = Harness()
    handles = [exchange(harness, number, upload=1.0) for number in (1, 2, 3)]
    assert handles[-1]._link_seconds == pytest.approx(1.01)
    assert harness.session.link_seconds == pytest.approx(3.0)


def test_a_slow_download_is_the_time_of_the_link_but_the_wait_for_others_is_not():
    handle = exchange(Harness(), 1, upload=0.01, wait=5.0, download=(1.0, 1.0))
    assert handle._link_seconds == pytest.approx(1.01), "the first message cannot be told from the wait"


def test_delays_on_a_link_that_was_fast_in_between_are_not():
    harness = Harness()
    handles = [exchange(harness, number, upload) for number, upload in enumerate([1.0, 0.1, 1.0, 1.0], start=1)]
    assert (handles[-1].push_seconds, handles[-1]._link_seconds) == pytest.approx((1.0, 0.11))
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
