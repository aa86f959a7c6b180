"""The relay process: carries out the commands of a `Tunnel`, until that is closed or its process has ended."""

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
from kvstore.network.tunnel.client import MAX_COMMAND, Address, Close, Command, Dial, LinkStatus, Route, Serve, Settings
from kvstore.network.tunnel.dialer import Dialer
from kvstore.network.tunnel.gateway import Gateway
from kvstore.network.tunnel.pump import Pump, until_tick
from kvstore.network.tunnel.sockets import accepted, spawn

_POLL = 0.1
_ORPHAN_FLUSH = 2.0
"""Seconds without progress after which the relay of a process that has died stops delivering its last bytes."""
_COMMANDS: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


class Relay:
    """All streams of one process."""

    def __init__(self, control: socket.socket, settings: Settings) -> None:
        self._control = control
        self._settings = settings
        self._pumps: weakref.WeakSet[Pump] = weakref.WeakSet()
        self._forwarded: weakref.WeakSet[Pump] = weakref.WeakSet()
        self._gateway = Gateway(settings.secret, self._new_pump)
        self._latest: dict[tuple[Address, str], Pump] = {}
        self._reported: dict[tuple[Address, str], LinkStatus] = {}
        self._flush: asyncio.Future[float] = asyncio.Future()

    async def run(self) -> None:
        self._control.setblocking(False)
        asyncio.get_running_loop().add_reader(self._control.fileno(), self._read_command)
        while not self._flush.done() and os.getppid() == self._settings.parent:
            await asyncio.wait([self._flush], timeout=until_tick(_POLL))
        patience = self._flush.result() if self._flush.done() else _ORPHAN_FLUSH
        start = time.monotonic()
        await asyncio.sleep(_POLL / 10)  # for what the local ends have written last
        while any(
            time.monotonic() < max(start, pump.stream.sender.progressed_at) + patience for pump in self._unflushed()
        ):
            await asyncio.sleep(_POLL / 10)

    def _unflushed(self) -> list[Pump]:
        """ZeroMQ dials again when a peer has exited. It has written only its greeting to a stream that never worked."""
        return [
            pump
            for pump in self._pumps
            if not pump.is_flushed and (pump not in self._forwarded or pump.stream.sender.progressed_at)
        ]

    def _read_command(self) -> None:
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
        pump = Pump(local, self._settings.timeout)
        self._pumps.add(pump)
        return pump

    async def _forward(self, listener: socket.socket, gateway: Address, name: str) -> None:
        async for local in accepted(listener):
            pump = self._new_pump(local)
            self._forwarded.add(pump)
            spawn(self._dial(pump, gateway, name))

    async def _dial(self, pump: Pump, gateway: Address, name: str) -> None:
        key = gateway, name
        self._latest[key] = pump

        def report(status: LinkStatus) -> None:
            if self._latest[key] is pump and self._reported.get(key) != status:
                with contextlib.suppress(OSError):  # the socket is full: the next report tries again
                    self._control.send(msgspec.msgpack.encode((gateway, name, status)))
                    self._reported[key] = status

        await Dialer(pump, gateway, name, self._settings).run(report)


async def main(control: socket.socket) -> None:
    # These may be sent to a whole job. Its process then needs the link to save a checkpoint and to leave.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    set_log_level("warning")
    with contextlib.suppress(OSError, ValueError):  # a gateway has dozens of connections for each worker
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    await Relay(control, msgspec.msgpack.decode(control.recv(MAX_COMMAND), type=Settings)).run()
    os._exit(0)  # without waiting for a thread that resolves a name


if __name__ == "__main__":
    asyncio.run(main(socket.socket(fileno=int(sys.argv[1]))))
