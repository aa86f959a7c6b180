"""The supervisor's read-only copy of the scheduler's roster: its only source for who is present, lost or has left."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvstore.launchers.link import LAST
from kvstore.network.messages import ProcessStatus, Status
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.processes.output import Process
from kvstore.shared_types import Role
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


@dataclass(frozen=True)
class RosterView:
    """The latest roster that the scheduler has reported. The default knows nothing.

    Attributes:
        slots: one for each worker and server; empty until the job is known to have started.
        awaits_start: the scheduler has just answered that the job has not started.
        waiting: the workers that have created their store, and wait for that start.
        is_final: the scheduler sent it as it exited, because no worker is in the job any more.
    """

    slots: tuple[ProcessStatus, ...] = ()
    awaits_start: bool = False
    waiting: tuple[int, ...] = ()
    is_final: bool = False

    def updated(self, status: Status | None) -> RosterView:
        """Return the view after the scheduler's answer, or after it has failed to answer (None)."""
        if status is None:
            return replace(self, awaits_start=False, waiting=())  # the job may have started since the last answer
        taken = [slot for slot in status.processes if slot.state != SlotState.VACANT]
        if any(slot.state != SlotState.JOINING for slot in taken):
            return RosterView(tuple(status.processes), is_final=status.sequence == LAST)
        if self.has_started:
            return self  # the answer comes from a replacement scheduler, with which nobody has registered yet
        waiting = tuple(slot.rank for slot in taken if slot.role is Role.WORKER)
        return RosterView(awaits_start=True, waiting=waiting)

    @property
    def has_started(self) -> bool:
        return bool(self.slots)

    def state_of(self, rank: int) -> str | None:
        """Return the `SlotState` of a worker (in a gossip job, the phase of an active one); None if it is unknown."""
        if self.awaits_start:
            return SlotState.JOINING
        for slot in self.slots:
            if slot.role is Role.WORKER and slot.rank == rank:
                return slot.state
        return None

    def failed_before_push(self, rank: int) -> bool:
        """Return whether a worker has reported an error of its own, and no push before that."""
        slot = self.workers(SlotState.LOST).get(rank)
        if slot is None or not slot.failed:
            return False
        return slot.report is None or slot.report.sent_bytes == 0

    def workers(self, state: SlotState) -> dict[int, ProcessStatus]:
        """Return the workers' slots that are in this state, by rank."""
        return {slot.rank: slot for slot in self.slots if slot.role is Role.WORKER and slot.state == state}

    @property
    def lost_servers(self) -> list[Process]:
        """Their processes may still be running, behind a link that is down."""
        lost = [slot for slot in self.slots if slot.state == SlotState.LOST]
        return [Process(slot.role, slot.rank) for slot in lost if slot.role is Role.SERVER]

    @property
    def has_finished(self) -> bool:
        """Whether the training is over: a worker has finished, no other is in the job, and no server was lost."""
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        return states - {SlotState.LOST, SlotState.VACANT} == {SlotState.LEFT} and not self.lost_servers

    @property
    def tally(self) -> Tally | None:
        """That of the worker which has finished at the latest round. Only the one that stopped a job knows why."""
        reports = [slot.report for slot in self.workers(SlotState.LEFT).values() if slot.report is not None]
        reports.sort(key=lambda report: not (report.tally and report.tally.is_at_limit))
        return max(reports, key=lambda report: report.round).tally if reports else None

    @property
    def throughputs(self) -> list[Throughput]:
        """What the workers have measured, including those that were lost or replaced."""
        latest = [slot.report.throughput for slot in self.slots if slot.report is not None]
        return [one for one in (*latest, *(slot.earlier_throughput for slot in self.slots)) if one is not None]

    @property
    def first_step(self) -> int | None:
        """The step at which this launch began to train, if a worker that began with it has said so."""
        for slot in self.slots:
            if (report := slot.report) and report.throughput and report.first_step is None:
                return min(one.first_step for one in self.throughputs)
        return None

    @property
    def failed_checkpoints(self) -> tuple[int, str]:
        """How many of the last checkpoints have failed, and why, according to the workers that have finished."""
        reports = [slot.report for slot in self.workers(SlotState.LEFT).values() if slot.report is not None]
        return max((report.failed_checkpoints for report in reports), default=(0, ""))

    @property
    def shortfall(self) -> str:
        """The warning of the worker that has seen the most of the training to its end, or ''."""
        reports = [slot.report for slot in self.slots if slot.report is not None and slot.report.has_finished]
        return min(reports, key=lambda report: report.first_step or 0).shortfall if reports else ""

    @property
    def failed_after_training(self) -> bool:
        """Whether no worker is left or has ended well, and a script has raised an error after its last round."""
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        failed = [slot.report for slot in self.workers(SlotState.LOST).values() if slot.failed]
        return states <= {SlotState.LOST, SlotState.VACANT} and any(one and one.has_finished for one in failed)

    @property
    def all_workers_lost(self) -> bool:
        """Whether the job is over although no worker has finished."""
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        return self.is_final and states <= {SlotState.LOST, SlotState.VACANT}
