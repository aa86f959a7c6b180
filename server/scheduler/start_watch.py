"""The wait of a scheduler that no launcher supervises, until its job starts. Pure, but for its log.

It may be started hours before the others, so no deadline runs until one of them has come. Those that wait have their
own timeouts. Once all of them have gone, they get the same timeout to be started again.
"""

from __future__ import annotations

import logging
import math

from kvstore.runtime.peer_wait import LONGEST_LOG_PAUSE
from kvstore.server.scheduler.slow_start import FIRST_LOG

log = logging.getLogger("kvstore.server")


class StartWatch:
    """`failure` says why the scheduler should exit; it is empty until then."""

    def __init__(self, timeout: float, now: float) -> None:
        self.failure = ""
        self._timeout = timeout
        self._since = now
        self._log_at = now + FIRST_LOG
        self._deadline = math.inf
        self._most = 0
        self._missing = ""  # when the most processes were there

    def follow(self, registered: int, missing: str, now: float) -> None:
        """Take the number of processes that wait for the start, and the text that names the others."""
        if registered:
            self._deadline = math.inf
            if registered >= self._most:
                self._most = registered
                self._missing = missing
        elif self._most:
            self._follow_deserted(now)
            return
        if now >= self._log_at:
            self._log_at = now + LONGEST_LOG_PAUSE
            limit = "" if registered else ". There is no time limit until the first process registers"
            log.warning("the job has not started after %.0f s: %s%s", now - self._since, missing, limit)

    def _follow_deserted(self, now: float) -> None:
        text = f"all processes have gone before the job started ({self._missing})"
        if self._deadline == math.inf:
            self._deadline = now + self._timeout
            log.warning("%s; waiting %g s for them to be started again", text, self._timeout)
        elif now >= self._deadline:
            self.failure = (
                f"{text}, and none came back within {self._timeout:g} s (KVSTORE_JOIN_TIMEOUT sets the limit)"
            )
