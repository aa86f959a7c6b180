"""Runs the scheduler and the servers of a program in the simulator, and connects real stores to its network.

Messages are delayed, overtake those of other connections, arrive twice, or are lost with their connection. After each
event, the simulator checks the invariants of the server or the scheduler.

A store blocks its caller and has a thread of its own, so simulated time has to follow the real clock here. A seed
therefore fixes the program and the rate of faults, but not which messages they hit.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

from kvstore.config import read_config
from kvstore.distributed.worker import WorkerThread
from kvstore.network.wire import Wire
from kvstore.runtime.member import Member
from kvstore.server.scheduler.membership import Membership
from kvstore.server.shard.node import ServerStateMachine
from kvstore.shared_types import Frame, Role
from tests.launched import reserved_port
from tests.simulator.network import Faults
from tests.simulator.simulator import Simulator
from tests.simulator.transport import MemoryTransport

FAULTS = Faults(
    delay=(0.0, 0.001), stall=0.02, stall_seconds=0.01, disconnect=0.02, duplicate=0.05, reconnect=0.003
)  # fmt: skip
SCHEDULER = "memory://scheduler"
STEP_SECONDS = 0.0005
"""How often the simulator catches up with the real clock."""


class SimulatedJobs:
    """`serve` is an argument for `run_in_threads`. `simulator` is that of the latest job."""

    def __init__(self, seed: int, faults: Faults = FAULTS) -> None:
        self._seed = seed
        self._faults = faults
        self._lock = threading.RLock()
        """Held by whichever thread uses the simulator."""
        self._stores = 0
        self._error: Exception | None = None

    @contextlib.contextmanager
    def serve(self, workers: int, servers: int, settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
        # With a rate limit, a store opens no connections beside its transport. The program decides on lossless pulls.
        settings = {"rate_limit": 100_000, "lossless_pulls": "rate_limit" in settings, "heartbeat": 0.05, **settings}
        # A failing worker's last message may be lost. Its silence must then be noticed before a pull times out.
        settings = {"dead_after": 10.0, **settings}
        stop = threading.Event()
        clock = threading.Thread(target=self._follow_real_time, args=(stop,), daemon=True)

        with reserved_port() as port, mock.patch.object(WorkerThread, "open", lambda _: self._connect_store()):
            job = {"root_uri": "127.0.0.1", "root_port": port, "num_workers": workers, "num_servers": servers}
            settings |= job | {"job": f"job{port}"}
            self._start(settings)
            clock.start()
            try:
                yield settings
            finally:
                stop.set()
                clock.join()
                if self._error is not None:  # the cause of whatever the stores have raised
                    raise self._error

    def _start(self, settings: dict[str, Any]) -> None:
        simulator = self.simulator = Simulator(self._seed, self._faults, tick=0.02, start=time.monotonic())
        config = read_config({}, role=Role.SCHEDULER, **settings)
        simulator.add("scheduler", Membership(config, config.job), SCHEDULER, wire=Wire(config.job, config.limits))
        for number in range(config.num_servers):
            name = f"server-{number}"
            config = read_config({}, role=Role.SERVER, server_id=number, **settings)
            member = Member(config, Role.SERVER, endpoint=f"memory://{name}", wanted_rank=number, scheduler=SCHEDULER)
            machine = ServerStateMachine(config, member)
            simulator.add(name, machine, f"memory://{name}", wire=Wire(config.job, config.limits))
            simulator.call(name, lambda server: server.member.join(simulator.now))

    def _follow_real_time(self, stop: threading.Event) -> None:
        while not stop.wait(STEP_SECONDS):
            with self._lock:
                try:
                    self.simulator.run(max(time.monotonic() - self.simulator.now, 0.0))
                except Exception as error:
                    self._error = self._error or error

    def _connect_store(self) -> _StoreTransport:
        with self._lock:
            self._stores += 1
            return _StoreTransport(self.simulator, f"store-{self._stores}", self._lock)


class _StoreTransport:
    """A transport on the simulator's network that a store's thread can wait on."""

    def __init__(self, simulator: Simulator, node: str, lock: threading.RLock) -> None:
        self.node = node
        self._lock = lock
        self._has_news = threading.Event()
        self._arrived: list[tuple[str, list[Frame]]] = []
        self._broken: list[str] = []
        self._inner = MemoryTransport(simulator.network, node, self._deliver, broken=self._note_broken)

    def _deliver(self, sender: str, frames: list[Frame]) -> None:
        self._arrived.append((sender, frames))
        self.wake()

    def _note_broken(self, name: str) -> None:
        self._broken.append(name)
        self.wake()

    def connect(self, name: str, endpoint: str) -> None:
        with self._lock:
            self._inner.connect(name, SCHEDULER if endpoint.startswith("tcp://") else endpoint)

    def reconnect(self, name: str) -> None:
        with self._lock:
            self._inner.reconnect(name)

    def broken(self) -> list[str]:
        with self._lock:
            names, self._broken = self._broken, []
        return names

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        with self._lock:
            return self._inner.send(to, frames)

    def receive(self, timeout: float) -> list[tuple[str, list[Frame]]]:
        self._has_news.wait(timeout)
        with self._lock:
            self._has_news.clear()
            arrived, self._arrived = self._arrived, []
        return arrived

    def wake(self) -> None:
        self._has_news.set()

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        with self._lock:
            self._inner.close(flush, to)
