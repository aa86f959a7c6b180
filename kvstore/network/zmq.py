"""The ZeroMQ transport: one ROUTER takes incoming connections, one DEALER stands for each name given to `connect`.

A message that a DEALER cannot deliver yet waits for the peer; whether the peer lives is known from answers. A frame
that is sent without a copy wakes a thread of pyzmq, which needs the interpreter's lock to free it. That costs more than
to copy a chunk of up to four bits an element: hence `_COPY_BELOW`.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import socket as stdlib_socket
import tempfile
import time
from collections.abc import Sequence

import zmq
import zmq.utils.garbage  # imported early so that its exit handler, which frees frames, runs after our stores'

from kvstore.config import Config
from kvstore.errors import AddressError, ClosedError
from kvstore.network.addresses import IPC_ANYWHERE, join_tcp, parse_ports, split_tcp
from kvstore.network.joined import joined, separated
from kvstore.network.links import Links
from kvstore.network.security import Visitors, admit, identify, secret_for
from kvstore.network.tcp import HAS_TCP_INFO
from kvstore.network.tunnel import LinkStatus
from kvstore.network.zmq_monitor import read_event, watch
from kvstore.network.zmq_poller import Poller
from kvstore.shared_types import Frame

_COPY_BELOW = 144 << 10
HEARTBEAT = b"\0gradkv heartbeat"
"""A message of the transport itself. A dealer begins with it, so that the listener can answer while a long message is
still arriving; see `Visitors.inspect`."""
_LINK_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
_MAX_SOCKETS = 16384  # each outgoing connection takes three, with its monitor
_BATCH = 16
"""The most messages that one `receive` takes from a socket, so that the other sockets get their turn."""
_RECONNECT_MS = 20
_RECONNECT_MAX_MS = 1000
_CONNECT_MS = 3500  # restart a connection attempt after this: TCP's backoff would notice a repaired link late
_LONGEST_FOLDER = 107 - len("/kvstore-12345678/socket")  # a socket's path has at most 107 bytes
_UNREACHABLE = (zmq.EHOSTUNREACH, zmq.EAGAIN)
_NOT_LOCAL = (errno.EADDRNOTAVAIL, errno.ENODEV)
_forks = 0
"How often this process was forked from another since this module was loaded: cheaper to ask than the process id."
_FROM = int(zmq.SRCFD)
_ENCRYPTION = 33
"""Bytes by which CURVE makes a frame longer: the name of its command, a nonce, flags and a tag (ZeroMQ's RFC 26)."""
_ZERO_COPY_RECV = 10
"""An option of ZeroMQ's context that pyzmq has no name for. We turn it off: with it, a frame below 8 kB that waits to
be read holds on to the whole buffer of 18 kB in which it arrived. Larger ones have their own buffer either way."""
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)


class ZmqTransport:
    """See `transport.Transport`. Settings read: limits, heartbeat, dead_after, transport, secret, insecure, proxy.

    A node id is 16 hex digits, the identity on the wire is the 8 bytes they stand for; the address of a foreign peer
    is its identity in hex too, so no peer can pass for a name given to `connect`.
    """

    def __init__(self, config: Config, node: str = "", watch: bool = False, longest_frame: int = 0) -> None:
        """`watch`: report outgoing connections that are `broken`, and move far ones to a tunnel (see `links`).
        `longest_frame`: bytes beyond which a frame ends its connection; 0: as the settings' limits say."""
        self.node = node or f"{1 + secrets.randbelow(255):02x}{secrets.token_hex(7)}"  # ZeroMQ reserves 00...
        self._config = config
        self._frame_limit = config.limits.frames
        self._longest_frame = longest_frame or max(config.limits.frame, config.limits.header)
        self._forks = _forks
        self._context = zmq.Context()
        self._context.set(_ZERO_COPY_RECV, 0)
        self._context.set(zmq.MAX_SOCKETS, _MAX_SOCKETS)
        self._router: zmq.Socket[bytes] | None = None
        self._visitors: Visitors | None = None
        self._dealers: dict[str, zmq.Socket[bytes]] = {}
        self._links = Links(config, may_move=watch)
        self._gateway_fd = -1
        self._names: dict[object, str] = {}
        self._watch = watch
        self._monitors: dict[zmq.Socket[bytes], str] = {}
        """Sockets on which ZeroMQ tells that a dealer's connection stands or broke."""
        self._broken: list[str] = []
        self._folders: list[str] = []
        self._closed = False
        self._wake_in, self._wake_out = stdlib_socket.socketpair()
        self._wake_fd = self._wake_out.fileno()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._woken = False
        self._poller = Poller()
        self._poller.register(self._wake_fd)

    def bind(self, endpoint: str) -> str:
        """Listen on 'tcp://HOST:PORT', 'tcp://HOST:FIRST-LAST' (first free port) or 'ipc://*'.

        May be called for several endpoints.
        """
        self._check_usable()
        if self._router is None:
            self._router = self._open(zmq.ROUTER)
            self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)
            self._router.setsockopt(zmq.ROUTER_HANDOVER, 1)  # a reconnecting peer replaces its half-open connection
            self._visitors = Visitors(self._router, self._config.dead_after, self._config.longest_message)
            self._poller.register(self._visitors.monitor)
        self._poller.used(self._router)
        candidates = [self._ipc_path()] if endpoint == IPC_ANYWHERE else _candidates(endpoint)
        for position, candidate in enumerate(candidates, start=1):
            try:
                self._router.setsockopt(zmq.IPV6, "[" in candidate)
                secret = secret_for(candidate, self._config)
                admit(self._router, secret)
                self._limit_frames(self._router, encrypted=bool(secret))
                self._router.bind(candidate)
                return _real_endpoint(self._router)
            except zmq.ZMQError as error:
                if error.errno != zmq.EADDRINUSE or position == len(candidates):
                    raise _bind_error(endpoint, error) from error
        raise AssertionError("unreachable: a range of ports is never empty")

    def offer_gateway(self, bound: str) -> int:
        """Accept tunnels to a TCP endpoint that `bind` returned, at a port that is returned. See `Links.listen`."""
        port = self._links.listen(bound)
        assert self._links.listener is not None
        self._gateway_fd = self._links.listener.fileno()
        self._poller.register(self._gateway_fd)
        return port

    def link(self, name: str) -> LinkStatus:
        """Return the state of the link to a name that was given to `connect`."""
        return self._links.status(name)

    def connect(self, name: str, endpoint: str) -> None:
        """See `choose_endpoint`. A second connection of the same node takes the place of the first one there."""
        self._check_usable()
        self._links.open(name, endpoint)
        self._dial(name)

    def reconnect(self, name: str) -> None:
        self._check_usable()
        self._dial(name)

    def broken(self) -> list[str]:
        names = self._broken
        self._broken = []
        return names

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message; large frames are not copied, and must not change any more.

        A message to a name given to `connect` stays queued until the peer can be reached.
        """
        self._check_usable()
        _check_sendable(frames)
        dealer = self._dealers.get(to)
        identity = _identity(to) if dealer is None else None
        socket = dealer or (self._router if identity else None)
        if socket is None:
            return False
        self._poller.used(socket)
        frames = joined(frames, self._longest_frame)
        try:
            if identity is not None:
                socket.send(identity, _NOBLOCK_MORE)
            last = len(frames) - 1
            for position, frame in enumerate(frames):
                flags = _NOBLOCK if position == last else _NOBLOCK_MORE
                socket.send(frame, flags, copy=False, track=False)
        except zmq.ZMQError as error:
            if error.errno not in _UNREACHABLE:
                raise
            return False
        return True

    def receive(self, timeout: float) -> list[tuple[str, list[Frame]]]:
        """Return the messages that have arrived; payload frames are read-only views of ZeroMQ's own buffers."""
        self._check_usable()
        arrived: list[tuple[str, list[Frame]]] = []
        deadline = time.monotonic() + timeout
        while self._poll(timeout, arrived) and not (arrived or self._broken):
            if (timeout := deadline - time.monotonic()) <= 0:
                break
        return arrived

    def _poll(self, timeout: float, arrived: list[tuple[str, list[Frame]]]) -> bool:
        """Handle one batch of events. Return whether there were any and none was a wake: then waiting may go on."""
        events = self._poller.poll(timeout)
        if self._visitors is not None:
            for node in self._visitors.inspect(all_read=self._router not in events):
                self.send(node, [HEARTBEAT])
        for ready in events:
            if ready == self._wake_fd:
                self._wake_out.recv(4096)
                self._woken = False  # after the read: a wake from here on writes again
            elif self._visitors is not None and ready is self._visitors.monitor:
                self._visitors.read()
            elif ready in self._monitors:
                self._follow_link(ready)
            elif ready == self._gateway_fd:
                self._poller.unregister(ready)
                self._links.start_gateway()
            elif not isinstance(ready, int):
                self._drain(ready, arrived)
        self._broken += self._links.inspect()
        return bool(events) and self._wake_fd not in events

    def wake(self) -> None:
        """Make a waiting or the next `receive` return at once. For signal handlers too."""
        if self._woken or self._closed:
            return
        self._woken = True
        try:
            self._wake_in.send(b"w")
        except OSError:  # just closed by its owner; or full, which wakes just as well
            return

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """See `Transport.close`. Does nothing the second time and in a forked child."""
        if self._closed or self._forks != _forks:
            return
        self._closed = True
        if self._visitors is not None:
            self._visitors.monitor.close()
        for socket in (*self._monitors, *self._dealers.values(), *([self._router] if self._router else [])):
            waits = to is None or self._names.get(socket, to) == to
            socket.close(linger=round(flush * 1000) if waits else 0)
        self._context.term()
        self._links.close(flush)
        self._wake_in.close()
        self._wake_out.close()
        for folder in self._folders:
            shutil.rmtree(folder, ignore_errors=True)

    def _follow_link(self, monitor: zmq.Socket[bytes]) -> None:
        name, (event, descriptor, _) = self._monitors[monitor], read_event(monitor)
        if event == zmq.EVENT_CONNECTED:
            self._links.connected(name, descriptor)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._links.authenticated(name)
        else:
            self._links.disconnected(name)
            if self._watch:
                self._broken.append(name)

    def _drain(self, socket: zmq.Socket[bytes], arrived: list[tuple[str, list[Frame]]]) -> None:
        """Take a batch of messages. It ends early at as many frames as one message may have: each costs memory."""
        name = self._names.get(socket)
        frames_left = self._frame_limit
        for _ in range(_BATCH):
            try:
                first = socket.recv(_NOBLOCK, copy=False)
            except zmq.Again:  # its sender vanished between the poll and now
                return
            frames: list[Frame] = [] if name is None else [first.bytes]
            sender = name or first.bytes.hex()
            if first.more:
                self._take_rest(socket, sender, frames)
            frames = separated(frames, self._frame_limit)
            if len(frames) != 1 or frames[0] != HEARTBEAT:
                arrived.append((sender, frames))
            frames_left -= len(frames)
            if frames_left <= 0 or not self._poller.has_message(socket):
                return

    def _take_rest(self, socket: zmq.Socket[bytes], sender: str, frames: list[Frame]) -> None:
        limit = self._frame_limit
        more: int | bytes | bool = True
        while more:
            frame = socket.recv(_NOBLOCK, copy=False)
            more = frame.more
            if not frames:
                frames.append(frame.bytes)  # the header: small, and msgpack wants bytes
                if self._visitors is not None:  # only messages that came to the ROUTER have no frame yet
                    try:
                        self._visitors.received(frame.get(_FROM), sender)
                    except zmq.ZMQError:  # the connection was reset before ZeroMQ saw its address
                        continue
            elif len(frames) <= limit:  # keep one frame over the limit, so that `Wire` refuses the message
                frames.append(frame.buffer)

    def _open(self, kind: int) -> zmq.Socket[bytes]:
        config = self._config
        socket = self._context.socket(kind)
        options: dict[int, int | bytes] = {
            zmq.IDENTITY: bytes.fromhex(self.node),
            zmq.LINGER: 0,
            zmq.SNDHWM: 0,  # a ROUTER drops messages at its high-water mark; credits bound what is in flight
            zmq.RCVHWM: 0,  # ZeroMQ 4.3.5 aborts the process when a peer that beats dies while the mark holds it back
            zmq.TCP_MAXRT: _milliseconds(config.dead_after),  # a peer that stops reading must not fill our memory
            zmq.CONNECT_TIMEOUT: _CONNECT_MS,
            zmq.RECONNECT_IVL: _RECONNECT_MS,
            zmq.RECONNECT_IVL_MAX: _RECONNECT_MAX_MS,
        }
        for option, value in options.items():
            socket.setsockopt(option, value)
        socket.copy_threshold = _COPY_BELOW
        self._poller.register(socket)
        return socket

    def _limit_frames(self, socket: zmq.Socket[bytes], encrypted: bool) -> None:
        """Let ZeroMQ end a connection as soon as it announces a frame that is too long, and store nothing of it."""
        socket.setsockopt(zmq.MAXMSGSIZE, self._longest_frame + (_ENCRYPTION if encrypted else 0))

    def _dial(self, name: str) -> None:
        endpoint, secret = self._links.destination(name)
        if name in self._dealers:
            self._drop(name)
        dealer = self._open(zmq.DEALER)
        dealer.setsockopt(zmq.IPV6, "[" in endpoint)
        identify(dealer, secret)
        self._limit_frames(dealer, encrypted=bool(secret))
        counts_bytes = HAS_TCP_INFO and endpoint.startswith("tcp://")
        self._beat(dealer, times_out=not counts_bytes)
        monitor = watch(dealer, _LINK_EVENTS)
        self._poller.register(monitor)
        self._monitors[monitor] = name
        dealer.connect(endpoint)
        if counts_bytes:
            dealer.send(HEARTBEAT, _NOBLOCK)
        self._dealers[name] = dealer
        self._names[dealer] = name

    def _beat(self, dealer: zmq.Socket[bytes], times_out: bool) -> None:
        """Let ZeroMQ's thread send heartbeats: a stopped process is cut off after dead_after / 2, a busy one never.

        On TCP, `Links` and `Visitors` notice the silence; otherwise ZeroMQ `times_out`. A ROUTER must not beat: ZeroMQ
        4.3.5 aborts the process when it beats on a connection that was replaced (ROUTER_HANDOVER) and then reset.
        """
        silent = self._config.dead_after / 2
        interval = min(self._config.heartbeat, silent / 2)
        dealer.setsockopt(zmq.HEARTBEAT_IVL, _milliseconds(interval))
        dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, _milliseconds(silent - interval) if times_out else 0)
        dealer.setsockopt(zmq.HEARTBEAT_TTL, _milliseconds(silent) if times_out else 0)

    def _drop(self, name: str) -> None:
        dealer = self._dealers.pop(name)
        del self._names[dealer]
        self._poller.unregister(dealer)
        for monitor in [socket for socket, watched in self._monitors.items() if watched == name]:
            self._poller.unregister(monitor)
            del self._monitors[monitor]
            dealer.disable_monitor()
            monitor.close(linger=0)
        dealer.close(linger=0)

    def _ipc_path(self) -> str:
        is_long = len(tempfile.gettempdir().encode()) > _LONGEST_FOLDER
        folder = tempfile.mkdtemp(prefix="kvstore-", dir="/tmp" if is_long else None)  # mode 0700
        self._folders.append(folder)
        return f"ipc://{folder}/socket"

    def _check_usable(self) -> None:
        if self._closed:
            raise ClosedError("this connection is closed")
        if self._forks != _forks:
            raise ClosedError("this connection belongs to the parent of this forked process: use it only in the parent")


def _real_endpoint(socket: zmq.Socket[bytes]) -> str:
    endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
    assert isinstance(endpoint, bytes)
    return endpoint.decode().rstrip("\0")


def _count_fork() -> None:
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_count_fork)


def _check_sendable(frames: Sequence[Frame]) -> None:
    """Check frames before any is sent: after an error in mid-message, the next message would be appended to it."""
    if not frames:
        raise ValueError("a message must have at least one frame")
    for frame in frames:
        if type(frame) is memoryview and not frame.c_contiguous:
            raise ValueError("a frame must be contiguous")


def _identity(node: str) -> bytes | None:
    try:
        return bytes.fromhex(node) or None
    except ValueError:  # a name that was never connected
        return None


def _milliseconds(seconds: float) -> int:
    return min(max(round(seconds * 1000), 1), 6_000_000)  # the TTL is 16 bits of deciseconds on the wire


def _candidates(endpoint: str) -> list[str]:
    host, ports = split_tcp(endpoint)
    return [join_tcp(host, str(port)) for port in parse_ports(ports)]


def _bind_error(endpoint: str, error: zmq.ZMQError) -> AddressError:
    if error.errno == zmq.EADDRINUSE:
        trouble = "in use (every port of the range)" if "-" in endpoint.rpartition(":")[2] else "in use"
        advice = "Choose another port, or stop the process that is using it, which may be an earlier launch."
    else:
        trouble = "not a local address" if error.errno in _NOT_LOCAL else str(error)
        advice = (
            "Set the address to listen on with --host or KVSTORE_BIND_HOST; the advertised address is not affected."
        )
    return AddressError(f"cannot listen on {endpoint}: {trouble}. {advice}", address=endpoint)
