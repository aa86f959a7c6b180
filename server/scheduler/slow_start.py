"""Tracks a slow start, which is not a failure: no timeout runs while the workers that a job lacks are starting.

A command may download and tokenize for an hour before it registers. `gradkv launch` says in its heartbeats which
commands are at that point. If they are too few to end a wait, a machine is missing, and the timeout applies.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.errors import listed_ranks
from kvstore.runtime.peer_wait import MAX_LOG_PAUSE_SECONDS
from kvstore.terminal import inform

FIRST_LOG_DELAY_SECONDS = 20.0
"""How many seconds a wait lasts before it is first logged. Importing a framework takes less."""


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
