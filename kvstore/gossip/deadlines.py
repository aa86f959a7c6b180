"""The time limits of an exchange. The coordinator, the workers and `gradkv simulate-gossip` all use these rules.

An exchange has two limits. Both workers must begin it within the round's *timeout*, which follows from the last rounds
and from the speed of their link. While values are in flight, only a *stall* ends it: a period in which no segment has
arrived in either direction. So a link that is much slower than measured still gets through, and a dead link is noticed.

Speeds are in bytes per second, and None for a link that has not been measured. `size` is the bytes of one direction.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from kvstore.config import Config

SEGMENT_BYTES = 32 * 1024
"""The size in bytes of the segments in which payloads are sent, so that their progress can be seen."""
MARGIN = 3.0
"""A round or a transfer may take this many times as long as expected."""
MEDIAN_WINDOW_ROUNDS = 11
"""The number of recent rounds over which the median duration is taken."""
MIN_TIMED_ROUNDS = 3
"""How many rounds must have been timed before their median counts. Until then, a round may take `KVSTORE_TIMEOUT`."""
UNMEASURED_BYTES_PER_SECOND = 10e3
"""The speed, in bytes per second, at which an unmeasured link is given time for one segment."""


def round_timeout(config: Config, taken: Sequence[float], size: int = 0, speed: float | None = None) -> float:
    """Return the seconds within which both workers of a pair must begin their exchange.

    `taken` has the durations of the last rounds. The result is `MARGIN` times their median, between a heartbeat and
    `config.timeout`. Time for `size` bytes at `speed` is added, up to half of `config.timeout`. With too few rounds,
    the result is `config.timeout`.
    """
    if len(taken) < MIN_TIMED_ROUNDS:
        return config.timeout
    usual_timeout = min(max(config.heartbeat, MARGIN * median(taken)), config.timeout)

    # The link's transfer time can only extend the usual timeout.
    return max(usual_timeout, min(usual_timeout + _transfer_time(size, speed), _longest(config)))


def stall_limit(config: Config, size: int, speed: float | None) -> float:
    """Return the seconds without progress after which a transfer has failed.

    That is `config.retry` plus the time allowed for the transfer, but at most half of `config.timeout`.
    """
    return min(config.retry + _transfer_time(size, speed), _longest(config))


def repeat_pause(config: Config, size: int, speed: float | None) -> float:
    """Return the seconds without progress after which a sender asks what has arrived: a quarter of the stall limit.

    So the sender can ask twice during a stall.
    """
    return stall_limit(config, size, speed) / 4


def transfer_deadline(round_ends: float, progressed_at: float, limit: float) -> float:
    """Return when an exchange in flight fails: at the round's end, or `limit` seconds after its last progress.

    The later of the two counts. `limit` is the result of `stall_limit`.
    """
    return max(round_ends, progressed_at + limit)


def predict(config: Config, taken: Sequence[float], size: int, speed: float) -> tuple[float, bool]:
    """Simulate an exchange on a link of steady, known `speed`. Return its seconds, and whether it completes.

    If it does not complete, the seconds are the time until it fails.
    """
    timeout = round_timeout(config, taken, size, speed)
    stall_seconds = stall_limit(config, size, speed)

    total_seconds = size / speed
    segment_seconds = SEGMENT_BYTES / speed

    # If the segments are further apart than the stall limit, the last progress is the last segment before the timeout.
    last_progress = timeout // segment_seconds * segment_seconds
    fails_at = transfer_deadline(timeout, last_progress, stall_seconds)
    completes = segment_seconds <= stall_seconds or total_seconds <= fails_at
    return (total_seconds, True) if completes else (fails_at, False)


def _transfer_time(size: int, speed: float | None) -> float:
    """Return the seconds allowed for `size` bytes: `MARGIN` times their time at `speed`.

    An unmeasured link is allowed the time for at most one segment at the `UNMEASURED_BYTES_PER_SECOND` speed.
    """
    return MARGIN * (size / speed if speed else min(size, SEGMENT_BYTES) / UNMEASURED_BYTES_PER_SECOND)


def _longest(config: Config) -> float:
    """Return the upper limit on a wait for one link, which is half of `config.timeout`.

    All other workers wait for the round, and their calls must not time out because of one dead link.
    """
    return config.timeout / 2
