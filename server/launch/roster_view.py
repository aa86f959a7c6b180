"""The supervisor's read-only copy of the scheduler's roster, which says which processes are present, lost or gone.

The supervisor has no other source for that.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvstore.launchers.link import LAST
from kvstore.network.messages import ProcessStatus, Status
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.shared_types import Role
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


@dataclass(frozen=True)
class RosterView:
    """The latest roster that the scheduler has reported. The default instance stands in before any report.

    Attributes:
        slots: The status of each worker and server. It is empty until the job is known to have started.
        awaits_start: Whether the scheduler has just answered that the job has not started.
        waiting: The ranks of the workers that have created their store, and wait for the start.
        is_final: Whether the scheduler sent this roster as it exited, because no worker is in the job any more.
    """

    slots: tuple[ProcessStatus, ...] = ()
    awaits_start: bool = False
    waiting: tuple[int, ...] = ()
    is_final: bool = False

    def updated(self, status: Status | None) -> RosterView:
        """Return the view that follows from the scheduler's `status`, which is None if it did not answer.

        Once the job has started, the known slots are kept if there is no answer, or if the answer shows no started job.
        """
        if status is None:
            return replace(self, awaits_start=False, waiting=())  # The job may have started since the last answer.

        # The job has started once any process is past joining.
        occupied = [slot for slot in status.processes if slot.state != SlotState.VACANT]
        if any(slot.state != SlotState.JOINING for slot in occupied):
            return RosterView(tuple(status.processes), is_final=status.sequence == LAST)

        if self.has_started:
            return self  # The answer comes from a replacement scheduler, with which nobody has registered yet.
        waiting = tuple(slot.rank for slot in occupied if slot.role is Role.WORKER)
        return RosterView(awaits_start=True, waiting=waiting)

    @property
    def has_started(self) -> bool:
        """Whether the job is known to have started, which is so once the view has slots."""
        return bool(self.slots)

    def state_of(self, rank: int) -> str | None:
        """Return the `SlotState` of a worker (in a gossip job, the phase of an active one); None if it is unknown.

        While the job awaits its start, every rank is `JOINING`.
        """
        if self.awaits_start:
            return SlotState.JOINING
        for slot in self.slots:
            if slot.role is Role.WORKER and slot.rank == rank:
                return slot.state
        return None

    def failed_before_push(self, rank: int) -> bool:
        """Return whether the worker `rank` is lost, and reported an error of its own before it had pushed anything."""
        slot = self.workers(SlotState.LOST).get(rank)
        if slot is None or not slot.failed:
            return False
        return slot.report is None or slot.report.sent_bytes == 0

    def workers(self, state: SlotState) -> dict[int, ProcessStatus]:
        """Return the workers' slots that are in this state, by rank."""
        return {slot.rank: slot for slot in self.slots if slot.role is Role.WORKER and slot.state == state}

    @property
    def lost_servers(self) -> list[ProcessSlot]:
        """The servers that the roster lists as lost. Their processes may still run, behind a link that is down."""
        lost = [slot for slot in self.slots if slot.state == SlotState.LOST]
        return [ProcessSlot(slot.role, slot.rank) for slot in lost if slot.role is Role.SERVER]

    @property
    def has_finished(self) -> bool:
        """Whether the training is over: a worker has finished, no other is in the job, and no server was lost."""
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        return states - {SlotState.LOST, SlotState.VACANT} == {SlotState.LEFT} and not self.lost_servers

    @property
    def ended_unmerged(self) -> bool:
        """Whether a worker has left with unmerged local steps, and none has gone on to a later round or to `finish`."""
        left = [slot.report for slot in self.workers(SlotState.LEFT).values() if slot.report is not None]
        latest_round = max((report.round for report in left), default=0)

        # A worker that was lost after `finish` has merged the model too.
        reports = [slot.report for slot in self.slots if slot.report is not None and slot.report.round >= latest_round]
        has_final_model = any(report.has_finished and not report.lacks_finish for report in reports)
        return any(report.lacks_finish and report.round == latest_round for report in left) and not has_final_model

    @property
    def tally(self) -> Tally | None:
        """The count of trained samples or steps, as reported by the worker that finished at the latest round.

        It is None if there is no such report. Among equal rounds, a tally that is at its limit wins, because only the
        worker that stopped the job knows why.
        """
        reports = [slot.report for slot in self.workers(SlotState.LEFT).values() if slot.report is not None]

        # `max` returns the first of equal rounds, so sort the tallies that are at their limit to the front.
        reports.sort(key=lambda report: not (report.tally and report.tally.is_at_limit))
        return max(reports, key=lambda report: report.round).tally if reports else None

    @property
    def throughputs(self) -> list[Throughput]:
        """The throughput measurements of all workers, including workers that were lost or replaced."""
        latest = [slot.report.throughput for slot in self.slots if slot.report is not None]

        # A slot's earlier throughput is that of the workers that held it before.
        return [
            throughput
            for throughput in (*latest, *(slot.earlier_throughput for slot in self.slots))
            if throughput is not None
        ]

    @property
    def first_step(self) -> int | None:
        """The step at which this launch began to train, or None if no initial worker has reported its throughput.

        It is the lowest first step among all `throughputs`.
        """
        for slot in self.slots:
            # Only a worker that joined later reports a `first_step` of its own.
            if (report := slot.report) and report.throughput and report.first_step is None:
                return min(throughput.first_step for throughput in self.throughputs)
        return None

    @property
    def failed_checkpoints(self) -> tuple[int, str]:
        """The number of latest checkpoints that have failed, and the cause, according to the finished workers.

        It is the highest count that one of them has reported, or `(0, "")` without a report.
        """
        reports = [slot.report for slot in self.workers(SlotState.LEFT).values() if slot.report is not None]
        return max((report.failed_checkpoints for report in reports), default=(0, ""))

    @property
    def shortfall(self) -> str:
        """The warning that the model may be worse than one machine's, or ''.

        It comes from the worker that began earliest, among those that have finished the training.
        """
        reports = [slot.report for slot in self.slots if slot.report is not None and slot.report.has_finished]
        return min(reports, key=lambda report: report.first_step or 0).shortfall if reports else ""

    @property
    def failed_after_training(self) -> bool:
        """Whether all workers' slots are lost or vacant, and a script has raised an error after its last round."""
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        failed_reports = [slot.report for slot in self.workers(SlotState.LOST).values() if slot.failed]
        return states <= {SlotState.LOST, SlotState.VACANT} and any(
            report and report.has_finished for report in failed_reports
        )

    @property
    def all_workers_lost(self) -> bool:
        """Whether the job is over although no worker has finished.

        The roster must be final, and every worker's slot lost or vacant.
        """
        states = {slot.state for slot in self.slots if slot.role is Role.WORKER}
        return self.is_final and states <= {SlotState.LOST, SlotState.VACANT}
