"""Watches the wait for a job's start: `SlowStart` under `gradkv launch`, and `StartWatch` without a launcher.

A slow start is not a failure, since a command may download and tokenize for an hour before it registers. `launch` says
in its heartbeats which commands are at that point, and no timeout runs while the job lacks only those. If they are too
few to end a wait, a machine is missing, and the timeout applies.

A scheduler without a launcher may be started hours before the other processes, so no deadline runs until one of them
has registered. Waiting processes have their own timeouts. Once all of them have gone, they get the same timeout to be
started again.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from kvstore.errors import listed_ranks
from kvstore.runtime.peer_wait import MAX_LOG_PAUSE_SECONDS
from kvstore.terminal import inform

FIRST_LOG_DELAY_SECONDS = 20.0
"""How many seconds a wait lasts before it is first logged. Importing a framework takes less."""
log = logging.getLogger("kvstore.server")


class SlowStart:
    """Tracks and logs a job's wait for workers whose commands are still starting. `awaited` has their ranks."""

    def __init__(self) -> None:
        self.awaited: Sequence[int] = ()
        self._since = self._log_at = math.inf

    @property
    def text(self) -> str:
        """A phrase for users that names the workers whose commands are still starting."""
        if len(self.awaited) == 1:
            return f"the command of worker {self.awaited[0]} is still starting"
        return f"the commands of workers {listed_ranks(self.awaited)} are still starting"

    def follow(self, awaited: Sequence[int], now: float) -> None:
        """Record the ranks that the job now waits for.

        Log the wait after `FIRST_LOG_DELAY_SECONDS`, and then periodically.
        """
        # If nothing was awaited before this call, a new wait begins.
        if not self.awaited:
            self._since = now
            self._log_at = now + FIRST_LOG_DELAY_SECONDS

        self.awaited = awaited
        if awaited and now >= self._log_at:
            self._log_at = now + MAX_LOG_PAUSE_SECONDS
            inform("%s after %.0f s; the job waits without a time limit", self.text, now - self._since)


class StartWatch:
    """Logs a long wait for a job's start, and gives up `timeout` seconds after all waiting processes have gone.

    `failure` then says why the scheduler should exit. It is empty until then.
    """

    def __init__(self, timeout: float, now: float) -> None:
        self.failure = ""
        self._timeout = timeout
        self._since = now
        self._log_at = now + FIRST_LOG_DELAY_SECONDS
        self._deadline = math.inf
        self._most = 0  # The most processes that were registered at one time.
        self._missing = ""  # The text that named the missing processes at that time.

    def follow(self, registered: int, missing: str, now: float) -> None:
        """Update the watch with the number of `registered` processes, and the text that names the `missing` ones.

        This logs the wait periodically. If all processes have gone, it starts or checks the deadline for their return.
        """
        if registered:
            self._deadline = math.inf
            if registered >= self._most:
                self._most = registered
                self._missing = missing

        # Some processes had registered earlier, and all of them have gone.
        elif self._most:
            self._follow_deserted(now)
            return

        if now >= self._log_at:
            self._log_at = now + MAX_LOG_PAUSE_SECONDS
            limit = "" if registered else ". There is no time limit until the first process registers"
            log.warning("the job has not started after %.0f s: %s%s", now - self._since, missing, limit)

    def _follow_deserted(self, now: float) -> None:
        """Start the deadline once all waiting processes have gone, and set `failure` when it has passed.

        The first call sets the deadline `timeout` seconds ahead, and logs a warning.
        """
        text = f"all processes have gone before the job started ({self._missing})"
        if self._deadline == math.inf:
            self._deadline = now + self._timeout
            log.warning("%s; waiting %g s for them to be started again", text, self._timeout)
        elif now >= self._deadline:
            self.failure = (
                f"{text}, and none came back within {self._timeout:g} s (KVSTORE_JOIN_TIMEOUT sets the limit)"
            )
