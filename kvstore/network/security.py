"""Who may connect: ZeroMQ's CURVE mechanism, with keys that follow from a secret that all processes of a job share.

The secret is KVSTORE_SECRET. Without it, connections within this machine use a per-user secret, which is made on first
use and kept in a file that only this user can read. A stranger cannot even begin a handshake, and an impostor that
listens in place of the true scheduler learns nothing. What is sent is encrypted, too.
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
from kvstore.network.zmq_monitor import Socket, read_event, watch

FILE = "secret"
_SIZE = 32
REPORT_EVERY = 10.0  # seconds between two lines about refused connections
MOST_UNPROVEN = 64
"""How many connections may be waiting for their handshake. ZeroMQ buffers up to a frame (4 MB) for each.

An attacker who holds that many keeps others from joining, but cannot use up the file descriptors of the process.
"""
INSPECT_EVERY = 0.1  # seconds
ROOM = 32 << 20
"""Bytes allowed on top of the longest message, since a connection's count includes data still in kernel buffers."""
HANDSHAKE_LIMIT = 30.0  # seconds after which ZeroMQ closes a connection that had no handshake (ZMQ_HANDSHAKE_IVL)

_ADMITTED = zmq.EVENT_HANDSHAKE_SUCCEEDED
_REFUSED = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
_ADVICE = "give all processes of the job the same KVSTORE_SECRET"
_log = logging.getLogger("kvstore")


def secret_for(endpoint: str, config: Config) -> str:
    """Return the secret that both ends of a connection to `endpoint` have to know; '' where everyone is let in.

    Everyone is let in over ipc, whose sockets lie in a folder that only their user can enter; beyond this machine
    without KVSTORE_SECRET, where a process listens only if it is `insecure`; and in an `insecure` job on loopback.
    Raises ConfigError: the user's secret cannot be kept anywhere, or others could read it.
    """
    if endpoint.startswith("ipc://"):
        return ""
    if config.secret:
        return config.secret
    open_job = config.insecure and is_loopback(config.root_uri or "127.0.0.1")
    return user_secret() if is_loopback(split_tcp(endpoint)[0]) and not open_job else ""


def user_secret() -> str:
    """Return this user's secret; make it if there is none yet. Raises ConfigError as `secret_for`."""
    folders = _folders()
    for folder in folders:
        if _is_own(folder) and (folder / FILE).exists():
            return _read(folder / FILE)
    for folder in folders:
        with contextlib.suppress(OSError):  # a home that does not exist or cannot be written to
            _make(folder)
            return _read(folder / FILE)
    raise ConfigError(
        f"cannot store a per-user secret in {' or in '.join(map(str, folders))}: set KVSTORE_SECRET to the same value "
        "in all processes of the job"
    )


def _folders() -> list[Path]:
    """Where the file may lie: the same for all processes of a user, whatever their environment."""
    user = os.getuid()
    folders = [Path(f"/tmp/gradkv-{user}")]  # `_is_own` asks whose it is
    with contextlib.suppress(KeyError, ImportError):  # a user without a name, as in containers
        import pwd

        folders.insert(0, Path(pwd.getpwuid(user).pw_dir, ".local", "state", "gradkv"))
    return folders


def _is_own(folder: Path) -> bool:
    """Is this a folder of this user, in which nobody else can put a file?"""
    try:
        facts = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(facts.st_mode) and facts.st_uid == os.getuid() and not facts.st_mode & 0o022


def _make(folder: Path) -> None:
    """Write the file under another name first, so that nobody sees half of it. Another process may be faster."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not _is_own(folder):
        raise PermissionError(f"{folder} belongs to another user")
    draft = folder / f"{FILE}.{secrets.token_hex(8)}"
    draft.touch(mode=0o600, exist_ok=False)
    try:
        draft.write_text(secrets.token_hex(_SIZE))
        with contextlib.suppress(FileExistsError):
            os.link(draft, folder / FILE)
    finally:
        draft.unlink()


def _read(path: Path) -> str:
    text = path.read_text()
    if path.stat().st_mode & 0o077 or len(text) != 2 * _SIZE:
        raise ConfigError(f"the per-user secret file {path} is corrupt or readable by other users: delete it")
    return text


def admit(socket: Socket, secret: str) -> None:
    """Let only those who know `secret` connect to what the socket is bound to from now on; '' for everyone.

    Peers must speak ZMTP 3 in either case. By default an open socket takes any other bytes, such as an HTTP request,
    for messages of ZMTP 1.0, which has no greeting. A ZAP domain turns that off, and needs no ZAP handler.
    """
    socket.setsockopt(zmq.ZAP_DOMAIN, b"gradkv")
    if secret:
        socket.setsockopt(zmq.CURVE_SECRETKEY, _private_key(secret))
    socket.setsockopt(zmq.CURVE_SERVER, int(bool(secret)))


def identify(socket: Socket, secret: str) -> None:
    """Let the socket connect to those who know `secret`, and only to them; '' for those who let everyone in."""
    if secret:
        public, private = zmq.curve_keypair()  # any pair will do: knowing the listener's public key is the proof
        socket.setsockopt(zmq.CURVE_SERVERKEY, zmq.curve_public(zmq.utils.z85.encode(_private_key(secret))))
        socket.setsockopt(zmq.CURVE_PUBLICKEY, public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, private)


def why_refused(endpoint: str, config: Config, seconds: float = 1.0) -> tuple[str, str] | None:
    """Return why the process at an advertised endpoint does not let us in, and what to do; None if it does.

    A refusal shows only as a closed connection. A proxy whose scheduler is not up yet looks the same, so retry later.
    Also None if nobody is there within `seconds`, and behind a gateway, whose refusal the link's status gives.
    Raises AddressError as `choose_endpoint`.
    """
    chosen = choose_endpoint(endpoint, config)
    if chosen.startswith(GATEWAY):
        return None
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.IPV6, "[" in chosen)
        identify(socket, secret_for(chosen, config))
        with watch(socket, _ADMITTED | zmq.EVENT_DISCONNECTED) as monitor:
            socket.connect(chosen)
            if not monitor.poll(round(seconds * 1000)):
                return None
            event, _, _ = read_event(monitor)
    if event == _ADMITTED:
        return None
    text = (
        f"{chosen} closed the connection: it has a different secret than this process, or is a proxy or another program"
    )
    return text, f"{_ADVICE}, or set KVSTORE_INSECURE=1 for all of them"


class Visitors:
    """Watches the connections that a listening socket accepted. Belongs to the socket's thread.

    It logs the connections that were refused. A peer that gives up first looks like a check of the port, and is not
    logged. It cuts connections when too many have had no handshake yet, and those that `inspect` finds.
    """

    def __init__(self, socket: Socket, patience: float, longest_message: float) -> None:
        """`patience`, `longest_message`: see `inspect`."""
        self.monitor = watch(socket, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | _REFUSED | _ADMITTED)
        """To be polled: when it can be read, call `read`."""
        self._complete: set[int] = set()  # connections of which a message has come since `inspect` last asked
        self._nodes: dict[int, str] = {}
        self._patience = patience
        self._most = longest_message + ROOM
        self._read_until: dict[int, int] = {}  # how much had arrived by the last message that was complete
        self._peers: dict[int, Any] = {}  # addresses by descriptor, None once it was cut
        self._unproven: dict[int, float] = {}  # when those were accepted that have had no handshake yet, oldest first
        self._failed = False  # a handshake has just failed, so the next disconnection is a refusal
        self._next_look = 0.0
        self._refusals = Throttle(REPORT_EVERY)
        self._crowds = Throttle(REPORT_EVERY)

    def read(self) -> None:
        """Handle pending events. ZeroMQ reports a failed handshake first, and names its connection in the next event.

        It does not name the connection whose handshake succeeded: we take the newest, since handshakes are quick. A
        wrong guess is forgotten after `HANDSHAKE_LIMIT`. A peer of another protocol causes no event but its end.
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
            elif self._unproven:
                self._unproven.popitem()
        self._cut_crowd()

    def received(self, descriptor: int, node: str) -> None:
        """Note a complete message."""
        self._complete.add(descriptor)
        self._nodes[descriptor] = node

    def inspect(self, all_read: bool) -> list[str]:
        """End three kinds of TCP connections. A process of the job connects again, and repeats what it asked.

        The peer has taken nothing for `patience` seconds although data wait for it. The system ends such a connection
        itself (TCP_MAXRT), but not while the peer goes on sending. A peer that is only slow takes some now and then.

        The peer has sent nothing for half of `patience`. ZeroMQ's own thread beats in every process of the job, so that
        process is stopped or out of reach.

        The peer's message is longer than `longest_message` and has not ended. ZeroMQ would store all of it, since it
        limits frames only. This is known only when every complete message has been read, which `all_read` says.

        Returns the nodes that need a heartbeat: their own are stuck behind a slowly arriving message, and get no reply.
        """
        if (now := time.monotonic()) < self._next_look or not HAS_TCP_INFO:
            return []
        unanswered = []
        self._next_look = now + min(INSPECT_EVERY, self._patience / 8)
        for descriptor, peer in self._peers.items():
            if not isinstance(peer, tuple):  # not TCP, or cut already
                continue
            with contextlib.suppress(OSError), connection_of(descriptor) as connection:
                if connection.getpeername() != peer:
                    continue
                info = tcp_info(connection)
                idle = info.since_sent if info.unsent_bytes else 0.0
                is_endless = all_read and self._is_endless(descriptor, info.received_bytes)
                if idle <= self._patience and info.since_received <= self._patience / 2 and not is_endless:
                    if info.since_sent - info.since_received > self._patience / 8 and not info.unsent_bytes:
                        unanswered.append(descriptor)
                    continue
                cut(connection)
                self._peers[descriptor] = None  # ZeroMQ may keep a replaced connection open: cut it only once
                if is_endless:
                    _log.warning("closed the connection from %s: its message exceeds the size limit", _name(peer))
                elif idle > self._patience:
                    _log.warning(
                        "closed the connection from %s: it is not reading the data that it requested", _name(peer)
                    )
        return [self._nodes[descriptor] for descriptor in unanswered if descriptor in self._nodes]

    def _is_endless(self, descriptor: int, received: int) -> bool:
        if descriptor in self._complete:
            self._complete.remove(descriptor)
            self._read_until[descriptor] = received
        return received - self._read_until[descriptor] > self._most

    def _accept(self, descriptor: int) -> None:
        self._unproven.pop(descriptor, None)  # so that it comes last
        self._unproven[descriptor] = time.monotonic()
        self._peers[descriptor] = None
        self._read_until[descriptor] = 0
        with contextlib.suppress(OSError), connection_of(descriptor) as connection:
            self._peers[descriptor] = connection.getpeername()

    def _cut_crowd(self) -> None:
        """Close surplus connections. Processes of the job connect again by themselves."""
        now = time.monotonic()
        self._unproven = {known: since for known, since in self._unproven.items() if now - since < HANDSHAKE_LIMIT}
        crowd = list(self._unproven)[MOST_UNPROVEN:]
        for descriptor in crowd:
            with contextlib.suppress(OSError), connection_of(descriptor) as connection:
                cut(connection)
        if crowd:
            self._crowds.log(
                "%d connections have not authenticated yet: new connections, including the job's own, are closed "
                "until some of them end. The most recent came from %s",
                MOST_UNPROVEN,
                _name(self._peers.get(crowd[-1])),
            )


def _private_key(secret: str) -> bytes:
    return hashlib.blake2b(secret.encode(), digest_size=32, person=b"gradkv").digest()


def _name(peer: Any) -> str:
    if peer is None:
        return "an unknown address"
    return str(peer[0]) if isinstance(peer, tuple) else "this machine"
