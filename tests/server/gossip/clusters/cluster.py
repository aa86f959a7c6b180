"""A gossip job in the simulator: the coordinator, and workers that train as users do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from kvstore.config import Config
from kvstore.gossip.model import GossipCall
from kvstore.gossip.settings import GossipSettings
from kvstore.gossip.worker import GossipWorker
from kvstore.network.messages.gossip import ModelEntry
from kvstore.network.wire import Wire
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from tests.simulator.network import Faults
from tests.simulator.simulator import Simulator

Model = dict[Key, NDArray]
Step = Callable[[int, int, Model], None]
"""Local training: step(rank, round, model) changes the model in place."""


def no_step(rank: int, round: int, model: Model) -> None:
    """Pure mixing."""


class Trainer:
    """A user's process: after `init`, one round after the other, with `compute` seconds of training before each."""

    def __init__(self, cluster: GossipCluster, name: str, model: Model, compute: tuple[float, float]) -> None:
        self.cluster, self.name, self.compute = cluster, name, compute
        self.model = model
        self.first: Model = {}
        """What `init` gave."""
        self.handle: Handle | None = None
        self.stop_after: int | None = None
        """The round after which it trains no more."""
        self.errors: list[BaseException] = []
        self.history: list[int] = []
        """Rounds after which `pushpull` returned."""
        self._pending = False

    @property
    def machine(self) -> GossipWorker:
        machine: GossipWorker = self.cluster.simulator.machine(self.name)
        return machine

    @property
    def alive(self) -> bool:
        return self.cluster.simulator.is_alive(self.name)

    @property
    def round(self) -> int:
        return self.machine.model.round

    @property
    def rests(self) -> bool:
        """It has nothing to do."""
        return self.handle is None and not self._pending and self._ended()

    def call(self, what: str, begin: Callable[[GossipWorker, GossipCall, float], Any], **details: Any) -> Handle:
        simulator = self.cluster.simulator
        call = GossipCall(Handle(what), simulator.now + self.cluster.config.timeout, **details)
        simulator.call(self.name, lambda machine: machine.call(begin, call, simulator.now))
        return call.handle

    def init(self) -> None:
        entries = {key: ModelEntry(key, value.shape, value.dtype.name) for key, value in self.model.items()}
        values = {key: value.reshape(-1).copy() for key, value in self.model.items()}
        self.handle = self.call("init", GossipWorker.init, entries=entries, values=values)

    def final_model(self, loss: float | None = None) -> Handle:
        return self.call("final model", GossipWorker.final_model, loss=loss)

    def advance(self) -> None:
        """Take up what a call returned, and begin the next one."""
        if not self.alive or self.cluster.is_stopped(self.name):
            return
        if self.handle is not None and self.handle.done():
            handle, self.handle = self.handle, None
            self._take(handle)
        elif self.handle is None and not self._pending and self.machine.member.joined and not self._ended():
            if not self.first:
                self.init()
                return
            self._pending = True
            simulator = self.cluster.simulator
            simulator.at(simulator.now + simulator.random.uniform(*self.compute), self._train)

    def _ended(self) -> bool:
        return self.stop_after is not None and bool(self.first) and self.round >= self.stop_after

    def _take(self, handle: Handle) -> None:
        try:
            values = handle.wait(0)
        except Exception as error:
            self.errors.append(error)
            return
        self.model = {key: value.copy() for key, value in values.items()}
        if self.first:
            self.history.append(self.round)
        else:
            self.first = {key: value.copy() for key, value in values.items()}

    def _train(self) -> None:
        self._pending = False
        if not self.alive or self.cluster.is_stopped(self.name):
            return
        self.cluster.step(self.machine.rank, self.round, self.model)
        values = {key: value.copy() for key, value in self.model.items()}
        self.handle = self.call("round", GossipWorker.train, values=values)


class GossipCluster:
    """A coordinator and `workers` trainers, whose models differ by `make(rank)`; entered when this returns."""

    def __init__(
        self,
        workers: int = 3,
        seed: int = 0,
        faults: Faults | None = None,
        *,
        step: Step = no_step,
        make: Callable[[int], Model] | None = None,
        compute: tuple[float, float] = (0.001, 0.02),
        settings: dict[str, Any] | None = None,
        **config: Any,
    ) -> None:
        small: dict[str, Any] = {"heartbeat": 1.0, "dead_after": 6.0, "timeout": 60.0, "retry": 2.0}
        self.config = Config(num_workers=workers, **{**small, **config})
        self.settings = GossipSettings(**{"c": 4, "dense_below": 0, "seed": seed, **(settings or {})})
        self.step, self.make, self.compute = step, make or small_model, compute
        self.simulator = Simulator(seed, faults)
        self.simulator.add(SCHEDULER, self.coordinator(), listen_as="memory://scheduler", wire=Wire("job"))
        self.trainers: list[Trainer] = []
        self._stopped: set[str] = set()
        for rank in range(workers):
            self.join(rank)
        self.run_until(lambda: all(trainer.machine.member.joined for trainer in self.trainers), 60.0, "the start")

    def coordinator(self) -> Coordinator:
        return Coordinator(self.config, "job")

    @property
    def live(self) -> list[Trainer]:
        return [trainer for trainer in self.trainers if trainer.alive]

    def join(self, rank: int | None = None) -> Trainer:
        """Start one more worker."""
        name = f"worker-{len(self.trainers)}"
        trainer = Trainer(self, name, self.make(len(self.trainers)), self.compute)
        config = Config(**{**{f: getattr(self.config, f) for f in self.config.__struct_fields__}, "worker_id": rank})
        machine = GossipWorker(config, self.settings, scheduler="memory://scheduler", host="h")
        machine.member.endpoint = f"memory://{name}"
        self.simulator.add(name, machine, listen_as=f"memory://{name}", wire=Wire("job"))
        self.simulator.call(name, lambda machine: machine.member.join(self.simulator.now))
        self.trainers.append(trainer)
        return trainer

    def kill(self, trainer: Trainer) -> None:
        self.simulator.kill(trainer.name)

    def stop(self, trainer: Trainer) -> None:
        """Stop a process, until `resume`."""
        self._stopped.add(trainer.name)
        self.simulator.stop(trainer.name)

    def resume(self, trainer: Trainer) -> None:
        self._stopped.discard(trainer.name)
        self.simulator.resume(trainer.name)

    def is_stopped(self, name: str) -> bool:
        return name in self._stopped

    def run_until(self, predicate: Callable[[], bool], limit: float = 60.0, what: str = "") -> None:
        """Let everybody train until `predicate()` holds."""

        def advanced() -> bool:
            for trainer in self.trainers:
                trainer.advance()
            return predicate()

        self.simulator.run_until(advanced, limit, what)

    def train(self, round: int, limit: float = 600.0) -> None:
        """Until every live worker has come to the end of `round`, and rests there."""
        for trainer in self.trainers:
            trainer.stop_after = round
        self.run_until(lambda: all(trainer.rests for trainer in self.live), limit, f"round {round}")

    def flat(self) -> NDArray:
        """The models of all live workers, one a row, as float64."""
        return np.stack(
            [np.concatenate([v.astype(np.float64) for v in trainer.model.values()]) for trainer in self.live]
        )


def small_model(rank: int) -> Model:
    """Some 200 values that tell whose they are."""
    random = np.random.default_rng(rank)
    return {"w": random.normal(size=160).astype(np.float32), "b": random.normal(size=40).astype(np.float32)}
