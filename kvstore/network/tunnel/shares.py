"""Divides one direction of a gateway's link among its streams. Pure.

A stream cannot tell its share from its own acknowledgements: it remembers the rate of a moment at which the others were
quiet. Together the streams then overflow the link's buffer, and the one that loses most packets ends the round. The
gateway sees their sum. It gives each stream a max-min fair share of that, and `pacer` keeps the sender to it.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Generic, TypeVar

SAMPLE = 0.25
"""Seconds between two calls of `Shares.update`."""
_LEAST_SAMPLES = 3
_MOST_SAMPLES = 40
_BULK = 8e3
"""Bytes per second from which a stream carries more than heartbeats."""
_BUSY = 0.25
"""A sample below this share of the bandwidth is a pause, which says nothing about the link."""
_STEADY = 3
"""After so many samples of bulk transfer in a row, a stream may use the shares of those that were quiet meanwhile."""

S = TypeVar("S", bound=Hashable)
"""A stream."""


class Shares(Generic[S]):
    """All rates are in bytes per second."""

    def __init__(self, now: float) -> None:
        self._updated_at = now
        self._delivered: Mapping[S, int] = {}
        self._busy: deque[dict[S, float]] = deque(maxlen=_MOST_SAMPLES)
        self._recent: deque[dict[S, float]] = deque(maxlen=_STEADY)
        self._bandwidth = 0.0
        self._peaks: dict[S, float] = {}

    def update(self, delivered: Mapping[S, int], now: float) -> dict[S, int]:
        """Take the bytes that each stream has delivered so far, and return its share; 0 for no limit."""
        self._sample(delivered, now)
        peaks = {stream: peak for stream, peak in self._peaks.items() if stream in delivered}
        shares = dict.fromkeys(delivered, 0)
        if len(self._busy) < _LEAST_SAMPLES or len(peaks) < 2:
            return shares
        active = Counter(stream for sample in self._recent for stream in sample if stream in peaks)
        among_all = fair_share(self._bandwidth, peaks.values())
        among_active = fair_share(self._bandwidth, [peaks[stream] for stream in active])
        return shares | {stream: int(among_active if active[stream] == _STEADY else among_all) for stream in peaks}

    def _sample(self, delivered: Mapping[S, int], now: float) -> None:
        seconds = now - self._updated_at
        rates = {stream: (total - self._delivered.get(stream, total)) / seconds for stream, total in delivered.items()}
        sample = {stream: rate for stream, rate in rates.items() if rate >= _BULK}
        self._delivered = delivered
        self._updated_at = now
        self._recent.append(sample)
        if self._has_grown():
            self._busy.clear()
        if sum(sample.values()) > _BUSY * self._bandwidth:
            self._busy.append(sample)
            self._bandwidth = _upper_quartile(sum(busy.values()) for busy in self._busy)
            streams = {stream for busy in self._busy for stream in busy}
            self._peaks = {stream: max(busy.get(stream, 0.0) for busy in self._busy) for stream in streams}

    def _has_grown(self) -> bool:
        """Whether the link carries much more than it did, so that earlier samples did not fill it."""
        totals = [sum(sample.values()) for sample in self._recent]
        return totals[-1] > 2 * self._bandwidth or min(totals[-2:]) > 1.2 * self._bandwidth


def fair_share(bandwidth: float, demands: Collection[float]) -> float:
    """Return the rate that each may have, if those that demand less leave the rest to the others."""
    count = len(demands)
    for demand in sorted(demands)[:-1]:
        if demand * count >= bandwidth:
            break
        bandwidth = bandwidth - demand
        count = count - 1
    return bandwidth / max(count, 1)


def _upper_quartile(rates: Iterable[float]) -> float:
    """The maximum would be too high: bytes that were held up count in the next sample."""
    ordered = sorted(rates)
    return ordered[math.floor(0.75 * len(ordered))]
