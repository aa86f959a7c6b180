"""A worker's requests to servers and scheduler: what is queued, on the way and answered. Pure.

An `Operation` is what a caller waits for, such as a push, a pull or a barrier. It has a deadline and a number of parts,
and it ends when its last part is done, or with the first error. There are three kinds of parts:

    Push     an encoded chunk; done when the server has acknowledged it
    Pull     a chunk as it is after a round; done when its value has been copied into `target`
    Request  any other message; done when it is answered

A push. Say that a worker pushes round 7 of key 'w', which has two chunks on two servers. The caller's thread encodes
one chunk after the other (`dist/exchange`) and hands them over, a few megabytes at a time, to the worker's thread,
which calls `submit` here. So some chunks travel while others are encoded. The session puts each chunk into the `Lane`
of its server. A lane limits the bytes that are under way, so a chunk may have to wait there for credit, and small
chunks share a message. The server acknowledges the message by its sequence number when it has it, whether or not the
other workers have pushed round 7, as long as they are not far behind. The acknowledgement returns the credit, and the
part is done.

A pull. The worker then asks for both chunks as they are after round 7. These parts go into the same lanes, where pulls
have credit of their own. The server answers once round 7 is complete (`server/shard/updates`). Its answer repeats what
was asked for; by that the session finds the part that waits, and copies the value to where the caller wants it. When
the last chunk is there, the operation ends, and the caller's `Handle` has the result.

Order. Messages between two processes arrive in the order in which they were sent. On top of that, a push of a chunk
waits until every pull of that chunk at an earlier round is answered, so that a pull sees exactly the rounds that
preceded it. Pushes never wait for pulls of other chunks, so workers that use different orders of keys cannot block each
other.

Failures. Nothing is repeated because an answer is slow: only a lost connection takes messages along. The connection is
then opened anew, which drops what was queued for it, and what is unanswered there is sent again. Servers apply each
push once, and ask by `Again` for one that came too early to be kept. A deadline ends the wait of the caller, but not
the delivery of its pushes, because the other workers wait for these rounds.

Memory. What is pushed is encoded, or copied, before it comes here, so the caller may change its arrays at once. Pulled
values are written to the caller's arrays until the operation is done, and never after.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from kvstore.config import Config
from kvstore.dist.lane import Lane
from kvstore.dist.operation import Operation, Part, Pull, Push, Request, part_address
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.machines.machine import SCHEDULER, Action, Reconnect, server_address
from kvstore.machines.trace import DECODE, SEND, Timer
from kvstore.network.messages import (
    Ack,
    Again,
    ChunkEntry,
    Declared,
    Failed,
    Message,
    State,
    Status,
    ValueEntry,
    Values,
)
from kvstore.terms import Frame, Key

PAUSE = 0.2
"""Least seconds between two reconnections: a peer that refuses our messages closes each new connection too."""


@dataclass
class _ChunkOrder:
    """What keeps pulls and pushes of one chunk in order.

    `pulls` counts the unanswered pulls by their round; `blocked` has the pushes of later rounds that wait for them.
    """

    pulls: dict[int, int] = field(default_factory=dict)
    blocked: deque[Push] = field(default_factory=deque)

    def holds(self, push: Push) -> bool:
        return any(number < push.entry.round for number in self.pulls)


class Session:
    """One worker's requests. `submit`, `receive` and `tick` return what to send."""

    def __init__(self, config: Config, rank: int, num_servers: int, timer: Timer | None = None) -> None:
        self._config = config
        self._rank = rank
        self._numbers = itertools.count(1)
        self._timer = timer
        self._lanes = [Lane(config, server_address(server), rank, self._numbers) for server in range(num_servers)]
        self._requests: dict[int, Request] = {}
        self._operations: set[Operation] = set()
        self._order: defaultdict[tuple[Key, int], _ChunkOrder] = defaultdict(_ChunkOrder)
        self._lost: dict[str, KVStoreError] = {}
        self._complaints: dict[str, str] = {}
        self._has_ended_parts = False
        """Parts of ended operations are still queued or waited for; `_forget_ended` drops them."""
        self._to_reopen: dict[str, None] = {}
        """Connections that were lost."""
        self._reopened: dict[str, float] = {}
        """When connections were last opened anew."""
        self.broken: KVStoreError | None = None
        self.push_seconds = 0.0
        """For how long at least one push was on its way to a server."""
        self._pushing_since: float | None = None

    def submit(self, operation: Operation, parts: Sequence[Part], now: float) -> list[Action]:
        """Queue parts of an operation (which may be submitted in several batches) and send what credits allow."""
        actions: list[Action] = []
        touched: set[int] = set()
        for part in parts:
            part.operation = operation
            lost = self.broken or self._lost.get(part_address(part))
            if lost is not None:
                self.fail(operation, lost)
                operation.release(part)
                continue
            if not operation.done:
                self._operations.add(operation)
            match part:
                case Push(server=server):
                    self._queue_or_block(part, part.entry.chunk)
                    touched.add(server)
                case Pull(server=server) if not operation.done:
                    pulls = self._order[part.entry.key, part.entry.chunk].pulls
                    pulls[part.entry.round] = pulls.get(part.entry.round, 0) + 1
                    self._lanes[server].queue_pull(part)
                    touched.add(server)
                case Request() if not operation.done:
                    actions.append(self._send_request(part, now))
        for server in touched:
            actions += self._lanes[server].pump(now)
        return actions + self._reopen_and_time(now)

    def fail(self, operation: Operation, error: KVStoreError) -> None:
        """End an operation; its pulls and requests are forgotten at the next tick, its pushes are still delivered."""
        operation.fail(error)
        self._operations.discard(operation)
        self._has_ended_parts = True

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Handle an answer; answers to nothing (late or repeated) are dropped."""
        return self._receive(sender, message, frames, now) + self._reopen_and_time(now)

    def _receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        match message:
            case Values(entries=entries):
                return self._receive_values(sender, entries, frames, now)
            case Ack(sequences=sequences):
                return [action for sequence in sequences for action in self._answer(sender, sequence, message, (), now)]
            case Again(sequence=sequence):
                return self._lane_of(sender).repeat_push(sequence)
            case Declared() | State() | Status():
                return self._answer(sender, message.sequence, message, frames, now)
            case Failed(sequence=None, failure=failure):
                self._complaints[sender] = failure.text
                return []
            case Failed():
                self._receive_failed(sender, message)
                return []
            case _:
                raise ProtocolError(f"{type(message).__name__} from {sender} is nothing a worker expects")

    def tick(self, now: float) -> list[Action]:
        """Expire operations, and forget what ended."""
        late = [operation for operation in self._operations if operation.deadline <= now]
        if late:
            silent: defaultdict[Operation, set[str]] = defaultdict(set)
            for operation, to in self._unanswered():
                silent[operation].add(to)
            for operation in late:
                self.fail(operation, self._timed_out(operation, silent[operation], now))
        if self._has_ended_parts:
            self._forget_ended()
        actions: list[Action] = []
        for lane in self._lanes:
            lane.stretch()
            actions += lane.pump(now)
        return actions + self._reopen_and_time(now)

    def unreachable(self, to: str, now: float) -> list[Action]:
        """The connection to `to` is lost, and with it an unknown part of what was sent to it and by it."""
        self._to_reopen[to] = None
        return self._reopen_and_time(now)

    def fail_all(self, error: KVStoreError) -> None:
        """The job is over for this worker: every operation, present and future, ends with `error`."""
        self.broken = error
        for operation in list(self._operations):
            self.fail(operation, error)
        self._forget_ended()

    def fail_server(self, server: int, error: KVStoreError) -> None:
        """A server is lost: end whatever waits for it."""
        address = server_address(server)
        self._lost[address] = error
        for operation in {operation for operation, to in self._unanswered() if to == address}:
            self.fail(operation, error)
        self._forget_ended()

    def idle(self) -> bool:
        return not self._operations

    # --- parts ----------------------------------------------------------------------------------------------------

    def _queue_or_block(self, push: Push, first: int) -> None:
        """Queue the push, unless an unanswered pull of one of its chunks, from `first` on, has to come before."""
        for chunk in range(first, push.entry.chunk + push.stands_for):
            order = self._order.get((push.entry.key, chunk))
            if order is not None and (order.blocked or order.holds(push)):
                order.blocked.append(push)
                return
        self._lanes[push.server].queue_push(push)

    def _send_request(self, request: Request, now: float) -> Action:
        sequence = next(self._numbers)
        self._requests[sequence] = request
        return request.send(sequence, now)

    def _lane_of(self, sender: str) -> Lane:
        for lane in self._lanes:
            if lane.address == sender:
                return lane
        raise ProtocolError(f"message from {sender}, which is no server of this job")

    # --- answers --------------------------------------------------------------------------------------------------

    def _receive_values(
        self, sender: str, entries: Sequence[ValueEntry], frames: Sequence[Frame], now: float
    ) -> list[Action]:
        lane = self._lane_of(sender)
        if len(entries) != len(frames):
            raise ProtocolError(f"{len(entries)} values but {len(frames)} frames from {sender}")
        answered: list[Operation] = []
        for value, frame in zip(entries, frames, strict=True):
            for part in lane.take_pulls(value.asked):
                self._fill(part, value, frame)
                answered.append(part.operation)
                self._pull_ended(value.asked)
        actions = lane.pump(now)
        self._count_parts(answered)
        return actions

    def _fill(self, part: Pull, value: ValueEntry, frame: Frame) -> None:
        if part.operation.done:
            return  # its caller has been told, and may use the memory for something else
        try:
            if self._timer is None:
                part.take(value, frame)
            else:
                with self._timer(DECODE, part.entry.key, part.entry.round):
                    part.take(value, frame)
        except KVStoreError as error:
            self.fail(part.operation, error)

    def _pull_ended(self, entry: ChunkEntry) -> None:
        order = self._order[entry.key, entry.chunk]
        released: list[Push] = []
        order.pulls[entry.round] -= 1
        if not order.pulls[entry.round]:
            del order.pulls[entry.round]
        while order.blocked and not order.holds(order.blocked[0]):
            released.append(order.blocked.popleft())
        if not order.pulls:
            del self._order[entry.key, entry.chunk]
        for push in released:
            self._queue_or_block(push, entry.chunk + 1)

    def _answer(self, sender: str, sequence: int, answer: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        if sequence in self._requests:
            request = self._requests.pop(sequence)
            request.answer = (answer, frames)
            self._count_parts([request.operation])
            return []
        if sender == SCHEDULER:
            return []
        lane = self._lane_of(sender)
        parts = lane.acknowledge(sequence)
        for part in parts:
            part.operation.release(part)
            if self._timer is not None:
                with self._timer(SEND, part.entry.key, part.entry.round):
                    pass  # it has arrived now
        answered = [part.operation for part in parts]
        actions = lane.pump(now)
        self._count_parts(answered)
        return actions

    def _receive_failed(self, sender: str, message: Failed) -> None:
        sequence, failure = message.sequence, message.failure
        assert sequence is not None
        error = failure.to_error()
        if sequence in self._requests:
            operations = {self._requests.pop(sequence).operation}
        elif sender == SCHEDULER:
            operations = set()
        else:
            operations = self._lane_of(sender).operations_of(sequence, message.entries)
        for operation in operations:
            self.fail(operation, error)

    def _reopen_and_time(self, now: float) -> list[Action]:
        actions = self._reopen(now)
        if self._pushing_since is not None:
            self.push_seconds += max(now - self._pushing_since, 0.0)
        self._pushing_since = now if any(lane.pushing for lane in self._lanes) else None
        return actions

    def _reopen(self, now: float) -> list[Action]:
        """Open connections anew, and repeat what is unanswered there."""
        actions: list[Action] = []
        for to in [to for to in self._to_reopen if now - self._reopened.get(to, -math.inf) >= PAUSE]:
            del self._to_reopen[to]
            self._reopened[to] = now
            actions.append(Reconnect(to))
            actions += [action for lane in self._lanes if lane.address == to for action in lane.repeat(now)]
            actions += [
                request.send(sequence, now)
                for sequence, request in self._requests.items()
                if request.to == to and not request.operation.done
            ]
        return actions

    def _count_parts(self, operations: Iterable[Operation]) -> None:
        """One part of each of these is done."""
        for operation in operations:
            operation.part_done()
            if operation.done:
                self._operations.discard(operation)

    def _forget_ended(self) -> None:
        """Drop the pulls and requests of ended operations, and pushes to servers that are lost."""
        self._has_ended_parts = False
        self._requests = {number: request for number, request in self._requests.items() if not request.operation.done}
        for order in self._order.values():
            dropped = [push for push in order.blocked if self._undeliverable(push.server)]
            for push in dropped:
                push.operation.release(push)
            order.blocked = deque(push for push in order.blocked if push not in dropped)
        for server, lane in enumerate(self._lanes):
            for push in lane.drop_pushes() if self._undeliverable(server) else []:
                push.operation.release(push)
            for pull in lane.drop_done_pulls():
                self._pull_ended(pull.entry)

    def _undeliverable(self, server: int) -> bool:
        return self.broken is not None or server_address(server) in self._lost

    def _unanswered(self) -> Iterator[tuple[Operation, str]]:
        """Every operation with the address of each part that it waits for."""
        for lane in self._lanes:
            yield from ((operation, lane.address) for operation in lane.operations())
        for order in self._order.values():
            yield from ((push.operation, server_address(push.server)) for push in order.blocked)
        yield from ((request.operation, request.to) for request in self._requests.values())

    def _timed_out(self, operation: Operation, silent: set[str], now: float) -> OperationTimeoutError:
        waited = now - operation.started
        said = "".join(f"; {who} refused a message: {text}" for who, text in self._complaints.items() if who in silent)
        names = ", ".join(sorted(silent))
        return OperationTimeoutError(
            f"{operation.what} did not finish within {waited:.1f} s: no answer yet from {names}{said}"
            f" (KVSTORE_TIMEOUT sets the limit; `kvstore-server status` shows who is in)",
            rank=self._rank,
        )
