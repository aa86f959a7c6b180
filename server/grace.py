"""The grace period of a scheduler or a server. Pure.

Slurm's time limit, systemd and a shutdown send SIGTERM to all processes of a job at once, and the workers need the
others to save. So after SIGTERM or SIGHUP, however often they come, a process serves until the job's workers have left
or the grace period has passed. SIGINT ends it at once.
"""

from __future__ import annotations

import logging
import math
import signal
from collections.abc import Sequence

EXPLAIN_AFTER = 3.0
"""Seconds of a grace period after which a message says what the process waits for."""
_log = logging.getLogger("kvstore.server")


class GracePeriod:
    """Decides when the signals that a process has caught end it. `name`: the process's, for the log."""

    def __init__(self, seconds: float, name: str) -> None:
        self._seconds = seconds
        self._name = name
        self._began = math.inf
        self._has_explained = False

    def is_over(self, signals: Sequence[int], is_needed: bool, now: float) -> bool:
        """Return whether to exit. `signals`: all so far. `is_needed`: the job has workers, or is ending in order."""
        if not signals:
            return False
        self._began = min(self._began, now)
        left = self._began + self._seconds - now
        if signal.SIGINT in signals or not is_needed or left <= 0:
            return True
        if now >= self._began + EXPLAIN_AFTER and not self._has_explained:
            self._has_explained = True
            _log.warning(
                "%s got %s; waiting up to %.0f s more for the workers to exit (KVSTORE_GRACE). SIGINT ends it now",
                self._name,
                cause(signals).name,
                left,
            )
        return False


def cause(signals: Sequence[int]) -> signal.Signals:
    """Return the signal to report. A supervisor sends SIGINT along with SIGTERM, and they may arrive in any order."""
    if signal.SIGTERM in signals:
        return signal.SIGTERM
    return signal.Signals(signals[0])
