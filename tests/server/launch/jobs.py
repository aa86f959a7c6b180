"""A `Supervision` without processes, and the scheduler's answers to it."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.launchers.link import LAST
from kvstore.network.messages import Exited, ProcessStatus, Status
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.supervision import SCHEDULER, Supervision
from kvstore.shared_types import Role

SCHED = SCHEDULER
S0 = ProcessSlot(Role.SERVER, 0)
W0, W1, W2 = (ProcessSlot(Role.WORKER, rank) for rank in range(3))


def supervised(plan: LaunchPlan, remote: RemoteWorkers | None = None) -> Supervision:
    """Return a job whose local processes have been running since time 0."""
    supervision = Supervision(plan, plan.restarts, remote or RemoteWorkers(dead_after=10.0))
    supervision.remote.open(plan)
    for process in (SCHEDULER, *plan.others):
        supervision.started(process, 0.0)
    supervision.all_started()
    return supervision


def status(*workers: str, servers: Sequence[str] = ("active",), is_final: bool = False) -> Status:
    """Return the answer of a scheduler whose slots are in these states."""
    slots = [
        ProcessStatus(role, rank, state, 0.0, "", f"host{rank}", 7)
        for role, states in ((Role.WORKER, workers), (Role.SERVER, servers))
        for rank, state in enumerate(states)
    ]
    return Status(
        sequence=LAST if is_final else 0,
        role=Role.SCHEDULER,
        rank=0,
        job="job",
        num_workers=len(workers),
        num_servers=len(servers),
        processes=slots,
    )


NOT_STARTED = status(servers=["joining"])


def remote_exit(process: ProcessSlot, code: int, **fields: bool) -> Exit:
    return Exit(process, code, node=f"join of {process}", **fields)


def report(process: ProcessSlot, code: int, replaced: bool = False) -> Exited:
    return Exited(role=process.role, rank=process.rank, code=code, replaced=replaced)
