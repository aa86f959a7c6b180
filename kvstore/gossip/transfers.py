"""Carries the payloads between gossip workers: exchanged values, models and probes. Pure.

A message with a payload (`Bulk`) is the *head* of a transfer. A small payload comes with it. A larger one follows in
`Segment`s, so that the receiver sees it advance, and the receiver's `Receipt`s show that to the sender.

A payload is never sent again for being slow. A sender that hears nothing *asks*: it repeats the head alone. Since a
connection keeps the order of its messages, the question arrives after all segments that were sent before it. If some
are missing then, the connection has broken and lost them. The receiver says so, and the sender resumes at the first.

Between two addresses there is one transfer of each kind at a time. A newer one takes the place of the older.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, count
from typing import NamedTuple

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.gossip.deadlines import SEGMENT
from kvstore.network.messages.gossip import Exchange, Load, Model, Receipt, Segment
from kvstore.network.wire import frame_bytes
from kvstore.runtime.state_machine import Action, Reconnect, Send
from kvstore.shared_types import Frame

WINDOW = 4 << 20
"""A sender has at most this many bytes without a receipt. The receiver sends one after each quarter at the latest."""

Head = Exchange | Model | Load
_KINDS = (Exchange, Model, Load)


@dataclass(eq=False)
class Outflow:
    """A payload on its way to worker `rank` at address `to`.

    Attributes:
        parts, ends: the payload, and the offset at which each part ends.
        active_at: when it last advanced, or was asked about.
        sent, confirmed: the bytes that were handed to the connection, and those that have a receipt.
        turn: 1, plus the number of times that sending has resumed.
        seconds: how long it took; None until all has arrived.
    """

    to: str
    rank: int
    head: Head
    parts: list[memoryview]
    ends: list[int]
    began: float
    active_at: float
    sent: int = 0
    confirmed: int = 0
    turn: int = 1
    seconds: float | None = None

    def take(self, size: int) -> bytes:
        """Return up to `size` bytes that have not been sent."""
        taken = []
        stop = min(self.sent + size, self.head.size)
        while self.sent < stop:
            index = bisect_right(self.ends, self.sent)
            start = self.sent - (self.ends[index] - self.parts[index].nbytes)
            taken.append(self.parts[index][start : start + stop - self.sent])
            self.sent += taken[-1].nbytes
        return b"".join(taken)


@dataclass(eq=False)
class Inflow:
    """A payload that is arriving, or has arrived. `confirmed`, `confirmed_at`: of the last receipt."""

    head: Head
    began: float
    active_at: float
    confirmed_at: float
    received: int = 0
    confirmed: int = 0
    content: bytearray = field(default_factory=bytearray)

    @property
    def is_complete(self) -> bool:
        return self.received == self.head.size


class Arrival(NamedTuple):
    """What follows from a message. `frames` is the payload of `head`, once: when it has become complete."""

    actions: list[Action]
    head: Head | None = None
    frames: Sequence[Frame] | None = None


class Transfers:
    """All transfers of one worker.

    Attributes:
        sent, received: bytes of payloads by the type of their head, including those that were sent twice.
        slow_progress_at: when a transfer last advanced that takes long enough to matter for the timeouts of calls.
    """

    def __init__(self, config: Config) -> None:
        self.sent: Counter[type] = Counter()
        self.received: Counter[type] = Counter()
        self.slow_progress_at = -math.inf
        self._config = config
        self._numbers = count(1)
        self._outflows: dict[tuple[str, type], Outflow] = {}
        self._inflows: dict[tuple[str, type], Inflow] = {}
        self._progressed_at: dict[int, float] = {}

    def progressed_at(self, rank: int) -> float:
        """Return when bytes last arrived from or at a worker. Transfers of any kind count, as they share a link."""
        return self._progressed_at.get(rank, -math.inf)

    def arriving(self, rank: int) -> list[Inflow]:
        """Return the incomplete transfers from a worker."""
        return [inflow for inflow in self._inflows.values() if inflow.head.rank == rank and not inflow.is_complete]

    def outflow(self, to: str, kind: type) -> Outflow | None:
        """Return the incomplete transfer of a kind to an address."""
        return self._outflows.get((to, kind))

    # --- sending --------------------------------------------------------------------------------------------------

    def send(self, to: str, rank: int, head: Head, frames: Sequence[Frame], now: float) -> tuple[Outflow, list[Action]]:
        """Begin a transfer to worker `rank`. The frames must not change until it is over."""
        parts = [memoryview(frame).cast("B") for frame in frames if frame_bytes(frame)]
        ends = list(accumulate(part.nbytes for part in parts))
        head = structs.replace(head, transfer=next(self._numbers), size=ends[-1] if ends else 0)
        outflow = self._outflows[to, type(head)] = Outflow(to, rank, head, parts, ends, now, now)
        if head.size > SEGMENT:
            return outflow, [Send(to, head), *self._fill_window(outflow)]
        self.sent[type(head)] += head.size
        return outflow, [Send(to, head, [outflow.take(SEGMENT)])]

    def ask(self, outflow: Outflow, now: float) -> list[Action]:
        """Repeat the head without the payload. The receiver says what it lacks, or answers the head again."""
        outflow.active_at = now
        return [Send(outflow.to, structs.replace(outflow.head, sent=outflow.sent, turn=outflow.turn))]

    def cancel(self, outflow: Outflow) -> list[Action]:
        """Give up a transfer on a connection that this worker opened. Its queued segments would delay the next one."""
        key = outflow.to, type(outflow.head)
        if self._outflows.get(key) is not outflow:
            return []
        del self._outflows[key]
        return [Reconnect(outflow.to)] if outflow.sent - outflow.confirmed > SEGMENT else []

    def receive_receipt(self, sender: str, receipt: Receipt, now: float) -> list[Action]:
        found = (self._outflows.get((sender, kind)) for kind in _KINDS)
        outflow = next((flow for flow in found if flow and flow.head.transfer == receipt.transfer), None)
        if outflow is None or receipt.received > outflow.head.size:
            return []
        if receipt.received > outflow.confirmed:
            outflow.confirmed, outflow.sent = receipt.received, max(outflow.sent, receipt.received)
            self._note_progress(outflow, outflow.rank, now)
        if outflow.confirmed == outflow.head.size:
            outflow.seconds = now - outflow.began
            outflow.parts = []
            del self._outflows[sender, type(outflow.head)]
            return []
        if receipt.lacks == outflow.turn:  # answers to earlier questions do not make it resume again
            outflow.sent = outflow.confirmed = receipt.received
            outflow.turn += 1
        return self._fill_window(outflow)

    def _fill_window(self, outflow: Outflow) -> list[Action]:
        actions: list[Action] = []
        while outflow.sent < min(outflow.head.size, outflow.confirmed + WINDOW):
            segment = Segment(transfer=outflow.head.transfer, offset=outflow.sent)
            actions.append(Send(outflow.to, segment, [outflow.take(SEGMENT)]))
            self.sent[type(outflow.head)] += outflow.sent - segment.offset
        return actions

    # --- receiving ------------------------------------------------------------------------------------------------

    def receive_head(self, sender: str, head: Head, frames: Sequence[Frame], now: float) -> Arrival:
        """Take the head of a transfer, or a question about it. Raises ProtocolError if the payload is too long."""
        inflow = self._inflows.get((sender, type(head)))
        if inflow is None or (inflow.head.rank, inflow.head.transfer) != (head.rank, head.transfer):
            inflow = self._inflows[sender, type(head)] = Inflow(head, now, now, now)
            self._note_progress(inflow, head.rank, now)
            if frames or not head.size:
                return self._add(sender, inflow, frames, now)
        inflow.active_at = now
        if not head.turn:
            return Arrival([], head)
        return Arrival([self._receipt(sender, inflow, now, head.turn if inflow.received < head.sent else 0)], head)

    def receive_segment(self, sender: str, segment: Segment, frames: Sequence[Frame], now: float) -> Arrival:
        """Take a segment if it is the next one. Raises ProtocolError if the payload is too long."""
        found = (self._inflows.get((sender, kind)) for kind in _KINDS)
        inflow = next((flow for flow in found if flow and flow.head.transfer == segment.transfer), None)
        if (
            inflow is None
            or inflow.is_complete
            or segment.offset != inflow.received
            or not any(map(frame_bytes, frames))
        ):
            return Arrival([])
        return self._add(sender, inflow, frames, now)

    def _add(self, sender: str, inflow: Inflow, frames: Sequence[Frame], now: float) -> Arrival:
        head = inflow.head
        length = sum(map(frame_bytes, frames))
        if inflow.received + length > head.size:
            raise ProtocolError(
                f"received {length} bytes from worker {head.rank}, but expected {head.size - inflow.received} more"
            )
        for frame in frames:
            inflow.content += frame
        inflow.received += length
        self.received[type(head)] += length
        self._note_progress(inflow, head.rank, now)
        if inflow.is_complete:
            content = inflow.content
            inflow.content = bytearray()
            return Arrival([self._receipt(sender, inflow, now)], head, [memoryview(content)])
        is_due = inflow.received - inflow.confirmed >= WINDOW // 4
        return Arrival([self._receipt(sender, inflow, now)] if is_due else [])

    def _receipt(self, sender: str, inflow: Inflow, now: float, lacks: int = 0) -> Send:
        inflow.confirmed = inflow.received
        inflow.confirmed_at = now
        return Send(sender, Receipt(transfer=inflow.head.transfer, received=inflow.received, lacks=lacks))

    # --- both -----------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Action]:
        """Show senders their progress, and forget transfers that have been idle for `timeout`."""
        oldest = now - self._config.timeout
        self._outflows = {key: flow for key, flow in self._outflows.items() if flow.active_at > oldest}
        self._inflows = {key: flow for key, flow in self._inflows.items() if flow.active_at > oldest}
        pause = min(self._config.retry, self._config.timeout) / 8  # a fraction of the shortest stall limit
        return [
            self._receipt(sender, inflow, now)
            for (sender, _), inflow in self._inflows.items()
            if inflow.received > inflow.confirmed and now >= inflow.confirmed_at + pause
        ]

    def _note_progress(self, flow: Inflow | Outflow, rank: int, now: float) -> None:
        flow.active_at = self._progressed_at[rank] = now
        if now - flow.began >= min(self._config.heartbeat, self._config.timeout / 8):
            self.slow_progress_at = now
