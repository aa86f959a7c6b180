"""The launcher's gateway: the one port through which remote workers reach the job, also after a restart.

The scheduler, the servers and the `JoinServer` listen on loopback, and the gateway has a route to each of them. It
takes their ports only from the launcher's own child processes, so no message from the network can add a route.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

from kvstore.config import Config
from kvstore.network.addresses import SCHEDULER_ROUTE
from kvstore.network.tunnel import Tunnel
from kvstore.runtime.member import silence_limit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.join_server import LAUNCHER_ROUTE, JoinServer
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.observe.web import LOOPBACK
from kvstore.shared_types import Role

FLUSH = 1.0
"""Seconds that the job's last messages get to reach the remote workers."""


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
