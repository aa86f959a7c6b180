"""Authenticates connections with ZeroMQ's CURVE mechanism, using keys derived from the job's shared secret.

The secret is KVSTORE_SECRET. Without it, connections within this machine use a per-user secret, which is created on
first use and kept in a file that only this user can read. A peer without the secret cannot even begin a handshake, and
an impostor that listens in place of the scheduler learns nothing. The traffic is also encrypted.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import secrets
import stat
import time
from pathlib import Path
from typing import Any

import zmq
import zmq.utils.z85

from kvstore.config import Config, Throttle
from kvstore.errors import ConfigError
from kvstore.network.addresses import GATEWAY, choose_endpoint, is_loopback, split_tcp
from kvstore.network.tcp import HAS_TCP_INFO, connection_of, cut, tcp_info, tune
from kvstore.network.zmq_events import Socket, read_event, watch

FILE = "secret"
"""The name of the file that holds the per-user secret."""
_SIZE = 32
"""The length of a per-user secret, in random bytes."""
REPORT_EVERY = 10.0
"""The minimum time between two log lines about refused connections, in seconds."""
MAX_UNAUTHENTICATED = 64
"""The maximum number of connections without a completed handshake. ZeroMQ buffers up to a frame (4 MB) for each.

An attacker who holds that many keeps others from joining, but cannot use up the file descriptors of the process.
"""
INSPECT_EVERY = 0.1
"""The maximum interval between two inspections of the TCP connections, in seconds."""
MESSAGE_SLACK_BYTES = 32 << 20
"""Bytes allowed on top of the longest message, since a connection's count includes data still in kernel buffers."""
HANDSHAKE_LIMIT = 30.0
"""The seconds after which ZeroMQ closes a connection that has had no handshake (ZMQ_HANDSHAKE_IVL)."""

_ADMITTED = zmq.EVENT_HANDSHAKE_SUCCEEDED
_REFUSED = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
_ADVICE = "give all processes of the job the same KVSTORE_SECRET"
_log = logging.getLogger("kvstore")


def secret_for(endpoint: str, config: Config) -> str:
    """Return the secret that both ends of a connection to `endpoint` must know, or '' for no authentication.

    It is the job's secret, or else the per-user secret on loopback. Three cases have none: ipc, whose sockets are in a
    folder that only their user can enter; other addresses without KVSTORE_SECRET, where a process listens only if it is
    `insecure`; and an `insecure` job on loopback.

    Raises:
        ConfigError: The per-user secret cannot be stored anywhere, or other users could read it.
    """
    if endpoint.startswith("ipc://"):
        return ""
    if config.secret:
        return config.secret
    is_open_job = config.insecure and is_loopback(config.root_uri or "127.0.0.1")
    return user_secret() if is_loopback(split_tcp(endpoint)[0]) and not is_open_job else ""


def user_secret() -> str:
    """Return this user's secret, creating its file if there is none yet.

    Each call reads the file from the first of `_folders` that has one and belongs to this user.

    Raises ConfigError if it cannot be stored anywhere, or if its file is corrupt or readable by other users.
    """
    # An existing secret comes first, in any folder, so that all processes of the user find the same one.
    folders = _folders()
    for folder in folders:
        if _is_own(folder) and (folder / FILE).exists():
            return _read(folder / FILE)

    for folder in folders:
        with contextlib.suppress(OSError):  # The home may not exist, or not be writable.
            _make(folder)
            return _read(folder / FILE)
    raise ConfigError(
        f"cannot store a per-user secret in {' or in '.join(map(str, folders))}: set KVSTORE_SECRET to the same value "
        "in all processes of the job"
    )


def _folders() -> list[Path]:
    """Return the candidate folders for the secret file: ~/.local/state/gradkv, then /tmp/gradkv-<uid>.

    They are the same for all processes of a user, whatever their environment variables.
    """
    user = os.getuid()
    folders = [Path(f"/tmp/gradkv-{user}")]  # `_is_own` checks its owner.
    with contextlib.suppress(KeyError, ImportError):  # A user may have no name, as in containers.
        import pwd

        folders.insert(0, Path(pwd.getpwuid(user).pw_dir, ".local", "state", "gradkv"))
    return folders


def _is_own(folder: Path) -> bool:
    """Return whether `folder` is a real directory that this user owns, and that no other user can write to."""
    try:
        status = folder.lstat()
    except OSError:
        return False

    # The mode bits 0o022 allow the group and other users to write.
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o022


def _make(folder: Path) -> None:
    """Create `folder` and a new random secret file in it, unless another process creates that file first.

    The file is written under a temporary name and then linked, so that no process sees half of it. Raises
    PermissionError if the folder is not private to this user.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not _is_own(folder):
        raise PermissionError(f"{folder} belongs to another user")

    temporary = folder / f"{FILE}.{secrets.token_hex(8)}"
    temporary.touch(mode=0o600, exist_ok=False)
    try:
        temporary.write_text(secrets.token_hex(_SIZE))
        with contextlib.suppress(FileExistsError):
            os.link(temporary, folder / FILE)
    finally:
        temporary.unlink()


def _read(path: Path) -> str:
    """Return the secret in a file. Raises ConfigError if its length is wrong, or if other users have access to it."""
    text = path.read_text()

    # The mode bits 0o077 give access to the group and other users. A byte of the secret is two hex digits.
    if path.stat().st_mode & 0o077 or len(text) != 2 * _SIZE:
        raise ConfigError(f"the per-user secret file {path} is corrupt or readable by other users: delete it")
    return text


def admit(socket: Socket, secret: str) -> None:
    """Configure a listening socket so that its next `bind` accepts only peers that know `secret`, or all for ''.

    Peers must speak ZMTP 3 in either case. By default an open socket treats any other bytes, such as an HTTP request,
    as messages of ZMTP 1.0, which has no greeting. A ZAP domain turns that off, and needs no ZAP handler.
    """
    socket.setsockopt(zmq.ZAP_DOMAIN, b"gradkv")
    if secret:
        socket.setsockopt(zmq.CURVE_SECRETKEY, _private_key(secret))
    socket.setsockopt(zmq.CURVE_SERVER, int(bool(secret)))


def identify(socket: Socket, secret: str) -> None:
    """Configure a connecting socket to authenticate with `secret`, and to accept only listeners that know it.

    With '', the socket is left unauthenticated.
    """
    if secret:
        # Any key pair will do: knowing the listener's public key is the proof.
        public, private = zmq.curve_keypair()
        socket.setsockopt(zmq.CURVE_SERVERKEY, zmq.curve_public(zmq.utils.z85.encode(_private_key(secret))))
        socket.setsockopt(zmq.CURVE_PUBLICKEY, public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, private)


def why_refused(endpoint: str, config: Config, seconds: float = 1.0) -> tuple[str, str] | None:
    """Try a handshake with an advertised endpoint. If it is refused, return the reason and advice for the user.

    Return None if the handshake succeeds, if nothing answers within `seconds`, and for a gateway, whose refusals appear
    in the link's status. A refusal shows only as a closed connection. A proxy whose scheduler is not up yet looks the
    same, so retry later. Raises AddressError as `choose_endpoint` does.
    """
    chosen = choose_endpoint(endpoint, config)
    if chosen.startswith(GATEWAY):
        return None

    # Connect a temporary socket, and see which comes first: the handshake or a disconnection.
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.IPV6, "[" in chosen)  # Only an IPv6 address is written in brackets.
        identify(socket, secret_for(chosen, config))
        with watch(socket, _ADMITTED | zmq.EVENT_DISCONNECTED) as monitor:
            socket.connect(chosen)
            if not monitor.poll(round(seconds * 1000)):
                return None
            event, _, _ = read_event(monitor)

    if event == _ADMITTED:
        return None
    reason = (
        f"{chosen} closed the connection: it has a different secret than this process, or is a proxy or another program"
    )
    return reason, f"{_ADVICE}, or set KVSTORE_INSECURE=1 for all of them"


class ConnectionMonitor:
    """Monitors the connections that a listening socket has accepted. Use it only in that socket's thread.

    It logs the connections that were refused. A peer that gives up first looks like a port check, and is not logged. It
    cuts connections if too many have not authenticated yet, and the stalled or oversized ones that `inspect` finds.
    """

    def __init__(self, socket: Socket, patience: float, longest_message: float) -> None:
        """Start monitoring `socket`. `patience` (seconds) and `longest_message` (bytes) are the limits of `inspect`."""
        self.monitor = watch(socket, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | _REFUSED | _ADMITTED)
        """The socket of connection events. The owner polls it, and calls `read` when it is readable."""

        # The connections that have delivered a complete message since `_exceeds_message_limit` last checked them.
        self._complete: set[int] = set()
        self._nodes: dict[int, str] = {}  # The node id that last sent a message on each connection.
        self._timeout = patience
        self._most = longest_message + MESSAGE_SLACK_BYTES  # The limit in bytes of an unfinished message.
        self._read_until: dict[int, int] = {}  # The bytes received as of the last complete message.
        self._peers: dict[int, Any] = {}  # The address of each descriptor, or None once it was cut.
        self._unproven: dict[int, float] = {}  # Accept times of unauthenticated connections, oldest first.
        self._failed = False  # A handshake has just failed, so the next disconnection is a refusal.
        self._next_look = 0.0
        self._refusals = Throttle(REPORT_EVERY)
        self._crowds = Throttle(REPORT_EVERY)

    def read(self) -> None:
        """Handle the monitor's pending events, log refusals, and cut surplus unauthenticated connections.

        ZeroMQ reports a failed handshake first, and names its connection in the next event. It does not name the
        connection whose handshake succeeded, so the newest one is assumed, since handshakes are quick. A wrong guess is
        forgotten after `HANDSHAKE_LIMIT`. A peer of another protocol causes no event except its disconnection.
        """
        while self.monitor.poll(0):
            event, descriptor, endpoint = read_event(self.monitor)
            if event == zmq.EVENT_ACCEPTED:
                self._accept(descriptor)
                tune(descriptor)
            elif event == zmq.EVENT_DISCONNECTED:
                self._unproven.pop(descriptor, None)
                self._nodes.pop(descriptor, None)
                peer = self._peers.pop(descriptor, None)
                if self._failed:
                    self._refusals.log(
                        "rejected a connection to %s from %s: it does not have this job's secret. If it belongs to "
                        "the job, %s",
                        endpoint,
                        _name(peer),
                        _ADVICE,
                    )
                self._failed = False
            elif event == _REFUSED:
                self._failed = True

            # A handshake succeeded. `popitem` takes the newest unauthenticated connection.
            elif self._unproven:
                self._unproven.popitem()

        self._cut_surplus_connections()

    def received(self, descriptor: int, node: str) -> None:
        """Record that a complete message from `node` has arrived on the connection `descriptor`.

        `inspect` then restarts the connection's byte count for the message limit, and knows which node is behind it.
        """
        self._complete.add(descriptor)
        self._nodes[descriptor] = node

    def inspect(self, all_read: bool) -> list[str]:
        """Cut stalled, silent and oversized TCP connections, and return the nodes that need a heartbeat.

        This works only on Linux, and limits its own rate. A process of the job reconnects, and repeats its requests. A
        connection is cut in three cases:

        - The peer has read nothing for `patience` seconds although data is waiting. The system ends such a connection
          itself (TCP_MAXRT), but not while the peer keeps sending. A peer that is only slow reads some data now and
          then.
        - The peer has sent nothing for half of `patience`. ZeroMQ's own thread sends heartbeats in every process of the
          job, so that process is stopped or unreachable.
        - The peer's unfinished message is longer than `longest_message`. ZeroMQ would store all of it, since it limits
          only frames. This is known only when every complete message has been read, which `all_read` says.

        A node needs a heartbeat if its own heartbeats are stuck behind a slowly arriving message, and so get no reply.
        """
        if (now := time.monotonic()) < self._next_look or not HAS_TCP_INFO:
            return []

        unanswered = []
        self._next_look = now + min(INSPECT_EVERY, self._timeout / 8)
        for descriptor, peer in self._peers.items():
            if not isinstance(peer, tuple):  # It is not TCP, or was already cut.
                continue
            with contextlib.suppress(OSError), connection_of(descriptor) as connection:
                # The connection may have been closed, and its descriptor reused.
                if connection.getpeername() != peer:
                    continue
                info = tcp_info(connection)
                stalled_for = info.since_sent if info.unsent_bytes else 0.0
                is_oversized = all_read and self._exceeds_message_limit(descriptor, info.received_bytes)

                # The connection is healthy. Its peer needs a heartbeat if it has long received nothing from here.
                is_healthy = (
                    stalled_for <= self._timeout and info.since_received <= self._timeout / 2 and not is_oversized
                )
                if is_healthy:
                    if info.since_sent - info.since_received > self._timeout / 8 and not info.unsent_bytes:
                        unanswered.append(descriptor)
                    continue

                # The connection is stalled, silent or oversized. A silent one is cut without a warning.
                cut(connection)
                self._peers[descriptor] = None  # ZeroMQ may keep a replaced connection open, so cut it only once.
                if is_oversized:
                    _log.warning("closed the connection from %s: its message exceeds the size limit", _name(peer))
                elif stalled_for > self._timeout:
                    _log.warning(
                        "closed the connection from %s: it is not reading the data that it requested", _name(peer)
                    )

        return [self._nodes[descriptor] for descriptor in unanswered if descriptor in self._nodes]

    def _exceeds_message_limit(self, descriptor: int, received: int) -> bool:
        """Return whether a connection has received more than the message limit since its last complete message.

        `received` is the connection's total byte count, which becomes the new baseline if a message has completed.
        """
        if descriptor in self._complete:
            self._complete.remove(descriptor)
            self._read_until[descriptor] = received
        return received - self._read_until[descriptor] > self._most

    def _accept(self, descriptor: int) -> None:
        """Start tracking a newly accepted connection as unauthenticated, and record its peer's address."""
        self._unproven.pop(descriptor, None)  # Reinserting makes it the newest entry.
        self._unproven[descriptor] = time.monotonic()
        self._peers[descriptor] = None
        self._read_until[descriptor] = 0
        with contextlib.suppress(OSError), connection_of(descriptor) as connection:
            self._peers[descriptor] = connection.getpeername()

    def _cut_surplus_connections(self) -> None:
        """Cut the newest unauthenticated connections beyond `MAX_UNAUTHENTICATED`, and log that.

        Entries older than `HANDSHAKE_LIMIT` are forgotten first. Processes of the job reconnect automatically.
        """
        now = time.monotonic()
        self._unproven = {fd: since for fd, since in self._unproven.items() if now - since < HANDSHAKE_LIMIT}

        # `_unproven` is ordered by age, so the entries beyond the limit are the newest.
        surplus = list(self._unproven)[MAX_UNAUTHENTICATED:]
        for descriptor in surplus:
            with contextlib.suppress(OSError), connection_of(descriptor) as connection:
                cut(connection)

        if surplus:
            self._crowds.log(
                "%d connections have not authenticated yet: new connections, including the job's own, are closed "
                "until some of them end. The most recent came from %s",
                MAX_UNAUTHENTICATED,
                _name(self._peers.get(surplus[-1])),
            )


def _private_key(secret: str) -> bytes:
    """Derive the listener's 32-byte CURVE private key from the secret, by BLAKE2b."""
    return hashlib.blake2b(secret.encode(), digest_size=32, person=b"gradkv").digest()


def _name(peer: Any) -> str:
    """Describe a peer address for log messages: its IP address, "this machine" for ipc, or "an unknown address"."""
    if peer is None:
        return "an unknown address"
    return str(peer[0]) if isinstance(peer, tuple) else "this machine"
