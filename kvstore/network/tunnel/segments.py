"""Reliable, ordered delivery of segments over connections that break and overtake each other. This does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable
from dataclasses import dataclass

from kvstore.errors import ProtocolError
from kvstore.network.bandwidth import LinkEstimate, SendRecord
from kvstore.network.tunnel.pacer import Pacer
from kvstore.network.tunnel.protocol import MAX_RECEIVED, MAX_SEGMENT, StreamAck, StreamSegment

WINDOW = 64 << 20
"""The most bytes that may be sent but not consumed, and so buffered by a receiver: 3.5 Gbit/s at 150 ms."""
_OVERHEAD = 256
"""The bytes of the window that each segment takes beyond its data, which bounds the number of tiny segments."""
_MIN_OVERDUE_SECONDS = 0.2
"""The minimum seconds before a segment counts as overdue, so that a busy peer causes no duplicates."""
_TAIL = 2
"""With at most this many segments in flight, they count as the last ones of a transfer."""


@dataclass(slots=True)
class _Flight:
    """A segment that has been sent but not acknowledged. `connection` is None while it waits to be sent again."""

    segment: StreamSegment
    departure: SendRecord
    connection: Hashable | None
    sent_at: float
    attempts: int = 1


class SegmentSender:
    """Numbers segments, keeps them until they are acknowledged, and resends those that are lost or overdue."""

    def __init__(self) -> None:
        """Start at segment 0 with nothing in flight, a new link estimate, and a pacer without a limit."""
        self.link = LinkEstimate()
        self.pacer = Pacer()
        self.bytes_in_flight = 0
        self.acknowledged_bytes = 0
        self.ended = False
        self.progressed_at = 0.0
        """The time at which a segment was last acknowledged."""
        self._flights: dict[int, _Flight] = {}  # The unacknowledged segments, by number.
        self._lost: deque[tuple[int, Hashable]] = deque()
        """The numbers of the segments to resend, each with the connection that failed to deliver it."""
        self._consumed = 0  # The receiver has passed on all segments before this number.
        self._unconsumed: deque[int] = deque()
        """The bytes of the window that each segment from `_consumed` on takes."""
        self._window_used = 0
        self._overtaken_before = 0.0
        """The latest time of sending among the segments that have arrived."""
        self._delay = 1.0
        """The smoothed seconds from sending a segment to its acknowledgement."""

    @property
    def has_room(self) -> bool:
        """Whether the stream has not ended, and the receiver's window can take another segment."""
        return not self.ended and self._window_used < WINDOW

    @property
    def is_flushed(self) -> bool:
        """Whether the receiver has consumed everything that was sent."""
        return not self._unconsumed

    def send(self, data: bytes, connection: Hashable, now: float) -> StreamSegment:
        """Return `data` as the next numbered segment, and record it as in flight on `connection`.

        It is charged to the window and the pacer, but neither is checked here. The caller writes the segment. Empty
        data ends the stream.
        """
        segment = StreamSegment(self._consumed + len(self._unconsumed), data)
        departure = self.link.depart(now, idle=not self._flights)
        self._flights[segment.number] = _Flight(segment, departure, connection, now)

        # The segment takes part of the window until the receiver has consumed it, which may be after its
        # acknowledgement.
        self._unconsumed.append(len(data) + _OVERHEAD)
        self._window_used += len(data) + _OVERHEAD
        self.bytes_in_flight += len(data)
        self.pacer.sent(len(data), now)
        self.ended = not data
        return segment

    def resend[C](self, idle: Iterable[C], now: float) -> tuple[C, StreamSegment] | None:
        """Return one of the `idle` connections and the next lost segment to send on it, or None.

        The segment is then recorded as in flight on that connection, which is never the one that failed to deliver it.
        None means that no segment is lost, or that no other connection is idle.
        """
        # Skip the segments that were acknowledged after they were marked as lost.
        while self._lost and self._lost[0][0] not in self._flights:
            self._lost.popleft()

        connection = next((other for other in idle if other != self._lost[0][1]), None) if self._lost else None
        if connection is None:
            return None

        flight = self._flights[self._lost.popleft()[0]]
        flight.connection = connection
        flight.sent_at = now
        flight.attempts = flight.attempts + 1
        return connection, flight.segment

    def acknowledge(self, ack: StreamAck, now: float) -> None:
        """Release the segments that `ack` covers and their part of the window, and update the link's estimates.

        A received segment stops being in flight, but only a consumed one frees the window. Only segments that were sent
        once give a delay for the pacer and for `find_overdue`.

        Raises ProtocolError if it acknowledges a segment that was never sent.
        """
        if ack.consumed > self._consumed + len(self._unconsumed):
            raise ProtocolError(f"segment {ack.consumed - 1} was acknowledged, but never sent")

        # A consumed segment has arrived too, even if the acknowledgement that listed it was lost.
        for number in (*ack.received, *range(self._consumed, ack.consumed)):
            if flight := self._flights.pop(number, None):
                self.bytes_in_flight -= len(flight.segment.data)
                self.acknowledged_bytes += len(flight.segment.data)
                self.progressed_at = now
                self.link.deliver(flight.departure, len(flight.segment.data), now)

                # A resent segment gives no delay, since it is unknown which copy arrived. The delay is a moving average
                # with a weight of 1/8.
                if flight.attempts == 1:
                    self._delay += (now - flight.sent_at - self._delay) / 8
                    self.pacer.acknowledged(len(flight.segment.data), flight.sent_at, now)
                    self._overtaken_before = max(self._overtaken_before, flight.sent_at)

        # Only consumed segments leave the receiver's buffer, and so free the window.
        while self._consumed < ack.consumed:
            self._consumed += 1
            self._window_used -= self._unconsumed.popleft()

    def connection_lost(self, connection: Hashable) -> None:
        """Queue all segments in flight on `connection` to be sent again."""
        for flight in self._flights.values():
            if flight.connection == connection:
                self._mark_lost(flight)

    def find_overdue(self, now: float) -> None:
        """Queue overdue segments to be resent on other connections.

        The timeout is a multiple of the smoothed delay, at least `_MIN_OVERDUE_SECONDS`, and grows with each attempt.

        A segment that waits for TCP's retransmission timeout stalls the whole stream. Paced segments all take about the
        same time, so one is overdue much sooner if others have overtaken it, or if it is one of the last.
        """
        for flight in self._flights.values():
            is_left_behind = flight.sent_at < self._overtaken_before or len(self._flights) <= _TAIL
            delay_factor = 1.3 if is_left_behind and self.pacer.is_active else 2.5
            timeout = max(delay_factor * self._delay, _MIN_OVERDUE_SECONDS)

            # Each further attempt is given more time.
            if flight.connection is not None and now - flight.sent_at > timeout * flight.attempts:
                self._mark_lost(flight)

    def _mark_lost(self, flight: _Flight) -> None:
        """Queue a segment to be sent again, on a connection other than its current one."""
        self._lost.append((flight.segment.number, flight.connection))
        flight.connection = None


class SegmentReceiver:
    """Puts segments in order, and drops duplicates. `consumed` is the number of the next segment to pass on."""

    def __init__(self) -> None:
        """Start with no segments, expecting number 0."""
        self.consumed = 0
        self.received_bytes = 0
        self.ended = False
        self._segments: dict[int, bytes] = {}  # The segments that have arrived and are not consumed, by number.
        self._window_used = 0
        self._received: list[int] = []  # The numbers for the next acknowledgement.

    @property
    def has_news(self) -> bool:
        """Whether segments have arrived that have not been acknowledged yet."""
        return bool(self._received)

    def receive(self, segment: StreamSegment) -> None:
        """Buffer a segment unless it is a duplicate, and list it for the next acknowledgement in either case.

        Raises ProtocolError if the sender exceeds the window.
        """
        self._received.append(segment.number)
        if segment.number < self.consumed or segment.number in self._segments:
            return

        # The sender may begin a segment while the window has any room, and so may exceed it by one segment.
        self._window_used += len(segment.data) + _OVERHEAD
        if self._window_used > WINDOW + MAX_SEGMENT + _OVERHEAD:
            raise ProtocolError(f"the peer sent more than the window of {WINDOW} bytes")
        self._segments[segment.number] = segment.data
        self.received_bytes += len(segment.data)

    def consume(self) -> bytes | None:
        """Remove and return the data of the next segment in order, or None if it has not arrived.

        This advances `consumed`, frees the segment's part of the window, and sets `ended` at the last segment.

        The data is empty at the end of the stream.
        """
        data = self._segments.pop(self.consumed, None)
        if data is not None:
            self.consumed += 1
            self._window_used -= len(data) + _OVERHEAD
            self.ended = not data
        return data

    def take_received(self) -> tuple[int, ...]:
        """Remove and return the numbers of up to `MAX_RECEIVED` segments that have yet to be acknowledged."""
        received = self._received[:MAX_RECEIVED]
        self._received = self._received[MAX_RECEIVED:]
        return tuple(received)
