"""Decides when a job is over, and how long it waits for more workers. It reads the roster, but never changes it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.roster import Slot, SlotTable
from kvstore.terminal import inform

log = logging.getLogger("kvstore.server")

LINGER = 5.0
"""How many seconds the scheduler waits for servers that have not left after the job is over."""
SHORTAGE_LOG_DELAY_SECONDS = 2.0
"""How many seconds a shortage of workers lasts before it is logged.

By then, the launcher has said whether it ends the job.
"""


class JobEndRules:
    """Decides from the slot table when a started job is over, whether it has failed, and when the scheduler exits.

    It reads the live table, and never changes it. Its only own state is the timing of the wait for joiners.
    """

    def __init__(self, policy: Policy, table: SlotTable) -> None:
        self._policy = policy
        self._table = table

        # `_short_since` is when the current shortage of workers began, or infinity without one. `_has_explained` says
        # that it has been logged.
        self._short_since = math.inf
        self._has_explained = False
        self._extended_at = -math.inf

    def awaited(self, starting: Collection[int], quorum: int) -> list[int]:
        """Return the free ranks among `starting`, if the job lacks `quorum` live workers but will have it with them.

        The result is empty otherwise, and also if the job replaces no workers, or is elastic and has finished training.
        """
        if not self._policy.replaces_workers or (self._policy.is_elastic and self._finished_workers()):
            return []

        coming = [rank for rank, slot in self._table.workers.items() if slot.is_free and rank in starting]
        num_live = len(self._table.live_workers())
        return coming if num_live < quorum <= num_live + len(coming) else []

    def extend(self, now: float) -> None:
        """Restart, at `now`, the timeout of the wait for a joiner or a replacement."""
        self._extended_at = now

    @property
    def job_is_over(self) -> bool:
        """Whether no worker is left, and none will come. Servers learn this with the roster, and then leave."""
        return not self._table.live_workers() and not self._workers_may_come()

    def exit_at(self) -> float:
        """Return the time at which the scheduler exits unless the roster changes, or infinity if there is none yet.

        The time is infinite while a worker is live, or while an elastic job waits for joiners. The waits of `LINGER`
        and for a replacement count from the last change of any slot, the latter from the last `extend` if that is
        later.

        With no process left, it waits only for lost gossip workers to return. With only servers left, it waits `LINGER`
        seconds if the job is over, and otherwise `return_timeout` for a replacement.
        """
        if self._table.live_workers():
            return math.inf

        last_change = max(slot.changed_at for slot in self._table.slots())
        if not self._table.live():
            return_deadlines = [slot.last_seen + self._policy.return_timeout for slot in self._may_return()]
            return max([last_change, *return_deadlines])

        if self.job_is_over:
            return last_change + LINGER
        if self.waits_for_joiners:
            return math.inf  # `check_minimum` has the deadline.
        return max(last_change, self._extended_at) + self._policy.return_timeout

    def failure(self) -> str:
        """Return why a job that is over has failed, naming the lost processes, or '' if it has not failed.

        Servers that were lost after the last worker ended do not count. Nor do lost workers, if the job tolerates their
        loss and some worker has finished.
        """
        workers = self._table.workers.values()
        ended_at = max((slot.changed_at for slot in workers), default=0.0)
        suspects = [slot for slot in self._table.servers.values() if slot.changed_at <= ended_at]
        if not (self._policy.tolerates_loss and self._finished_workers()):
            suspects += workers

        lost = sorted((slot for slot in suspects if slot.state is SlotState.LOST), key=lambda slot: slot.changed_at)
        return f"the job has failed: it lost {', '.join(f'{slot.role} {slot.rank}' for slot in lost)}" if lost else ""

    def _workers_may_come(self) -> bool:
        """Return whether more workers may still arrive: replacements, joiners, or lost gossip workers that return.

        A job that replaces workers expects them if a slot is marked as being replaced, or if all servers are live and
        no worker has finished.
        """
        if not self._policy.replaces_workers:
            return bool(self._may_return())
        if any(slot.replaced for slot in self._table.slots()):
            return True
        has_servers = all(server.is_live for server in self._table.servers.values())
        return has_servers and not self._finished_workers()

    def _may_return(self) -> list[Slot]:
        """Return the slots of the lost gossip workers that were not seen to exit, and so may return."""
        if not self._policy.lost_may_return:
            return []
        return [slot for slot in self._table.slots() if slot.state is SlotState.LOST and slot.exit_code is None]

    def _finished_workers(self) -> list[Slot]:
        """Return the slots of the workers that have left the job by closing their stores."""
        return [slot for slot in self._table.workers.values() if slot.state is SlotState.LEFT]

    # --- elastic jobs ----------------------------------------------------------------------------------------------

    @property
    def _is_below_minimum(self) -> bool:
        """Whether this is an elastic job with fewer than `min_workers` live workers."""
        # No worker is expected to join a fixed job, so there the workers' own timeouts limit the wait.
        return self._policy.is_elastic and len(self._table.live_workers()) < self._policy.min_workers

    @property
    def waits_for_joiners(self) -> bool:
        """Whether this is an elastic job with fewer than `min_workers` live workers, and no worker has finished."""
        return self._is_below_minimum and not self._finished_workers()

    def early_leavers(self) -> list[Slot]:
        """Return the workers of an elastic job that closed their stores, while others continued to later rounds.

        These are the slots in the state LEFT whose last reported round is below the highest round of a live worker that
        has pushed. A job that is not elastic has none.
        """
        if not self._policy.is_elastic:
            return []
        latest_round = max((_round_of(slot) for slot in self._table.live_workers() if slot.has_entered), default=0)
        return [slot for slot in self._finished_workers() if _round_of(slot) < latest_round]

    def stranded_joiners(self) -> list[Slot]:
        """Return the joiners that remain after training has finished, if they are too few to run a round.

        These are all live workers of an elastic job that is below `min_workers`, and in which some worker has finished.

        The result is empty as long as an original worker, or a joiner that has pushed, is live.
        """
        if not self._is_below_minimum or not self._finished_workers():
            return []

        workers = self._table.live_workers()
        if any(slot.has_entered or slot.incarnation == 0 for slot in workers):
            return []  # They are about to finish too.
        return workers

    def check_minimum(self, now: float, is_quiet: bool) -> str:
        """Track the wait for joiners in a job that is below `min_workers`. Return why the job fails, or ''.

        The job fails once the wait has lasted `join_timeout`. The start of the wait is logged unless `is_quiet`, and
        then so is its end.
        """
        minimum = self._policy.min_workers
        timeout = self._policy.join_timeout

        if not self.waits_for_joiners:
            if self._has_explained and not self._is_below_minimum:
                inform("the job has its minimum of workers again (--min-workers %d)", minimum)
            self._short_since = math.inf
            self._has_explained = False
            return ""

        shortage = (
            f"the job has {len(self._table.live_workers())} of the {minimum} workers that it needs (--min-workers)"
        )

        # The wait counts from the start of the shortage, or from the last call of `extend` if that is later.
        self._short_since = max(min(self._short_since, now), self._extended_at)
        if now >= self._short_since + SHORTAGE_LOG_DELAY_SECONDS and not (self._has_explained or is_quiet):
            self._has_explained = True
            log.warning("%s; rounds wait up to %g s for a joiner (KVSTORE_JOIN_TIMEOUT)", shortage, timeout)

        if now < self._short_since + timeout:
            return ""
        return f"{shortage}, and none joined within {timeout:g} s (KVSTORE_JOIN_TIMEOUT sets the limit)"


def _round_of(slot: Slot) -> int:
    """Return the last round that a slot's worker has reported, or 0 if it has sent no report."""
    if slot.report is None:
        return 0
    return slot.report.round
