"""Who may join a job, which rank each process gets, and who is still missing: pure functions of what registered."""

from __future__ import annotations

from collections.abc import Collection

from kvstore.config import ENVIRONMENT, Config
from kvstore.errors import JoinError, KVStoreError, MismatchError
from kvstore.network.messages import Register
from kvstore.server.scheduler.process import Policy, Process, listed, place
from kvstore.shared_types import Role

_SHARED = ("num_workers", "num_servers", "chunk_elements")
_ID = {Role.WORKER: "worker_id", Role.SERVER: "server_id"}
_COUNT = {Role.WORKER: "num_workers", Role.SERVER: "num_servers"}


def count(config: Config, role: Role) -> int:
    """Return how many processes of a role the job has at its start."""
    return config.num_workers if role is Role.WORKER else config.num_servers


def refusal(
    config: Config,
    processes: Collection[Process],
    register: Register,
    *,
    started: bool = False,
    job: str = "",
    policy: Policy,
) -> KVStoreError | None:
    """Return why a process that is not known under its node id may not join, or None.

    Returns:
        MismatchError: it was started with other settings than the scheduler.
        JoinError: its rank is taken or does not exist, there is no place left, it comes too late, or from another job.
    """
    who = f"{register.role} ({place(register)})"
    if register.role is Role.SCHEDULER:
        return JoinError(
            f"{who} tried to register, but this job already has a scheduler: start it as a worker or server"
        )
    if register.role is Role.SERVER and not register.endpoint:
        return JoinError(f"{who} did not report the address that it listens on", role=register.role)
    role, total = register.role, count(config, register.role)
    facts = {"role": str(role), "rank": register.rank}
    members = [process for process in processes if process.role is role]
    holders = {member.rank if started else member.register.rank: member for member in members}
    holder, taken = None if register.rank is None else holders.get(register.rank), None
    if holder is not None:
        text = f"{who} requested rank {register.rank}, which {holder.describe()} already has"
        taken = JoinError(f"{text}: give every {role} its own {ENVIRONMENT[_ID[role]]}", **facts)
    if register.job and policy.returns:  # a gossip worker comes back; it is recognised by its endpoint
        job = job if started else ""
        if register.job != job or register.rank is None:
            return JoinError(f"{who} belongs to job {register.job!r}, but this scheduler runs job {job!r}")
        return taken if holder is not None and holder.register.endpoint != register.endpoint else None
    if started and policy.returns:
        return None  # a newcomer gets a new rank, whichever it wishes for, and there may be any number of them
    for name in _SHARED if config.num_servers else _SHARED[:1]:  # without servers, only `num_workers` must agree
        found, expected, variable = getattr(register, name), getattr(config, name), ENVIRONMENT[name]
        if found != expected:
            text = f"{who} was started with {variable}={found}, the scheduler with {variable}={expected}"
            return MismatchError(f"{text}: give every process of a job the same value", role=role)
    if started and policy.outlasts and role is Role.WORKER:
        return None  # it may have to wait until a worker is lost
    if register.rank is not None and register.rank >= total:
        wish = f"{who} requested rank {register.rank} ({ENVIRONMENT[_ID[role]]})"
        return JoinError(f"{wish}, but the job has {total}: ranks are 0 to {total - 1}", **facts)
    if not started and (taken is not None or len(members) < total):
        return taken
    reason = "cannot join: the job has already started" if started else "cannot join: the job is full"
    return JoinError(
        f"{who} {reason}; all {total} {role} slots ({ENVIRONMENT[_COUNT[role]]}={total}) are taken by "
        f"{'; '.join(member.describe() for member in members[:8])}{' ...' if len(members) > 8 else ''}",
        **facts,
    )


def ranks(config: Config, processes: Collection[Process], role: Role) -> dict[str, int]:
    """Return the rank of each node of a role at the start: the one that it wished for, else the lowest free one."""
    wanted = {process.node: process.register.rank for process in processes if process.role is role}
    free = iter(sorted(set(range(count(config, role))) - set(wanted.values())))
    return {node: next(free) if rank is None else rank for node, rank in wanted.items()}


def missing_text(
    config: Config, processes: Collection[Process], roles: Collection[Role] = (Role.SERVER, Role.WORKER)
) -> str:
    """Say who has not registered: '1 of 2 servers registered; missing: server 1'. Empty if the job is complete."""
    counts, names = [], []
    for role in roles:
        taken, total = set(ranks(config, processes, role).values()), count(config, role)
        absent = sorted(set(range(total)) - taken)
        if absent:
            counts.append(f"{len(taken)} of {total} {role}s")
            names.append(f"{role}{'s' if len(absent) > 1 else ''} {listed(absent)}")
    return f"{' and '.join(counts)} registered; missing: {'; '.join(names)}" if counts else ""
