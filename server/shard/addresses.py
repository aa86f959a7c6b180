"""Tracks the address of the process that currently holds each worker rank.

A worker that was declared lost may wake up again. Its reads and writes of values are then refused.

This module is pure: it uses no sockets, threads or clocks.
"""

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
"""The types of the messages that read or write values, which a lost worker may not send."""


class WorkerAddresses:
    """A table of the workers' addresses by rank, learned from their `Declare` messages.

    The `roster` says which incarnation of a rank is the current one.
    """

    def __init__(self, num_workers: int, roster: RosterCopy) -> None:
        self._num_workers = num_workers
        self._roster = roster
        self._declared: dict[int, tuple[int, str]] = {}
        """By rank, the incarnation and the address of the latest process that has declared keys."""

    def all(self) -> list[str]:
        """Return the latest address of every rank that has declared keys, including ranks that are gone."""
        return [address for _, address in self._declared.values()]

    def of(self, rank: int) -> str | None:
        """Return the latest address of `rank`, or None if it has not declared any keys."""
        return self._declared[rank][1] if rank in self._declared else None

    def note(self, sender: str, message: messages.Declare) -> bool:
        """Record the address of a declaration's sender, and report its incarnation to the roster.

        The incarnation counts the processes that held the rank before. The address is replaced only by a later
        incarnation's.

        Returns:
            Whether this is a replacement worker's first declaration to this server.

        Raises:
            ProtocolError: The job has no such rank.
        """
        rank = message.rank
        incarnation = message.incarnation
        if rank >= self._num_workers:
            raise ProtocolError(f"declaration by rank {rank}, but the job has ranks 0 to {self._num_workers - 1}")

        # The scheduler's notice of a replacement may arrive later than the replacement's own message.
        self._roster.note_replacement(rank, incarnation)
        if rank in self._declared and incarnation <= self._declared[rank][0]:
            return False

        self._declared[rank] = incarnation, sender
        return incarnation > 0

    def is_current(self, rank: int, sender: str) -> bool:
        """Return whether the sender is the process that holds this rank now.

        The roster must not list the rank as gone, and the rank's recorded declaration must come from `sender`, with the
        roster's incarnation.
        """
        slot = self._roster.worker(rank)
        return slot.gone is None and self._declared.get(rank) == (slot.incarnation, sender)

    def check(self, sender: str, message: Message) -> None:
        """Refuse a message that reads or writes values if its sender was declared lost. Other messages always pass.

        Raises:
            PeerLostError: The sender's rank is lost, or another process has replaced the sender.
        """
        if not isinstance(message, _ABOUT_VALUES):
            return

        slot = self._roster.worker(message.rank)
        if slot.gone is not None and slot.gone.lost:
            text = f"worker {message.rank} was declared lost, and rounds have continued without it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)

        # An incarnation above 0 means that the rank was replaced. Only the replacement's address may then use it.
        if slot.incarnation and self._declared.get(message.rank) != (slot.incarnation, sender):
            text = f"worker {message.rank} was declared lost, and another process has replaced it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)
