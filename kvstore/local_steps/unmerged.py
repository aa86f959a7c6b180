"""Fails a process that exits with training that no round has merged: its last steps, or samples that the job missed.

If its script has left out `finish`, any model that it has saved lacks the other workers' last steps. Merging at exit
would come too late for that file. A worker may leave a job that continues without it, though. There the launcher
decides, and fails the job if all workers have left in this way (`RosterView.ended_unmerged`).

If the job has fallen short, its model is still worth saving, so `finish` does not raise. Only the lowest rank fails,
because a launcher such as torchrun would otherwise stop that rank while it saves.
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
    """Make the process fail if the run that begins on `kv` is incomplete at its exit, whatever became of earlier ones.

    Workers in other threads than the main one are not checked, since the process's exit status is not theirs.
    """
    if threading.current_thread() is not threading.main_thread():
        return

    cancel_check()
    may_leave = kv.checkpoints.workers_replaceable
    kv.participation.answers_for_tally = kv.rank == 0 and not may_leave
    must_merge = kv.num_slots > 1 and not may_leave
    _check.append(AtExit(partial(_fail_if_incomplete, kv.participation, must_merge)))


def cancel_check() -> None:
    """Let the process exit whether or not its latest run is complete."""
    while _check:
        _check.pop().cancel()


def _fail_if_incomplete(participation: Participation, must_merge: bool, failed: bool) -> None:
    """Log an error and set the exit status to 1 if the run is unmerged or has fallen short.

    This does nothing if an exception or SIGTERM has ended the process. Unmerged steps count only if it `must_merge`.
    """
    if failed or SIGTERM_RECEIVED.is_set():
        return

    tally = participation.tally
    if must_merge and participation.lacks_finish:
        log.error("this worker exits %s", UNMERGED)
        fail_at_exit()
    elif participation.answers_for_tally and tally is not None and tally.falls_short:
        log.error("this worker exits with 1, because %s", tally.describe_shortfall())
        fail_at_exit()
