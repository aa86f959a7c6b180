"""A process's copy of the scheduler's roster (`server/scheduler/roster.py`): which process holds each slot. No I/O.

News also arrives by other routes, before the scheduler's message or while the scheduler is down: a server sees a
replacement's first request, and a worker sees a server's error. So a slot only moves forward, in this order, and older
news changes nothing:

    incarnation 0, gone, incarnation 1 entering, incarnation 1 in the rounds, gone, incarnation 2 entering, ...

The exception is a gossip job, in which a lost worker returns as the same incarnation.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from kvstore.network.messages import Gone, Replacement, Roster
from kvstore.shared_types import Role


class SlotState(StrEnum):
    """The state of a slot, which is a role and a rank. The values appear in `ProcessStatus`."""

    VACANT = "vacant"  # It was never taken, or was given up on purpose.
    RECONNECTING = "reconnecting"  # A restarted scheduler waits for its process. It is shown as active.
    ACTIVE = "active"
    LEFT = "left"  # Its process has finished.
    LOST = "lost"
    JOINING = "joining"  # Only in `ProcessStatus`: a process that waits for the start, and has no slot yet.


@dataclass(frozen=True)
class KnownSlot:
    """The latest known state of one slot. The defaults describe the process that began the job.

    Attributes:
        incarnation: The number of processes that held the slot before its latest one.
        has_entered: Whether that process takes part in rounds. A replacement worker does not while it catches up.
        gone: How that process left or was lost, or None while it is in the job.
    """

    incarnation: int = 0
    has_entered: bool = True
    gone: Gone | None = None

    @property
    def in_rounds(self) -> bool:
        """Whether the slot's process is in the job and takes part in rounds."""
        return self.gone is None and self.has_entered


_ORIGINAL = KnownSlot()


class RosterCopy:
    """One process's record of the slots whose processes are gone or were replaced.

    A slot is a role and a rank, and its incarnation counts the processes that held it before. One thread updates the
    record, and any thread may read it.

    Attributes:
        job_is_over: Whether the scheduler has said that no worker is left, and that none will come.
    """

    def __init__(self) -> None:
        """Start with no news: every slot is held by its original process, and the job is not over."""
        self.job_is_over = False
        self._slots: dict[tuple[Role, int], KnownSlot] = {}

    def worker(self, rank: int) -> KnownSlot:
        """Return the known state of a worker's slot. Without any news, it is held by its original process."""
        return self._slots.get((Role.WORKER, rank)) or _ORIGINAL

    @property
    def is_unchanged(self) -> bool:
        """Whether this copy has no record of any process that has left, was lost or was replaced."""
        return not self._slots

    def gone(self, role: Role | None = None) -> list[Gone]:
        """Return the processes that have left or were lost, of one `role` or of all. This includes a lost scheduler."""
        # The dict is copied because the updating thread may change it meanwhile.
        departures = [slot.gone for slot in self._slots.copy().values() if slot.gone is not None]
        return [gone for gone in departures if role in (None, gone.role)]

    def num_dead(self, role: Role | None = None) -> int:
        """Return how many processes of `role` (None: any) were lost. Finished ones and vacant slots do not count."""
        return sum(gone.lost and not gone.vacant for gone in self.gone(role))

    def is_leader(self, rank: int) -> bool:
        """Return whether no worker of a lower rank takes part in rounds."""
        return not any(self.worker(lower).in_rounds for lower in range(rank))

    def note_gone(self, gone: Gone) -> bool:
        """Record that a process is gone, and return whether that is news. An older incarnation is ignored."""
        known = self._slots.get((gone.role, gone.rank), KnownSlot())
        if gone.incarnation < known.incarnation:
            return False
        if gone.incarnation == known.incarnation and known.gone is not None:
            return False
        self._set_gone(gone)
        return True

    def note_replacement(self, rank: int, incarnation: int, has_entered: bool = False) -> None:
        """Record that a later incarnation holds a worker's slot, or that it has entered the rounds.

        Older news is ignored, as is the entry of an incarnation that is already gone.
        """
        known = self.worker(rank)
        if incarnation > known.incarnation:
            self._slots[Role.WORKER, rank] = KnownSlot(incarnation, has_entered)
        elif incarnation == known.incarnation and has_entered and known.gone is None:
            self._slots[Role.WORKER, rank] = replace(known, has_entered=True)

    def follow(self, roster: Roster) -> list[Gone]:
        """Apply a `Roster` message of the scheduler, and return the departures that were not known yet.

        The message is merged into the copy, so slots that it does not list keep their state. `job_is_over` is
        overwritten.
        """
        self.job_is_over = roster.job_is_over
        for worker in roster.replacements:
            self.note_replacement(worker.rank, worker.incarnation, worker.has_entered)

        new_departures = []
        for gone in roster.gone:
            if self.note_gone(gone):
                new_departures.append(gone)
            elif gone.incarnation == self._slots[gone.role, gone.rank].incarnation:
                self._set_gone(gone)  # The details may have changed: a slot that was left becomes vacant.
        return new_departures

    def forget_returned(self, roster: Roster) -> None:
        """Forget all slots that `roster` does not list as gone, since in a gossip job their processes are back."""
        listed = {(gone.role, gone.rank) for gone in roster.gone}
        self._slots = {key: slot for key, slot in self._slots.items() if key in listed}

    def as_message(self) -> Roster:
        """Return this copy as a `Roster` message, from which a restarted scheduler rebuilds its roster."""
        # A slot that is recorded but not gone has a replacement.
        replacements = []
        for (_, rank), slot in self._slots.items():
            if slot.gone is None:
                replacements.append(Replacement(rank, slot.incarnation, slot.has_entered))
        return Roster(gone=self.gone(), replacements=replacements)

    def _set_gone(self, gone: Gone) -> None:
        """Overwrite the slot's record with this departure, without comparing it to what is known."""
        self._slots[gone.role, gone.rank] = KnownSlot(gone.incarnation, has_entered=False, gone=gone)
