"""The launcher's gateway: the one port through which remote workers reach the job, also after a restart.

The scheduler, the servers and the `JoinServer` listen on loopback, and the gateway has a route to each of them. It
takes their ports only from the launcher's own child processes, so no message from the network can add a route.

The `JoinServer` answers each heartbeat of a `gradkv join` with its assignment in `RemoteWorkers`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import replace

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.network.addresses import SCHEDULER_ROUTE, join_tcp, split_tcp
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.messages.launch import JoinToken
from kvstore.network.tunnel import Tunnel
from kvstore.network.wire import Wire
from kvstore.runtime.member import silence_limit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.checkpoint_files import WINDOW, read_piece
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.observe.web import LOOPBACK
from kvstore.shared_types import Role

LAUNCHER_ROUTE = "launcher"
"""The name of the gateway's route to the `JoinServer`."""
CONFIRM_TIMEOUT = 1.0
"""Seconds that a `join` gets to confirm that the job is over, when the launcher is in a hurry."""
MAX_POLL_SECONDS = 1.0
"""Seconds after which the launcher returns to its own processes, however many messages arrive."""
MAX_JOIN_FRAME_BYTES = 1024
"""The maximum bytes of a received frame. Heartbeats are small, and wait in memory between two polls."""
FLUSH = 1.0
"""Seconds that the job's last messages get to reach the remote workers."""


class JoinServer:
    """The launcher's socket that answers `gradkv join` processes with assignments, tokens and checkpoint pieces.

    It listens on the loopback `port`, to which the gateway has a route.
    """

    def __init__(self, config: Config, workers: RemoteWorkers) -> None:
        """Bind a free loopback port, or raise `AddressError`. `config` has the scheduler's settings."""
        from kvstore.network.zmq import ZmqTransport

        self.token = ""
        """The job's join token. Only a `join` that has the secret can ask for it."""
        self._workers = workers
        self._transport = ZmqTransport(config, longest_frame=MAX_JOIN_FRAME_BYTES)
        self._wire = Wire()
        endpoint = self._transport.bind(join_tcp(LOOPBACK, "0"))
        self.port = int(split_tcp(endpoint)[1])
        self._polled_at = time.monotonic()

    def poll(self, closed_ranks: Collection[int], seconds: float = 0.0) -> None:
        """Answer heartbeats and token requests until none arrives for `seconds`, or `MAX_POLL_SECONDS` has passed.

        The time since the last call is added to each `join`'s silence. A `join` that waits for a rank gets none of
        `closed_ranks`. Malformed messages are ignored.
        """
        now = time.monotonic()
        self._workers.tick(now - self._polled_at)
        self._polled_at = now

        while time.monotonic() < now + MAX_POLL_SECONDS:
            arrived = self._transport.receive(seconds)
            if not arrived:
                return

            # `node` identifies the connection of a `join`. Each message is also answered with that `join`'s assignment.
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
        """Start no more workers, change `fields` in every assignment (`RemoteWorkers.halt`), and send them at once.

        They must arrive before the remote workers miss the processes that are ending on this machine.
        """
        self._workers.halt(**fields)
        for node in self._workers.by_node:
            self._send_assignment(node)

    def end(self, code: int, text: str, hurries: Callable[[], bool], say: Callable[[str], None]) -> None:
        """Send every `join` its last assignment, with the exit `code` and `text`, and wait until all have left.

        A `join` in an outage is waited for until it counts as dead. If `hurries` returns True, the wait ends after
        `CONFIRM_TIMEOUT`. `say` prints the news about the workers.
        """
        deadline = time.monotonic() + CONFIRM_TIMEOUT
        self.halt(code=code, text=text)
        while self._workers.responding:
            if hurries() and time.monotonic() > deadline:
                return
            self._workers.halt(code=code, text=text)  # This reaches the joins that have connected meanwhile.
            self.poll(closed_ranks=(), seconds=0.02)
            for line in self._workers.take_news():
                say(line)

    def linger(self) -> None:
        """Keep answering heartbeats for up to `CONFIRM_TIMEOUT` seconds, so that each `join` gets its assignment.

        It returns earlier once no responding `join` is left. A `join` that misses the answer notices only that the
        launcher is gone.
        """
        deadline = time.monotonic() + CONFIRM_TIMEOUT
        while self._workers.responding and time.monotonic() < deadline:
            self.poll(closed_ranks=(), seconds=0.02)

    def close(self) -> None:
        """Close the socket."""
        self._transport.close()

    def _send_pieces(self, node: str, heartbeat: JoinHeartbeat) -> None:
        """Send the checkpoint pieces that `heartbeat` requests, up to `WINDOW`, if it belongs to the current run.

        Each piece is read from disk, and sent with a copy of the `join`'s assignment that names the piece.

        If a piece cannot be read, the `join` is told to exit with an error.
        """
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
        """Send the `join` at `node` its current assignment, if it is still known."""
        worker = self._workers.by_node.get(node)
        if worker is not None:
            self._transport.send(node, self._wire.encode(worker.assignment))


class LauncherGateway:
    """The launcher's one public port, which forwards connections to the scheduler, servers and `JoinServer`.

    Attributes:
        address: The public address, with the port that was actually bound.
        join_server: Answers the `gradkv join` processes.
    """

    def __init__(self, address: PublicAddress, config: Config, workers: RemoteWorkers) -> None:
        """Start listening at `address`, or raise `AddressError`. `config` has the scheduler's settings.

        It creates the `Tunnel` that serves the port, and a `JoinServer` for `workers`, which has the only route so far.
        """
        self._routes: dict[ProcessSlot, str] = {}
        with address.listen() as listener, ExitStack() as on_failure:
            self.address = replace(address, listen_port=listener.getsockname()[1])
            self._tunnel = Tunnel(config.secret, silence_limit(config))
            on_failure.callback(self._tunnel.close)
            self.join_server = JoinServer(config, workers)
            self._tunnel.route(LAUNCHER_ROUTE, (LOOPBACK, self.join_server.port))
            self._tunnel.serve(listener)
            on_failure.pop_all()

    def add(self, process: ProcessSlot, port: int) -> None:
        """Add a route to the scheduler or a server, which listens on the loopback port `port`."""
        # A server's route is named after its port.
        self._routes[process] = SCHEDULER_ROUTE if process.role is Role.SCHEDULER else str(port)
        self._tunnel.route(self._routes[process], (LOOPBACK, port))

    def remove(self, process: ProcessSlot) -> None:
        """Remove the route to a process that has ended, since another program may take its port.

        Nothing happens if the process has no route.
        """
        if process in self._routes:
            self._tunnel.route(self._routes.pop(process), None)

    def close(self) -> None:
        """Close the join server and the port, allowing `FLUSH` seconds for the last messages."""
        self.join_server.close()
        self._tunnel.close(FLUSH)
