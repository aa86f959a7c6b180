"""Divides one direction of a gateway's link among its streams. This module does no I/O.

A stream cannot infer its share from its own acknowledgements: it remembers the rate of a moment at which the others
were quiet. Together the streams then overflow the link's buffer, and the one that loses the most packets determines
when the round ends. The gateway sees their sum. It gives each stream a max-min fair share of that, which `pacer`
enforces on the sender.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Hashable, Iterable, Mapping

SAMPLE = 0.25
"""The seconds between two calls of `Shares.update`."""
_MIN_BUSY_SAMPLES = 3
"""The number of busy samples that are needed before any stream is limited."""
_MAX_BUSY_SAMPLES = 40
"""The number of latest busy samples from which the bandwidth is estimated."""
_BULK = 8e3
"""The rate in bytes per second from which a stream carries more than heartbeats."""
_BUSY = 0.25
"""A sample below this fraction of the bandwidth is a pause, which says nothing about the link."""
_STEADY = 3
"""After this many bulk samples in a row, a stream may use the shares of the streams that were quiet meanwhile."""


class Shares[S: Hashable]:
    """Estimates a link's bandwidth from its streams' throughput, and computes each stream's fair share of it.

    All rates are in bytes per second.
    """

    def __init__(self, now: float) -> None:
        """Start with no samples and a bandwidth of 0. The first sample's interval begins at `now`."""
        self._updated_at = now
        self._delivered: Mapping[S, int] = {}

        # A sample has the rate of each bulk stream, which is one that carries more than heartbeats.
        self._busy: deque[dict[S, float]] = deque(maxlen=_MAX_BUSY_SAMPLES)
        self._recent: deque[dict[S, float]] = deque(maxlen=_STEADY)
        self._bandwidth = 0.0
        self._peaks: dict[S, float] = {}  # Each stream's highest rate in the busy samples.

    def update(self, delivered: Mapping[S, int], now: float) -> dict[S, int]:
        """Take a sample from the total bytes that each stream has `delivered`, and return each stream's share.

        A share is the `fair_share` of the estimated bandwidth, with each stream's peak rate as its demand. A steadily
        active stream shares only with the recently active ones. A stream that has carried no bulk data gets 0.

        A share of 0 means no limit. All streams get that until there are enough samples and at least two bulk streams.
        """
        self._sample(delivered, now)
        peaks = {stream: peak for stream, peak in self._peaks.items() if stream in delivered}
        shares = dict.fromkeys(delivered, 0)
        if len(self._busy) < _MIN_BUSY_SAMPLES or len(peaks) < 2:
            return shares

        # A stream's peak rate is its demand. A stream that was active in all recent samples shares the link only with
        # the recently active streams, and any other with all.
        active_samples = Counter(stream for sample in self._recent for stream in sample if stream in peaks)
        among_all = fair_share(self._bandwidth, peaks.values())
        among_active = fair_share(self._bandwidth, [peaks[stream] for stream in active_samples])
        limits = {stream: int(among_active if active_samples[stream] == _STEADY else among_all) for stream in peaks}
        return shares | limits

    def _sample(self, delivered: Mapping[S, int], now: float) -> None:
        """Record the rates of the bulk streams since the last sample, and update the estimates if the link was busy.

        The bandwidth is the upper quartile of the busy samples' totals, and a stream's peak is its highest rate in
        them. The earlier busy samples are dropped if the link `_has_grown`.
        """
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
        """Return whether the link carries much more than the estimate, so that earlier samples did not fill it.

        It does if the last sample's total is over twice the estimate, or the last two are both over 1.2 times it.
        """
        totals = [sum(sample.values()) for sample in self._recent]

        # The last sample is twice the estimate, or the last two are both 20 % above it.
        return totals[-1] > 2 * self._bandwidth or min(totals[-2:]) > 1.2 * self._bandwidth


def fair_share(bandwidth: float, demands: Collection[float]) -> float:
    """Return the max-min fair rate: the limit for each stream, if those that demand less leave the rest to others."""
    count = len(demands)

    # From the smallest demand up, a stream that needs less than an equal part gets its demand, and the others divide
    # the rest.
    for demand in sorted(demands)[:-1]:
        if demand * count >= bandwidth:
            break
        bandwidth = bandwidth - demand
        count = count - 1
    return bandwidth / max(count, 1)


def _upper_quartile(rates: Iterable[float]) -> float:
    """Return the upper quartile of the rates.

    It is the sorted rate at three quarters of their number, without interpolation.

    The maximum would be too high, because bytes that were held up count in the next sample.
    """
    ordered = sorted(rates)
    return ordered[math.floor(0.75 * len(ordered))]
