"""The launcher's socket for `gradkv join`: answers each heartbeat with its assignment in `RemoteWorkers`."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.network.addresses import join_tcp, split_tcp
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.messages.launch import JoinToken
from kvstore.network.wire import Wire
from kvstore.server.launch.remote.checkpoint_files import WINDOW, read_piece
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.observe.web import LOOPBACK

LAUNCHER_ROUTE = "launcher"  # this socket's name at the gateway
CONFIRM_TIMEOUT = 1.0  # seconds for `join` to confirm that the job is over, when the launcher is in a hurry
LONGEST_POLL = 1.0  # seconds after which the launcher returns to its own processes, however many messages arrive
LONGEST_FRAME = 1024  # bytes. Heartbeats are small, and those that arrive between two polls wait in memory


class JoinServer:
    """Listens on a loopback `port`, to which the gateway has a route."""

    def __init__(self, config: Config, workers: RemoteWorkers) -> None:
        """`config`: the scheduler's. Raises AddressError."""
        from kvstore.network.zmq import ZmqTransport

        self.token = ""
        """Only a `join` that has the secret can ask for it."""
        self._workers = workers
        self._transport = ZmqTransport(config, longest_frame=LONGEST_FRAME)
        self._wire = Wire()
        endpoint = self._transport.bind(join_tcp(LOOPBACK, "0"))
        self.port = int(split_tcp(endpoint)[1])
        self._polled_at = time.monotonic()

    def poll(self, closed_ranks: Collection[int], seconds: float = 0.0) -> None:
        """Answer heartbeats until none arrives for so many seconds. `closed_ranks`: see `RemoteWorkers.receive`."""
        now = time.monotonic()
        self._workers.tick(now - self._polled_at)
        self._polled_at = now
        while time.monotonic() < now + LONGEST_POLL:
            arrived = self._transport.receive(seconds)
            if not arrived:
                return
            for node, frames in arrived:
                with suppress(ProtocolError):
                    message, _ = self._wire.decode(frames)
                    if isinstance(message, JoinToken):
                        self._transport.send(node, self._wire.encode(JoinToken(token=self.token)))
                    if isinstance(message, JoinHeartbeat):
                        self._workers.receive(node, message, closed_ranks)
                        self._send_pieces(node, message)
                        if message.leaves:
                            self._transport.send(node, self._wire.encode(JoinAssignment(has_left=True)))
                self._send_assignment(node)

    def halt(self, **fields: object) -> None:
        """See `RemoteWorkers.halt`. This is sent at once, before remote workers miss the processes that end here."""
        self._workers.halt(**fields)
        for node in self._workers.by_node:
            self._send_assignment(node)

    def end(self, code: int, text: str, hurries: Callable[[], bool], say: Callable[[str], None]) -> None:
        """Send every `join` its last assignment. Wait out an outage, unless the launcher `hurries`."""
        deadline = time.monotonic() + CONFIRM_TIMEOUT
        self.halt(code=code, text=text)
        while self._workers.responding:
            if hurries() and time.monotonic() > deadline:
                return
            self._workers.halt(code=code, text=text)  # for those that have connected meanwhile
            self.poll(closed_ranks=(), seconds=0.02)
            for line in self._workers.take_news():
                say(line)

    def linger(self) -> None:
        """Answer heartbeats a little longer. A `join` that misses the answer notices only that the launcher is gone."""
        deadline = time.monotonic() + CONFIRM_TIMEOUT
        while self._workers.responding and time.monotonic() < deadline:
            self.poll(closed_ranks=(), seconds=0.02)

    def close(self) -> None:
        self._transport.close()

    def _send_pieces(self, node: str, heartbeat: JoinHeartbeat) -> None:
        worker = self._workers.by_node.get(node)
        if worker is None or worker.assignment.run != heartbeat.run:
            return
        for piece in heartbeat.pieces[:WINDOW]:
            try:
                data = read_piece(worker.assignment.files, piece)
            except (IndexError, OSError) as error:
                worker.release(JoinAssignment(code=1, text=f"the launcher cannot read its checkpoint: {error}"))
                return
            self._transport.send(node, self._wire.encode(structs.replace(worker.assignment, piece=piece), [data]))

    def _send_assignment(self, node: str) -> None:
        worker = self._workers.by_node.get(node)
        if worker is not None:
            self._transport.send(node, self._wire.encode(worker.assignment))
