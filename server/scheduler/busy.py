"""Decides when waiting calls get more time, because a transfer has progressed or other workers are busy.

See `runtime/peer_wait.py` for the workers' side.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.config import Config
from kvstore.network.messages import Progress
from kvstore.network.messages.membership import Activity
from kvstore.server.scheduler.roster import Slot

MISSED_HEARTBEATS = 3
"""After how many heartbeat intervals of silence from any worker the deadlines are no longer extended."""


class ProgressNotices:
    """A rate limiter for the `Progress` notices, which extend the deadlines of all waiting calls.

    `pending` is a received notice that has not been forwarded yet.
    """

    def __init__(self, config: Config) -> None:
        self.pending: Progress | None = None
        self._config = config
        self._sent_at = -math.inf

    def take(self, workers: Sequence[Slot], now: float) -> Progress | None:
        """Return the pending notice or a notice about busy workers, to send to all processes now.

        This clears `pending` and records the time. Return None, and change nothing, if there is neither notice, or if
        the previous one was sent less than the notice's interval ago.
        """
        notice = self.pending or busy_notice(workers, self._config, now)
        if notice is None or now < self._sent_at + notice.every:
            return None
        self.pending = None
        self._sent_at = now
        return notice


def busy_notice(workers: Sequence[Slot], config: Config, now: float) -> Progress | None:
    """Return a `Progress` notice that lists the busy workers, if some `workers` are busy and all others wait.

    Otherwise return None, so that calls fail after the ordinary timeout. That is the case if all workers wait (a
    deadlock), if one has stopped sending heartbeats, or if one has reached its time limit.
    """
    # Both activities must occur, and no other.
    if {worker.activity for worker in workers} != {Activity.BUSY, Activity.WAITING}:
        return None
    if any(now - worker.last_seen > MISSED_HEARTBEATS * config.heartbeat for worker in workers):
        return None

    busy = sorted(worker.rank for worker in workers if worker.activity is Activity.BUSY)
    return Progress(every=config.heartbeat, busy=busy)


def has_given_up(worker: Slot, workers: Sequence[Slot], config: Config) -> bool:
    """Return whether an exception has ended the training of `worker`, while another worker waits to continue.

    The exception must be at least `dead_after` seconds old, `worker` must still be busy, and some worker that has had
    no exception must not be busy.

    A script may catch the exception and finish, so the worker gets `dead_after` seconds first. If all workers have
    raised an exception, they may train again.
    """
    if (worker.since_exception or 0.0) < config.dead_after or worker.activity is not Activity.BUSY:
        return False
    return any(other.activity is not Activity.BUSY and other.since_exception is None for other in workers)
