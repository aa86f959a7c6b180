"""The metrics for loggers cover the interval since they were last read."""

from types import SimpleNamespace

from kvstore.bindings.frameworks.metrics import IntervalMetrics


def test_intervals():
    total = {"raw_bytes": 1000, "sent_bytes": 1000, "wait_seconds": 7.0}
    metrics = IntervalMetrics(SimpleNamespace(stats=lambda: {"total": total}), now=10.0)
    total.update(raw_bytes=2600, sent_bytes=1100, wait_seconds=8.0)
    assert metrics.read(14.0) == {
        "gradkv/total_sent_bytes": 100,
        "gradkv/sent_bytes": 100,
        "gradkv/compression_ratio": 16,
        "gradkv/communication_seconds": 1,
        "gradkv/communication_fraction": 0.25,
    }
    idle = {"gradkv/sent_bytes": 0, "gradkv/communication_seconds": 0, "gradkv/communication_fraction": 0}
    idle["gradkv/total_sent_bytes"] = 100
    assert metrics.read(15.0) == idle
    assert metrics.read(15.0) == idle
