"""The relay process, which carries out the commands of a `Tunnel` until that is closed or its process has ended."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import signal
import socket
import sys
import time
import weakref

import msgspec

from kvstore.config import set_log_level
from kvstore.network.tunnel.client import (
    MAX_COMMAND,
    Address,
    Close,
    Command,
    Dial,
    LinkStatus,
    RelaySettings,
    Route,
    Serve,
)
from kvstore.network.tunnel.dialer import Dialer
from kvstore.network.tunnel.gateway import Gateway
from kvstore.network.tunnel.pump import Pump, until_tick
from kvstore.network.tunnel.sockets import accepted, spawn

_POLL = 0.1
"""The seconds between two checks of whether the parent process is still alive."""
_ORPHAN_FLUSH = 2.0
"""The seconds without progress after which the relay of a dead process stops delivering its last bytes."""
_COMMANDS: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


class Relay:
    """Runs all streams of one process, as directed by the commands on its `control` socket."""

    def __init__(self, control: socket.socket, settings: RelaySettings) -> None:
        """Start with no streams, and a gateway that does not listen yet. No command is read until `run`."""
        self._control = control
        self._settings = settings
        self._pumps: weakref.WeakSet[Pump] = weakref.WeakSet()
        self._forwarded: weakref.WeakSet[Pump] = weakref.WeakSet()  # The streams of a forwarded port.
        self._gateway = Gateway(settings.secret, self._new_pump)
        self._latest: dict[tuple[Address, str], Pump] = {}  # The latest dialed stream to each (gateway, route).
        self._reported: dict[tuple[Address, str], LinkStatus] = {}
        self._flush: asyncio.Future[float] = asyncio.Future()  # `Close` sets it to the flush timeout.

    async def run(self) -> None:
        """Serve commands until `Close` arrives or the parent process ends, and then flush the streams.

        Flushing ends when every stream is flushed, or has made no progress for the flush timeout.
        """
        self._control.setblocking(False)
        asyncio.get_running_loop().add_reader(self._control.fileno(), self._read_command)

        # The parent's process ID changes when the parent has died.
        while not self._flush.done() and os.getppid() == self._settings.parent:
            await asyncio.wait([self._flush], timeout=until_tick(_POLL))

        # A stream's timeout restarts whenever one of its segments is acknowledged.
        timeout = self._flush.result() if self._flush.done() else _ORPHAN_FLUSH
        start = time.monotonic()
        await asyncio.sleep(_POLL / 10)  # Give the local ends' last writes time to arrive.
        while any(
            time.monotonic() < max(start, pump.stream.sender.progressed_at) + timeout for pump in self._unflushed()
        ):
            await asyncio.sleep(_POLL / 10)

    def _unflushed(self) -> list[Pump]:
        """Return the streams that still have bytes worth delivering.

        A forwarded stream that never worked is left out: ZeroMQ dials again when a peer has exited, and has written
        only its greeting to such a stream.
        """
        return [
            pump
            for pump in self._pumps
            if not pump.is_flushed and (pump not in self._forwarded or pump.stream.sender.progressed_at)
        ]

    def _read_command(self) -> None:
        """Read one command from the control socket, with any socket that is attached to it, and carry it out."""
        data, descriptors, _, _ = socket.recv_fds(self._control, MAX_COMMAND, 1)
        attached = socket.socket(fileno=descriptors[0]) if descriptors else None

        match _COMMANDS.decode(data):
            case Serve() if attached:
                spawn(self._gateway.serve(attached))
            case Route(name, address):
                self._gateway.routes.pop(name, None)
                if target := attached or address:
                    self._gateway.routes[name] = target
            case Dial(gateway, name, listens=True) if attached:
                spawn(self._forward(attached, gateway, name))
            case Dial(gateway, name) if attached:
                spawn(self._dial(self._new_pump(attached), gateway, name))
            case Close(flush):
                self._flush.set_result(flush)

    def _new_pump(self, local: socket.socket) -> Pump:
        """Create a `Pump` for a local socket, and track it for the final flush."""
        pump = Pump(local, self._settings.timeout)
        self._pumps.add(pump)
        return pump

    async def _forward(self, listener: socket.socket, gateway: Address, name: str) -> None:
        """Open a new stream to the route `name` of `gateway` for each connection that `listener` accepts."""
        async for local in accepted(listener):
            pump = self._new_pump(local)
            self._forwarded.add(pump)
            spawn(self._dial(pump, gateway, name))

    async def _dial(self, pump: Pump, gateway: Address, name: str) -> None:
        """Run a `Dialer` that connects the pump's stream to the route `name` of `gateway`, and report its status.

        The pump becomes the route's latest stream, whose status changes are sent to the parent. This runs until the
        stream is closed.
        """
        key = gateway, name
        self._latest[key] = pump

        def report(status: LinkStatus) -> None:
            """Send the status to the parent process, if it has changed and this is the route's latest stream."""
            if self._latest[key] is pump and self._reported.get(key) != status:
                with contextlib.suppress(OSError):  # The socket is full. The next report tries again.
                    self._control.send(msgspec.msgpack.encode((gateway, name, status)))
                    self._reported[key] = status

        await Dialer(pump, gateway, name, self._settings).run(report)


async def main(control: socket.socket) -> None:
    """Set up the relay process, run a `Relay` with the settings read from `control`, and exit the process.

    It ignores SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2, so that the parent keeps its link for a last checkpoint. It also
    sets the log level, and raises the limit on open files.
    """
    # These signals may be sent to a whole job. The parent process then needs the link to save a checkpoint and to
    # leave.
    for signum in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)

    set_log_level("warning")

    # Raise the limit on open files, because a gateway has dozens of connections for each worker.
    with contextlib.suppress(OSError, ValueError):
        hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    settings = msgspec.msgpack.decode(control.recv(MAX_COMMAND), type=RelaySettings)
    await Relay(control, settings).run()
    os._exit(0)  # Do not wait for a thread that is resolving a name.


if __name__ == "__main__":
    asyncio.run(main(socket.socket(fileno=int(sys.argv[1]))))
