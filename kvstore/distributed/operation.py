"""`Operation`, which tracks one call in flight, and its parts: `PushPart`, `PullPart` and `Request`.

`session` describes how the background thread uses them.

A round of small keys has thousands of parts in flight. The parts, the operations and their callbacks are structs that
the garbage collector does not track, or else its full collections would take a fifth of the round. So an operation
breaks its reference cycles itself when it ends.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from kvstore.distributed.receiver import Receiver
from kvstore.errors import KVStoreError
from kvstore.network.bandwidth import SendRecord
from kvstore.network.messages import ChunkEntry, Message, PushEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import Send, server_address
from kvstore.shared_types import Frame
from kvstore.values.contribution import Contribution
from kvstore.values.counters import Counters

type Answer = tuple[Any, Sequence[Frame]]
"""The message that a request was answered with, and its frames."""
UNTIL_DEADLINE = math.inf
"""The `timeout` of a request whose recipient may wait for as long as the operation lasts."""
_UNSUBMITTED: Any = None
"""The placeholder of a field that is set later. It is None, but typed so that readers need no check."""
_P = TypeVar("_P", "PushPart", "PullPart")


def nothing(*_: object) -> None:
    """A callback that does nothing."""


class Operation(msgspec.Struct, eq=False, gc=False):
    """One call in flight: it counts the unanswered parts, and resolves the caller's `handle` after the last one.

    This is the last of the four layers of a push: `PushPullFrontend` validates the call, `RoundSubmitter` numbers and
    encodes its round, and `OperationRunner` creates the operation and submits its parts. From the first submitted part
    until it is done, the operation belongs to the background thread. So does the caller's memory that receives pulled
    values.

    Attributes:
        what: Names the operation in errors, as in "pull of 'w'".
        deadline: When the operation times out. All times are in monotonic seconds.
        parts: The number of pushes, pulls and requests that are not done yet.
        all_parts: The number of parts, including those that are done.
        timeout: The seconds from `started` to the first deadline. Progress restarts this period.
    """

    what: str
    deadline: float
    parts: int
    started: float = 0.0
    finish: Callable[[], Any] = nothing
    """Called when all parts are done. It returns the handle's result."""
    failed: Callable[[KVStoreError], None] = nothing
    """Receives the error that ends the operation, before the caller does."""
    on_acknowledged: Callable[[int], None] = nothing
    """Receives the size in bytes of pushed chunks that a server has acknowledged, or that will never be sent."""
    extends: bool = True
    """Whether progress moves the deadline."""
    error: KVStoreError | None = None
    done: bool = False
    """Whether the operation has ended. After that, nothing is awaited or written to the caller's memory."""
    acknowledged_at: float | None = None
    """When a server last acknowledged one of its pushes."""
    has_values: bool = False
    """Whether a pulled value has arrived."""
    timeout: float = 0.0
    all_parts: int = 0
    handle: Handle = _UNSUBMITTED

    def __post_init__(self) -> None:
        """Derive `timeout` and `all_parts`, and create the handle. An operation without parts finishes at once."""
        self.timeout = self.deadline - self.started
        self.all_parts = self.parts
        self.handle = Handle(self.what)
        if not self.parts:
            self.part_done()

    def extend(self, progressed_at: float) -> None:
        """Restart the timeout at `progressed_at`, if the operation `extends` and this makes the deadline later."""
        if self.extends and progressed_at + self.timeout > self.deadline:
            self.deadline = progressed_at + self.timeout

    def split(self, parts: list[_P]) -> list[_P]:
        """Replace a bucket's part by the `parts` of its single keys in this operation, and return `parts`.

        The counts of parts grow accordingly, and each new part gets this operation. Nothing is sent.
        """
        self.parts += len(parts) - 1
        self.all_parts += len(parts) - 1
        for part in parts:
            part.operation = self
        return parts

    def note_value(self, now: float) -> None:
        """Record that a pulled value has arrived, and update the handle's `push_seconds` and `idle_seconds`.

        The times are set only if a push has been acknowledged. `push_seconds` runs from the start to the latest
        acknowledgement, and `idle_seconds` from an acknowledgement to the first value, which arrives at `now`.
        """
        # The push lasts until its latest acknowledgement, and the idle time from then until the first value.
        if self.acknowledged_at is not None:
            self.handle.push_seconds = self.acknowledged_at - self.started
            if not self.has_values:
                self.handle.idle_seconds = now - self.acknowledged_at
        self.has_values = True

    def fail(self, error: KVStoreError) -> None:
        """Fail the operation and its handle with `error`, unless it has already ended.

        The `failed` callback runs before the handle fails. The operation's pushes are still delivered, since their
        rounds are counted.
        """
        if not self.done:
            self.done = True
            self.error = error.fresh()
            self.failed(error)
            self._release_call()
            self.handle.fail(error)

    def part_done(self, count: int = 1) -> None:
        """Count parts as done. After the last one, call `finish` and resolve the handle with its result or error."""
        self.parts -= count
        if self.parts <= 0 and not self.done:
            self.done = True
            try:
                result = self.finish()
            except Exception as error:  # Writing to the caller's arrays failed. The caller's wait raises the error.
                self._release_call()
                self.handle.fail(error)
            else:
                self._release_call()
                self.handle.resolve(result)

    def _release_call(self) -> None:
        """Reset `finish`, which refers to the caller's arrays, and `handle.interrupted`, which forms a cycle."""
        self.finish = nothing
        self.handle.interrupted = None

    def release(self, *parts: Part) -> None:
        """Free the queue space of the pushes among `parts`, which were acknowledged or will never be sent.

        This passes their total bytes to `on_acknowledged`. It does not count the parts as done.
        """
        self.on_acknowledged(sum(map(pushed_bytes, parts)))

    def refuse(self, parts: Iterable[Part], error: KVStoreError) -> None:
        """Fail the operation and free the queue space of `parts`, because no background thread will take them."""
        self.fail(error)
        self.release(*parts)


class PushPart(msgspec.Struct, eq=False, gc=False):
    """The part of an operation that sends one encoded chunk, or one bucket of small keys, to a server."""

    server: int
    entry: PushEntry
    frame: Frame
    priority: int = 0
    num_chunks: int = 1
    """The number of chunks that this push covers, starting at the entry's chunk."""
    operation: Operation = _UNSUBMITTED
    """The operation that waits for the acknowledgement. It is set when the push is submitted."""
    size: int = 0
    """The size of `frame` in bytes."""
    departure: SendRecord = _UNSUBMITTED
    keys: int = 1
    """The number of keys that the entry names, which is above 1 for a bucket."""

    def __post_init__(self) -> None:
        """Set `size` from the frame."""
        self.size = frame_bytes(self.frame)

    def split(self) -> list[PushPart]:
        """Replace this bucket's push in its operation by a separate `PushPart` for each key, and return these."""
        pushes = [PushPart(self.server, entry, frame, self.priority) for entry, frame in self.entry.split(self.frame)]
        for push in pushes:
            push.departure = self.departure
        return self.operation.split(pushes)


class PullPart(msgspec.Struct, eq=False, gc=False):
    """The part of an operation that fetches one chunk from a server into `target`, a flat uint8 view.

    `receiver`, `counters` and `contribution` belong to the chunk's key.
    """

    server: int
    entry: ChunkEntry
    target: npt.NDArray[np.uint8]
    priority: int = 0
    receiver: Receiver = msgspec.field(default_factory=Receiver)
    counters: Counters = msgspec.field(default_factory=Counters)
    contribution: Contribution | None = None
    frames: Sequence[Frame] = ()
    """The frames that are sent with the entry: the row numbers of a `RowQuery`."""
    operation: Operation = _UNSUBMITTED
    """The operation that waits for the value. It is set when the pull is submitted."""
    keys: int = 1
    """The number of keys that the entry asks for, which is above 1 for a bucket."""

    @property
    def size(self) -> int:
        """The size of `target` in bytes, which is that of the uncompressed chunk."""
        return self.target.size

    def ask(self) -> ChunkEntry:
        """Let the receiver add its fields to `entry`, such as the version that it holds, and return the entry to send.

        The new entry replaces `entry`, since the answer will echo it.
        """
        self.entry = self.receiver.ask(self.entry)
        return self.entry

    def gather(self, value: ValueEntry, frame: Frame) -> bool:
        """Return whether `value` completes the answer, which it always does here.

        A subclass whose answer comes in several pieces collects them in this method.
        """
        return True

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Decode the received value into `target`, and count its bytes.

        If the server left this worker's push out of the round, mark the `contribution` as left out.

        Raises:
            ProtocolError, PayloadError, PullAgainError: The value does not fit the request. Nothing was written.
        """
        self.counters.pulled_bytes += frame_bytes(frame)
        self.receiver.fill(value, frame, self.target)
        if value.left_out and self.contribution is not None:
            self.contribution.left_out = True


@dataclass(eq=False, slots=True)
class Request:
    """The part of an operation that sends any message other than a push or a pull, and stores its `answer`.

    `to` is the address of a server or the scheduler.
    """

    to: str
    message: Message
    frames: Sequence[Frame] = ()
    answer: Answer | None = None
    size: int = 0
    """The uncompressed bytes of the values that this request covers, however many bytes are actually sent."""
    operation: Operation = field(init=False)

    def send(self, sequence: int, now: float) -> Send:
        """Return the outgoing message, numbered `sequence` and with its `timeout` cut to the operation's time left.

        This only builds a `Send` with a copy of the message. The timeout is at most 90% of the time left
        (`receiver_timeout`), and is set only if the message has one.

        A request may be sent several times, with the same number.
        """
        changes: dict[str, float] = {"sequence": sequence}

        # Only messages that may wait at their recipient have a timeout.
        if (timeout := getattr(self.message, "timeout", None)) is not None:
            changes["timeout"] = min(timeout, receiver_timeout(self.operation.deadline - now))
        return Send(self.to, msgspec.structs.replace(self.message, **changes), self.frames)


type Part = PushPart | PullPart | Request


def receiver_timeout(left: float) -> float:
    """Return how many seconds the recipient of a request may wait: 90% of the `left` seconds of the sender.

    The recipient has to time out first, since only its answer can name the ranks that are missing. The result is never
    negative.
    """
    return max(left, 0.0) * 0.9


def pushed_bytes(part: Part) -> int:
    """Return the payload size in bytes of a `PushPart`, and 0 for other parts."""
    return part.size if isinstance(part, PushPart) else 0


def part_address(part: Part) -> str:
    """Return the address that a part is sent to: a `Request`'s `to`, or that of the part's server."""
    return part.to if isinstance(part, Request) else server_address(part.server)
