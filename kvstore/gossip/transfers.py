"""Transfers the payloads between gossip workers: exchanged values, models and probes. It does no I/O itself.

A message with a payload (`Bulk`) is the *head* of a transfer. A small payload comes with it. A larger one follows in
`Segment`s, so that the receiver sees it advance, and the receiver's `Receipt`s show that to the sender.

A payload is never sent again for being slow. A sender that hears nothing *asks*: it repeats the head alone. Since a
connection keeps the order of its messages, the question arrives after all segments that were sent before it. If some
are missing then, the connection has broken and lost them. The receiver says so, and the sender resumes at the first
missing segment.

Between two addresses there is one transfer of each kind at a time. A newer one replaces the older.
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
from kvstore.gossip.deadlines import SEGMENT_BYTES
from kvstore.network.messages.gossip import Exchange, Load, Model, Receipt, Segment
from kvstore.network.wire import frame_bytes
from kvstore.runtime.state_machine import Action, Reconnect, Send
from kvstore.shared_types import Frame

WINDOW = 4 << 20
"""The maximum bytes that a sender has in flight without a receipt. A receipt is due after each quarter of it."""

Head = Exchange | Model | Load
_KINDS = (Exchange, Model, Load)


@dataclass(eq=False)
class Outflow:
    """The sender's state of one payload that is being sent to worker `rank` at address `to`.

    Attributes:
        head: The message that describes the payload.
        parts: The pieces of the payload.
        ends: The offset at which each part ends.
        began: The time at which the transfer began.
        active_at: The time at which it last advanced, or was asked about.
        sent: The bytes that have been handed to the connection.
        confirmed: The bytes that have a receipt.
        turn: 1, plus the number of times that sending has resumed.
        seconds: How long the transfer took, or None until everything has arrived.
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
        """Return a copy of the next unsent bytes of the payload, up to `size`, and count them as sent."""
        pieces = []
        stop = min(self.sent + size, self.head.size)
        while self.sent < stop:
            # Find the part that holds the next unsent byte, and that byte's offset within it.
            index = bisect_right(self.ends, self.sent)
            start = self.sent - (self.ends[index] - self.parts[index].nbytes)
            pieces.append(self.parts[index][start : start + stop - self.sent])
            self.sent += pieces[-1].nbytes
        return b"".join(pieces)


@dataclass(eq=False)
class Inflow:
    """The receiver's state of one payload that is arriving, or has arrived.

    Attributes:
        active_at: The time at which it last advanced, or was asked about.
        confirmed_at: The time of the last receipt.
        received: The bytes that have arrived.
        confirmed: The bytes that the last receipt confirmed.
        content: The bytes so far. They are handed over when the payload is complete.
    """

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
    """The result of receiving a head or a segment: the receipts to send, and any message to deliver.

    `frames` is the payload of `head`. It is set only once, when the payload has become complete.
    """

    actions: list[Action]
    head: Head | None = None
    frames: Sequence[Frame] | None = None


class Transfers:
    """Sends and receives all payloads of one gossip worker in segments, with receipts and resumption.

    It does no I/O itself: its methods return the messages to send.

    Attributes:
        sent: The payload bytes sent, by the type of their head, including bytes that were sent twice.
        received: The payload bytes received, by the type of their head.
        slow_progress_at: The time of the last progress of a transfer that is long enough to matter for calls' timeouts.
    """

    def __init__(self, config: Config) -> None:
        self.sent: Counter[type] = Counter()
        self.received: Counter[type] = Counter()
        self.slow_progress_at = -math.inf
        self._config = config
        self._numbers = count(1)  # Numbers the outgoing transfers.

        # The transfers are keyed by the other side's address and the type of their head.
        self._outflows: dict[tuple[str, type], Outflow] = {}
        self._inflows: dict[tuple[str, type], Inflow] = {}
        self._progressed_at: dict[int, float] = {}  # The time of the last progress, by the other worker's rank.

    def progressed_at(self, rank: int) -> float:
        """Return the time of the last progress of any transfer to or from worker `rank`, or -inf if none.

        Transfers of all kinds count, since they share a link.
        """
        return self._progressed_at.get(rank, -math.inf)

    def arriving(self, rank: int) -> list[Inflow]:
        """Return the incomplete transfers from worker `rank`."""
        return [inflow for inflow in self._inflows.values() if inflow.head.rank == rank and not inflow.is_complete]

    def outflow(self, to: str, kind: type) -> Outflow | None:
        """Return the incomplete transfer to the address `to` whose head has the type `kind`, or None."""
        return self._outflows.get((to, kind))

    # --- sending --------------------------------------------------------------------------------------------------

    def send(self, to: str, rank: int, head: Head, frames: Sequence[Frame], now: float) -> tuple[Outflow, list[Action]]:
        """Begin to send `head` with the payload `frames` to worker `rank` at `to`.

        The transfer replaces any earlier one of the same kind to that address.

        Returns the new transfer and its first messages. A payload of up to one `SEGMENT_BYTES` is sent with the head; a
        larger one follows in segments, up to `WINDOW`. The frames must not change until the transfer is over.
        """
        parts = [memoryview(frame).cast("B") for frame in frames if frame_bytes(frame)]
        ends = list(accumulate(part.nbytes for part in parts))
        head = structs.replace(head, transfer=next(self._numbers), size=ends[-1] if ends else 0)
        outflow = self._outflows[to, type(head)] = Outflow(
            to=to, rank=rank, head=head, parts=parts, ends=ends, began=now, active_at=now
        )

        # A large payload follows its head in segments, and a small one is sent with the head.
        if head.size > SEGMENT_BYTES:
            return outflow, [Send(to, head), *self._fill_window(outflow)]
        self.sent[type(head)] += head.size
        return outflow, [Send(to, head, [outflow.take(SEGMENT_BYTES)])]

    def ask(self, outflow: Outflow, now: float) -> list[Action]:
        """Repeat the head of `outflow` without its payload.

        The receiver reports any missing bytes, or answers again.
        """
        outflow.active_at = now
        return [Send(outflow.to, structs.replace(outflow.head, sent=outflow.sent, turn=outflow.turn))]

    def cancel(self, outflow: Outflow) -> list[Action]:
        """Abandon `outflow`, which must be on a connection that this worker has opened.

        A transfer that has completed or was replaced is ignored. The peer is sent no message.

        If more than a segment is unconfirmed, the connection is reopened, since the queued segments would delay the
        next transfer.
        """
        key = outflow.to, type(outflow.head)
        if self._outflows.get(key) is not outflow:
            return []
        del self._outflows[key]
        return [Reconnect(outflow.to)] if outflow.sent - outflow.confirmed > SEGMENT_BYTES else []

    def receive_receipt(self, sender: str, receipt: Receipt, now: float) -> list[Action]:
        """Record the bytes that `receipt` confirms, and return the segments that now fit into the window.

        The last receipt completes the transfer. One that reports missing bytes makes it resume at the first of them. A
        receipt for an unknown transfer is ignored.
        """
        # A receipt names only the transfer's number, so look among the transfers of all kinds to its sender.
        candidates = (self._outflows.get((sender, kind)) for kind in _KINDS)
        outflow = next((flow for flow in candidates if flow and flow.head.transfer == receipt.transfer), None)
        if outflow is None or receipt.received > outflow.head.size:
            return []

        if receipt.received > outflow.confirmed:
            outflow.confirmed = receipt.received
            outflow.sent = max(outflow.sent, receipt.received)
            self._note_progress(outflow, outflow.rank, now)

        # The transfer is complete, so release its payload.
        if outflow.confirmed == outflow.head.size:
            outflow.seconds = now - outflow.began
            outflow.parts = []
            del self._outflows[sender, type(outflow.head)]
            return []

        if receipt.lacks == outflow.turn:  # Answers to earlier questions must not make it resume again.
            outflow.sent = outflow.confirmed = receipt.received
            outflow.turn += 1
        return self._fill_window(outflow)

    def _fill_window(self, outflow: Outflow) -> list[Action]:
        """Return the next segments of `outflow`, until `WINDOW` bytes are unconfirmed or all have been sent."""
        actions: list[Action] = []
        while outflow.sent < min(outflow.head.size, outflow.confirmed + WINDOW):
            segment = Segment(transfer=outflow.head.transfer, offset=outflow.sent)
            actions.append(Send(outflow.to, segment, [outflow.take(SEGMENT_BYTES)]))
            self.sent[type(outflow.head)] += outflow.sent - segment.offset
        return actions

    # --- receiving ------------------------------------------------------------------------------------------------

    def receive_head(self, sender: str, head: Head, frames: Sequence[Frame], now: float) -> Arrival:
        """Handle the head of a new transfer, with any payload that comes with it, or a question about a transfer.

        A question is answered with a receipt, which says whether sent bytes are missing. Raises `ProtocolError` if the
        payload is longer than announced.
        """
        # A head with another rank or number begins a new transfer, which replaces the previous one of its kind.
        inflow = self._inflows.get((sender, type(head)))
        if inflow is None or (inflow.head.rank, inflow.head.transfer) != (head.rank, head.transfer):
            inflow = self._inflows[sender, type(head)] = Inflow(head, now, now, now)
            self._note_progress(inflow, head.rank, now)
            if frames or not head.size:
                return self._add(sender, inflow, frames, now)

        # Only a question has a `turn`. It also says how many bytes were sent, which shows whether some were lost.
        inflow.active_at = now
        if not head.turn:
            return Arrival([], head)
        lacks = head.turn if inflow.received < head.sent else 0
        return Arrival([self._receipt(sender, inflow, now, lacks)], head)

    def receive_segment(self, sender: str, segment: Segment, frames: Sequence[Frame], now: float) -> Arrival:
        """Append a segment to its transfer if it is the next one expected, and ignore it otherwise.

        Raises `ProtocolError` if the payload is longer than announced.
        """
        # A segment after a gap is dropped. The sender resumes at the gap once it has asked.
        candidates = (self._inflows.get((sender, kind)) for kind in _KINDS)
        inflow = next((flow for flow in candidates if flow and flow.head.transfer == segment.transfer), None)
        if (
            inflow is None
            or inflow.is_complete
            or segment.offset != inflow.received
            or not any(map(frame_bytes, frames))
        ):
            return Arrival([])
        return self._add(sender, inflow, frames, now)

    def _add(self, sender: str, inflow: Inflow, frames: Sequence[Frame], now: float) -> Arrival:
        """Append `frames` to the payload of `inflow`, and return a receipt if one is due.

        Once the payload is complete, the result also has the head and the payload. Raises `ProtocolError` for too many
        bytes.
        """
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

        # Hand the payload over, but keep the inflow, so that later questions about it can be answered.
        if inflow.is_complete:
            content = inflow.content
            inflow.content = bytearray()
            return Arrival([self._receipt(sender, inflow, now)], head, [memoryview(content)])
        receipt_is_due = inflow.received - inflow.confirmed >= WINDOW // 4
        return Arrival([self._receipt(sender, inflow, now)] if receipt_is_due else [])

    def _receipt(self, sender: str, inflow: Inflow, now: float, lacks: int = 0) -> Send:
        """Return a receipt for all bytes of `inflow` so far, and record them as confirmed.

        `lacks` is the turn of the sender's question if sent bytes are missing, and otherwise 0.
        """
        inflow.confirmed = inflow.received
        inflow.confirmed_at = now
        return Send(sender, Receipt(transfer=inflow.head.transfer, received=inflow.received, lacks=lacks))

    # --- both -----------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Action]:
        """Return the receipts that are due for unconfirmed bytes, and forget transfers that are idle for `timeout`."""
        idle_cutoff = now - self._config.timeout
        self._outflows = {key: flow for key, flow in self._outflows.items() if flow.active_at > idle_cutoff}
        self._inflows = {key: flow for key, flow in self._inflows.items() if flow.active_at > idle_cutoff}
        receipt_pause = (
            min(self._config.retry, self._config.timeout) / 8
        )  # This is a fraction of the shortest stall limit.
        return [
            self._receipt(sender, inflow, now)
            for (sender, _), inflow in self._inflows.items()
            if inflow.received > inflow.confirmed and now >= inflow.confirmed_at + receipt_pause
        ]

    def _note_progress(self, flow: Inflow | Outflow, rank: int, now: float) -> None:
        """Record that `flow`, to or from worker `rank`, has advanced. A long transfer also sets `slow_progress_at`.

        It is long once it has lasted a heartbeat interval, or an eighth of `timeout` if that is less.
        """
        flow.active_at = self._progressed_at[rank] = now
        if now - flow.began >= min(self._config.heartbeat, self._config.timeout / 8):
            self.slow_progress_at = now
