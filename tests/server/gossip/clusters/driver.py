"""A coordinator, message by message: what it sends is kept by receiver."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, TypeVar

import msgspec

from kvstore.config import Config
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages import Message, Register, Start
from kvstore.network.messages.gossip import Outcome, Ready, Round, RoundEnd, Speed
from kvstore.runtime.state_machine import Send
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.shared_types import Role
from tests.simulator.invariants import check

M = TypeVar("M", bound=Message)
CONFIG = Config(num_workers=3, heartbeat=1.0, dead_after=6.0, timeout=60.0, retry=2.0)


def settings(**changes: Any) -> str:
    """JSON of settings, as workers send them."""
    return msgspec.json.encode(GossipSettings(**changes)).decode()


class Driver:
    """Sends as workers 'n0', 'n1', ... do, whose ranks are 0, 1, ..."""

    def __init__(self, workers: int = 3, **changes: Any) -> None:
        self.config = msgspec.structs.replace(CONFIG, num_workers=workers)
        self.coordinator = Coordinator(self.config, "job")
        self.now = 100.0
        self.settings = settings(**changes)
        self.sent: dict[str, list[Message]] = defaultdict(list)

    def send(self, node: str, message: Message) -> None:
        self._keep(self.coordinator.receive(node, message, (), self.now))

    def tick(self, seconds: float = 0.0) -> None:
        self.now += seconds
        self._keep(self.coordinator.tick(self.now))

    def lose(self, node: str) -> None:
        """No message reaches this node."""
        self.coordinator.unreachable(node, self.now)

    def take(self, node: str, kind: type[M]) -> list[M]:
        """What a node got of a kind since the last call."""
        found: list[M] = [message for message in self.sent[node] if isinstance(message, kind)]
        self.sent[node] = [message for message in self.sent[node] if not isinstance(message, kind)]
        return found

    def enter(self, number: int, **changes: Any) -> None:
        """Node `number` enters, and wishes for that rank, if `changes` do not say otherwise."""
        fields: dict[str, Any] = {
            "endpoint": f"tcp://h:{number}", "num_workers": self.config.num_workers, "settings": self.settings,
            "rank": number, "host": "h", "pid": number, "role": Role.WORKER, "num_servers": 0, "chunk_elements": 64,
        }  # fmt: skip
        self.send(f"n{number}", Register(**{**fields, **changes}))

    def ready(self, rank: int, schema: str = "s") -> None:
        self.send(f"n{rank}", Ready(rank=rank, schema=schema))

    def begin(self) -> None:
        """All enter and are ready."""
        for rank in range(self.config.num_workers):
            self.enter(rank)
        for rank in range(self.config.num_workers):
            self.ready(rank)

    def end(self, rank: int, round: int, outcome: Outcome = Outcome.DONE, **fields: Any) -> None:
        self.send(f"n{rank}", RoundEnd(rank=rank, round=round, outcome=outcome, **fields))

    def rounds(self, rank: int) -> list[Round]:
        return self.take(f"n{rank}", Round)

    def task(self, rank: int) -> Start:
        (task,) = self.take(f"n{rank}", Start)
        return task

    def _keep(self, actions: Any) -> None:
        for action in actions:
            assert isinstance(action, Send)
            self.sent[action.to].append(action.message)
        check(self.coordinator)


def speed(rank: int, value: float) -> Speed:
    """What a worker tells of its link to another."""
    return Speed(rank, value)
