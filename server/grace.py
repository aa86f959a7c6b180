"""Decides how long a scheduler or a server keeps serving after a signal. The caller supplies the time.

Slurm's time limit, systemd and a shutdown send SIGTERM to all processes of a job at once, but the workers need the
scheduler and the servers in order to save. So after SIGTERM or SIGHUP, even a repeated one, a process serves until the
job's workers have left or the grace period has passed. SIGINT ends it at once.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging
import math
import signal
from collections.abc import Sequence

EXPLAIN_AFTER = 3.0
"""Seconds into a grace period after which a warning says that the process is waiting for the workers."""
_log = logging.getLogger("kvstore.server")


class GracePeriod:
    """The time for which a scheduler or a server keeps serving after SIGTERM or SIGHUP.

    Args:
        seconds: The length of the period.
        name: The process's name, for the log.
    """

    def __init__(self, seconds: float, name: str) -> None:
        self._seconds = seconds
        self._name = name
        self._began = math.inf  # The time of the first signal.
        self._has_explained = False

    def is_over(self, signals: Sequence[int], is_needed: bool, now: float) -> bool:
        """Return whether the process should exit now because of a signal.

        The first call with a signal starts the grace period. It ends on SIGINT, when the process is no longer needed,
        or when the time is up. After `EXPLAIN_AFTER` seconds, one warning is logged.

        Args:
            signals: All signals that the process has caught so far.
            is_needed: Whether the job still has workers, or is in an orderly shutdown.
            now: The current time in seconds.
        """
        if not signals:
            return False

        self._began = min(self._began, now)
        seconds_left = self._began + self._seconds - now
        if signal.SIGINT in signals or not is_needed or seconds_left <= 0:
            return True

        if now >= self._began + EXPLAIN_AFTER and not self._has_explained:
            self._has_explained = True
            _log.warning(
                "%s got %s; waiting up to %.0f s more for the workers to exit (KVSTORE_GRACE). SIGINT ends it now",
                self._name,
                cause(signals).name,
                seconds_left,
            )
        return False


def cause(signals: Sequence[int]) -> signal.Signals:
    """Return the signal to report as the cause of an exit: SIGTERM if it is among `signals`, else the first.

    A supervisor sends SIGINT along with SIGTERM, and the two may arrive in any order.
    """
    if signal.SIGTERM in signals:
        return signal.SIGTERM
    return signal.Signals(signals[0])
