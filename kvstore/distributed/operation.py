"""What a caller waits for: an operation, and the parts that it is made of. `session` describes how they are used.

A round of small keys has thousands of parts in flight. They, the operations and their callbacks are structs that the
garbage collector does not track, or else its full collections would take a fifth of the round. So an operation breaks
its reference cycles itself when it ends.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from kvstore.distributed.receiver import Receiver
from kvstore.errors import KVStoreError
from kvstore.network.bandwidth import Departure
from kvstore.network.messages import ChunkEntry, Message, PushEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import Send, server_address
from kvstore.shared_types import Frame
from kvstore.values.contribution import Contribution
from kvstore.values.counters import Counters

Answer: TypeAlias = tuple[Any, Sequence[Frame]]
"""The message that a request was answered with, and its frames."""
UNTIL_DEADLINE = math.inf
"""The `timeout` of a request that may wait on the other side for as long as its operation lasts."""
_UNSUBMITTED: Any = None
_P = TypeVar("_P", "Push", "Pull")


def nothing(*_: object) -> None:
    """A callback that does nothing."""


class Operation(msgspec.Struct, eq=False, gc=False):
    """Something that a caller waits for. `what` names it in errors ("pull of 'w'"); times are monotonic seconds.

    It belongs to the worker's thread from the first part that is handed over until it is done. So does the caller's
    memory where pulled values go. The caller waits for its `handle`. `parts` counts the pushes, pulls and requests that
    are not done yet.
    """

    what: str
    deadline: float
    parts: int
    started: float = 0.0
    finish: Callable[[], Any] = nothing
    """Makes the result once all parts are done."""
    failed: Callable[[KVStoreError], None] = nothing
    """Receives the error that ends the operation, before the caller does."""
    on_acknowledged: Callable[[int], None] = nothing
    """Receives the size in bytes of pushed chunks that the server has, or that are given up."""
    extends: bool = True
    """Whether progress moves the deadline."""
    error: KVStoreError | None = None
    done: bool = False
    """Nothing is waited for any more, and nothing is written to the caller's memory."""
    acknowledged_at: float | None = None
    """When a server last acknowledged one of its pushes."""
    has_values: bool = False
    pushed_bytes: int = 0
    pulled_bytes: int = 0
    timeout: float = 0.0
    all_parts: int = 0
    handle: Handle = _UNSUBMITTED

    def __post_init__(self) -> None:
        self.timeout, self.all_parts = self.deadline - self.started, self.parts
        self.handle = Handle(self.what)
        if not self.parts:
            self.part_done()

    def extend(self, progressed_at: float) -> None:
        """Let the timeout run from the time of some progress."""
        if self.extends and progressed_at + self.timeout > self.deadline:
            self.deadline = progressed_at + self.timeout

    def split(self, bucket: Push | Pull, parts: list[_P]) -> list[_P]:
        """Count the parts of single keys in place of their bucket, and return them."""
        self.parts += len(parts) - 1
        self.all_parts += len(parts) - 1
        for part in parts:
            part.operation = self
            part.departure = bucket.departure
        return parts

    def note_value(self, size: int, now: float) -> None:
        """Note that a pulled value of so many bytes has arrived."""
        if self.acknowledged_at is not None:
            self.handle.push_seconds = self.acknowledged_at - self.started
            if not self.has_values:
                self.handle.idle_seconds = now - self.acknowledged_at
        self.has_values = True
        self.pulled_bytes += size

    def fail(self, error: KVStoreError) -> None:
        """End with an error, unless it has ended. Its pushes are still delivered, since their rounds are counted."""
        if not self.done:
            self.done, self.error = True, error.fresh()
            self.failed(error)
            self._release_call()
            self.handle.fail(error)

    def part_done(self, count: int = 1) -> None:
        self.parts -= count
        if self.parts <= 0 and not self.done:
            self.done = True
            try:
                result = self.finish()
            except Exception as error:  # of writing into the caller's arrays: it surfaces where the caller waits
                self._release_call()
                self.handle.fail(error)
            else:
                self._release_call()
                self.handle.resolve(result)

    def _release_call(self) -> None:
        """Drop what refers to the caller's arrays, and the handle's reference to this operation, which is a cycle."""
        self.finish = nothing
        self.handle.interrupted = None

    def release(self, *parts: Part) -> None:
        """Give back the room that pushes took: the server has them, or they will never be sent."""
        self.on_acknowledged(sum(map(pushed_bytes, parts)))

    def refuse(self, parts: Iterable[Part], error: KVStoreError) -> None:
        """End with an error because no thread is there to take these parts."""
        self.fail(error)
        self.release(*parts)


class Push(msgspec.Struct, eq=False, gc=False):
    """An encoded chunk, or a bucket of small keys, on its way to a server."""

    server: int
    entry: PushEntry
    frame: Frame
    priority: int = 0
    stands_for: int = 1
    """How many chunks it pushes at once, from the entry's on."""
    operation: Operation = _UNSUBMITTED
    """What waits for its acknowledgement; set when it is submitted."""
    size: int = 0
    """That of the frame."""
    departure: Departure = _UNSUBMITTED
    keys: int = 1
    """How many keys its entry names."""

    def __post_init__(self) -> None:
        self.size = frame_bytes(self.frame)

    def split(self) -> list[Push]:
        """Return a part for each key of its bucket."""
        pushes = [Push(self.server, entry, frame, self.priority) for entry, frame in self.entry.split(self.frame)]
        return self.operation.split(self, pushes)


class Pull(msgspec.Struct, eq=False, gc=False):
    """A chunk that is fetched from a server into `target`, a flat uint8 view of where it goes.

    `receiver`, `counters` and `contribution` are those of the key.
    """

    server: int
    entry: ChunkEntry
    target: npt.NDArray[np.uint8]
    priority: int = 0
    receiver: Receiver = msgspec.field(default_factory=Receiver)
    counters: Counters = msgspec.field(default_factory=Counters)
    contribution: Contribution | None = None
    frames: Sequence[Frame] = ()
    """What is sent with the entry: the row numbers of a `RowQuery`."""
    operation: Operation = _UNSUBMITTED
    """What waits for the value; set when it is submitted."""
    departure: Departure = _UNSUBMITTED
    keys: int = 1

    @property
    def size(self) -> int:
        return self.target.size

    def ask(self) -> ChunkEntry:
        """Return the entry to send, which the answer will repeat."""
        self.entry = self.receiver.ask(self.entry)
        return self.entry

    def gather(self, value: ValueEntry, frame: Frame) -> bool:
        """Return whether the answer is complete with this value. A subclass keeps the pieces of a longer one."""
        return True

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Write the value to its target.

        Raises:
            ProtocolError, PayloadError, PullAgainError: it does not fit; nothing was written.
        """
        self.counters.pulled_bytes += frame_bytes(frame)
        self.receiver.fill(value, frame, self.target)
        if value.left_out and self.contribution is not None:
            self.contribution.left_out = True


@dataclass(eq=False, slots=True)
class Request:
    """Any message but a push or pull. When it is sent, it gets a number, and its `timeout` is cut to the time left."""

    to: str
    message: Message
    frames: Sequence[Frame] = ()
    answer: Answer | None = None
    size: int = 0
    """The bytes of the keys' values that it deals with, however many are sent for them."""
    operation: Operation = field(init=False)

    def send(self, sequence: int, now: float) -> Send:
        """Return what to send. It may be sent several times, with the same number."""
        changes: dict[str, float] = {"sequence": sequence}
        if (timeout := getattr(self.message, "timeout", None)) is not None:
            changes["timeout"] = min(timeout, receiver_timeout(self.operation.deadline - now))
        return Send(self.to, msgspec.structs.replace(self.message, **changes), self.frames)


Part: TypeAlias = Push | Pull | Request


def receiver_timeout(left: float) -> float:
    """Return how long the receiver may wait. It has to give up first, since only its answer can name who is missing."""
    return max(left, 0.0) * 0.9


def pushed_bytes(part: Part) -> int:
    """Return the size of an encoded chunk, and 0 for other parts."""
    return part.size if isinstance(part, Push) else 0


def part_address(part: Part) -> str:
    """Return the address that this part is sent to."""
    return part.to if isinstance(part, Request) else server_address(part.server)
