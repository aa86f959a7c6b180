"""Connects the workers of one machine by Unix sockets, and carries arrays between them.

Each worker listens on a name in Linux's abstract namespace, made of the job and its rank. It then dials the ranks that
`Group.find_hosts` places on its machine. Containers may share a machine's name but not that namespace, so a rank that
does not answer counts as being on another machine. Only processes of the same user are accepted.

A worker may be lost after some of its peers have dialed it. So all workers then report which ranks they have reached,
and a machine consists of the workers that all of its workers have reached.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import struct
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable
from queue import SimpleQueue
from typing import Any, NamedTuple

import msgspec
import numpy as np

from kvstore.errors import JoinError, KVStoreError
from kvstore.group.group import Group
from kvstore.shared_types import Failure, Key
from kvstore.values.dtypes import NDArray, as_bytes_view

_NUMBER = struct.Struct("<I")
_CREDENTIALS = struct.Struct("iII")  # struct ucred of unix(7): process, user, group.
_BUFFER_BYTES = 4 << 20
"""The send buffer size that is requested for each connection."""


class _Header(msgspec.Struct, array_like=True):
    """The header of a message between peers. `nbytes` is the size of the data that follows, or None for no data."""

    key: Key
    round: int
    nbytes: int | None
    failure: Failure | None


class PeerMessage(NamedTuple):
    """The bytes of a gradient or a result from a peer. `data` is None if it has none, and `failure` may say why."""

    data: NDArray | None = None
    failure: Failure | None = None


class MachinePeers:
    """One worker's connections to the other workers of its machine, with an inbox by peer, key and round.

    It is thread-safe, and `send` and `take` never block. Each connection has one direction and one thread, so a worker
    receives while it computes.
    """

    def __init__(self, rank: int, outgoing: dict[int, socket.socket], incoming: dict[int, socket.socket]) -> None:
        """Take over the connected sockets, by peer rank, and start a sending and a receiving thread for each peer."""
        self.ranks = sorted([rank, *outgoing])
        self.others = sorted(outgoing)
        self._outgoing = outgoing
        self._incoming = incoming

        self._changed = threading.Condition()
        self.changes = 0
        """A counter of arrivals, completed sends, departures and calls of `notify`, which `wait` watches."""
        self._inbox: defaultdict[tuple[int, Key], dict[int, PeerMessage]] = defaultdict(dict)
        self._ended: set[int] = set()
        self._unsent: Counter[int] = Counter()
        """The number of messages for each peer that are queued or being sent."""
        self._queues: dict[int, SimpleQueue[tuple[_Header, NDArray | None] | None]] = {}

        for peer in outgoing:
            self._queues[peer] = SimpleQueue()
            for serve in (self._write, self._read):
                threading.Thread(target=serve, args=(peer,), name=f"gradkv peer {peer}", daemon=True).start()

    def send(self, peer: int, key: Key, round: int, array: NDArray | None, failure: Failure | None = None) -> None:
        """Queue a contiguous array for `peer`, or with None a message without data, such as a `failure`.

        The array must not change until it is sent. It is dropped if the peer has exited.
        """
        with self._changed:
            self._unsent[peer] += 1
        self._queues[peer].put((_Header(key, round, None if array is None else array.nbytes, failure), array))

    def has(self, peer: int, key: Key, round: int) -> bool:
        """Return whether the peer's message for this key and round is in the inbox, or its connection has ended."""
        with self._changed:
            return round in self._inbox[peer, key] or peer in self._ended

    def ended(self) -> set[int]:
        """Return the peers from which nothing more will arrive."""
        with self._changed:
            return set(self._ended)

    def take(self, peer: int, key: Key, round: int) -> PeerMessage:
        """Remove and return the peer's message for this key and round, and drop those of earlier rounds.

        The message is empty if it has not arrived.
        """
        with self._changed:
            rounds = self._inbox[peer, key]
            self._inbox[peer, key] = {number: message for number, message in rounds.items() if number > round}
            return rounds.get(round, PeerMessage())

    def sending_to(self) -> set[int]:
        """Return the peers for which messages are queued or being sent."""
        with self._changed:
            # The unary plus drops the peers whose count is 0.
            return set(+self._unsent)

    def notify(self) -> None:
        """Increment `changes`, and wake all threads in `wait`."""
        with self._changed:
            self.changes += 1
            self._changed.notify_all()

    def wait(self, changes: int, timeout: float) -> None:
        """Block until `self.changes` differs from `changes`, for at most `timeout` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: self.changes != changes, timeout)

    def disconnect(self, peers: Iterable[int]) -> None:
        """Shut down the connections to these peers. Data that they have already sent is still received."""
        for peer in self._outgoing.keys() & peers:
            for connection in (self._outgoing[peer], self._incoming[peer]):
                with contextlib.suppress(OSError):  # Its thread has already closed it.
                    connection.shutdown(socket.SHUT_RDWR)

    def close(self, process: int) -> None:
        """Disconnect all peers and tell the threads to end, without waiting for them.

        This does nothing unless the current process ID is `process`, because a forked child shares the sockets.
        """
        if os.getpid() == process:
            self.disconnect(self.ranks)
            for queue in self._queues.values():
                queue.put(None)

    def _write(self, peer: int) -> None:
        """Run the thread that sends the queued messages to `peer`, until `close`. Socket errors are ignored."""
        with self._outgoing[peer] as connection:
            while (item := self._queues[peer].get()) is not None:
                # An item is a header and an array or None. The wire format is the header's length, the header, and the
                # data.
                header = msgspec.msgpack.encode(item[0])
                with contextlib.suppress(OSError):  # The peer has exited, which the store reports.
                    connection.sendall(_NUMBER.pack(len(header)) + header, socket.MSG_NOSIGNAL)
                    if item[1] is not None:
                        connection.sendall(as_bytes_view(item[1]), socket.MSG_NOSIGNAL)

                # Release the array now, and not only when the next message comes.
                del item
                with self._changed:
                    self._unsent[peer] -= 1
                    self.notify()

    def _read(self, peer: int) -> None:
        """Run the thread that receives messages from `peer`. When the connection ends, mark the peer as ended."""
        try:
            with self._incoming[peer] as connection, contextlib.suppress(OSError):
                while True:
                    self._read_message(peer, connection)
        finally:
            with self._changed:
                self._ended.add(peer)
                self.notify()

    def _read_message(self, peer: int, connection: socket.socket) -> None:
        """Block until one message of `peer` is read, put it in the inbox, and wake the waiting threads."""
        header = msgspec.msgpack.decode(_received(connection, _received_number(connection)).data, type=_Header)
        data = None if header.nbytes is None else _received(connection, header.nbytes)
        with self._changed:
            self._inbox[peer, header.key][header.round] = PeerMessage(data, header.failure)
            self.notify()


class Topic:
    """An ordered channel for small messages of the type `kind`, which each worker sends to all of its peers."""

    def __init__(self, peers: MachinePeers, name: str, kind: Any) -> None:
        """Set up the channel `name` over `peers`, with no messages sent or received.

        Its messages use a reserved key, and their serial numbers take the place of rounds.
        """
        self._peers = peers
        self._key = f"\0{name}"  # No parameter has such a key.
        self._decoder = msgspec.msgpack.Decoder(kind)
        self._sent = 0
        self._received: Counter[int] = Counter()
        self._next: dict[int, NDArray] = {}
        """By peer, the message that `has_next` has taken from the inbox, and `receive` has not returned yet."""

    def send(self, message: Any) -> None:
        """Encode `message`, and queue it for every peer."""
        data = np.frombuffer(msgspec.msgpack.encode(message), np.uint8)
        for peer in self._peers.others:
            self._peers.send(peer, self._key, self._sent, data)
        self._sent += 1

    def has_next(self, peer: int) -> bool:
        """Return whether the peer's next message has arrived. If so, it is held for `receive`."""
        if peer not in self._next:
            data = self._peers.take(peer, self._key, self._received[peer]).data
            if data is None:
                return False
            self._next[peer] = data
            self._received[peer] += 1
        return True

    def receive(self, peer: int) -> Any:
        """Remove, decode and return the peer's next message. Return None at once if it has not arrived."""
        return self._decoder.decode(self._next.pop(peer).data) if self.has_next(peer) else None


def connect(group: Group, job: str, machine: str, timeout: float) -> MachinePeers | None:
    """Connect this worker to the workers of the job that pass the same `machine`, and return the connections.

    The result is a `MachinePeers` with running threads. The connections are Unix sockets, one in each direction for
    each peer.

    Return None if this worker is alone on its machine, if all workers are on it, or if the system is not Linux. Every
    worker must call this. It raises the errors of `Group.all_gather`, and JoinError if the sockets fail.
    """
    rank = group.rank
    if not hasattr(socket, "SO_PEERCRED"):  # Abstract names, too, exist only on Linux.
        group.find_hosts(machine)  # The other workers wait for these calls.
        _agree_on_peers(group, [])
        return None

    # A leading zero byte puts a name in the abstract namespace. `unless_used` closes all connections, unless they are
    # handed to `MachinePeers` at the end.
    prefix = f"\0gradkv-{hashlib.sha256(job.encode()).hexdigest()[:32]}-"
    with socket.socket(socket.AF_UNIX) as listener, contextlib.ExitStack() as unless_used:
        listener.settimeout(timeout)
        try:
            listener.bind(f"{prefix}{rank}")
            listener.listen(group.size)
            # This waits for all workers, so they all listen before one dials.
            hosts = group.find_hosts(machine)
            local_ranks = next(ranks for ranks in hosts if rank in ranks)

            outgoing: dict[int, socket.socket] = {}
            for peer in local_ranks:
                if peer == rank:
                    continue
                dialed = _dial(f"{prefix}{peer}", rank, timeout)
                if dialed is not None:
                    outgoing[peer] = unless_used.enter_context(dialed)

            # Agree on the machine's members, and accept their connections.
            peers, live_workers = _agree_on_peers(group, outgoing)
            incoming: dict[int, socket.socket] = {}
            while peers - incoming.keys():  # They have all dialed by now.
                connection = unless_used.enter_context(listener.accept()[0])
                with contextlib.suppress(ConnectionError):  # A worker may have been lost while it dialed.
                    if _is_own_user(connection):
                        connection.settimeout(timeout)
                        incoming[_received_number(connection)] = connection
                        connection.settimeout(None)
        except KVStoreError:  # Some of these are OSErrors too.
            raise
        except OSError as error:
            raise JoinError(
                f"rank {rank} cannot connect to the other workers of its machine: {error}. With hierarchical=False, "
                "each worker exchanges its own gradients with the servers",
                rank=rank,
            ) from error

        # A local sum gains nothing if this worker is alone, or if all workers are on this machine.
        if len(peers) in (0, live_workers - 1):
            return None

        # Close the connections to the ranks that are not members.
        for connections in (outgoing, incoming):
            for lost in connections.keys() - peers:
                connections.pop(lost).close()
        unless_used.pop_all()
    return MachinePeers(rank, outgoing, incoming)


def _agree_on_peers(group: Group, reached: Iterable[int]) -> tuple[set[int], int]:
    """Return this machine's other workers, and the number of live workers in the job. This is a collective.

    `reached` has the ranks that this worker has dialed. A rank counts only if all of these have reached it too.
    """
    # Keep the ranks that have answered, and then only those that each of them has reached.
    reachable = {group.rank, *reached}
    reach_by_rank = group.all_gather(sorted(reachable), "the workers of each machine", set[int])
    members = reachable & reach_by_rank.keys()
    members = members.intersection(*(reach_by_rank[rank] for rank in members))
    if group.rank not in members:
        return set(), len(reach_by_rank)
    return members - {group.rank}, len(reach_by_rank)


def _dial(address: str, rank: int, timeout: float) -> socket.socket | None:
    """Connect to `address` and send this worker's `rank`. Return None if no process of this user listens there."""
    with contextlib.ExitStack() as unless_used:
        connection = unless_used.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(timeout)
        try:
            connection.connect(address)
            if not _is_own_user(connection):
                return None
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
            connection.sendall(_NUMBER.pack(rank), socket.MSG_NOSIGNAL)
        except ConnectionError:
            return None

        connection.settimeout(None)
        unless_used.pop_all()
        return connection


def _is_own_user(connection: socket.socket) -> bool:
    """Return whether the process at the other end of a Unix socket runs as this process's user."""
    _, user, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())


def _received_number(connection: socket.socket) -> int:
    """Read one little-endian 32-bit unsigned integer from the connection."""
    return int(_NUMBER.unpack(_received(connection, _NUMBER.size).data)[0])


def _received(connection: socket.socket, nbytes: int) -> NDArray:
    """Read exactly `nbytes` bytes into a new uint8 array. Raise OSError if the connection ends first."""
    data = np.empty(nbytes, np.uint8)
    filled = 0
    while filled < nbytes:
        if not (count := connection.recv_into(data[filled:].data, 0, socket.MSG_WAITALL)):
            raise ConnectionResetError("a worker has exited")
        filled += count
    return data
