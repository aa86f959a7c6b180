"""A worker's side of waiting for peers that are alive and busy, as when rank 0 evaluates or saves. No I/O.

A call fails after `timeout` seconds without progress. A worker whose call has been stalled for a while says so in its
heartbeats. If other workers are busy, the scheduler answers with `Progress` notices, which extend deadlines as those of
a transfer do (`server/scheduler/busy.py`). The worker ends that by reporting that its `peer_timeout` is used up. The
default of that limit does not apply to commands that are still starting (`server/scheduler/start_watch.py`).
"""

from __future__ import annotations

import logging
import math
from typing import NamedTuple

from kvstore.config import DEFAULT_PEER_TIMEOUT, Config
from kvstore.errors import listed_ranks
from kvstore.network.messages import Progress
from kvstore.network.messages.membership import Activity

log = logging.getLogger("kvstore")

FIRST_LOG = 30.0
"""Seconds of waiting until the first log line. The pauses between later lines double."""
MAX_LOG_PAUSE_SECONDS = 300.0
"""The maximum seconds between two log lines."""
_RANKS_SHOWN = 8
"""The most ranks that a log line lists."""


class Stall(NamedTuple):
    """A worker's oldest unfinished call, and when it began or a transfer of this worker last made progress."""

    what: str
    since: float


class PeerWait:
    """Tracks how long a worker has waited for busy peers, for its heartbeats and for log lines.

    The worker's state machine keeps `stall` up to date, and passes on the scheduler's notices.
    """

    def __init__(self, config: Config) -> None:
        """Start with no stalled call. The limit of a wait is `peer_timeout`, but at least the ordinary timeout."""
        self.stall: Stall | None = None
        self._timeout = config.timeout
        self._limit = max(config.peer_timeout or 0.0, config.timeout)
        self._transferred_at = -math.inf
        """When a transfer anywhere in the job last made progress."""
        self._logged_at = -math.inf
        self._has_default_limit = config.peer_timeout == DEFAULT_PEER_TIMEOUT
        self._extended_at = -math.inf
        """When the limit was last restarted, because an awaited worker was still starting."""

    def activity(self, now: float) -> Activity:
        """Return the activity for the next heartbeat: `BUSY`, `WAITING` or `TIMING_OUT`.

        A worker is busy until a call has stalled for an eighth of the timeout. It is timing out when at most one
        ordinary timeout is left of its `peer_timeout`.
        """
        if self.stall is None or now - self.stall.since < self._timeout / 8:
            return Activity.BUSY
        # After the last notice, the call waits for its ordinary timeout once more.
        has_time = now - max(self._since(self.stall), self._extended_at) < self._limit - self._timeout
        return Activity.WAITING if has_time else Activity.TIMING_OUT

    def receive(self, notice: Progress, who: str, now: float) -> None:
        """Record a `Progress` notice of the scheduler, and log at growing intervals which busy workers are awaited.

        A notice without busy workers only records the progress of a transfer, which restarts the wait. One with busy
        workers is ignored unless a call is stalled. Under the default limit, workers that are still starting restart
        that limit.

        `who` names this worker in the log.
        """
        # A notice that names no busy worker reports the progress of a transfer.
        if not notice.busy:
            self._transferred_at = now
        elif self.stall is not None:
            state = f"alive and busy. The limit is {self._limit:g} s (KVSTORE_PEER_TIMEOUT)"
            if notice.starting and self._has_default_limit:
                state = "still starting"
                self._extended_at = now

            # The next pause is as long as the wait was at the last log line, so the pauses double.
            since = self._since(self.stall)
            pause = min(max(self._logged_at - since, FIRST_LOG), MAX_LOG_PAUSE_SECONDS)
            if now >= max(since, self._logged_at) + pause:
                self._logged_at = now
                log.warning(
                    "%s has waited %.0f s in %s: %s %s",
                    who,
                    now - since,
                    self.stall.what,
                    _subject(notice.busy),
                    state,
                )

    def _since(self, stall: Stall) -> float:
        """Return when the wait began: the later of the stall's start and the last progress of any transfer."""
        return max(stall.since, self._transferred_at)


def _subject(ranks: list[int]) -> str:
    """Return "worker 1 is" or "workers 1, 2 are" for `ranks`, to begin a sentence."""
    names = listed_ranks(ranks, _RANKS_SHOWN)
    return f"worker {names} is" if len(ranks) == 1 else f"workers {names} are"
