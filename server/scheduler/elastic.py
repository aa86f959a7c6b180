"""The scheduler of an elastic job (`--max-workers`), which workers join and leave while it runs. Pure.

Ranks are slots, and `num_workers` counts them. The job starts with some of them, and the others are *vacant*. Servers
and workers see a vacant slot as a lost worker, so nobody waits for it, and a joiner is that worker's replacement.

A worker vacates its slot when its launcher says so (`Exited.vacates`). One that closes its store has finished the
training, unless the others go on to later rounds: then its slot becomes vacant too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import JoinError
from kvstore.network.messages import Exited, Gone, Progress, Register
from kvstore.runtime.state_machine import Action
from kvstore.server.scheduler.admission import missing_text, ranks
from kvstore.server.scheduler.membership import Membership, failed
from kvstore.server.scheduler.process import Process, State, listed
from kvstore.shared_types import Role

log = logging.getLogger("kvstore.server")


def membership_of(config: Config, job: str) -> Membership:
    """Return the scheduler of a job with servers."""
    return ElasticMembership(config, job) if config.max_workers else Membership(config, job)


class ElasticMembership(Membership):
    """Adds vacant slots, the conditions for the start, and the wait for joiners when too few workers are left."""

    def __init__(self, config: Config, job: str) -> None:
        super().__init__(config, job)
        self._join_timeout = config.join_timeout or config.timeout
        self._has_pushed = False
        self._startable_since = math.inf
        """Since when a resumed job could have started with fewer workers than it expects."""
        self._too_few_since = math.inf

    def tick(self, now: float) -> Iterable[Action]:
        if not self.started:
            return [*super().tick(now), *(self.start_job(now) if self.can_start(now) else [])]
        return [*self._vacate_early_leavers(), *self._wait_for_joiners(now), *super().tick(now)]

    def _workers(self, *states: State) -> list[Process]:
        return [p for p in self.processes.values() if p.role is Role.WORKER and p.state in states]

    # --- the start -------------------------------------------------------------------------------------------------

    def _missing(self) -> list[int]:
        """Return the absent ranks that the start needs: 0, which gives the initial values, and the launcher's own."""
        local = self.config.num_workers - self.config.remote_workers if self.config.remote_workers else 0
        present = ranks(self.config, self.processes.values(), Role.WORKER).values()
        return sorted(set(range(max(local, 1))).difference(present))

    @property
    def _expected(self) -> int:
        return self.config.initial_workers or self.config.num_workers

    def can_start(self, now: float) -> bool:
        """A resumed job starts with its minimum, once the other expected workers have had `dead_after` to come."""
        workers = len(self._workers(State.JOINING))
        has_servers = len(self.processes) - workers == self.config.num_servers
        if not has_servers or self._missing() or workers < self.config.min_workers:
            self._startable_since = math.inf
            return False
        if self.config.resume:
            self._startable_since = min(self._startable_since, now)
        return workers >= self._expected or now >= self._startable_since + self.config.dead_after

    def waited_for(self) -> tuple[str, list[Process]]:
        if self.started:
            return "", []
        servers = missing_text(self.config, self.processes.values(), (Role.SERVER,))
        workers = f"{len(self._workers(State.JOINING))} of {self._expected} workers registered"
        missing = self._missing() and f"missing: worker {listed(self._missing())}"
        return "; ".join(text for text in (servers, workers, missing) if text), self.live

    def start_job(self, now: float) -> list[Action]:
        present = ranks(self.config, self.processes.values(), Role.WORKER).values()
        vacant = sorted(set(range(self.config.num_workers)).difference(present))
        self.gone |= {(Role.WORKER, rank): Gone(Role.WORKER, rank, lost=True, vacant=True) for rank in vacant}
        actions = super().start_job(now)
        template = self._workers(State.ACTIVE)[0].register
        for rank in vacant:
            self.add_placeholder(Role.WORKER, rank, template, now).state = State.VACANT
        self._collective.expect(set(present))
        return actions

    # --- joining and leaving ---------------------------------------------------------------------------------------

    def why_wait(self, register: Register) -> str:
        """A joiner waits for the first push: until then, the servers may lack the job's keys and settings."""
        self._has_pushed |= any(process.trains for process in self.processes.values())
        return super().why_wait(register) or ("" if self._has_pushed else "the job has not begun its first round yet")

    def exited(self, sender: str, message: Exited, now: float) -> list[Action]:
        if not message.vacates:
            return super().exited(sender, message, now)
        leavers = [p for p in self._workers(State.JOINING, State.ACTIVE) if message.rank in (p.rank, p.register.rank)]
        return self.remove(leavers, State.VACANT, now)

    def remove(
        self, processes: Sequence[Process], state: State, now: float, code: int | None = None,
        replaced: bool = False,
    ) -> list[Action]:  # fmt: skip
        actions = super().remove(processes, state, now, code, replaced)
        if self.live and not self._workers(State.LEFT):
            self._finish_at = math.inf  # `_wait_for_joiners` has the deadline
        return actions

    def _vacate_early_leavers(self) -> list[Action]:
        if not (left := self._workers(State.LEFT)):
            return []
        latest = max((p.report.round for p in self._workers(State.ACTIVE) if p.report and p.trains), default=0)
        early = [process for process in left if latest > (process.report.round if process.report else 0)]
        for process in early:
            process.state = State.VACANT
            key = process.role, process.rank
            self.gone[key] = structs.replace(self.gone[key], lost=True, vacant=True)
        return self.farewell(early) if early else []

    def _wait_for_joiners(self, now: float) -> list[Action]:
        """Below the minimum, extend the deadlines of all calls, for `join_timeout` seconds."""
        workers, least = self._workers(State.ACTIVE), self.config.min_workers
        if len(workers) >= least:
            if self._too_few_since < math.inf:
                log.warning("the job has its minimum of workers again (--min-workers %d)", least)
            self._too_few_since = math.inf
            return []
        if self._workers(State.LEFT):
            if any(process.trains or not process.incarnation for process in workers):
                return []  # they are about to finish too
            return self._dismiss(workers, State.VACANT, "the training finished before this worker entered it", now)
        shortage = f"the job has {len(workers)} of the {least} workers that it needs (--min-workers)"
        if self._too_few_since == math.inf:
            self._too_few_since = now
            log.warning("%s; rounds wait up to %g s for a joiner (KVSTORE_JOIN_TIMEOUT)", shortage, self._join_timeout)
        if now < self._too_few_since + self._join_timeout:
            self._progress = Progress(every=min(self.config.heartbeat, self.config.timeout / 8))
            return []
        text = f"{shortage}, and none joined within {self._join_timeout:g} s (KVSTORE_JOIN_TIMEOUT sets the limit)"
        log.error("%s", text)
        actions = self._dismiss(workers, State.LOST, text, now)
        self.finished = True
        return actions

    def _dismiss(self, workers: list[Process], state: State, reason: str, now: float) -> list[Action]:
        return [*(failed(process.node, JoinError(reason)) for process in workers), *self.remove(workers, state, now)]
