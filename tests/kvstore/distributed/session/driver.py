"""A session of one worker, and operations to try on it."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from kvstore.config import Config
from kvstore.distributed.operation import Operation, Part, PullPart, PushPart
from kvstore.distributed.session.session import Session
from kvstore.errors import KVStoreError, PeerLostError
from kvstore.network.messages import ChunkEntry, Failed, Message, PushEntry, ValueEntry, Values
from kvstore.network.messages import Pull as PullMessage
from kvstore.network.messages import Push as PushMessage
from kvstore.runtime.state_machine import Action, Reconnect, Send
from kvstore.shared_types import Failure, Frame
from tests.simulator.invariants import check

CONFIG = Config(num_workers=2, num_servers=2, message_bytes=1024, credit_bytes=2048, timeout=60.0)
LOST = PeerLostError("server 0 was lost", role="server", rank=0, age=15.0)


class Harness:
    """A session of rank 1 with two servers, and operations by name."""

    def __init__(self) -> None:
        self.session = Session(CONFIG, 1, 2)
        self.operations: dict[str, Operation] = {}
        self.released: list[int] = []
        self.frames: list[list[Frame]] = []
        self.messages: list[Message] = []
        self.now = 0.0

    def submit(self, name: str, *parts: Part, deadline: float = 60.0, more: int = 0) -> list[tuple[str, str]]:
        operation = Operation(name, deadline, len(parts) + more, started=self.now)
        operation.on_acknowledged = self.released.append
        self.operations[name] = operation
        return self.sent(self.session.queue(operation, parts, self.now) + self.session.send_queued(self.now))

    def receive(self, sender: str, message: Message, frames: Sequence[Frame] = ()) -> list[tuple[str, str]]:
        return self.sent(self.session.receive(sender, message, frames, self.now))

    def tick(self, now: float) -> list[tuple[str, str]]:
        self.now = now
        return self.sent(self.session.tick(now))

    def unreachable(self, to: str) -> list[tuple[str, str]]:
        return self.sent(self.session.unreachable(to, self.now))

    def sent(self, actions: Sequence[Action]) -> list[tuple[str, str]]:
        check(self.session)
        sends = [action for action in actions if isinstance(action, Send)]
        self.frames += [list(send.frames) for send in sends]
        self.messages += [message for send in sends for message in unpacked(send.message)]
        return [line for action in actions for line in _lines(action)]

    def error(self, name: str) -> KVStoreError | None:
        assert self.operations[name].done
        return self.operations[name].error


def unpacked(message: Message) -> list[Message]:
    """Return a message, and after it the pull that it carries."""
    if isinstance(message, PushMessage) and message.pull is not None:
        return [structs.replace(message, pull=None), message.pull]
    return [message]


def _lines(action: Action) -> list[tuple[str, str]]:
    """('server-0', 'push a#0@1'): key, chunk, round. A bucket is written 'push [a@1 b@1]'."""
    if isinstance(action, Reconnect):
        return [(action.to, "reconnect")]
    assert isinstance(action, Send)
    lines = []
    for message in unpacked(action.message):
        kind = type(message).__name__
        if isinstance(message, PushMessage | PullMessage):
            lines += [f"{kind.lower()} {_named(entry)}" for entry in message.entries]
        else:
            lines.append(kind)
    return [(action.to, line) for line in lines]


def _named(entry: PushEntry | ChunkEntry) -> str:
    if entry.bucket is None:
        return f"{entry.key}#{entry.chunk}@{entry.round}"
    members = zip(entry.bucket.keys, entry.bucket.rounds, strict=True)
    return "[" + " ".join(f"{key}@{number}" for key, number in members) + "]"


def push(key: str, number: int, size: int = 8, server: int = 0, chunk: int = 0, priority: int = 0) -> PushPart:
    return PushPart(server, PushEntry(key, chunk, number, "none"), bytes(size), priority)


def pull(key: str, number: int, size: int = 8, server: int = 0, chunk: int = 0, priority: int = 0) -> PullPart:
    return PullPart(server, ChunkEntry(key, chunk, number, 1), np.zeros(size, np.uint8), priority)


def values(key: str, number: int, size: int = 8, chunk: int = 0) -> tuple[Values, list[Frame]]:
    return Values(entries=[ValueEntry(ChunkEntry(key, chunk, number, 1), 1)]), [bytes([number]) * size]


def failed(sequence: int | None, *entries: ChunkEntry, error: KVStoreError = LOST) -> Failed:
    return Failed(failure=Failure.of(error), sequence=sequence, entries=list(entries))
