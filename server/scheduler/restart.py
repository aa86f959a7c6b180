"""Rebuilds the roster of a job with servers after its scheduler has been restarted.

The scheduler keeps no file. Its successor knows no process, and says so to each one that sends a heartbeat. The process
then registers again, with the job's id, its own slot and its copy of the roster. The first such registration shows that
the job is running. A process that does not reconnect is lost, like any other silent process.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from kvstore.errors import PeerLostError
from kvstore.network.messages import Register
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.process import RegisteredProcess
from kvstore.server.scheduler.roster import Slot, SlotEvent, SlotTable
from kvstore.shared_types import Role


def restore(table: SlotTable, now: float) -> None:
    """Mark every slot as reconnecting, and every worker as training, until a reconnecting process corrects that."""
    for slot in table.slots():
        table.apply(slot, SlotEvent.RESTORE, now)
        slot.has_entered = slot.role is Role.WORKER


def reconnect(table: SlotTable, process: RegisteredProcess, now: float) -> Slot:
    """Put a process back into the slot that it had under the previous scheduler, and return that slot.

    The slot becomes active, and takes `has_entered` from the registration. It must be reconnecting, and of no later
    incarnation than the process.

    The table is first updated from the process's copy of the roster.

    Raises:
        PeerLostError: The process was lost or replaced meanwhile.
    """
    register = process.register
    _learn_from(table, register, now)

    slot = None
    if register.rank is not None:
        slot = table.of_role(register.role).get(register.rank)
    if slot is None or slot.state is not SlotState.RECONNECTING or register.incarnation < slot.incarnation:
        raise not_a_member(register)

    table.occupy(slot, SlotEvent.RECONNECT, process, now)
    slot.has_entered = register.trains
    return slot


def not_a_member(register: Register) -> PeerLostError:
    """Build the `PeerLostError` for a reconnecting process that no longer has a slot in this job."""
    text = f"{register.role} {register.rank} of job {register.job!r} was declared lost, or was replaced"
    return PeerLostError(text, role=str(register.role), rank=register.rank or 0, age=0.0)


def _learn_from(table: SlotTable, register: Register, now: float) -> None:
    """Update the slots of the workers that have not reconnected from the roster copy in `register`.

    Departed workers' slots become vacant or left, and incarnations are raised. A worker that the copy lists only as
    lost keeps its state. A vacant slot with a newer live incarnation becomes reconnecting again.

    The processes' copies differ in age, so the highest incarnation wins.
    """
    unconfirmed = {rank: slot for rank, slot in table.workers.items() if slot.process is None}

    # First adopt the departures. A slot's incarnation counts the processes that held it before.
    for gone in register.roster.gone:
        slot = unconfirmed.get(gone.rank)
        if gone.role is not Role.WORKER or slot is None or gone.incarnation < slot.incarnation:
            continue
        slot.incarnation = gone.incarnation
        if gone.vacant and slot.is_live:
            table.apply(slot, SlotEvent.VACATE, now)
        elif not gone.lost and slot.is_live:  # It has finished, and will never register again.
            table.apply(slot, SlotEvent.LEAVE, now)

    # Then adopt the incarnations of the live replacements, and of the registering worker itself.
    incarnations = {worker.rank: worker.incarnation for worker in register.roster.replacements}
    if register.role is Role.WORKER and register.rank is not None:
        incarnations[register.rank] = register.incarnation
    for rank, incarnation in incarnations.items():
        slot = unconfirmed.get(rank)
        if slot is None or incarnation <= slot.incarnation:
            continue
        slot.incarnation = incarnation
        if slot.state is SlotState.VACANT:  # An older copy had missed this joiner.
            table.apply(slot, SlotEvent.RESTORE, now)
