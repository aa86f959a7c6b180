"""The address of each worker's current process. A worker that was declared lost may wake up, and is refused. Pure."""

from __future__ import annotations

from kvstore.errors import PeerLostError, ProtocolError
from kvstore.network import messages
from kvstore.network.messages import Message, ReadState, WriteState
from kvstore.network.messages.rows import ReadRows, WriteRows
from kvstore.runtime.roster import RosterCopy
from kvstore.shared_types import Role

_ABOUT_VALUES = (
    messages.Push,
    messages.Pull,
    messages.Assign,
    messages.Declare,
    ReadState,
    WriteState,
    ReadRows,
    WriteRows,
)


class WorkerAddresses:
    """Learns addresses from declarations. The `roster` says which incarnation of a rank is the current one."""

    def __init__(self, num_workers: int, roster: RosterCopy) -> None:
        self._num_workers = num_workers
        self._roster = roster
        self._declared: dict[int, tuple[int, str]] = {}
        """By rank, the incarnation and the address of the latest process that has declared keys."""

    def all(self) -> list[str]:
        return [address for _, address in self._declared.values()]

    def of(self, rank: int) -> str | None:
        return self._declared[rank][1] if rank in self._declared else None

    def note(self, sender: str, message: messages.Declare) -> bool:
        """Record the sender of a declaration. Return True if it is a replacement's first message to this server.

        Raises:
            ProtocolError: the job has no such rank.
        """
        rank = message.rank
        incarnation = message.incarnation
        if rank >= self._num_workers:
            raise ProtocolError(f"declaration by rank {rank}, but the job has ranks 0 to {self._num_workers - 1}")
        self._roster.note_replacement(rank, incarnation)  # the scheduler's notice may come later
        if rank in self._declared and incarnation <= self._declared[rank][0]:
            return False
        self._declared[rank] = incarnation, sender
        return incarnation > 0

    def is_current(self, rank: int, sender: str) -> bool:
        """Return whether the sender is the process that holds this rank now."""
        slot = self._roster.worker(rank)
        return slot.gone is None and self._declared.get(rank) == (slot.incarnation, sender)

    def check(self, sender: str, message: Message) -> None:
        """Keep a worker that was declared lost from reading or writing values.

        Raises:
            PeerLostError: the sender is such a worker.
        """
        if not isinstance(message, _ABOUT_VALUES):
            return
        slot = self._roster.worker(message.rank)
        if slot.gone is not None and slot.gone.lost:
            text = f"worker {message.rank} was declared lost, and rounds have continued without it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)
        if slot.incarnation and self._declared.get(message.rank) != (slot.incarnation, sender):
            text = f"worker {message.rank} was declared lost, and another process has replaced it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)
