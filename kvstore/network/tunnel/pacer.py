"""Keeps a sender to its share of a gateway's link (`shares`). Pure.

It spreads segments over time, so that the start of a round is no burst. It also limits the bytes in flight, so that all
streams together keep a short queue before the link. A share may be too low, as it is after short transfers. So a sender
ignores its share until it has seen a queue, and takes more while it is held back without seeing one.
"""

from __future__ import annotations

import math

QUEUE = 0.08
"""Seconds of data in flight beyond a round trip. Batched acknowledgements and busy processes take part of that."""
_GAIN = 1.25
"""Of the pace over the share, so that the link stays full and a higher bandwidth shows."""
_BURST = 0.02
"""Seconds of unused pace that may be made up at once."""
_BOOST = 1.4
_LEAST_SEGMENTS, _LEAST_SIZE = 6, 1024
"""A queue is judged by the delays of so many segments of so many bytes, which rules out heartbeats."""
_PERIOD = 10.0
"""The shortest delay is forgotten after one to two of these seconds, since other traffic may keep a queue."""


class Pacer:
    """`share` is in bytes per second; 0 for no limit."""

    def __init__(self) -> None:
        self.share = 0
        self.ready_at = 0.0
        """When the pace allows the next segment."""
        self._boosted = math.inf
        self._was_held = False
        self._delays: list[float] = []
        self._judged_at = self._period_began = -math.inf
        self._shortest = self._previous_shortest = math.inf

    @property
    def rate(self) -> float:
        return max(self.share, self._boosted) if self.share else math.inf

    @property
    def is_active(self) -> bool:
        return self.rate < math.inf

    @property
    def _round_trip(self) -> float:
        return min(self._shortest, self._previous_shortest)

    def allows(self, bytes_in_flight: int, now: float) -> bool:
        """Whether a segment that is waiting may be sent now."""
        allowed = now >= self.ready_at and bytes_in_flight < self.rate * (self._round_trip + QUEUE)
        self._was_held |= not allowed
        return allowed

    def sent(self, size: int, now: float) -> None:
        self.ready_at = max(self.ready_at, now - _BURST) + size / (_GAIN * self.rate)

    def acknowledged(self, size: int, sent_at: float, now: float) -> None:
        if now - self._period_began >= _PERIOD:
            self._previous_shortest = self._shortest
            self._shortest = math.inf
            self._period_began = now
        self._shortest = min(self._shortest, now - sent_at)
        if size < _LEAST_SIZE or sent_at < self._judged_at or not (self._was_held or self._boosted):
            return
        if not self._delays:
            self._judged_at = sent_at
        self._delays.append(now - sent_at)
        if len(self._delays) >= _LEAST_SEGMENTS and sent_at - self._judged_at >= self._round_trip + QUEUE:
            self._adjust_boost(sorted(self._delays)[3 * len(self._delays) // 4] - self._round_trip)
            self._delays = []
            self._was_held = False
            self._judged_at = now

    def _adjust_boost(self, queue: float) -> None:
        if math.isinf(self._boosted):
            if queue > QUEUE / 2:
                self._boosted = 0.0
        elif queue > QUEUE:
            self._boosted = self._boosted / _BOOST if self._boosted > self.share else 0.0
        elif queue < QUEUE / 3 and self._was_held and self.share:
            self._boosted = self.rate * _BOOST
