"""Decides when waiting calls get more time: data has moved, or other workers are busy. See `runtime/peer_wait.py`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.config import Config
from kvstore.network.messages import Progress
from kvstore.network.messages.membership import Activity
from kvstore.server.scheduler.roster import Slot

MISSED_HEARTBEATS = 3


class ProgressNotices:
    """Limits the rate of the notices that extend all deadlines. `pending`: one that has not been passed on yet."""

    def __init__(self, config: Config) -> None:
        self.pending: Progress | None = None
        self._config = config
        self._sent_at = -math.inf

    def take(self, workers: Sequence[Slot], now: float) -> Progress | None:
        """Return the notice to send to all processes now, if one is due."""
        notice = self.pending or busy_notice(workers, self._config, now)
        if notice is None or now < self._sent_at + notice.every:
            return None
        self.pending = None
        self._sent_at = now
        return notice


def busy_notice(workers: Sequence[Slot], config: Config, now: float) -> Progress | None:
    """Return the notice that extends all deadlines, if these active workers should get one.

    There is none, so that calls fail after the ordinary timeout, if all workers wait (a deadlock), if one has stopped
    sending heartbeats, or if one has reached its limit.
    """
    if {worker.activity for worker in workers} != {Activity.BUSY, Activity.WAITING}:
        return None
    if any(now - worker.last_seen > MISSED_HEARTBEATS * config.heartbeat for worker in workers):
        return None
    busy = sorted(worker.rank for worker in workers if worker.activity is Activity.BUSY)
    return Progress(every=config.heartbeat, busy=busy)


def has_given_up(worker: Slot, workers: Sequence[Slot], config: Config) -> bool:
    """Return whether an exception has ended this worker's training, while another worker waits to train on.

    A script may catch the exception and finish, so it gets `dead_after`. If all have raised, they may train again.
    """
    if (worker.since_exception or 0.0) < config.dead_after or worker.activity is not Activity.BUSY:
        return False
    return any(other.activity is not Activity.BUSY and other.since_exception is None for other in workers)
