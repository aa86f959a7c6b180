"""The communication metrics that a framework's loggers get."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

_COUNTERS = ("raw_bytes", "sent_bytes", "wait_seconds", "straggler_seconds")


class StatsSource(Protocol):
    """An object with cumulative communication counters: a codec hook, a `Compressor`, a `LocalSteps` or a store."""

    def stats(self) -> Mapping[str, Any]:
        """Return the cumulative counters 'raw_bytes', 'sent_bytes' and 'wait_seconds', under 'total'.

        Local steps add 'straggler_seconds', a part of 'wait_seconds'. They also return 'seconds' beside 'total', which
        `IntervalMetrics` uses as its clock, since a simulated wait is no share of the real time.
        """


class IntervalMetrics:
    """Turns one rank's cumulative counters into metrics for the interval since the last `read`."""

    def __init__(self, source: StatsSource, now: float) -> None:
        """Read the source's counters as the baseline, and begin the first interval.

        It begins at the source's own 'seconds' if it has them, and otherwise at `now`, a monotonic time in seconds.
        """
        self._source = source
        self._counts, self._time = self._count(now)
        self._total_sent = 0.0

    def read(self, now: float) -> dict[str, float]:
        """Return the metrics of the interval that ends `now`, and begin the next.

        | name | meaning |
        |---|---|
        | `gradkv/sent_bytes` | bytes that this rank sent |
        | `gradkv/total_sent_bytes` | their sum over all intervals, many of which have no round of local steps |
        | `gradkv/compression_ratio` | uncompressed size over sent size; absent if nothing was sent |
        | `gradkv/communication_seconds` | how long training was blocked by communication, stragglers included |
        | `gradkv/communication_fraction` | that time over the length of the interval, less the next value |
        | `gradkv/waiting_fraction` | the part of the interval in which local steps waited for others; absent if 0 |
        """
        counts, now = self._count(now)
        raw_bytes, sent_bytes, waited, for_stragglers = (
            new - old for new, old in zip(counts, self._counts, strict=True)
        )
        elapsed = now - self._time
        self._counts = counts
        self._time = now
        self._total_sent += sent_bytes

        metrics = {
            "gradkv/total_sent_bytes": self._total_sent,
            "gradkv/sent_bytes": sent_bytes,
            "gradkv/communication_seconds": waited,
            "gradkv/communication_fraction": _fraction(waited - for_stragglers, elapsed),
        }
        if for_stragglers > 0:
            metrics["gradkv/waiting_fraction"] = _fraction(for_stragglers, elapsed)
        return metrics | ({"gradkv/compression_ratio": raw_bytes / sent_bytes} if sent_bytes else {})

    def _count(self, now: float) -> tuple[list[float], float]:
        """Return the source's `_COUNTERS` in order, and the time: the source's own 'seconds', or else `now`."""
        stats = self._source.stats()
        return [float(stats["total"].get(name, 0)) for name in _COUNTERS], stats.get("seconds", now)


def _fraction(seconds: float, elapsed: float) -> float:
    """Return `seconds / elapsed`, clamped to between 0 and 1. It is 0 if no time has elapsed."""
    return min(max(seconds / elapsed, 0.0), 1.0) if elapsed > 0 else 0.0
