"""The roster: the scheduler's table of slots, and every way in which a slot can change.

A slot is a role and a rank. It exists whether or not a process holds it, and begins vacant. `TRANSITIONS` lists the
events that can happen to it, and `SlotTable.apply` is the only code that changes its state. Other modules decide *when*
an event happens. Every other process keeps a copy of the table (`kvstore/runtime/roster.py`).

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from kvstore.network.messages import Exited, Gone, ProcessStatus, Replacement
from kvstore.network.messages.membership import Activity
from kvstore.network.report import Report
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.process import Identity, RegisteredProcess
from kvstore.shared_types import Role
from kvstore.values.throughput import Throughput, fastest


class SlotEvent(Enum):
    """An event that changes the state of a slot, as `TRANSITIONS` specifies."""

    ADMIT = auto()  # Its first process takes it: at the start, or as a new worker of a gossip job.
    REPLACE = auto()  # A new worker takes it while the job runs, as the next incarnation.
    LEAVE = auto()  # Its process has finished.
    LOSE = auto()  # Its process has exited, or is silent and unreachable.
    VACATE = auto()  # Its worker leaves an elastic job before the end.
    RESTORE = auto()  # A restarted scheduler learns that some process holds it.
    RECONNECT = auto()  # That process registers again.
    RETURN = auto()  # A gossip worker registers again. It has its own model, so it may do so even after a loss.


TRANSITIONS: dict[tuple[SlotState, SlotEvent], SlotState] = {
    (SlotState.VACANT, SlotEvent.ADMIT): SlotState.ACTIVE,
    (SlotState.VACANT, SlotEvent.REPLACE): SlotState.ACTIVE,
    (SlotState.VACANT, SlotEvent.RESTORE): SlotState.RECONNECTING,
    (SlotState.VACANT, SlotEvent.RETURN): SlotState.ACTIVE,  # The worker is missing from the journal.
    (SlotState.ACTIVE, SlotEvent.LEAVE): SlotState.LEFT,
    (SlotState.ACTIVE, SlotEvent.LOSE): SlotState.LOST,
    (SlotState.ACTIVE, SlotEvent.VACATE): SlotState.VACANT,
    (SlotState.ACTIVE, SlotEvent.RETURN): SlotState.ACTIVE,  # The worker had lost the coordinator.
    (SlotState.RECONNECTING, SlotEvent.RECONNECT): SlotState.ACTIVE,
    (SlotState.RECONNECTING, SlotEvent.RETURN): SlotState.ACTIVE,
    (SlotState.RECONNECTING, SlotEvent.LEAVE): SlotState.LEFT,  # A gossip worker's model turns out to differ.
    (SlotState.RECONNECTING, SlotEvent.LOSE): SlotState.LOST,
    (SlotState.RECONNECTING, SlotEvent.VACATE): SlotState.VACANT,
    (SlotState.LEFT, SlotEvent.VACATE): SlotState.VACANT,  # The others continue training, so it had not finished.
    (SlotState.LOST, SlotEvent.REPLACE): SlotState.ACTIVE,
    (SlotState.LOST, SlotEvent.RETURN): SlotState.ACTIVE,
}


class TransitionError(RuntimeError):
    """An event that `TRANSITIONS` does not allow in a slot's state. It is a defect of the scheduler."""


@dataclass(eq=False)
class Slot:
    """One role and rank in the roster. Its fields describe the latest process, and remain after that is gone.

    Attributes:
        changed_at: The time of the last change of state.
        incarnation: How many processes held the slot before.
        process: None until a process has registered for the slot with this scheduler.
        has_entered: Whether the worker has pushed, and so takes part in rounds.
        report, activity, since_exception: The values in the last heartbeat.
        earlier_samples: The number of samples on which the slot's earlier processes trained.
        earlier_throughput: The best throughput of those processes.
        silence: For how many seconds the process had been silent when it was lost.
        exit_code: The exit code, if the process or its launcher has reported it.
        failed: Whether the process itself has reported its failure.
        replaced: Whether its launcher is starting a replacement.
    """

    role: Role
    rank: int
    state: SlotState = SlotState.VACANT
    changed_at: float = 0.0
    incarnation: int = 0
    process: RegisteredProcess | None = None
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
        """Whether the slot is active or reconnecting, so that other processes may wait for it."""
        return self.state in (SlotState.ACTIVE, SlotState.RECONNECTING)

    @property
    def is_free(self) -> bool:
        """Whether the slot is vacant or lost, so that a new worker could take it. A finished slot is not free."""
        return (self.state, SlotEvent.REPLACE) in TRANSITIONS

    @property
    def node(self) -> str:
        """The transport's id of the slot's process, which must have registered with this scheduler."""
        assert self.process is not None, f"{self.role} {self.rank} has no connection"
        return self.process.node

    @property
    def endpoint(self) -> str:
        """The address at which the slot's process listens, or '' if it has none or it is unknown."""
        return (self.identity or Identity()).endpoint

    @property
    def samples(self) -> int:
        """The samples on which this slot's processes have trained: `earlier_samples` plus the latest report's."""
        return self.earlier_samples + (self.report.samples if self.report else 0)

    @property
    def last_seen(self) -> float:
        """The time of the last heartbeat or, if no process has registered, the last change minus any silence."""
        if self.process is None:
            return self.changed_at - self.silence
        return self.process.last_seen

    def was_requested_as(self, rank: int | None) -> bool:
        """Return whether the slot's process requested `rank`. None matches a process that requested no rank."""
        return self.identity is not None and self.identity.wanted_rank == rank

    def note_heartbeat(self, now: float) -> None:
        """Record a heartbeat of the slot's process at `now`. Do nothing if no process has registered."""
        if self.process is not None:
            self.process.note_heartbeat(now)

    def is_dead(self, now: float, silence_limit: float) -> bool:
        """Return whether the process is unreachable and has been silent for more than `silence_limit` seconds.

        If no process has registered with this scheduler, silence alone decides.
        """
        if self.process is None:
            return now - self.last_seen > silence_limit
        return self.process.is_dead(now, silence_limit)

    def gone(self) -> Gone:
        """Return the entry by which other processes learn that this slot is not live.

        The entry has the role, rank, incarnation, exit code and silence. It counts a vacant slot as lost too, and a
        finished one as not lost.
        """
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
        """Describe the slot as in 'worker 1 (host a, pid 7)', with its state if it is not live."""
        details = str(self.identity or Identity())
        if not self.is_live:
            details += f"; {self.state}"
        return f"{self.role} {self.rank} ({details})"

    def status(self, now: float) -> ProcessStatus:
        """Return the slot's row for a `Status` message. A reconnecting slot is shown as active."""
        state = self.state
        if state is SlotState.RECONNECTING:
            state = SlotState.ACTIVE  # The process is presumed to be still training.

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
    """The scheduler's roster: all slots of a job, by role and rank."""

    workers: Mapping[int, Slot]
    servers: Mapping[int, Slot]
    _by_node: dict[str, Slot] = field(default_factory=dict)
    """The slots that have a process, by its node id, in the order of registration."""

    @classmethod
    def vacant(cls, num_workers: int, num_servers: int) -> SlotTable:
        """Create a table whose worker and server slots are all vacant."""
        workers = {rank: Slot(Role.WORKER, rank) for rank in range(num_workers)}
        servers = {rank: Slot(Role.SERVER, rank) for rank in range(num_servers)}
        return cls(workers, servers)

    # --- changes ---------------------------------------------------------------------------------------------------

    def apply(self, slot: Slot, event: SlotEvent, now: float) -> None:
        """Move `slot` to the state that follows `event`, and record the time and, for a loss, the silence.

        A slot that becomes live forgets its exit code. Raises `TransitionError` if the event is not allowed in the
        slot's state.
        """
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

    def occupy(self, slot: Slot, event: SlotEvent, process: RegisteredProcess, now: float) -> None:
        """Apply `event` to `slot`, and make `process` its holder.

        With `REPLACE`, the incarnation advances, and the previous process's state is reset. Its samples and throughput
        are kept as the slot's earlier ones.
        """
        self.apply(slot, event, now)
        if slot.process is not None:
            del self._by_node[slot.node]
        slot.process = process
        self._by_node[process.node] = slot

        # A process that registers again names the rank that it holds, but its launcher knows it by its first request.
        if slot.identity is None or event is SlotEvent.REPLACE:
            slot.identity = Identity.of(process.register)

        if event is SlotEvent.REPLACE:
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
        """Return the slots of `role` by rank. The mapping is empty for the scheduler's role."""
        return {Role.WORKER: self.workers, Role.SERVER: self.servers}.get(role, {})

    def of_node(self, node: str) -> Slot | None:
        """Return the slot whose latest process has the transport id `node`, even if it is gone, or else None."""
        return self._by_node.get(node)

    def named_by(self, sender: str, report: Exited) -> Slot | None:
        """Return the slot of the process whose exit `report` announces, or None if it is unknown or was replaced.

        `sender` is either that process itself or its launcher.
        """
        slots = self.of_role(report.role)
        slot = slots.get(report.rank)
        if slot is not None and slot is self.of_node(sender):
            return slot

        # A launcher knows a process by the rank that it requested. In a gossip job, it may have got a higher one.
        requested = [other for other in slots.values() if other.is_live and other.was_requested_as(report.rank)]
        slot = max(requested, key=lambda other: other.rank, default=slot)

        # A report about an earlier incarnation concerns a process that has been replaced since.
        if slot is not None and report.incarnation is not None and report.incarnation < slot.incarnation:
            return None
        return slot

    def slots(self) -> list[Slot]:
        """Return all slots in any state, the workers' before the servers'."""
        return [*self.workers.values(), *self.servers.values()]

    def live(self) -> list[Slot]:
        """Return the workers' and servers' slots that are active or reconnecting."""
        return [slot for slot in self.slots() if slot.is_live]

    def live_workers(self) -> list[Slot]:
        """Return the workers' slots that are active or reconnecting."""
        return [slot for slot in self.workers.values() if slot.is_live]

    def active(self) -> list[Slot]:
        """Return the live slots to which messages can be sent, in the order of registration."""
        return [slot for slot in self._by_node.values() if slot.state is SlotState.ACTIVE]

    def gone(self) -> list[Gone]:
        """Return a `Gone` entry for each slot that is not live."""
        return [slot.gone() for slot in self.slots() if not slot.is_live]

    def replacements(self) -> list[Replacement]:
        """Return a `Replacement` entry for each active slot whose process is not its first."""
        return [
            Replacement(slot.rank, slot.incarnation, slot.has_entered) for slot in self.active() if slot.incarnation
        ]
