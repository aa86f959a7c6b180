"""Estimates a link's round-trip time and bandwidth from acknowledgements. Pure.

The method is that of the congestion control BBR: the round-trip time is the shortest one seen, and the bandwidth is the
highest recent delivery rate.
"""

from __future__ import annotations

import math

import msgspec

FAR = 0.005
"""A link is far if a round trip takes at least this many seconds."""
_PERIOD = 5.0
"""A delivery rate is forgotten after one to two periods of this many seconds of bulk transfer. Pauses do not count."""
_BULK = 4096
"""Smaller deliveries, such as heartbeats, say nothing about the bandwidth."""


class Departure(msgspec.Struct, frozen=True):
    """When some data was sent, and how many bytes had been delivered by what time."""

    time: float
    delivered: int
    delivered_at: float


class LinkEstimate:
    """One direction of a link. `round_trip` is in seconds, and infinite before the first acknowledgement."""

    def __init__(self) -> None:
        self.round_trip = math.inf
        self.peak = 0.0
        """The highest `bandwidth` so far."""
        self._delivered = 0
        self._delivered_at = 0.0
        self._rate = self._previous_rate = 0.0
        self._busy = 0.0

    @property
    def bandwidth(self) -> float:
        """Bytes per second."""
        return max(self._rate, self._previous_rate)

    @property
    def is_far(self) -> bool:
        return FAR <= self.round_trip < math.inf

    def bandwidth_delay(self, least_delay: float = 0.0) -> int:
        """Return the bandwidth-delay product: the bytes in flight that keep the link busy."""
        return int(self.bandwidth * max(self.round_trip, least_delay)) if self.bandwidth else 0

    def seconds_for(self, size: int) -> float:
        """Return the time that `size` bytes take at the `bandwidth`, or 0 while that is unknown.

        It tells a slow link, which delays all data, from a busy CPU, which lets some pass promptly.
        """
        return size / self.bandwidth if self.bandwidth else 0.0

    def observe_round_trip(self, seconds: float) -> None:
        self.round_trip = min(self.round_trip, seconds)

    def depart(self, now: float, idle: bool) -> Departure:
        """Note that data is sent. `idle`: nothing else is in flight."""
        if idle:
            self._delivered_at = now
        return Departure(now, self._delivered, self._delivered_at)

    def deliver(self, departure: Departure, size: int, now: float) -> None:
        """Note the acknowledgement of `size` bytes."""
        self.observe_round_trip(now - departure.time)
        if size >= _BULK:
            self._busy += min(now - self._delivered_at, _PERIOD)
            if self._busy >= _PERIOD:
                self._previous_rate = self._rate
                self._rate = 0.0
                self._busy = 0.0
        self._delivered = self._delivered + size
        self._delivered_at = now
        if now > departure.delivered_at:
            self._rate = max(self._rate, (self._delivered - departure.delivered) / (now - departure.delivered_at))
            self.peak = max(self.peak, self._rate)
