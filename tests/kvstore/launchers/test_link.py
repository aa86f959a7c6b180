"""The launcher reports exits to the scheduler: in order, nothing lost, nothing blocking."""

from __future__ import annotations

import time

import pytest

from kvstore.config import Config
from kvstore.launchers.link import SchedulerLink
from kvstore.network.messages import Exited, Message
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.shared_types import Role

pytestmark = pytest.mark.slow

GONE = [Exited(role=Role.WORKER, rank=rank, code=-9) for rank in range(3)]


def test_messages_wait_for_the_scheduler_and_keep_their_order() -> None:
    scheduler = ZmqTransport(Config())
    endpoint = scheduler.bind("tcp://127.0.0.1:0")
    scheduler.close()
    link = SchedulerLink(endpoint, "j", Config())
    scheduler = ZmqTransport(Config())
    try:
        for message in GONE:
            link.report(message)
        scheduler.bind(endpoint)
        found: list[Message] = []
        deadline = time.monotonic() + 10
        while len(found) < len(GONE):
            assert time.monotonic() < deadline
            found += [Wire("j").decode(frames)[0] for _, frames in scheduler.receive(1.0)]
        assert found == GONE
    finally:
        link.close()
        scheduler.close()


@pytest.mark.real_clock
@pytest.mark.parametrize("messages", [0, 3])
def test_closing_does_not_wait_for_a_dead_scheduler(messages: int) -> None:
    scheduler = ZmqTransport(Config())
    endpoint = scheduler.bind("tcp://127.0.0.1:0")
    scheduler.close()
    link = SchedulerLink(endpoint, "j", Config())
    for message in GONE[:messages]:
        link.report(message)
    began = time.monotonic()
    link.close()
    assert time.monotonic() - began < 5.0  # on a busy machine; a default of ZeroMQ's is to wait for ever
