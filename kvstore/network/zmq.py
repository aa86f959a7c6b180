"""The ZeroMQ transport: one ROUTER accepts incoming connections, and each name given to `connect` has a DEALER.

A message that a DEALER cannot deliver yet waits for the peer; only answers show whether the peer is alive. A frame that
is sent without a copy wakes a thread of pyzmq, which needs the GIL to free it. That costs more than copying a chunk of
up to four bits per element, hence `_COPY_BELOW`.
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
import zmq.utils.garbage  # Imported early, so that its exit handler, which frees frames, runs after the stores'.

from kvstore.config import Config
from kvstore.errors import AddressError, ClosedError
from kvstore.network.addresses import IPC_ANYWHERE, join_tcp, parse_ports, split_tcp
from kvstore.network.joined import joined, separated
from kvstore.network.links import Links
from kvstore.network.security import ConnectionMonitor, admit, identify, secret_for
from kvstore.network.tcp import HAS_TCP_INFO
from kvstore.network.tunnel import LinkStatus
from kvstore.network.zmq_events import Poller, read_event, watch
from kvstore.shared_types import Frame

_COPY_BELOW = 144 << 10
"""The size in bytes below which a frame is copied when it is sent."""
HEARTBEAT = b"\0gradkv heartbeat"
"""The transport's own heartbeat message, which `receive` never returns.

A dealer sends it first, so that the listener can answer while a long message is still arriving; see
`ConnectionMonitor.inspect`.
"""
_LINK_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
_MAX_SOCKETS = 16384  # Each outgoing connection takes three sockets, with its monitor.
_BATCH = 16
"""The maximum number of messages that one `receive` takes from a socket, so that other sockets get their turn."""
_RECONNECT_MS = 20  # The first interval between connection attempts. It grows up to the maximum.
_RECONNECT_MAX_MS = 1000
_CONNECT_MS = 3500
"""The timeout of a connection attempt. TCP's own backoff would notice a repaired link late."""
_MAX_FOLDER_BYTES = 107 - len("/kvstore-12345678/socket")  # A socket's path has at most 107 bytes.
_UNREACHABLE = (zmq.EHOSTUNREACH, zmq.EAGAIN)
_NOT_LOCAL = (errno.EADDRNOTAVAIL, errno.ENODEV)
_forks = 0
"""The number of forks that lie between this module's import and this process. It is cheaper than `os.getpid`."""
_FROM = int(zmq.SRCFD)
"""The frame property that gives the file descriptor of the connection on which the frame arrived."""
_ENCRYPTION = 33
"""The bytes that CURVE adds to a frame: the name of its command, a nonce, flags and a tag (ZeroMQ's RFC 26)."""
_ZERO_COPY_RECV = 10
"""An option of ZeroMQ's context that pyzmq has no name for, and that is turned off here.

With it, a frame below 8 kB that waits to be read keeps alive the whole buffer of 18 kB in which it arrived. Larger
frames have their own buffer either way.
"""
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)


class ZmqTransport:
    """The `Transport` over ZeroMQ sockets, which carries real jobs.

    It reads the settings limits, heartbeat, dead_after, transport, secret, insecure and proxy. A node id is 16 hex
    digits, and its 8 bytes are the identity on the wire. A peer that connects is addressed by its identity in hex, so
    no peer can impersonate a name given to `connect`.
    """

    def __init__(self, config: Config, node: str = "", watch: bool = False, longest_frame: int = 0) -> None:
        """Create the ZeroMQ context, without binding or connecting yet.

        This also creates the `Links`, the poller and the socket pair for `wake`.

        Args:
            node: The node id, by default a random one.
            watch: Report broken outgoing connections in `broken`, and move far ones to a tunnel (see `links`).
            longest_frame: The size in bytes beyond which a frame ends its connection. 0 uses the settings' limits.
        """
        # The first byte is never 0, because ZeroMQ reserves identities that begin with it.
        self.node = node or f"{1 + secrets.randbelow(255):02x}{secrets.token_hex(7)}"
        self._config = config
        self._frame_limit = config.limits.frames
        self._longest_frame = longest_frame or max(config.limits.frame, config.limits.header)
        self._forks = _forks

        self._context = zmq.Context()
        self._context.set(_ZERO_COPY_RECV, 0)
        self._context.set(zmq.MAX_SOCKETS, _MAX_SOCKETS)
        self._router: zmq.Socket[bytes] | None = None
        self._visitors: ConnectionMonitor | None = None  # Watches the ROUTER's connections.
        self._dealers: dict[str, zmq.Socket[bytes]] = {}
        self._links = Links(config, may_move=watch)
        self._gateway_fd = -1  # The gateway's listening descriptor, if there is one.
        self._names: dict[object, str] = {}  # The name of each DEALER socket.
        self._watch = watch
        self._monitors: dict[zmq.Socket[bytes], str] = {}
        """The monitor sockets that report when a dealer connects or disconnects, with each dealer's name."""
        self._broken: list[str] = []
        self._folders: list[str] = []  # The temporary folders of ipc endpoints.
        self._closed = False

        # `wake` writes a byte to this socket pair, which ends a poll. `_woken` is True while that byte is unread.
        self._wake_in, self._wake_out = stdlib_socket.socketpair()
        self._wake_fd = self._wake_out.fileno()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._woken = False
        self._poller = Poller()
        self._poller.register(self._wake_fd)

    def bind(self, endpoint: str) -> str:
        """Listen on 'tcp://HOST:PORT', 'tcp://HOST:FIRST-LAST' (first free port) or 'ipc://*'.

        Return the actual endpoint.

        It may be called for several endpoints, which share one ROUTER. Raises AddressError if the endpoint cannot be
        bound.
        """
        self._check_usable()

        # The first call creates the ROUTER. With ROUTER_MANDATORY, a send to an unknown peer fails instead of being
        # dropped.
        if self._router is None:
            self._router = self._open(zmq.ROUTER)
            self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)
            self._router.setsockopt(zmq.ROUTER_HANDOVER, 1)  # A reconnecting peer replaces its half-open connection.
            self._visitors = ConnectionMonitor(self._router, self._config.dead_after, self._config.longest_message)
            self._poller.register(self._visitors.monitor)
        self._poller.used(self._router)

        # Try the ports in order. The security options apply to the next `bind`, so they are set before each one.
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
        """Open a gateway port for tunnels to `bound`, a TCP endpoint that `bind` returned, and return that port.

        The gateway starts when its first connection arrives. See `Links.listen`.
        """
        port = self._links.listen(bound)
        assert self._links.listener is not None
        self._gateway_fd = self._links.listener.fileno()
        self._poller.register(self._gateway_fd)
        return port

    def link(self, name: str) -> LinkStatus:
        """Return the state of the link to a name that was given to `connect`.

        It comes from `Links.status`, which may start a thread that diagnoses a link that is down.
        """
        return self._links.status(name)

    def connect(self, name: str, endpoint: str) -> None:
        """Connect a DEALER to the best of a peer's advertised endpoints, replacing any connection of that name.

        See `choose_endpoint`. At the peer, a second connection of the same node replaces the first.
        """
        self._check_usable()
        self._links.open(name, endpoint)
        self._dial(name)

    def reconnect(self, name: str) -> None:
        """Replace the DEALER of `name` by a new one, discarding its queued messages."""
        self._check_usable()
        self._dial(name)

    def broken(self) -> list[str]:
        """Return and clear the names of the watched connections that have broken, or have moved to a tunnel."""
        names = self._broken
        self._broken = []
        return names

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message for a connected name or a peer's node id.

        Return False if that peer is unknown or unreachable.

        Large frames are not copied, and must not be modified afterwards. A message to a name given to `connect` stays
        queued until the peer can be reached.
        """
        self._check_usable()
        _check_sendable(frames)

        # A name has its own DEALER. A node id is reached through the ROUTER, with its identity as the first frame.
        dealer = self._dealers.get(to)
        identity = _identity(to) if dealer is None else None
        socket = dealer or (self._router if identity else None)
        if socket is None:
            return False

        self._poller.used(socket)

        # Several frames may be joined into one (see `joined.py`). All but the last are sent with the flag that more
        # follow.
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
        """Return the messages that have arrived, waiting up to `timeout` seconds for one, a `wake` or a broken link.

        Payload frames are read-only views of ZeroMQ's own buffers.
        """
        self._check_usable()
        arrived: list[tuple[str, list[Frame]]] = []
        deadline = time.monotonic() + timeout

        # An event that brings no message, such as a heartbeat or a handshake, does not end the wait.
        while self._poll(timeout, arrived) and not (arrived or self._broken):
            if (timeout := deadline - time.monotonic()) <= 0:
                break
        return arrived

    def _poll(self, timeout: float, arrived: list[tuple[str, list[Frame]]]) -> bool:
        """Wait up to `timeout` seconds for events, handle them, and append the received messages to `arrived`.

        This also inspects the connections: it cuts bad ones, sends heartbeats to the peers that need one, and keeps the
        links that have moved to a tunnel for `broken`. The first connection to the gateway port starts the gateway.
        Return True if there were events and none was a wake, so that `receive` may keep waiting.
        """
        events = self._poller.poll(timeout)

        # If the ROUTER is not readable, every complete message on it has been read.
        if self._visitors is not None:
            for node in self._visitors.inspect(all_read=self._router not in events):
                self.send(node, [HEARTBEAT])

        for ready in events:
            if ready == self._wake_fd:
                self._wake_out.recv(4096)
                self._woken = False  # Reset this after the read, so that a later wake writes again.
            elif self._visitors is not None and ready is self._visitors.monitor:
                self._visitors.read()
            elif ready in self._monitors:
                self._follow_link(ready)

            # The first tunnel connection is waiting. From here on, the tunnel serves the listening socket.
            elif ready == self._gateway_fd:
                self._poller.unregister(ready)
                self._links.start_gateway()
            elif not isinstance(ready, int):
                self._drain(ready, arrived)

        self._broken += self._links.inspect()
        return bool(events) and self._wake_fd not in events

    def wake(self) -> None:
        """Make a waiting or the next `receive` return at once. It is safe in any thread and in signal handlers."""
        if self._woken or self._closed:
            return
        self._woken = True
        try:
            self._wake_in.send(b"w")
        except OSError:  # The socket was just closed; or it is full, which also wakes.
            return

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Close all sockets and the tunnel, and remove the ipc folders. A second call or a forked child does nothing.

        Queued messages get up to `flush` seconds to be sent. With `to`, those of the other DEALERs are dropped at once.
        """
        if self._closed or self._forks != _forks:
            return
        self._closed = True

        # `term` returns only when every socket is closed, and its queue is sent or its linger time has passed.
        if self._visitors is not None:
            self._visitors.monitor.close()
        routers = [self._router] if self._router else []
        for socket in (*self._monitors, *self._dealers.values(), *routers):
            may_linger = to is None or self._names.get(socket, to) == to
            socket.close(linger=round(flush * 1000) if may_linger else 0)
        self._context.term()

        self._links.close(flush)
        self._wake_in.close()
        self._wake_out.close()
        for folder in self._folders:
            shutil.rmtree(folder, ignore_errors=True)

    def _follow_link(self, monitor: zmq.Socket[bytes]) -> None:
        """Read one event from a dealer's monitor, and record that its link has connected, authenticated or broken.

        With `watch`, a broken link's name is also kept for `broken`.
        """
        name = self._monitors[monitor]
        (event, descriptor, _) = read_event(monitor)
        if event == zmq.EVENT_CONNECTED:
            self._links.connected(name, descriptor)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._links.authenticated(name)
        else:
            self._links.disconnected(name)
            if self._watch:
                self._broken.append(name)

    def _drain(self, socket: zmq.Socket[bytes], arrived: list[tuple[str, list[Frame]]]) -> None:
        """Receive up to `_BATCH` messages from a socket, and append them to `arrived`, except for heartbeats.

        Each is appended as (sender, frames), with joined payloads separated again. The sender is a DEALER's name, or on
        the ROUTER the peer's node id.

        The batch ends early after as many frames as one message may have, since each frame costs memory.
        """
        name = self._names.get(socket)
        frames_left = self._frame_limit
        for _ in range(_BATCH):
            try:
                first = socket.recv(_NOBLOCK, copy=False)
            except zmq.Again:  # The sender has vanished since the poll.
                return

            # On a ROUTER, the first frame is the sender's identity. On a DEALER, it is the header.
            frames: list[Frame] = [] if name is None else [first.bytes]
            sender = name or first.bytes.hex()
            if first.more:
                self._take_rest(socket, sender, frames)

            # Undo `joined`. A message that consists of just a heartbeat is dropped.
            frames = separated(frames, self._frame_limit)
            if len(frames) != 1 or frames[0] != HEARTBEAT:
                arrived.append((sender, frames))
            frames_left -= len(frames)
            if frames_left <= 0 or not self._poller.has_message(socket):
                return

    def _take_rest(self, socket: zmq.Socket[bytes], sender: str, frames: list[Frame]) -> None:
        """Receive the remaining frames of a message, and append them to `frames`, up to one beyond the frame limit.

        A message that came to the ROUTER is also reported to `ConnectionMonitor`.
        """
        limit = self._frame_limit
        more: int | bytes | bool = True
        while more:
            frame = socket.recv(_NOBLOCK, copy=False)
            more = frame.more

            if not frames:
                frames.append(frame.bytes)  # The header is small, and msgpack needs bytes.
                if self._visitors is not None:  # Only messages to the ROUTER have no frame yet.
                    try:
                        self._visitors.received(frame.get(_FROM), sender)
                    except zmq.ZMQError:  # The connection was reset before ZeroMQ saw its address.
                        continue
            elif len(frames) <= limit:  # Keep one frame over the limit, so that `Wire` refuses the message.
                frames.append(frame.buffer)

    def _open(self, kind: int) -> zmq.Socket[bytes]:
        """Create a ROUTER or DEALER with this node's identity, unbounded queues and timeouts, and start polling it."""
        config = self._config
        socket = self._context.socket(kind)
        options: dict[int, int | bytes] = {
            zmq.IDENTITY: bytes.fromhex(self.node),
            zmq.LINGER: 0,
            zmq.SNDHWM: 0,  # A ROUTER drops messages at its high-water mark. Credits bound the data in flight.
            zmq.RCVHWM: 0,  # ZeroMQ 4.3.5 aborts the process if a heartbeating peer dies while the mark blocks it.
            zmq.TCP_MAXRT: _milliseconds(config.dead_after),  # A peer that stops reading must not exhaust memory.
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
        """Make ZeroMQ drop a connection as soon as it announces a frame that is too long, without storing any of it."""
        socket.setsockopt(zmq.MAXMSGSIZE, self._longest_frame + (_ENCRYPTION if encrypted else 0))

    def _dial(self, name: str) -> None:
        """Create and connect a new DEALER for the link `name`, with its secret, heartbeats and a monitor.

        Any previous one is dropped. This does not wait for the connection. On Linux TCP, it queues a first `HEARTBEAT`,
        from which the listener learns this node's id.
        """
        endpoint, secret = self._links.destination(name)
        if name in self._dealers:
            self._drop(name)

        dealer = self._open(zmq.DEALER)
        dealer.setsockopt(zmq.IPV6, "[" in endpoint)
        identify(dealer, secret)
        self._limit_frames(dealer, encrypted=bool(secret))

        # On Linux TCP, silence is detected from the kernel's byte counts instead of by ZeroMQ's timeout.
        counts_bytes = HAS_TCP_INFO and endpoint.startswith("tcp://")
        self._enable_heartbeats(dealer, times_out=not counts_bytes)

        # The monitor is attached before connecting, so that it misses no event.
        monitor = watch(dealer, _LINK_EVENTS)
        self._poller.register(monitor)
        self._monitors[monitor] = name
        dealer.connect(endpoint)

        # The listener learns this node's id from its first message, and can then send it heartbeats.
        if counts_bytes:
            dealer.send(HEARTBEAT, _NOBLOCK)
        self._dealers[name] = dealer
        self._names[dealer] = name

    def _enable_heartbeats(self, dealer: zmq.Socket[bytes], times_out: bool) -> None:
        """Make ZeroMQ's own thread send heartbeats on a DEALER.

        A stopped process is then cut off after `dead_after / 2`, and a busy one never. With `times_out`, ZeroMQ
        enforces that itself. On TCP, `Links` and `ConnectionMonitor` notice the silence instead. A ROUTER must not send
        heartbeats: ZeroMQ 4.3.5 aborts the process when it does so on a connection that was replaced (ROUTER_HANDOVER)
        and then reset.
        """
        # ZeroMQ's timeout starts when a heartbeat is sent, so the interval and the timeout add up to the allowed
        # silence.
        max_silence = self._config.dead_after / 2
        interval = min(self._config.heartbeat, max_silence / 2)
        dealer.setsockopt(zmq.HEARTBEAT_IVL, _milliseconds(interval))
        dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, _milliseconds(max_silence - interval) if times_out else 0)
        dealer.setsockopt(zmq.HEARTBEAT_TTL, _milliseconds(max_silence) if times_out else 0)

    def _drop(self, name: str) -> None:
        """Close the DEALER of `name` and its monitor at once, discarding its queued messages."""
        dealer = self._dealers.pop(name)
        del self._names[dealer]
        self._poller.unregister(dealer)
        for monitor in [socket for socket, dealer_name in self._monitors.items() if dealer_name == name]:
            self._poller.unregister(monitor)
            del self._monitors[monitor]
            dealer.disable_monitor()
            monitor.close(linger=0)
        dealer.close(linger=0)

    def _ipc_path(self) -> str:
        """Create a private temporary folder, which `close` removes, and return an ipc endpoint in it.

        The folder is in /tmp if the usual temporary directory would make the socket's path too long.
        """
        is_long = len(tempfile.gettempdir().encode()) > _MAX_FOLDER_BYTES
        folder = tempfile.mkdtemp(prefix="kvstore-", dir="/tmp" if is_long else None)  # Its mode is 0700.
        self._folders.append(folder)
        return f"ipc://{folder}/socket"

    def _check_usable(self) -> None:
        """Raise ClosedError if the transport is closed, or if this process is a forked child of its creator."""
        if self._closed:
            raise ClosedError("this connection is closed")
        if self._forks != _forks:
            raise ClosedError("this connection belongs to the parent of this forked process: use it only in the parent")


def _real_endpoint(socket: zmq.Socket[bytes]) -> str:
    """Return the endpoint that a socket has last bound, with the actual port."""
    endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
    assert isinstance(endpoint, bytes)
    return endpoint.decode().rstrip("\0")


def _count_fork() -> None:
    """Increment `_forks` in a forked child, which makes the inherited transports unusable there."""
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_count_fork)


def _check_sendable(frames: Sequence[Frame]) -> None:
    """Raise ValueError if a message has no frames, or a non-contiguous one.

    This runs before any frame is sent: after an error in mid-message, the next message would be appended to it.
    """
    if not frames:
        raise ValueError("a message must have at least one frame")
    for frame in frames:
        if type(frame) is memoryview and not frame.c_contiguous:
            raise ValueError("a frame must be contiguous")


def _identity(node: str) -> bytes | None:
    """Return the wire identity of a node id in hex, or None if the text is empty or not hex."""
    try:
        return bytes.fromhex(node) or None
    except ValueError:  # It is a name that was never connected.
        return None


def _milliseconds(seconds: float) -> int:
    """Convert seconds to whole milliseconds for a ZeroMQ option, clamped to 1 .. 6,000,000."""
    return min(max(round(seconds * 1000), 1), 6_000_000)  # The TTL is 16 bits of deciseconds on the wire.


def _candidates(endpoint: str) -> list[str]:
    """Expand a tcp endpoint with a port or a range of ports into one endpoint per port."""
    host, ports = split_tcp(endpoint)
    return [join_tcp(host, str(port)) for port in parse_ports(ports)]


def _bind_error(endpoint: str, error: zmq.ZMQError) -> AddressError:
    """Return an AddressError that explains why `endpoint` could not be bound, and which setting to change."""
    if error.errno == zmq.EADDRINUSE:
        trouble = "in use (every port of the range)" if "-" in endpoint.rpartition(":")[2] else "in use"
        advice = "Choose another port, or stop the process that is using it, which may be an earlier launch."
    else:
        trouble = "not a local address" if error.errno in _NOT_LOCAL else str(error)
        advice = (
            "Set the address to listen on with --host or KVSTORE_BIND_HOST; the advertised address is not affected."
        )
    return AddressError(f"cannot listen on {endpoint}: {trouble}. {advice}", address=endpoint)
