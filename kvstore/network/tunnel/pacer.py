"""Limits a sender to its share of a gateway's link (see `shares`). This module does no I/O.

The pacer spreads segments over time, so that the start of a round is not a burst. It also limits the bytes in flight,
so that all streams together keep only a short queue before the link. A share may be too low, as it is after short
transfers. So a sender ignores its share until it has seen a queue, and takes more while it is held back without seeing
one.
"""

from __future__ import annotations

import math

QUEUE = 0.08
"""The seconds of data that may be in flight beyond a round trip.

Batched acknowledgements and busy processes use up part of that.
"""
_GAIN = 1.25
"""The ratio of the pace to the allowed rate. It keeps the link full, and lets a higher bandwidth show."""
_BURST = 0.02
"""The seconds of unused pace that a sender may catch up on in one burst."""
_BOOST = 1.4
"""The factor by which the rate above the share is raised or lowered in one adjustment."""
_MIN_DELAY_SAMPLES = 6
"""The minimum number of segments from whose delays the queue is estimated."""
_MIN_SAMPLED_SEGMENT_BYTES = 1024
"""The minimum size in bytes of a segment whose delay counts, which rules out heartbeats."""
_PERIOD = 10.0
"""The shortest delay expires after one to two periods of this many seconds, since other traffic may keep a queue."""


class Pacer:
    """Decides when one stream's sender may send its next segment, given its `share` of the link.

    `share` is in bytes per second, and 0 means no limit.
    """

    def __init__(self) -> None:
        """Start without a share, so that nothing is limited, and with no measured delays."""
        self.share = 0
        self.ready_at = 0.0
        """The time at which the pace allows the next segment."""
        self._boosted = math.inf
        """A rate that overrides a lower share: infinite until a queue has been seen, and 0 when there is no boost."""
        self._was_held = False  # Whether `allows` has refused a segment since the last adjustment.

        # The delays that were sampled for the next adjustment. Only segments sent from `_judged_at` on are sampled.
        self._delays: list[float] = []
        self._judged_at = self._period_began = -math.inf
        self._shortest = self._previous_shortest = math.inf

    @property
    def rate(self) -> float:
        """The allowed bytes per second: the larger of the share and the boosted rate, or infinity without a share."""
        return max(self.share, self._boosted) if self.share else math.inf

    @property
    def is_active(self) -> bool:
        """Whether the rate is limited."""
        return self.rate < math.inf

    @property
    def _round_trip(self) -> float:
        """The shortest delay of an acknowledgement in this period and the previous one, in seconds."""
        return min(self._shortest, self._previous_shortest)

    def allows(self, bytes_in_flight: int, now: float) -> bool:
        """Return whether both the pace and the limit on bytes in flight allow a waiting segment to be sent now.

        The pace allows it from `ready_at` on. The limit is the bytes that `rate` carries in a round trip plus `QUEUE`.

        A refusal is recorded, as evidence that the sender could use a higher rate.
        """
        allowed = now >= self.ready_at and bytes_in_flight < self.rate * (self._round_trip + QUEUE)
        self._was_held |= not allowed
        return allowed

    def sent(self, size: int, now: float) -> None:
        """Record that a segment of `size` bytes was sent, and move `ready_at` forward by its time at the pace.

        The pace is `_GAIN` times `rate`. After a pause, at most `_BURST` seconds of unused pace are kept.
        """
        self.ready_at = max(self.ready_at, now - _BURST) + size / (_GAIN * self.rate)

    def acknowledged(self, size: int, sent_at: float, now: float) -> None:
        """Record the delay of an acknowledged segment, and adjust the boost once enough delays have been collected.

        Every delay counts toward the shortest round trip. For the boost, only large segments that were sent since the
        last adjustment count, and only while the sender is held back or boosted.
        """
        # Track the shortest delay over two periods, as the round trip without a queue.
        if now - self._period_began >= _PERIOD:
            self._previous_shortest = self._shortest
            self._shortest = math.inf
            self._period_began = now
        self._shortest = min(self._shortest, now - sent_at)

        # Only large segments that were sent since the last adjustment count, and only while the sender is held back or
        # boosted.
        if size < _MIN_SAMPLED_SEGMENT_BYTES or sent_at < self._judged_at or not (self._was_held or self._boosted):
            return
        if not self._delays:
            self._judged_at = sent_at
        self._delays.append(now - sent_at)

        # Once the samples span a round trip plus `QUEUE`, estimate the queue as the upper quartile of the delays, minus
        # the round trip.
        if len(self._delays) >= _MIN_DELAY_SAMPLES and sent_at - self._judged_at >= self._round_trip + QUEUE:
            upper_quartile = sorted(self._delays)[3 * len(self._delays) // 4]
            self._adjust_boost(upper_quartile - self._round_trip)
            self._delays = []
            self._was_held = False
            self._judged_at = now

    def _adjust_boost(self, queue: float) -> None:
        """Adjust the boosted rate to the measured `queue`, in seconds.

        The first sizable queue ends the unlimited phase. After that, a long queue lowers the boost, and a short one
        raises it if the sender was held back.
        """
        if math.isinf(self._boosted):
            if queue > QUEUE / 2:
                self._boosted = 0.0
        elif queue > QUEUE:
            self._boosted = self._boosted / _BOOST if self._boosted > self.share else 0.0
        elif queue < QUEUE / 3 and self._was_held and self.share:
            self._boosted = self.rate * _BOOST
