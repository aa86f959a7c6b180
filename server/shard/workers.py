"""Whose pushes one server waits for, while workers are lost and other processes take their places. Pure.

Without `min_workers`, every round needs every worker. With it, rounds go on without a lost worker while at least so
many are left. The process that takes its place has a higher `incarnation` number, by which the server tells it from its
predecessor, should that wake up. Nobody waits for the newcomer until it enters the rounds of a key, which it does just
before its first push (`kvstore/distributed/startup/assign`).

A worker that has missed a round's deadline is *late*: nobody waits for it either, until it enters again.
"""

from __future__ import annotations

import math

from kvstore.errors import PeerLostError
from kvstore.network.messages import Assign, Declare, Gone, Message, Pull, Push, ReadState, WriteState
from kvstore.network.messages.rows import ReadRows, WriteRows
from kvstore.shared_types import Key, Role

_OF_VALUES = (Push, Pull, Assign, Declare, ReadState, WriteState, ReadRows, WriteRows)


class Workers:
    """The `count` workers of the job, by rank. `gone` has those that are out."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.min_workers = 0
        self.gone: dict[int, Gone] = {}
        self._vacant: set[int] = set()
        """Ranks that are out, and for which no newcomer has entered: new keys do not wait for them."""
        self._counts_from: dict[Key, dict[int, float]] = {}
        """For each key, the round from which a rank that was lost counts again; infinity until it has entered."""
        self._late: dict[Key, set[int]] = {}
        self._successors: dict[int, tuple[int, str]] = {}
        """The incarnation and the address of each process that has taken the place of a lost worker."""

    def lose(self, gone: Gone) -> bool:
        """Note that a worker is out. False if that is known, or if another process has its place."""
        incarnation, _ = self._successors.get(gone.rank, (0, ""))
        if gone.rank in self.gone or gone.incarnation < incarnation:
            return False
        self.gone[gone.rank] = gone
        self._vacate(gone.rank)
        return True

    def replace(self, rank: int, incarnation: int, sender: str) -> bool:
        """Let a process have the place of a lost worker. False if it has it already, or is the rank's first."""
        if incarnation <= self._successors.get(rank, (0, ""))[0]:
            return False
        self.gone.pop(rank, None)
        self._successors[rank] = incarnation, sender
        self._vacate(rank)
        return True

    def was_replaced(self, rank: int) -> bool:
        return rank in self._successors

    def _vacate(self, rank: int) -> None:
        for late in self._late.values():
            late.discard(rank)
        if self.min_workers:
            self._vacant.add(rank)
            for counts_from in self._counts_from.values():
                counts_from[rank] = math.inf

    def add_key(self, key: Key) -> None:
        self._counts_from.setdefault(key, dict.fromkeys(self._vacant, math.inf))

    def enter(self, rank: int, key: Key, after: int) -> None:
        """Wait for the pushes of a newcomer from the round after `after` on."""
        self._vacant.discard(rank)
        self._counts_from[key][rank] = after + 1
        self._late.get(key, set()).discard(rank)

    def withdraw(self, rank: int, key: Key) -> None:
        """Do not wait for the pushes of a live worker, until it enters."""
        if (counts_from := self._counts_from.get(key)) is not None and counts_from.get(rank) != math.inf:
            counts_from[rank] = math.inf
            self._late.setdefault(key, set()).add(rank)

    def is_late(self, rank: int, key: Key) -> bool:
        return rank in self._late.get(key, ())

    @property
    def quorum(self) -> int:
        """The fewest workers with which a round completes."""
        return max(self.min_workers, 1)

    def active(self, key: Key) -> set[int]:
        """Return the live workers that take part in the key's rounds."""
        counts_from = self._counts_from.get(key, {})
        return {rank for rank in range(self.count) if rank not in self.gone and counts_from.get(rank) != math.inf}

    def awaited(self, key: Key, number: int, there: set[int]) -> list[int]:
        """Return the ranks that round `number` of a key needs beside those that are `there`."""
        absent = [rank for rank in range(self.count) if rank not in there]
        counts_from = self._counts_from.get(key)
        if not (absent and counts_from):
            return absent
        lost = sum(first == math.inf for first in counts_from.values())
        if self.count - lost < self.quorum:  # too few are left: wait for everybody
            return absent
        awaited = [rank for rank in absent if number >= counts_from.get(rank, 0)]
        return awaited if awaited or there else sorted(self._late.get(key, ()))  # theirs may be the only pushes

    def has_place(self, rank: int, sender: str) -> bool:
        """Whether this process, which took the place of a lost one, still has it."""
        return rank not in self.gone and self._successors[rank][1] == sender

    def check(self, sender: str, message: Message) -> None:
        """Keep a worker that was taken for lost from reading or writing values, if rounds go on without it.

        Raises:
            PeerLostError: the sender is such a worker.
        """
        if not self.min_workers or not isinstance(message, _OF_VALUES):
            return
        gone = self.gone.get(message.rank)
        if gone and gone.lost and not (isinstance(message, Declare) and message.incarnation > gone.incarnation):
            text = f"worker {message.rank} was declared lost, and rounds have continued without it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)
        incarnation, successor = self._successors.get(message.rank, (0, sender))
        if sender != successor and not (isinstance(message, Declare) and message.incarnation > incarnation):
            text = f"worker {message.rank} was declared lost, and another process has replaced it"
            raise PeerLostError(text, role=Role.WORKER.value, rank=message.rank)
