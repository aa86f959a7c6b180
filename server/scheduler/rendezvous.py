"""When a job starts, and which rank each process gets. Pure.

Before the start, a process holds no slot: one that asks for no rank gets the lowest rank that no other process has
asked for, which is known only at the end. So nothing depends on a waiting process, and it is forgotten if it goes.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from kvstore.config import Config
from kvstore.errors import listed_ranks
from kvstore.network.messages import ProcessStatus
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.process import Identity, Process
from kvstore.shared_types import Role


class Rendezvous:
    """The processes that wait for the start. `processes` has them by node id, in the order of registration."""

    def __init__(self, config: Config, policy: Policy) -> None:
        self.processes: dict[str, Process] = {}
        self._config = config
        self._policy = policy
        self._sizes = {Role.SERVER: config.num_servers, Role.WORKER: policy.max_workers}
        self._has_minimum_since = math.inf

    def of_role(self, role: Role) -> list[Process]:
        return [process for process in self.processes.values() if process.register.role is role]

    def ranks(self, role: Role) -> dict[str, int]:
        """Return the rank of each node of a role: the one that it asked for, else the lowest free one."""
        wanted = {process.node: process.register.rank for process in self.of_role(role)}
        free = iter(sorted(set(range(self._sizes[role])) - set(wanted.values())))
        ranks = {}
        for node, rank in wanted.items():
            if rank is None:
                ranks[node] = next(free)
            else:
                ranks[node] = rank
        return ranks

    def assignments(self) -> list[tuple[Process, int]]:
        """Return each process with its rank."""
        ranks = self.ranks(Role.SERVER) | self.ranks(Role.WORKER)
        return [(process, ranks[node]) for node, process in self.processes.items()]

    def can_start(self, now: float) -> bool:
        """Return whether the job has all its servers, and the workers that it expects.

        A resumed job starts with its minimum, once the other expected workers have had `dead_after` to come.
        """
        workers = len(self.of_role(Role.WORKER))
        if workers < self._policy.min_workers or self._missing(Role.SERVER) or self._missing_required_workers():
            self._has_minimum_since = math.inf
            return False
        if workers >= self._policy.initial_workers:
            return True
        self._has_minimum_since = min(self._has_minimum_since, now)
        return bool(self._config.resume) and now >= self._has_minimum_since + self._config.dead_after

    def awaited(self, starting: Collection[int]) -> list[int]:
        """Return the `starting` workers that have not registered, if the job can start with them; else none."""
        coming = [rank for rank in self._missing(Role.WORKER) if rank in starting]
        needed = self._policy.min_workers if self._config.resume else self._policy.initial_workers
        are_enough = len(self.of_role(Role.WORKER)) + len(coming) >= needed
        return coming if are_enough and set(self._missing_required_workers()) <= set(coming) else []

    def waiting_text(self) -> str:
        """Say who has not registered: '1 of 2 servers registered; missing: server 1'."""
        if self._policy.min_workers == self._policy.max_workers:
            return self._missing_text(Role.SERVER, Role.WORKER)
        parts = [
            self._missing_text(Role.SERVER),
            f"{len(self.of_role(Role.WORKER))} of {self._policy.initial_workers} workers registered",
        ]
        missing = self._missing_required_workers()
        if missing:
            parts.append(f"missing: worker {listed_ranks(missing)}")
        return "; ".join(part for part in parts if part)

    def status(self, now: float) -> list[ProcessStatus]:
        rows = []
        for process, rank in self.assignments():
            identity = Identity.of(process.register)
            age = max(0.0, now - process.last_seen)
            role = process.register.role
            state = str(SlotState.JOINING)
            rows.append(ProcessStatus(role, rank, state, age, identity.endpoint, identity.host, identity.pid))
        if self._policy.is_elastic:  # the start does not wait for all slots
            needed = self._policy.initial_workers - len(self.of_role(Role.WORKER))
            awaited = max(needed, len(self._missing_required_workers()))
            for rank in self._missing(Role.WORKER)[awaited:]:
                rows.append(ProcessStatus(Role.WORKER, rank, str(SlotState.VACANT), 0.0, "", "", 0))
        return rows

    def _missing(self, role: Role) -> list[int]:
        return sorted(set(range(self._sizes[role])) - set(self.ranks(role).values()))

    def _missing_required_workers(self) -> list[int]:
        """The start needs rank 0, which gives the initial values, and the launcher's own workers."""
        required = 1
        if self._config.remote_workers:
            required = max(1, self._policy.max_workers - self._config.remote_workers)
        return [rank for rank in self._missing(Role.WORKER) if rank < required]

    def _missing_text(self, *roles: Role) -> str:
        counts = []
        names = []
        for role in roles:
            missing = self._missing(role)
            total = self._sizes[role]
            if not missing:
                continue
            counts.append(f"{total - len(missing)} of {total} {role}s")
            if len(missing) == 1:
                names.append(f"{role} {missing[0]}")
            else:
                names.append(f"{role}s {listed_ranks(missing)}")
        if not counts:
            return ""
        return f"{' and '.join(counts)} registered; missing: {'; '.join(names)}"
