"""Moves the bytes of one stream between its local socket and its TCP connections.

The module `stream` makes the decisions, and this one does the I/O.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
import time
from collections import deque

from kvstore.errors import ProtocolError
from kvstore.network.linux import TCP_NOTSENT_LOWAT
from kvstore.network.tcp import tune, uses_bbr
from kvstore.network.tunnel.protocol import MAX_SEGMENT, FrameReader
from kvstore.network.tunnel.stream import StreamEnd

TICK = 0.05
"""The seconds between two checks of a stream's timeouts and heartbeats."""
_PACE_EVERY = 0.01
"""The period in seconds at which a sender that waits for its pacer wakes up."""
_LOCAL_BUFFER = 256 << 10
"""The local socket's receive buffer. It is small, so the local process sees that a slow link is making progress."""
_MAX_BATCHED_BYTES = 32 << 10
"""The most bytes of a frame that the kernel collects before it wakes the relay, instead of waking it per packet."""


def until_tick(period: float = TICK) -> float:
    """Return the seconds until the clock's next multiple of `period`, so that one wake-up serves all timers."""
    return period - time.monotonic() % period


class Connection:
    """One TCP connection of a stream, with its partial frames in both directions.

    Attributes:
        unwritten: The bytes that the socket has not accepted yet.
        has_room: Whether the kernel has sent most of the bytes that it was given.
        is_watched: Whether the event loop is waiting for the socket to become writable.
    """

    def __init__(self, tcp: socket.socket) -> None:
        """Wrap a connected socket, as having room and nothing buffered. It is not added to the event loop here."""
        self.socket = tcp
        self.reader = FrameReader()
        self.unwritten = b""
        self.has_room = True
        self.is_watched = False
        self.segment_sent_at = 0.0
        self._options: dict[int, int] = {}  # The last value of each socket option that was set.
        self._poll = select.poll()
        self._poll.register(tcp, select.POLLOUT)

    def is_writable(self) -> bool:
        """Poll the kernel for whether the socket is writable, which costs much less than an event loop callback."""
        return bool(self._poll.poll(0))

    def limit_unsent(self, size: int) -> None:
        """Make the socket writable only when a small part of a segment of `size` bytes is left unsent.

        This keeps a slow connection from hoarding segments. It does nothing without TCP_NOTSENT_LOWAT.
        """
        if TCP_NOTSENT_LOWAT is not None:
            # The limit is the power of two between a quarter and a half of `size`.
            self._set(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1 << (size.bit_length() - 2))

    def await_frame(self) -> None:
        """Set SO_RCVLOWAT, so that the socket is readable only once the rest of the next frame has arrived.

        The threshold is at most `_MAX_BATCHED_BYTES`. This call does not wait.
        """
        self._set(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(self.reader.missing, _MAX_BATCHED_BYTES))

    def _set(self, level: int, option: int, value: int) -> None:
        """Set a socket option unless it has this value already, ignoring errors."""
        if self._options.get(option) != value:
            self._options[option] = value
            with contextlib.suppress(OSError):
                self.socket.setsockopt(level, option, value)


class Pump:
    """Relays the bytes of one end of a stream on the asyncio loop. It owns the sockets, and closes them at the end."""

    def __init__(self, local: socket.socket, timeout: float) -> None:
        """Start a stream without connections for the `local` socket, which is made non-blocking, and start ticking.

        It must be called on the running event loop. The stream survives outages of up to `timeout` seconds.
        """
        self.stream: StreamEnd[Connection] = StreamEnd(timeout, time.monotonic())
        self.closed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._local = local
        self._local_is_empty = False  # If True, the event loop watches the local socket for data.
        self._undelivered = memoryview(b"")  # The rest of a segment that the local socket has not taken yet.

        self._idle: deque[Connection] = deque()
        """The data connections that have room, with the longest waiting first."""
        self._data_connections: set[Connection] = set()

        self._ack_timer: asyncio.TimerHandle | None = None
        self._pace_timer: asyncio.TimerHandle | None = None
        self._acked_at = 0.0
        self._tick_timer = self._loop.call_later(until_tick(), self._tick)

        _configure(local)
        local.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _LOCAL_BUFFER)

    @property
    def is_flushed(self) -> bool:
        """Whether the peer has received everything that the local process has written, or is gone.

        A closed pump counts as flushed. Otherwise the sender must be flushed, and the local socket empty or ended.
        """
        sender = self.stream.sender
        is_gone = self.stream.receiver.ended and not self.stream.connections
        return self.closed.is_set() or is_gone or (sender.is_flushed and (sender.ended or self._local_is_empty))

    def add(self, tcp: socket.socket) -> None:
        """Add a TCP connection to the stream after its handshake, or close it if the stream has been closed.

        The socket is made non-blocking and tuned, the event loop starts to read it, and sending resumes.
        """
        if self.closed.is_set():
            tcp.close()
            return

        _configure(tcp)
        tune(tcp.fileno())
        self.stream.uses_bbr = uses_bbr(tcp)

        connection = Connection(tcp)
        self.stream.hear(connection, time.monotonic())
        self._loop.add_reader(tcp.fileno(), self._read, connection)
        self._choose_connections()

    def close(self) -> None:
        """Send a last acknowledgement, set `closed`, and close all sockets. A second call does nothing."""
        if self.closed.is_set():
            return

        self._send_ack()  # The peer waits for the acknowledgement of the stream's end.
        self.closed.set()
        self._tick_timer.cancel()
        for connection in list(self.stream.connections):
            self._drop(connection)
        self._close_socket(self._local)

    def _tick(self) -> None:
        """Drop dead connections, close an ended stream, send heartbeats, and resume sending. Runs every `TICK`."""
        now = time.monotonic()
        stream = self.stream
        self._tick_timer = self._loop.call_later(until_tick(), self._tick)

        for connection in stream.tick(now):
            self._drop(connection)
        if stream.is_finished or stream.is_expired(now):
            self.close()
            return

        # A connection that has recently sent a segment needs no heartbeat, unless it carries the acknowledgements.
        if stream.heartbeat_due(now):
            for connection in list(stream.connections):
                is_quiet = now - connection.segment_sent_at > stream.heartbeat / 2
                if not connection.unwritten and (is_quiet or connection is stream.ack_connection()):
                    self._write(connection, stream.ack().encode())

        self._choose_connections()

    # --- from the local socket to the link ------------------------------------------------------------------------

    def _choose_connections(self) -> None:
        """Update the set of connections that carry data, keeping the order of the idle ones, and send on them."""
        chosen = self.stream.data_connections()
        self._data_connections = set(chosen)

        # The dict removes duplicates, so connections that were idle keep their places ahead of the newly chosen ones.
        in_order = dict.fromkeys([*self._idle, *chosen])
        self._idle = deque(
            connection for connection in in_order if connection.has_room and connection in self._data_connections
        )
        self._send()

    def _send(self) -> None:
        """Give a segment to each idle data connection, while there is data and the window and the pacer allow it.

        Lost segments are sent again before new data is read from the local socket.
        """
        now = time.monotonic()
        sender = self.stream.sender
        while self._idle:
            if resent := sender.resend(self._idle, now):
                connection, segment = resent
            elif self._local_is_empty or self._waits_for_pacer(now):
                return
            elif (size := self.stream.segment_size()) and (data := self._read_local(size)) is not None:
                connection = self._idle[0]
                segment = sender.send(data, connection, now)
                connection.limit_unsent(size)
            else:
                return

            self._idle.remove(connection)
            connection.segment_sent_at = now
            self._write(connection, segment.encode())
            if connection not in self._data_connections:  # The write has broken it.
                continue

            # While the pacer limits the rate, the connection usually has room again at once, and a poll saves the
            # callback.
            if sender.pacer.is_active and connection.has_room and connection.is_writable():
                self._idle.append(connection)
            else:
                self._watch_for_room(connection)

    def _waits_for_pacer(self, now: float) -> bool:
        """Return whether the pacer holds back the next segment: it is too early, or too many bytes are in flight.

        If it is too early, a timer is set to resume sending, unless one is pending. The pacer records a refusal.
        """
        sender = self.stream.sender
        if sender.pacer.ready_at > now and self._pace_timer is None:
            self._pace_timer = self._loop.call_later(until_tick(_PACE_EVERY), self._resume)
        return not sender.pacer.allows(sender.bytes_in_flight, now)

    def _resume(self) -> None:
        """Clear the pacer's timer, which has fired, and continue sending."""
        self._pace_timer = None
        self._send()

    def _read_local(self, size: int) -> bytes | None:
        """Read up to `size` bytes from the local socket. Return b"" at its end, or on an error.

        If no data is available, return None, and start watching the socket.
        """
        try:
            return self._local.recv(size)
        except BlockingIOError:
            self._local_is_empty = True
            self._loop.add_reader(self._local.fileno(), self._local_readable)
            return None
        except OSError:
            return b""

    def _local_readable(self) -> None:
        """Stop watching the local socket, which has data again, and resume sending."""
        self._loop.remove_reader(self._local.fileno())
        self._local_is_empty = False
        self._send()

    def _write(self, connection: Connection, data: bytes) -> None:
        """Write a connection's unwritten bytes and then `data`, keeping the rest until the socket has room.

        A connection that fails is dropped.
        """
        data = connection.unwritten + data
        try:
            connection.unwritten = data[connection.socket.send(data) :]
        except BlockingIOError:
            connection.unwritten = data
        except OSError:
            self._drop(connection)
            return
        if connection.unwritten:
            self._watch_for_room(connection)

    def _watch_for_room(self, connection: Connection) -> None:
        """Mark a connection as full, and have the event loop call `_writable` when it has room.

        It is also removed from the idle connections.
        """
        connection.has_room = False
        if connection in self._idle:
            self._idle.remove(connection)
        if not connection.is_watched:
            connection.is_watched = True
            self._loop.add_writer(connection.socket.fileno(), self._writable, connection)

    def _writable(self, connection: Connection) -> None:
        """Handle a connection that has room: flush its unwritten bytes, or else mark it as idle and send on it."""
        if connection.unwritten:
            self._write(connection, b"")
            return

        connection.has_room = True
        if connection in self._data_connections:
            self._idle.append(connection)
            self._send()

        # `_send` may have filled the connection again, in which case it stays watched.
        if connection.has_room and connection.is_watched:
            connection.is_watched = False
            self._loop.remove_writer(connection.socket.fileno())

    # --- from the link to the local socket ------------------------------------------------------------------------

    def _read(self, connection: Connection) -> None:
        """Read from a TCP connection, process its frames, deliver new segments, and send what the acks now allow.

        A closed connection is dropped. A protocol error closes the whole stream.
        """
        try:
            data = connection.socket.recv(MAX_SEGMENT)
        except BlockingIOError:
            return
        except OSError:
            data = b""

        if not data:
            self._drop(connection)
            return

        now = time.monotonic()
        receiver = self.stream.receiver
        self.stream.hear(connection, now)
        try:
            for frame in connection.reader.feed(data):
                self.stream.receive(frame, now)
        except ProtocolError:
            self.close()
            return

        connection.await_frame()
        if receiver.has_news:
            self._deliver()
        self._send()

    def _deliver(self) -> None:
        """Write the next segments in order to the local socket, while it has room, and schedule an acknowledgement.

        The empty last segment shuts down the local socket for writing. If that socket is full, delivery resumes when it
        is writable. If the local process has closed it, the data is discarded.
        """
        while True:
            try:
                # Finish the current segment before taking the next. An empty segment ends the stream.
                while self._undelivered:
                    self._undelivered = self._undelivered[self._local.send(self._undelivered) :]
                if (data := self.stream.receiver.consume()) is None:
                    break
                self._undelivered = memoryview(data)
                if not data:
                    self._local.shutdown(socket.SHUT_WR)
            except BlockingIOError:
                self._loop.add_writer(self._local.fileno(), self._local_writable)
                break

            # The local process has closed its end, which `_read_local` reports to the peer.
            except OSError:
                self._undelivered = memoryview(b"")

        # Acknowledgements are batched: one timer covers all segments that arrive until it fires.
        if self._ack_timer is None:
            self._ack_timer = self._loop.call_at(self._acked_at + self.stream.ack_interval, self._send_ack)

    def _local_writable(self) -> None:
        """Stop watching the local socket, which has room again, and resume delivering."""
        self._loop.remove_writer(self._local.fileno())
        self._deliver()

    def _send_ack(self) -> None:
        """Send an acknowledgement on the stream's ack connection, if it has one, and clear the ack timer."""
        self._ack_timer = None
        self._acked_at = self._loop.time()
        if (connection := self.stream.ack_connection()) is not None:
            self._write(connection, self.stream.ack().encode())

    def _drop(self, connection: Connection) -> None:
        """Remove a connection from the stream, and close it. Its unacknowledged segments will be sent again."""
        self.stream.remove(connection)
        self._data_connections.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        connection.is_watched = False
        self._close_socket(connection.socket)

    def _close_socket(self, closing: socket.socket) -> None:
        """Unregister a socket from the event loop, and close it."""
        self._loop.remove_reader(closing.fileno())
        self._loop.remove_writer(closing.fileno())
        closing.close()


def _configure(sock: socket.socket) -> None:
    """Make a socket non-blocking, and turn off Nagle's algorithm if it is a TCP socket."""
    sock.setblocking(False)
    with contextlib.suppress(OSError):  # It is a Unix socket, or has been reset.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
