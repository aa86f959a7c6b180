"""Fails a process that exits with local steps that no round has merged.

Its script has left out `finish`, so any model that it has saved lacks the other workers' last steps. Merging at exit
would come too late for that file.

A worker may leave a job that continues without it. There the launcher decides, and fails the job if all workers have
left in this way (`RosterView.ended_unmerged`).
"""

from __future__ import annotations

import logging
import threading
from functools import partial

from kvstore.runtime.termination import SIGTERM_RECEIVED
from kvstore.runtime.thread import AtExit, fail_at_exit
from kvstore.store import KVStore
from kvstore.values.participation import UNMERGED, Participation

log = logging.getLogger("kvstore")

_check: list[AtExit] = []
"""The check of the process's latest training run, if it has one. It outlives that run's model and store."""


def check_at_exit(kv: KVStore) -> None:
    """Make the process fail if the run that begins on `kv` is unmerged at its exit, whatever became of earlier runs.

    Workers in other threads than the main one are not checked, since the process's exit status is not theirs.
    """
    if threading.current_thread() is not threading.main_thread():
        return

    cancel_check()
    if kv.num_slots > 1 and not kv.checkpoints.workers_replaceable:
        _check.append(AtExit(partial(_fail_if_unmerged, kv.participation)))


def cancel_check() -> None:
    """Let the process exit whether or not its latest run is merged."""
    while _check:
        _check.pop().cancel()


def _fail_if_unmerged(participation: Participation, failed: bool) -> None:
    """Log an error and set the exit status to 1, unless the run is merged, or an exception or SIGTERM has ended it."""
    if failed or SIGTERM_RECEIVED.is_set() or not participation.lacks_finish:
        return
    log.error("this worker exits %s", UNMERGED)
    fail_at_exit()
