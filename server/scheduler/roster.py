"""The roster: the scheduler's table of slots, and every way in which a slot can change. Pure.

A slot is a role and a rank. It exists whether or not a process holds it, and begins vacant. `TRANSITIONS` lists what
can happen to it, and `SlotTable.apply` is the only code that changes its state. Other modules decide *when* an event
happens. Every other process keeps a copy of the table (`kvstore/runtime/roster.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from kvstore.network.messages import Exited, Gone, ProcessStatus, Replacement
from kvstore.network.messages.membership import Activity
from kvstore.network.report import Report
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.process import Identity, Process
from kvstore.shared_types import Role
from kvstore.values.throughput import Throughput, fastest


class Event(Enum):
    """What can happen to a slot."""

    ADMIT = auto()  # its first process takes it: at the start, or as a new worker of a gossip job
    REPLACE = auto()  # a new worker takes it while the job runs, as the next incarnation
    LEAVE = auto()  # its process has finished
    LOSE = auto()  # its process exited, or is silent and unreachable
    VACATE = auto()  # its worker leaves an elastic job before the end
    RESTORE = auto()  # a restarted scheduler learns that some process holds it
    RECONNECT = auto()  # that process registers again
    RETURN = auto()  # a gossip worker registers again. It has a model of its own, so it may do so even after a loss


TRANSITIONS: dict[tuple[SlotState, Event], SlotState] = {
    (SlotState.VACANT, Event.ADMIT): SlotState.ACTIVE,
    (SlotState.VACANT, Event.REPLACE): SlotState.ACTIVE,
    (SlotState.VACANT, Event.RESTORE): SlotState.RECONNECTING,
    (SlotState.VACANT, Event.RETURN): SlotState.ACTIVE,  # it is missing from the journal
    (SlotState.ACTIVE, Event.LEAVE): SlotState.LEFT,
    (SlotState.ACTIVE, Event.LOSE): SlotState.LOST,
    (SlotState.ACTIVE, Event.VACATE): SlotState.VACANT,
    (SlotState.ACTIVE, Event.RETURN): SlotState.ACTIVE,  # it had lost the coordinator
    (SlotState.RECONNECTING, Event.RECONNECT): SlotState.ACTIVE,
    (SlotState.RECONNECTING, Event.RETURN): SlotState.ACTIVE,
    (SlotState.RECONNECTING, Event.LEAVE): SlotState.LEFT,  # a gossip worker's model turns out to differ
    (SlotState.RECONNECTING, Event.LOSE): SlotState.LOST,
    (SlotState.RECONNECTING, Event.VACATE): SlotState.VACANT,
    (SlotState.LEFT, Event.VACATE): SlotState.VACANT,  # the others train on, so it had not finished
    (SlotState.LOST, Event.REPLACE): SlotState.ACTIVE,
    (SlotState.LOST, Event.RETURN): SlotState.ACTIVE,
}


class TransitionError(RuntimeError):
    """An event that `TRANSITIONS` does not allow in a slot's state. It is a defect of the scheduler."""


@dataclass(eq=False)
class Slot:
    """One row of the table. Its fields describe the latest process, and stay when that process is out.

    Attributes:
        changed_at: when the state last changed.
        incarnation: how many processes had the slot before.
        process: None until a process has registered for the slot with this scheduler.
        has_entered: the worker has pushed, so it takes part in rounds.
        report, activity, since_exception: from its last heartbeat.
        earlier_samples: those that the slot's earlier processes trained on.
        silence: for how many seconds it had been silent when it was lost.
        exit_code: known if the process or its launcher reported the exit. failed: the process itself did.
        replaced: its launcher is starting a replacement.
    """

    role: Role
    rank: int
    state: SlotState = SlotState.VACANT
    changed_at: float = 0.0
    incarnation: int = 0
    process: Process | None = None
    identity: Identity | None = None
    has_entered: bool = False
    report: Report | None = None
    earlier_samples: int = 0
    earlier_throughput: Throughput | None = None
    activity: Activity = Activity.BUSY
    since_exception: float | None = None
    silence: float = 0.0
    exit_code: int | None = None
    failed: bool = False
    replaced: bool = False

    @property
    def is_live(self) -> bool:
        """Whether others may wait for its process."""
        return self.state in (SlotState.ACTIVE, SlotState.RECONNECTING)

    @property
    def is_free(self) -> bool:
        """Whether it has neither a live process nor one that finished, so that a new worker could take it."""
        return (self.state, Event.REPLACE) in TRANSITIONS

    @property
    def node(self) -> str:
        assert self.process is not None, f"{self.role} {self.rank} has no connection"
        return self.process.node

    @property
    def endpoint(self) -> str:
        return (self.identity or Identity()).endpoint

    @property
    def samples(self) -> int:
        return self.earlier_samples + (self.report.samples if self.report else 0)

    @property
    def last_seen(self) -> float:
        if self.process is None:
            return self.changed_at - self.silence
        return self.process.last_seen

    def was_requested_as(self, rank: int | None) -> bool:
        """Return whether its process asked for this rank; None stands for any rank."""
        return self.identity is not None and self.identity.wanted_rank == rank

    def note_heartbeat(self, now: float) -> None:
        if self.process is not None:
            self.process.note_heartbeat(now)

    def is_dead(self, now: float, silence_limit: float) -> bool:
        if self.process is None:
            return now - self.last_seen > silence_limit
        return self.process.is_dead(now, silence_limit)

    def gone(self) -> Gone:
        """Return the entry by which other processes learn that this slot is not live."""
        return Gone(
            self.role,
            self.rank,
            lost=self.is_free,
            age=self.silence,
            exit_code=self.exit_code,
            incarnation=self.incarnation,
            vacant=self.state is SlotState.VACANT,
        )

    def describe(self) -> str:
        """Return 'worker 1 (host a, pid 7)', with the state if the process is out."""
        details = str(self.identity or Identity())
        if not self.is_live:
            details += f"; {self.state}"
        return f"{self.role} {self.rank} ({details})"

    def status(self, now: float) -> ProcessStatus:
        state = self.state
        if state is SlotState.RECONNECTING:
            state = SlotState.ACTIVE  # the process is presumed to train on
        identity = self.identity or Identity()
        age = max(0.0, now - self.last_seen)
        return ProcessStatus(
            self.role,
            self.rank,
            str(state),
            age,
            self.endpoint,
            identity.host,
            identity.pid,
            self.report,
            self.failed,
            self.samples,
            self.earlier_throughput,
        )


@dataclass(eq=False)
class SlotTable:
    """All slots of a job, by role and rank."""

    workers: Mapping[int, Slot]
    servers: Mapping[int, Slot]
    _by_node: dict[str, Slot] = field(default_factory=dict)
    """An index of the slots that have a process, in the order of registration."""

    @classmethod
    def vacant(cls, num_workers: int, num_servers: int) -> SlotTable:
        workers = {rank: Slot(Role.WORKER, rank) for rank in range(num_workers)}
        servers = {rank: Slot(Role.SERVER, rank) for rank in range(num_servers)}
        return cls(workers, servers)

    # --- changes ---------------------------------------------------------------------------------------------------

    def apply(self, slot: Slot, event: Event, now: float) -> None:
        """Move a slot to its next state. Raises TransitionError if there is none."""
        state = TRANSITIONS.get((slot.state, event))
        if state is None:
            raise TransitionError(f"{slot.role} {slot.rank} is {slot.state}, and cannot take the event {event.name}")
        if state is SlotState.LOST:
            slot.silence = max(0.0, now - slot.last_seen)
        else:
            slot.silence = 0.0
        slot.state = state
        slot.changed_at = now
        if slot.is_live:
            slot.exit_code = None
            slot.replaced = False

    def occupy(self, slot: Slot, event: Event, process: Process, now: float) -> None:
        """Apply an event by which a process takes the slot."""
        self.apply(slot, event, now)
        if slot.process is not None:
            del self._by_node[slot.node]
        slot.process = process
        self._by_node[process.node] = slot
        # A process that registers again names the rank that it has, but its launcher knows it by its first request.
        if slot.identity is None or event is Event.REPLACE:
            slot.identity = Identity.of(process.register)
        if event is Event.REPLACE:
            slot.incarnation += 1
            slot.has_entered = False
            slot.earlier_samples = slot.samples
            if slot.report is not None:
                slot.earlier_throughput = fastest([slot.earlier_throughput, slot.report.throughput])
            slot.report = None
            slot.activity = Activity.BUSY
            slot.failed = False

    # --- queries ---------------------------------------------------------------------------------------------------

    def of_role(self, role: Role) -> Mapping[int, Slot]:
        return {Role.WORKER: self.workers, Role.SERVER: self.servers}.get(role, {})

    def of_node(self, node: str) -> Slot | None:
        return self._by_node.get(node)

    def named_by(self, sender: str, report: Exited) -> Slot | None:
        """Return the slot of the process whose exit is reported; None if it is unknown, or has been replaced."""
        slots = self.of_role(report.role)
        slot = slots.get(report.rank)
        if slot is not None and slot is self.of_node(sender):
            return slot
        # A launcher knows a process by the rank that it asked for. In a gossip job, it may have got a higher one.
        requested = [other for other in slots.values() if other.is_live and other.was_requested_as(report.rank)]
        slot = max(requested, key=lambda other: other.rank, default=slot)
        if slot is not None and report.incarnation is not None and report.incarnation < slot.incarnation:
            return None
        return slot

    def slots(self) -> list[Slot]:
        return [*self.workers.values(), *self.servers.values()]

    def live(self) -> list[Slot]:
        return [slot for slot in self.slots() if slot.is_live]

    def live_workers(self) -> list[Slot]:
        return [slot for slot in self.workers.values() if slot.is_live]

    def active(self) -> list[Slot]:
        """Return the live slots to which messages can be sent, in the order of registration."""
        return [slot for slot in self._by_node.values() if slot.state is SlotState.ACTIVE]

    def gone(self) -> list[Gone]:
        return [slot.gone() for slot in self.slots() if not slot.is_live]

    def replacements(self) -> list[Replacement]:
        return [
            Replacement(slot.rank, slot.incarnation, slot.has_entered) for slot in self.active() if slot.incarnation
        ]
