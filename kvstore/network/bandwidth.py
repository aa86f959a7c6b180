"""Estimates a link's round-trip time and bandwidth from acknowledgements, without any I/O.

The method is that of the congestion control BBR: the round-trip time is the shortest one seen, and the bandwidth is the
highest recent delivery rate.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

import msgspec

FAR_ROUND_TRIP_SECONDS = 0.005
"""The round-trip time, in seconds, from which a link counts as *far*."""
_PERIOD = 5.0
"""The seconds of bulk transfer, without pauses, in a window. A delivery rate is forgotten after one to two."""
_BULK = 4096
"""The minimum size in bytes of a bulk delivery. Smaller ones, such as heartbeats, say nothing about the bandwidth."""


class SendRecord(msgspec.Struct, frozen=True):
    """A record of the moment at which data was sent, from which its acknowledgement computes a delivery rate.

    Attributes:
        time: When the data was sent.
        delivered: The total bytes that had been acknowledged by then.
        delivered_at: When the last of these were acknowledged, or when the link stopped being idle.
    """

    time: float
    delivered: int
    delivered_at: float


class LinkEstimate:
    """The estimated round-trip time and bandwidth of one direction of a link.

    `round_trip` is the shortest one seen, in seconds, and is infinite before the first acknowledgement.
    """

    def __init__(self) -> None:
        """Start with an infinite `round_trip`, no delivered bytes, and a bandwidth of 0, which means unknown."""
        self.round_trip = math.inf
        self._delivered = 0
        self._delivered_at = 0.0
        self._rate = self._previous_rate = 0.0  # The highest delivery rates of the current and the previous window.
        self._busy = 0.0  # The seconds of bulk transfer in the current window.

    @property
    def bandwidth(self) -> float:
        """The highest recent delivery rate in bytes per second, or 0 while it is unknown."""
        return max(self._rate, self._previous_rate)

    @property
    def is_far(self) -> bool:
        """Whether the round-trip time is known, and is at least `FAR_ROUND_TRIP_SECONDS`."""
        return FAR_ROUND_TRIP_SECONDS <= self.round_trip < math.inf

    def bandwidth_delay(self, least_delay: float = 0.0) -> int:
        """Return the bandwidth-delay product: the bytes in flight that keep the link busy, or 0 while unknown.

        The round-trip time is taken to be at least `least_delay` seconds.
        """
        return int(self.bandwidth * max(self.round_trip, least_delay)) if self.bandwidth else 0

    def seconds_for(self, size: int) -> float:
        """Return the time that `size` bytes take at the `bandwidth`, or 0 while that is unknown.

        This distinguishes a slow link, which delays all data, from a busy CPU, which lets some data pass promptly.
        """
        return size / self.bandwidth if self.bandwidth else 0.0

    def observe_round_trip(self, seconds: float) -> None:
        """Lower `round_trip` to `seconds`, if that is shorter."""
        self.round_trip = min(self.round_trip, seconds)

    def depart(self, now: float, idle: bool) -> SendRecord:
        """Return the `SendRecord` of data that is sent at `now`, to pass to `deliver`.

        `idle` says that nothing else is in flight. The time of the last delivery is then set to `now`, so that the
        preceding pause does not lower the rate.
        """
        if idle:
            self._delivered_at = now
        return SendRecord(now, self._delivered, self._delivered_at)

    def deliver(self, departure: SendRecord, size: int, now: float) -> None:
        """Record that the `size` bytes sent at `departure` were acknowledged, and update both estimates.

        The delivery rate covers all bytes that were acknowledged while these were in flight, and raises the current
        window's rate and `peak` if it is higher. A new window starts after `_PERIOD` seconds of bulk transfer.
        """
        self.observe_round_trip(now - departure.time)

        # Start a new window of rates after `_PERIOD` seconds of bulk transfer.
        if size >= _BULK:
            self._busy += min(now - self._delivered_at, _PERIOD)
            if self._busy >= _PERIOD:
                self._previous_rate = self._rate
                self._rate = 0.0
                self._busy = 0.0

        # The delivery rate covers all bytes that were acknowledged while this data was in flight.
        self._delivered = self._delivered + size
        self._delivered_at = now
        if now > departure.delivered_at:
            self._rate = max(self._rate, (self._delivered - departure.delivered) / (now - departure.delivered_at))
