"""One end of a stream: how many connections it needs, which of them carry data, and which are dead. It does no I/O.

On a long link, one TCP connection is limited by its window, which restarts at ten packets after every pause and which
CUBIC shrinks after every lost packet. So a stream uses enough connections to cover the measured bandwidth-delay product
with windows that small. While the link is not full, each connection carries more than that, and their number grows. A
slow or short link gets one connection.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from kvstore.network.tunnel.protocol import MAX_SEGMENT, Frame, StreamAck, StreamSegment
from kvstore.network.tunnel.segments import SegmentReceiver, SegmentSender

MAX_CONNECTIONS = 64
_BBR_CONNECTIONS = 8
"""The most connections under BBR, which keeps its window after a loss. More would overflow the bottleneck's buffer."""
_CONNECTION_WINDOW = 8 << 10
"""The bytes per round trip that a connection is assumed to carry: what CUBIC sustains at 4 % packet loss."""
_MIN_SEGMENT = 8 << 10
_MIN_DELAY_SECONDS = 0.025
"""The minimum delay in seconds for sizing the data in flight, since acks are batched and processes are busy."""
_MIN_IN_FLIGHT = 128 << 10
"""The bytes that may be in flight in addition to three times the bandwidth-delay product."""
_HEARTBEAT = 1.0
"""The maximum seconds between two heartbeats."""
_PACED_SECONDS = 0.025
"""The most seconds of its share that one segment may take, since all streams' segments may reach the link at once."""
_PACED_BYTES = 2800, 11200
"""The range of a paced segment's size: two to eight packets.

Each segment costs CPU time, and a longer one would often exceed TCP's window.
"""
_ACK_EVERY = 0.005, 0.015
"""The minimum and the maximum seconds between two acknowledgements during a transfer."""


class StreamEnd[C: Hashable]:
    """The state of one end of a stream: its sender, its receiver, and the liveness of its connections.

    The stream survives outages of up to `timeout` seconds.
    """

    def __init__(self, timeout: float, now: float) -> None:
        """Create a sender and a receiver, with no connections, and count the peer as last heard at `now`.

        The heartbeat interval is an eighth of `timeout`, and at most `_HEARTBEAT`.
        """
        self.sender = SegmentSender()
        self.receiver = SegmentReceiver()
        self.heartbeat = min(_HEARTBEAT, timeout / 8)
        self.connections: dict[C, float] = {}
        """The time at which each connection last received bytes, with the oldest connection first."""
        self.uses_bbr = False
        self.peer_share = 0
        """The share of its link that a gateway gives the dialer, in bytes per second. See `StreamAck`."""
        self.is_gateway = False
        self._timeout = timeout
        self._last_seen = self._ticked_at = self._beat_at = now
        self._peer_needs = 1  # The number of connections that the peer last asked for.

    @property
    def needs(self) -> int:
        """The number of connections that this end needs to fill the link.

        It is 1 on a short link. On a far link it grows with the bandwidth-delay product, up to a limit that is lower
        under BBR.
        """
        link = self.sender.link
        limit = _BBR_CONNECTIONS if self.uses_bbr else MAX_CONNECTIONS
        return min(1 + link.bandwidth_delay() // _CONNECTION_WINDOW, limit) if link.is_far else 1

    @property
    def ack_interval(self) -> float:
        """The seconds between acks: the minimum on a short link, else a tenth of the round trip, clamped."""
        shortest, longest = _ACK_EVERY
        return min(max(self.sender.link.round_trip / 10, shortest), longest) if self.sender.link.is_far else shortest

    @property
    def is_finished(self) -> bool:
        """Whether both directions have ended, and the peer has consumed everything that was sent."""
        return self.sender.ended and self.sender.is_flushed and self.receiver.ended

    def is_connected(self, now: float) -> bool:
        """Return whether the stream has a connection, and has heard from its peer within `_silence_limit`."""
        return bool(self.connections) and now - self._last_seen <= self._silence_limit

    def is_expired(self, now: float) -> bool:
        """Return whether the peer has been silent for so long that the outage must have exceeded the timeout.

        The silence is longer than the outage, by the age of the last heartbeat and the time to reconnect.
        """
        return now - self._last_seen > self._timeout + self._silence_limit + self.heartbeat

    def connections_to_open(self, now: float) -> int:
        """Return how many connections the dialer should add, to reach the larger of the two ends' needs.

        While the stream is not connected, that is one, since the dialer's address may have changed.
        """
        if not self.is_connected(now):
            return 1
        return max(max(self.needs, self._peer_needs) - len(self.connections), 0)

    def ack_connection(self) -> C | None:
        """Return the oldest working connection, on which acknowledgements are sent, or None.

        With more than two working connections it carries no data, so acknowledgements never queue.
        """
        # Silence is measured from the last time that any connection was heard, so an outage of all rules out none.
        heard_since = self._last_seen - self._silence_limit
        return next(
            (connection for connection, last_seen in self.connections.items() if last_seen >= heard_since), None
        )

    def data_connections(self) -> list[C]:
        """Return the working connections that carry data: as many as this direction needs, and two if possible.

        With two, one can relieve the other. The ack connection is left out if more than two are working.
        """
        heard_since = self._last_seen - self._silence_limit
        working = [connection for connection, last_seen in self.connections.items() if last_seen >= heard_since]
        return working[1 : 1 + max(self.needs, 2)] if len(working) > 2 else working

    def segment_size(self) -> int:
        """Return the size of the next segment in bytes, or 0 while none may be sent.

        None may be sent while the sender has no room, or has three times the bandwidth-delay product plus
        `_MIN_IN_FLIGHT` in flight. The size is at most `MAX_SEGMENT`, and its minimum follows the pacer's rate if that
        is limited.

        The size is a quarter of a connection's share of the link, so that the end of a transfer does not wait for a
        slow connection. The bytes in flight are limited, so that they fill neither a router's nor a proxy's buffer.
        """
        bandwidth_delay = self.sender.link.bandwidth_delay(_MIN_DELAY_SECONDS)
        if not self.sender.has_room or self.sender.bytes_in_flight >= 3 * bandwidth_delay + _MIN_IN_FLIGHT:
            return 0

        # A paced sender's minimum size follows its rate.
        min_size = _MIN_SEGMENT
        if self.sender.pacer.is_active:
            shortest, longest = _PACED_BYTES
            min_size = min(max(int(self.sender.pacer.rate * _PACED_SECONDS), shortest), longest)
        return min(max(bandwidth_delay // (4 * self.needs), min_size), MAX_SEGMENT)

    def hear(self, connection: C, now: float) -> None:
        """Record that a connection is new or has received bytes, which shows that it and the peer are alive."""
        self.connections[connection] = self._last_seen = now

    def remove(self, connection: C) -> None:
        """Forget a connection, and queue its unacknowledged segments to be sent again."""
        del self.connections[connection]
        self.sender.connection_lost(connection)

    def receive(self, frame: Frame, now: float) -> None:
        """Process a frame: buffer a segment, or apply an ack and adopt the peer's connection count and share.

        Raises the ProtocolError of `SegmentSender.acknowledge` and `SegmentReceiver.receive`.
        """
        if isinstance(frame, StreamSegment):
            self.receiver.receive(frame)
        else:
            self._peer_needs = min(frame.connections, MAX_CONNECTIONS)

            # A gateway sets its own share, and so ignores the one in the dialer's acknowledgements.
            if not self.is_gateway:
                self.sender.pacer.share = frame.share
            self.sender.acknowledge(frame, now)

    def ack(self) -> StreamAck:
        """Return the next acknowledgement. The segments that it lists are not listed again.

        It holds the receiver's `consumed`, this end's `needs`, the newly received segments, and `peer_share`.
        """
        return StreamAck(self.receiver.consumed, self.needs, self.receiver.take_received(), self.peer_share)

    def heartbeat_due(self, now: float) -> bool:
        """Return whether it is time to send an `ack` on every quiet connection, and if so, restart the interval.

        Heartbeats also keep the mappings of NAT routers alive.
        """
        if due := now - self._beat_at >= self.heartbeat:
            self._beat_at = now
        return due

    def tick(self, now: float) -> list[C]:
        """Queue overdue segments to be resent, and return the dead connections, which the caller must close.

        Overdue segments are looked for only while the stream is connected by several connections. A pause of this
        process between two ticks does not count as silence.

        A connection is dead only if it is silent while another is not. One that is merely slow is never closed.
        """
        # If this process was not running, it could not hear, so that time does not count as silence.
        if (pause := now - self._ticked_at) > self.heartbeat:
            self._last_seen = min(self._last_seen + pause, now)
            self.connections = {known: min(last_seen + pause, now) for known, last_seen in self.connections.items()}
        self._ticked_at = now

        if len(self.connections) > 1 and self.is_connected(now):
            self.sender.find_overdue(now)

        dead_before = self._last_seen - 2 * self._silence_limit
        return [connection for connection, last_seen in self.connections.items() if last_seen < dead_before]

    @property
    def _silence_limit(self) -> float:
        """The seconds of silence after which a connection is not working: two heartbeats and four round trips."""
        round_trip = self.sender.link.round_trip
        return 2 * self.heartbeat + (4 * round_trip if math.isfinite(round_trip) else 0.0)
