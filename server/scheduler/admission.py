"""Decides whether a new process may join a job, and which free slot a worker takes after the start.

The `check_` functions raise `MismatchError` if a process has other settings than the scheduler, and `JoinError` if the
job has no place for it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.config import ENVIRONMENT, Config
from kvstore.errors import JoinError, MismatchError
from kvstore.network.messages import Register, Waiting
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.process import Identity, RegisteredProcess
from kvstore.server.scheduler.roster import Slot, SlotTable
from kvstore.shared_types import Role

_ID = {Role.WORKER: "worker_id", Role.SERVER: "server_id"}
_COUNT = {Role.WORKER: "num_workers", Role.SERVER: "num_servers"}
_HOLDERS_SHOWN = 8
"""The maximum number of processes that the error for a full job lists."""


def applicant(register: Register) -> str:
    """Describe a registering process without its rank, as in 'worker (host a, pid 7)'."""
    return f"{register.role} ({Identity.of(register)})"


def describe(register: Register) -> str:
    """Describe a registering process with the rank that it requested, if any, as in 'worker 1 (host a, pid 7)'."""
    if register.rank is None:
        return applicant(register)
    return f"{register.role} {register.rank} ({Identity.of(register)})"


def check_settings(config: Config, register: Register) -> None:
    """Check that a process is a worker or a server with an address, and has the scheduler's job settings.

    A wrong role, or a server without an address, raises `JoinError`. A different setting raises `MismatchError`.

    The settings are the number of workers and, in a job with servers, the number of servers and the chunk size.
    """
    who = applicant(register)
    if register.role is Role.SCHEDULER:
        text = f"{who} tried to register, but this job already has a scheduler: start it as a worker or server"
        raise JoinError(text)
    if register.role is Role.SERVER and not register.endpoint:
        raise JoinError(f"{who} did not report the address that it listens on", role=register.role)

    shared_settings = ["num_workers"]
    if config.num_servers:
        shared_settings += ["num_servers", "chunk_elements"]
    for name in shared_settings:
        given = getattr(register, name)
        expected = getattr(config, name)
        variable = ENVIRONMENT[name]
        if given != expected:
            text = f"{who} was started with {variable}={given}, the scheduler with {variable}={expected}"
            raise MismatchError(f"{text}: give every process of a job the same value", role=register.role)


def check_before_start(config: Config, waiting: Sequence[RegisteredProcess], register: Register) -> None:
    """Check that a job that has not started has room for a process, and that its requested rank is valid and free.

    Raises `JoinError` otherwise.

    `waiting` has the processes of the same role that have already registered.
    """
    _check_rank_exists(config, register)
    for process in waiting:
        if register.rank is not None and process.register.rank == register.rank:
            raise rank_taken(register, describe(process.register))
    if len(waiting) >= _size(config, register.role):
        raise _no_room(config, register, "the job is full", [describe(process.register) for process in waiting])


def check_after_start(config: Config, policy: Policy, table: SlotTable, register: Register) -> None:
    """Raise `JoinError` unless the new process is a worker, and the running job tolerates the loss of workers.

    A worker that passes may still have to wait for a slot. See `free_slot`.
    """
    if policy.tolerates_loss and register.role is Role.WORKER:
        return
    _check_rank_exists(config, register)
    holders = [slot.describe() for slot in table.of_role(register.role).values()]
    raise _no_room(config, register, "the job has already started", holders)


def free_slot(policy: Policy, table: SlotTable, register: Register) -> Slot | Waiting:
    """Return the slot that a new worker takes in a running job, or a `Waiting` message that says why it must wait.

    The slot is only chosen here, and the table is not changed. The worker also waits while any server's address is
    unknown.

    A worker gets the rank that it requests. A worker that requests no rank replaces one that requested none either,
    since the others are replaced by their launchers. In an elastic job, workers wait until the first round has begun.
    """
    free_slots = [slot for slot in table.workers.values() if slot.is_free]
    if register.rank is None:
        free_slots = [slot for slot in free_slots if slot.was_requested_as(None)]
    else:
        free_slots = [slot for slot in free_slots if slot.rank == register.rank]

    # A restarted scheduler learns the servers' addresses, and the latest incarnations, only as the servers reconnect.
    knows_all_servers = all(server.endpoint for server in table.servers.values())
    if not free_slots or not knows_all_servers:
        return Waiting(text="the job has no free slot for this worker yet")

    # Until the first push, the servers may lack the job's keys and settings. An earlier joiner, which has an
    # incarnation above 0, proves that push.
    has_pushed = any(slot.has_entered or slot.incarnation > 0 for slot in table.workers.values())
    if policy.is_elastic and not has_pushed:
        return Waiting(text="the job has not begun its first round yet", extends=bool(table.live_workers()))
    return free_slots[0]


def rank_taken(register: Register, holder: str) -> JoinError:
    """Build the `JoinError` for a process that requests a rank that the process described by `holder` has."""
    text = f"{applicant(register)} requested rank {register.rank}, which {holder} already has"
    remedy = f"give every {register.role} its own {ENVIRONMENT[_ID[register.role]]}"
    if register.role is Role.WORKER:
        remedy += (
            ". Under `gradkv launch -- torchrun`, the processes of a torchrun are one worker, which only LocalSteps "
            "and codec_hook support: otherwise leave torchrun out, and count each process in -n"
        )
    return JoinError(f"{text}: {remedy}", role=str(register.role), rank=register.rank)


def _size(config: Config, role: Role) -> int:
    """Return the number of slots that the job has for `role`."""
    return int(getattr(config, _COUNT[role]))


def _check_rank_exists(config: Config, register: Register) -> None:
    """Raise `JoinError` if a process requests a rank beyond the job's number of slots for its role."""
    total = _size(config, register.role)
    if register.rank is not None and register.rank >= total:
        request = f"{applicant(register)} requested rank {register.rank} ({ENVIRONMENT[_ID[register.role]]})"
        text = f"{request}, but the job has {total}: ranks are 0 to {total - 1}"
        raise JoinError(text, role=str(register.role), rank=register.rank)


def _no_room(config: Config, register: Register, reason: str, holders: Sequence[str]) -> JoinError:
    """Build the `JoinError` for a process that finds no free slot. It gives `reason` and the first `holders`."""
    role = register.role
    total = _size(config, register.role)
    shown = "; ".join(holders[:_HOLDERS_SHOWN])
    if len(holders) > _HOLDERS_SHOWN:
        shown += " ..."

    slots = f"all {total} {role} slots ({ENVIRONMENT[_COUNT[role]]}={total}) are taken by {shown}"
    return JoinError(f"{applicant(register)} cannot join: {reason}; {slots}", role=str(role), rank=register.rank)
