"""Decides when a job starts, and which rank each process gets.

Before the start, a process holds no slot. One that requests no rank gets the lowest rank that no other process has
requested, which is known only at the end. So nothing depends on a waiting process, and it is forgotten if it
disappears.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from kvstore.config import Config
from kvstore.errors import listed_ranks
from kvstore.network.messages import ProcessStatus
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.process import Identity, RegisteredProcess
from kvstore.shared_types import Role


class StartRendezvous:
    """The processes that wait for a job to start. `processes` has them by node id, in the order of registration.

    It starts empty. `Membership` adds and removes the processes, and this class works out their ranks and whether the
    job can start.
    """

    def __init__(self, config: Config, policy: Policy) -> None:
        self.processes: dict[str, RegisteredProcess] = {}
        self._config = config
        self._policy = policy
        self._sizes = {Role.SERVER: config.num_servers, Role.WORKER: policy.max_workers}

        # This is the time since which the job could start with its minimum of workers, or infinity while it could not.
        self._has_minimum_since = math.inf

    def of_role(self, role: Role) -> list[RegisteredProcess]:
        """Return the waiting processes of `role`, in the order of registration."""
        return [process for process in self.processes.values() if process.register.role is role]

    def ranks(self, role: Role) -> dict[str, int]:
        """Return, by node id, the rank of each waiting process of `role`: the one it requested, or the lowest free."""
        requested = {process.node: process.register.rank for process in self.of_role(role)}
        free_ranks = iter(sorted(set(range(self._sizes[role])) - set(requested.values())))
        return {node: next(free_ranks) if rank is None else rank for node, rank in requested.items()}

    def assignments(self) -> list[tuple[RegisteredProcess, int]]:
        """Return each waiting process with the rank that it would get if the job started now."""
        ranks = self.ranks(Role.SERVER) | self.ranks(Role.WORKER)
        return [(process, ranks[node]) for node, process in self.processes.items()]

    def can_start(self, now: float) -> bool:
        """Return whether the job has all its servers, its required workers, and as many workers as it expects.

        Each call updates the time since which the job has had that minimum.

        A resumed job starts with its minimum of workers, once the other expected workers have had `dead_after` seconds
        to arrive.
        """
        num_workers = len(self.of_role(Role.WORKER))
        if num_workers < self._policy.min_workers or self._missing(Role.SERVER) or self._missing_required_workers():
            self._has_minimum_since = math.inf
            return False

        if num_workers >= self._policy.initial_workers:
            return True
        self._has_minimum_since = min(self._has_minimum_since, now)
        return bool(self._config.resume) and now >= self._has_minimum_since + self._config.dead_after

    def awaited(self, starting: Collection[int]) -> list[int]:
        """Return the ranks among `starting` that have not registered, if the job can start with them, and else []."""
        coming = [rank for rank in self._missing(Role.WORKER) if rank in starting]
        needed = self._policy.min_workers if self._config.resume else self._policy.initial_workers
        are_enough = len(self.of_role(Role.WORKER)) + len(coming) >= needed
        return coming if are_enough and set(self._missing_required_workers()) <= set(coming) else []

    def waiting_text(self) -> str:
        """Say which processes have not registered, as in '1 of 2 servers registered; missing: server 1'.

        If the number of workers may vary, the text counts the registered workers against the expected ones, and names
        only the missing workers that are required. Otherwise it is '' if nobody is missing.
        """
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
        """Return a status row for each waiting process, and for each slot that an elastic start does not wait for.

        The waiting processes are shown as joining, with the ranks that they would get, and those slots as vacant.
        Processes that are still awaited have no row.
        """
        rows = []
        for process, rank in self.assignments():
            identity = Identity.of(process.register)
            age = max(0.0, now - process.last_seen)
            role = process.register.role
            state = str(SlotState.JOINING)
            rows.append(ProcessStatus(role, rank, state, age, identity.endpoint, identity.host, identity.pid))

        # The start of an elastic job does not wait for all slots.
        if self._policy.is_elastic:
            num_needed = self._policy.initial_workers - len(self.of_role(Role.WORKER))
            num_awaited = max(num_needed, len(self._missing_required_workers()))
            for rank in self._missing(Role.WORKER)[num_awaited:]:
                rows.append(ProcessStatus(Role.WORKER, rank, str(SlotState.VACANT), 0.0, "", "", 0))
        return rows

    def _missing(self, role: Role) -> list[int]:
        """Return the sorted ranks of `role` that no waiting process would get."""
        return sorted(set(range(self._sizes[role])) - set(self.ranks(role).values()))

    def _missing_required_workers(self) -> list[int]:
        """Return the missing ranks without which the job cannot start.

        These are rank 0, which provides the initial values, and in a job with remote workers the launcher's own
        workers.
        """
        # The ranks below `required` are needed. The launcher's own workers have the lowest ranks.
        required = 1
        if self._config.remote_workers:
            required = max(1, self._policy.max_workers - self._config.remote_workers)
        return [rank for rank in self._missing(Role.WORKER) if rank < required]

    def _missing_text(self, *roles: Role) -> str:
        """Say how many processes of `roles` have registered and which are missing, or return '' if none is missing."""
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
