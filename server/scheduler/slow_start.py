"""A slow start is no failure: no timeout runs while the workers that a job lacks are starting. Pure, but for its log.

A command may download and tokenize for an hour before it registers. `gradkv launch` says in its heartbeats which
commands are at that point. If they are too few to end a wait, a machine has not come, and the timeout applies.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.errors import listed_ranks
from kvstore.runtime.peer_wait import LONGEST_LOG_PAUSE
from kvstore.terminal import inform

FIRST_LOG = 20.0  # seconds; importing a framework takes less


class SlowStart:
    """`awaited`: the starting workers for which the job waits now."""

    def __init__(self) -> None:
        self.awaited: Sequence[int] = ()
        self._since = self._log_at = math.inf

    @property
    def text(self) -> str:
        if len(self.awaited) == 1:
            return f"the command of worker {self.awaited[0]} is still starting"
        return f"the commands of workers {listed_ranks(self.awaited)} are still starting"

    def follow(self, awaited: Sequence[int], now: float) -> None:
        if not self.awaited:
            self._since = now
            self._log_at = now + FIRST_LOG
        self.awaited = awaited
        if awaited and now >= self._log_at:
            self._log_at = now + LONGEST_LOG_PAUSE
            inform("%s after %.0f s; the job waits without a time limit", self.text, now - self._since)
