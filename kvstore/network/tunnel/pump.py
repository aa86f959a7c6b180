"""Moves the bytes of one stream between its local socket and its TCP connections. `stream` decides, this acts."""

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
from kvstore.network.tunnel.stream import Stream

TICK = 0.05
_PACE_EVERY = 0.01
_LOCAL_BUFFER = 256 << 10
"""A small receive buffer lets the local process see that a slow link is making progress."""
_MOST_BATCHED = 32 << 10
"""The most bytes of a frame that the kernel collects before it wakes the relay, so not for each packet."""


def until_tick(period: float = TICK) -> float:
    """Return the seconds until the clock's next multiple of `period`, so that one wake-up serves all timers."""
    return period - time.monotonic() % period


class Connection:
    """One TCP connection. It `has_room` once the kernel has sent most of what it was given."""

    def __init__(self, tcp: socket.socket) -> None:
        self.socket = tcp
        self.reader = FrameReader()
        self.unwritten = b""
        self.has_room = True
        self.is_watched = False
        self.segment_sent_at = 0.0
        self._options: dict[int, int] = {}
        self._poll = select.poll()
        self._poll.register(tcp, select.POLLOUT)

    def is_writable(self) -> bool:
        """Ask the kernel now, which costs much less than to be called by the event loop."""
        return bool(self._poll.poll(0))

    def limit_unsent(self, size: int) -> None:
        """Have room only when little of a segment of this size is unsent: a slow connection must not hoard them."""
        if TCP_NOTSENT_LOWAT is not None:
            self._set(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1 << (size.bit_length() - 2))

    def await_frame(self) -> None:
        self._set(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(self.reader.missing, _MOST_BATCHED))

    def _set(self, level: int, option: int, value: int) -> None:
        if self._options.get(option) != value:
            self._options[option] = value
            with contextlib.suppress(OSError):
                self.socket.setsockopt(level, option, value)


class Pump:
    """Owns the sockets of one end of a stream, and closes them when the stream ends."""

    def __init__(self, local: socket.socket, timeout: float) -> None:
        self.stream: Stream[Connection] = Stream(timeout, time.monotonic())
        self.closed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._local = local
        self._local_is_empty = False
        self._undelivered = memoryview(b"")
        self._idle: deque[Connection] = deque()
        """The data connections that have room, longest waiting first."""
        self._data_connections: set[Connection] = set()
        self._ack_timer: asyncio.TimerHandle | None = None
        self._pace_timer: asyncio.TimerHandle | None = None
        self._acked_at = 0.0
        self._tick_timer = self._loop.call_later(until_tick(), self._tick)
        _configure(local)
        local.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _LOCAL_BUFFER)

    @property
    def is_flushed(self) -> bool:
        """Whether the peer has all that the local process has written, or is gone."""
        sender = self.stream.sender
        is_gone = self.stream.receiver.ended and not self.stream.connections
        return self.closed.is_set() or is_gone or (sender.is_flushed and (sender.ended or self._local_is_empty))

    def add(self, tcp: socket.socket) -> None:
        """Take over a connection after its handshake."""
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
        if self.closed.is_set():
            return
        self._send_ack()  # the peer waits for that of the stream's end
        self.closed.set()
        self._tick_timer.cancel()
        for connection in list(self.stream.connections):
            self._drop(connection)
        self._close_socket(self._local)

    def _tick(self) -> None:
        now = time.monotonic()
        stream = self.stream
        self._tick_timer = self._loop.call_later(until_tick(), self._tick)
        for connection in stream.tick(now):
            self._drop(connection)
        if stream.is_finished or stream.is_expired(now):
            self.close()
            return
        if stream.heartbeat_due(now):
            for connection in list(stream.connections):
                is_quiet = now - connection.segment_sent_at > stream.heartbeat / 2
                if not connection.unwritten and (is_quiet or connection is stream.ack_connection()):
                    self._write(connection, stream.ack().encode())
        self._choose_connections()

    # --- from the local socket to the link ------------------------------------------------------------------------

    def _choose_connections(self) -> None:
        chosen = self.stream.data_connections()
        self._data_connections = set(chosen)
        in_turn = dict.fromkeys([*self._idle, *chosen])
        self._idle = deque(one for one in in_turn if one.has_room and one in self._data_connections)
        self._send()

    def _send(self) -> None:
        """Give a segment to each data connection that has room, as long as there are any."""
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
            if connection not in self._data_connections:  # it has broken
                continue
            if sender.pacer.is_active and connection.has_room and connection.is_writable():
                self._idle.append(connection)
            else:
                self._watch_for_room(connection)

    def _waits_for_pacer(self, now: float) -> bool:
        sender = self.stream.sender
        if sender.pacer.ready_at > now and self._pace_timer is None:
            self._pace_timer = self._loop.call_later(until_tick(_PACE_EVERY), self._resume)
        return not sender.pacer.allows(sender.bytes_in_flight, now)

    def _resume(self) -> None:
        self._pace_timer = None
        self._send()

    def _read_local(self, size: int) -> bytes | None:
        """Return None if nothing is there now, and no bytes at the end."""
        try:
            return self._local.recv(size)
        except BlockingIOError:
            self._local_is_empty = True
            self._loop.add_reader(self._local.fileno(), self._local_readable)
            return None
        except OSError:
            return b""

    def _local_readable(self) -> None:
        self._loop.remove_reader(self._local.fileno())
        self._local_is_empty = False
        self._send()

    def _write(self, connection: Connection, data: bytes) -> None:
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
        connection.has_room = False
        if connection in self._idle:
            self._idle.remove(connection)
        if not connection.is_watched:
            connection.is_watched = True
            self._loop.add_writer(connection.socket.fileno(), self._writable, connection)

    def _writable(self, connection: Connection) -> None:
        if connection.unwritten:
            self._write(connection, b"")
            return
        connection.has_room = True
        if connection in self._data_connections:
            self._idle.append(connection)
            self._send()
        if connection.has_room and connection.is_watched:
            connection.is_watched = False
            self._loop.remove_writer(connection.socket.fileno())

    # --- from the link to the local socket ------------------------------------------------------------------------

    def _read(self, connection: Connection) -> None:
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
        """Write the segments that are next in order to the local socket, as far as it has room."""
        while True:
            try:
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
            except OSError:  # the local process has closed its end, which `_read_local` tells the peer
                self._undelivered = memoryview(b"")
        if self._ack_timer is None:
            self._ack_timer = self._loop.call_at(self._acked_at + self.stream.ack_interval, self._send_ack)

    def _local_writable(self) -> None:
        self._loop.remove_writer(self._local.fileno())
        self._deliver()

    def _send_ack(self) -> None:
        self._ack_timer, self._acked_at = None, self._loop.time()
        if (connection := self.stream.ack_connection()) is not None:
            self._write(connection, self.stream.ack().encode())

    def _drop(self, connection: Connection) -> None:
        self.stream.remove(connection)
        self._data_connections.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        connection.is_watched = False
        self._close_socket(connection.socket)

    def _close_socket(self, closing: socket.socket) -> None:
        self._loop.remove_reader(closing.fileno())
        self._loop.remove_writer(closing.fileno())
        closing.close()


def _configure(stream: socket.socket) -> None:
    stream.setblocking(False)
    with contextlib.suppress(OSError):  # a Unix socket, or one that was reset
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
