"""A worker that closes its store waits only for what the scheduler still needs."""

import pytest

from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.thread import FLUSH_TIMEOUT_SECONDS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("leaves", "flush"), [(True, 0.0), (False, FLUSH_TIMEOUT_SECONDS)], ids=["acknowledged", "failed"]
)
def test_the_connection_is_flushed_only_without_an_acknowledgment(make_job, monkeypatch, leaves, flush):
    [store] = make_job(1).stores
    flushes, close = [], ZmqTransport.close

    def recording_close(transport, seconds, to=None):
        if to is not None:  # the scheduler and the server flush all their connections
            flushes.append(seconds)
        close(transport, seconds, to)

    monkeypatch.setattr(ZmqTransport, "close", recording_close)
    store._calls.close(leave=leaves)
    assert flushes == [flush]
