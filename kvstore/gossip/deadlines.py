"""How long an exchange may take. Pure: the coordinator, the workers and `gradkv simulate-gossip` all use these rules.

An exchange has two limits. Both workers must begin it within the round's *timeout*, which follows from the last rounds
and from the speed of their link. While values are in flight, only a *stall* ends it: the time for which no segment has
arrived in either direction. So a link that is much slower than measured still gets through, and a dead one is noticed.

Speeds are in bytes per second, and None for a link that has not been measured. `size` is the bytes of one direction.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from kvstore.config import Config

SEGMENT = 32 * 1024
"""Payloads are sent in segments of this many bytes, which is how their progress is seen."""
MARGIN = 3.0
"""A round or a transfer may take this many times as long as expected."""
REMEMBERED, ENOUGH = 11, 3
"""The median is taken over this many rounds. Until `ENOUGH` have passed, a round may take `KVSTORE_TIMEOUT`."""
SLOWEST = 10e3
"""An unmeasured link is given time for one segment at this speed."""


def round_timeout(config: Config, taken: Sequence[float], size: int = 0, speed: float | None = None) -> float:
    """Return the seconds within which both workers of a pair must begin. `taken`: how long the last rounds took."""
    if len(taken) < ENOUGH:
        return config.timeout
    usual = min(max(config.heartbeat, MARGIN * median(taken)), config.timeout)
    return max(usual, min(usual + _transfer_time(size, speed), _longest(config)))


def stall_limit(config: Config, size: int, speed: float | None) -> float:
    """Return the seconds without progress after which a transfer has failed."""
    return min(config.retry + _transfer_time(size, speed), _longest(config))


def repeat_pause(config: Config, size: int, speed: float | None) -> float:
    """Return the seconds without progress after which a sender asks what has arrived. It can ask twice in a stall."""
    return stall_limit(config, size, speed) / 4


def transfer_deadline(round_ends: float, progressed_at: float, limit: float) -> float:
    """Return when an exchange whose values are in flight fails, unless they advance. `limit`: see `stall_limit`."""
    return max(round_ends, progressed_at + limit)


def predict(config: Config, taken: Sequence[float], size: int, speed: float) -> tuple[float, bool]:
    """Return the seconds of an exchange on a link of steady, known speed, and whether it completes."""
    timeout = round_timeout(config, taken, size, speed)
    limit = stall_limit(config, size, speed)
    total = size / speed
    between_segments = SEGMENT / speed
    fails_at = transfer_deadline(timeout, timeout // between_segments * between_segments, limit)
    return (total, True) if between_segments <= limit or total <= fails_at else (fails_at, False)


def _transfer_time(size: int, speed: float | None) -> float:
    return MARGIN * (size / speed if speed else min(size, SEGMENT) / SLOWEST)


def _longest(config: Config) -> float:
    """All other workers wait for the round, and their calls must not time out because of one dead link."""
    return config.timeout / 2
