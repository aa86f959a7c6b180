"""Decides whether waiting workers may wait on, because the others are alive and busy. See `runtime/peer_wait.py`."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.config import Config
from kvstore.network.messages import Progress
from kvstore.network.messages.membership import Activity
from kvstore.server.scheduler.process import Process

MISSED_HEARTBEATS = 3


def busy_notice(workers: Sequence[Process], config: Config, now: float) -> Progress | None:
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
