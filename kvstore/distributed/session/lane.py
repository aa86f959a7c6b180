"""What one worker has queued for one other process, and what is on its way there.

A part is the push or pull of a chunk, or of a bucket. The credit is the number of bytes that may be in flight: sending
a part uses some of it, and the answer gives that back. Unless the user has set it, it grows with the link's
bandwidth-delay product. `distributed/session` describes the whole exchange.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from typing import Generic, TypeVar

import msgspec

from kvstore.config import DEFAULT_CREDIT, Config
from kvstore.distributed.destination import BucketPull
from kvstore.distributed.operation import Operation, Pull, Push, Request, receiver_timeout
from kvstore.errors import KVStoreError
from kvstore.network import messages
from kvstore.network.bandwidth import Departure, LinkEstimate
from kvstore.network.messages import ChunkEntry
from kvstore.runtime.state_machine import Action, Reconnect, Send
from kvstore.shared_types import MAX_ENTRIES, Key

MAX_STRETCH = 1 << 20
"""How many times the usual credit pulls may have at most, see `Lane.stretch`."""
CREDIT_GAIN = 4
"""The credit in bandwidth-delay products. It must exceed what TCP has in flight, or the rate could never rise."""
PULL_BATCH = 4
"""One pull request may ask for this many times `message_bytes`: the request is small, and servers split the answer."""
FAR_MESSAGES = 64
"""On a far link, the pushes of a `pushpull` are cut into about this many messages. No result returns before the first
message has arrived whole, so the link's other direction is idle for that long."""
LEAST_FAR_BYTES, LEAST_FAR_SECONDS = 4 << 10, 0.01
"""What such a message takes of the link at least, so that its header and its handling cost little."""
FAR_PULL_CREDIT = 4
"""On a far link, pulls have this many times the credit: one that waits for credit is sent behind all queued pushes."""
MAX_CARRIED = MAX_ENTRIES // 2
"""A push carries the pull of so many keys at most. Longer headers might exceed the limit together."""
PAUSE = 0.2
"""Least seconds between two reconnections: a peer that refuses our messages closes each new connection too."""

P = TypeVar("P", Push, Pull)


@dataclass
class _Window(Generic[P]):
    """A priority queue of parts. `bytes` is the size of all that are in flight.

    `flights` has the messages in flight by their numbers, each with its parts and their sizes.
    """

    queue: list[tuple[int, int, P]] = field(default_factory=list)
    flights: dict[int, dict[P, int]] = field(default_factory=dict)
    bytes: int = 0
    link: LinkEstimate = field(default_factory=LinkEstimate)
    _departures: dict[int, Departure] = field(default_factory=dict)
    _order: int = 0
    _is_sorted: bool = True
    _answered: dict[int, tuple[Departure, int]] = field(default_factory=dict)
    """By message, the bytes that `link` has yet to be told of."""

    def put(self, part: P) -> None:
        self._order += 1
        self.queue.append((-part.priority, self._order, part))
        self._is_sorted = False

    def batch(self, credit: int, message_bytes: int, is_far: bool = False) -> dict[P, int]:
        """Take the next parts that fit one message and the credit, with their sizes; an oversized part goes alone."""
        if not self._is_sorted:  # parts come nearly in order, so this is faster than a heap
            self.queue.sort()
            self._is_sorted = True
        parts: dict[P, int] = {}
        size = 0
        least = max(LEAST_FAR_BYTES, LEAST_FAR_SECONDS * self.link.bandwidth)
        keys = 0
        for _, _, part in self.queue:
            more = part.size
            keys += part.keys
            if parts and (size + more > message_bytes or keys > MAX_ENTRIES):
                break
            # Each chunk has a push and a pull.
            if is_far and size >= least and len(parts) >= part.operation.all_parts / 2 / FAR_MESSAGES:
                break
            if self.bytes + size + more > credit and (parts or self.flights):
                break
            size += more
            parts[part] = more
        del self.queue[: len(parts)]
        return parts

    def launch(self, sequence: int, parts: dict[P, int], now: float) -> None:
        self._departures[sequence] = self.link.depart(now, idle=not self.flights)
        self.flights[sequence] = parts
        self.bytes += sum(parts.values())

    def answer(self, sequence: int, now: float) -> list[P]:
        """Give back the credit of a message that has arrived, and return its parts. A repeated answer gives none."""
        parts = list(self.flights.get(sequence, ()))
        if parts:
            self.link.deliver(self._departures[sequence], self.land(sequence, parts), now)
        return parts

    def answer_part(self, sequence: int, part: P) -> None:
        """As `answer`, for one of many parts that arrive at once. Call `report_answers` after them."""
        departure, size = self._answered.get(sequence) or (self._departures[sequence], 0)
        self._answered[sequence] = departure, size + self.land(sequence, (part,))

    def report_answers(self, now: float) -> None:
        for departure, size in self._answered.values():
            self.link.deliver(departure, size, now)
        self._answered.clear()

    def land(self, sequence: int, landed: Iterable[P]) -> int:
        """Give back the credit of some parts of a message, and return its amount."""
        flight = self.flights[sequence]
        size = sum(map(flight.pop, landed))
        self.bytes -= size
        if not flight:
            del self.flights[sequence], self._departures[sequence]
        return size

    def parts(self) -> Iterator[P]:
        yield from (part for _, _, part in self.queue)
        for flight in self.flights.values():
            yield from flight

    def drop(self, unwanted: Callable[[P], bool]) -> list[P]:
        """Remove and return some parts."""
        dropped = [part for part in self.parts() if unwanted(part)]
        self.queue = [item for item in self.queue if not unwanted(item[2])]
        for sequence, flight in list(self.flights.items()):
            self.land(sequence, [part for part in flight if unwanted(part)])
        return dropped


class _ChunkOrder(msgspec.Struct, gc=False):
    """The unanswered pulls of one chunk, and the pushes of later rounds that wait for them.

    Each pull has the number of its message, or None while it is queued.
    """

    pulls: dict[Pull, int | None] = {}
    blocked: tuple[Push, ...] = ()

    def holds(self, push: Push) -> bool:
        return any(pull.entry.round < push.entry.round for pull in self.pulls)


def _chunks_of(part: Push | Pull) -> Iterable[tuple[Key, int, int]]:
    """Return the key, the chunk and the round of a part, or those of each key in its bucket."""
    bucket = part.asked if isinstance(part, BucketPull) else part.entry.bucket
    if bucket is None:
        return [(part.entry.key, part.entry.chunk, part.entry.round)]
    return zip(bucket.keys, repeat(0), bucket.rounds)


class Lane:
    """The traffic between this worker and one server or the scheduler. Pushes and pulls have separate credits.

    A push is acknowledged on receipt, unless its worker is several rounds ahead of the others (`NEAR` in
    `server/shard/push_pull.py`): then the credits hold that worker back, and no other.
    """

    def __init__(self, config: Config, address: str, rank: int, numbers: Iterator[int]) -> None:
        """`numbers` gives each message of this worker its number."""
        self.address = address
        self.lost: KVStoreError | None = None
        """Why nothing can be delivered here any more."""
        self.complaint = ""
        """Why the peer last refused a message that it could not read."""
        self.link_problem = ""
        """The peer's address and why there is no connection to it, if there is none."""
        self.disconnected = False
        self.is_far = False
        self.notified_at = -math.inf
        """When the peer last said that it keeps waiting, because a transfer in the job makes progress."""
        self.requests: dict[int, Request] = {}
        self._config = config
        self._rank = rank
        self._numbers = numbers
        self._pushes: _Window[Push] = _Window()
        self._pulls: _Window[Pull] = _Window()
        self._stretched = 1
        self._order: defaultdict[tuple[Key, int], _ChunkOrder] = defaultdict(_ChunkOrder)
        self._bucket_pulls: dict[Key, BucketPull] = {}
        """The unanswered pulls of buckets, under each of their keys. `_order` has them only under the first."""
        self._reconnected_at = -math.inf

    def queue_push(self, push: Push, first: int = 0) -> None:
        """Queue a push, unless an unanswered pull of one of its chunks, from `first` on, has to come before it."""
        if push.entry.bucket is not None and self._is_pulling(push.entry.bucket.keys):
            for part in push.split():  # the keys that need not wait must not, since other workers may wait for them
                self.queue_push(part)
            return
        bucket = self._bucket_pulls.get(push.entry.key)
        if bucket is not None and bucket.asked.rounds[bucket.asked.keys.index(push.entry.key)] < push.entry.round:
            bucket.blocked.append(push)
            return

        for chunk in range(max(first, push.entry.chunk), push.entry.chunk + push.stands_for) if self._order else ():
            order = self._order.get((push.entry.key, chunk))
            if order is not None and (order.blocked or order.holds(push)):
                order.blocked += (push,)
                return
        self._pushes.put(push)

    def queue_pull(self, pull: Pull) -> None:
        """Queue a pull. A bucket is split if one of its keys has an unanswered pull already."""
        if isinstance(pull, BucketPull):
            if self._is_pulling(pull.asked.keys):
                for part in pull.split():
                    self.queue_pull(part)
                return
            self._bucket_pulls.update(dict.fromkeys(pull.asked.keys, pull))

        self._order[pull.entry.key, pull.entry.chunk].pulls[pull] = None
        self._pulls.put(pull)

    def _is_pulling(self, keys: Sequence[Key]) -> bool:
        """Return whether one of these keys, which have one chunk each, has an unanswered pull."""
        if not self._order:
            return False
        return not (self._order.keys().isdisjoint(zip(keys, repeat(0))) and self._bucket_pulls.keys().isdisjoint(keys))

    def send_request(self, request: Request, now: float) -> Send:
        sequence = next(self._numbers)
        self.requests[sequence] = request
        return request.send(sequence, now)

    def pump(self, now: float) -> list[Action]:
        """Send what the credits allow, small chunks fused into messages of up to `message_bytes`."""
        actions: list[Action] = []
        self._pulls.report_answers(now)
        if self.disconnected and now - self._reconnected_at >= PAUSE:
            self.disconnected = False
            self._reconnected_at = now
            actions += [Reconnect(self.address), *self.repeat(now)]
        if not (self._pushes.queue or self._pulls.queue):
            return actions
        pushes = []
        pulls = []
        limit = self._config.message_bytes
        push_credit = self._credit(self._pushes.link)
        while self._pushes.queue and (parts := self._pushes.batch(push_credit, limit, self.is_far)):
            sequence = next(self._numbers)
            self._pushes.launch(sequence, parts, now)
            pushes.append(self._push_message(sequence, parts))
        while self._pulls.queue and (asked := self._pulls.batch(self._pull_credit(), limit * PULL_BATCH)):
            sequence = next(self._numbers)
            self._pulls.launch(sequence, asked, now)
            for part in asked:
                self._order[part.entry.key, part.entry.chunk].pulls[part] = sequence
            pulls.append(self._pull_message(sequence, asked, now))

        if self.is_far:  # the server can then answer each chunk at once, while later pushes are still arriving
            return [*actions, *pulls, *pushes]
        if len(pushes) == len(pulls) == 1 and len(self._order) + len(self._bucket_pulls) <= MAX_CARRIED:
            # For a few small keys, each message is a large part of the round.
            message = msgspec.structs.replace(pushes[0].message, pull=pulls[0].message)
            return [*actions, Send(self.address, message, [*pushes[0].frames, *pulls[0].frames])]
        return [*actions, *pushes, *pulls]

    def _credit(self, link: LinkEstimate, factor: int = 1) -> int:
        least = self._config.credit_bytes * factor
        return (
            max(least, CREDIT_GAIN * link.bandwidth_delay()) if self._config.credit_bytes == DEFAULT_CREDIT else least
        )

    def _pull_credit(self) -> int:
        factor = self._pulls.queue[0][2].receiver.credit if self._pulls.queue else 1
        if self.is_far and self._config.credit_bytes == DEFAULT_CREDIT:
            factor *= FAR_PULL_CREDIT
        return self._credit(self._pulls.link, factor) * self._stretched

    def stretch(self) -> None:
        """Double the credit of pulls, at every tick, while some wait for credit and none was answered.

        A pull may wait on its server for pushes of other workers, which may wait for what this worker does after a
        pull that has no credit yet: with a fixed limit they could wait for each other for ever.
        """
        self._stretched = min(self._stretched * 2, MAX_STRETCH) if self._pulls.queue and self._pulls.flights else 1

    @property
    def peak_bandwidth(self) -> float:
        """The most bytes per second that pushes have reached, if they cross a launcher's gateway; else 0."""
        return self._pushes.link.peak if self._config.gateway else 0.0

    @property
    def bytes_in_flight(self) -> int:
        """In both directions. Pulls count uncompressed."""
        return self._pushes.bytes + self._pulls.bytes + sum(request.size for request in self.requests.values())

    @property
    def pushing(self) -> bool:
        """Whether a push is on its way."""
        return bool(self._pushes.flights)

    @property
    def pulling(self) -> bool:
        """Whether a pull waits for its value."""
        return bool(self._pulls.flights)

    def repeat(self, now: float) -> list[Action]:
        """Send what is unanswered again: its connection is lost. Servers ignore pushes that they already have."""
        # The old connection's notice that a pull is split may still be read. A new answer in one frame would not fit.
        for bucket in dict.fromkeys(self._bucket_pulls.values()):
            self.split_pull(bucket.entry)

        return [
            *(self._push_message(sequence, pushes) for sequence, pushes in self._pushes.flights.items()),
            *(self._pull_message(sequence, pulls, now) for sequence, pulls in self._pulls.flights.items()),
            *(part.send(sequence, now) for sequence, part in self.requests.items() if not part.operation.done),
        ]

    def repeat_push(self, sequence: int) -> list[Action]:
        """Send a push again that the server could not keep when it came."""
        pushes = self._pushes.flights.get(sequence)
        return [self._push_message(sequence, pushes)] if pushes else []

    def acknowledge(self, sequence: int, now: float) -> list[Push]:
        """Return the pushes of a message that has arrived; a repeated acknowledgement gives none."""
        return self._pushes.answer(sequence, now)

    def sent_pull(self, entry: ChunkEntry) -> Pull | None:
        """Return an unanswered pull that was sent with this entry."""
        order = self._order.get((entry.key, entry.chunk))
        pulls = order.pulls.items() if order else ()
        return next((pull for pull, sequence in pulls if sequence is not None and pull.entry == entry), None)

    def take_pulls(self, entry: ChunkEntry) -> list[Pull]:
        """Return the pulls that asked for exactly this version of a chunk, which has arrived.

        Pass each to `end_pull`, or to `queue_pull` again. Until it ends, it holds back the pushes of later rounds.
        The next `pump` counts their bytes as delivered.
        """
        order = self._order.get((entry.key, entry.chunk))
        if order is None:
            return []
        answered = []
        for pull, sequence in order.pulls.items():
            if sequence is not None and pull.entry == entry:
                self._pulls.answer_part(sequence, pull)
                order.pulls[pull] = None
                self._stretched = 1
                answered.append(pull)
        return answered

    def split_pull(self, entry: ChunkEntry) -> None:
        """Expect a separate answer for each key of the bucket that was pulled with this entry."""
        bucket = self.sent_pull(entry)
        if not isinstance(bucket, BucketPull):
            return
        sequence = self._order[entry.key, 0].pulls[bucket]
        flight = self._pulls.flights[sequence or 0]
        del flight[bucket]
        for pull in bucket.split():
            flight[pull] = pull.size
            self._order[pull.entry.key, 0].pulls[pull] = sequence
        self.end_pull(bucket)

    def operations_of(self, sequence: int, entries: Sequence[ChunkEntry]) -> set[Operation]:
        """Return the operations that wait for a message, or for those of its parts that `entries` name."""
        if sequence in self.requests:
            return {self.requests[sequence].operation}
        flight: list[Push | Pull] = [*self._pushes.flights.get(sequence, ()), *self._pulls.flights.get(sequence, ())]
        named = {(entry.key, entry.chunk, entry.round) for entry in entries}
        return {part.operation for part in flight if not named or not named.isdisjoint(_chunks_of(part))}

    def operations(self) -> set[Operation]:
        """Return the operations that have a part here."""
        holders: list[_ChunkOrder | BucketPull] = [*self._order.values(), *set(self._bucket_pulls.values())]
        blocked = (push for holder in holders for push in holder.blocked)
        groups = self._pushes.parts(), self._pulls.parts(), blocked, self.requests.values()
        return {part.operation for parts in groups for part in parts}

    def forget_ended(self) -> None:
        """Drop the requests and pulls of ended operations. Pushes are dropped only if the peer is lost."""
        self.requests = {sequence: part for sequence, part in self.requests.items() if not part.operation.done}
        for pull in self._pulls.drop(lambda pull: pull.operation.done):
            self.end_pull(pull)
        for push in self._pushes.drop(lambda push: self.lost is not None):
            push.operation.release(push)

    def end_pull(self, pull: Pull) -> None:
        """Let the pushes go on that waited only for this pull."""
        key = pull.entry.key
        chunk = pull.entry.chunk
        order = self._order[key, chunk]
        del order.pulls[pull]
        while order.blocked and not order.holds(order.blocked[0]):
            push = order.blocked[0]
            order.blocked = order.blocked[1:]
            self.queue_push(push, first=chunk + 1)
        if not order.pulls:
            del self._order[key, chunk]

        if isinstance(pull, BucketPull):
            for key in pull.asked.keys:
                del self._bucket_pulls[key]
            for push in pull.blocked:
                self.queue_push(push)

    def _push_message(self, sequence: int, parts: Collection[Push]) -> Send:
        message = messages.Push(sequence=sequence, rank=self._rank, entries=[part.entry for part in parts])
        return Send(self.address, message, [part.frame for part in parts])

    def _pull_message(self, sequence: int, parts: Collection[Pull], now: float) -> Send:
        timeout = receiver_timeout(max([part.operation.deadline for part in parts]) - now)
        entries = [part.ask() for part in parts]
        message = messages.Pull(sequence=sequence, rank=self._rank, entries=entries, timeout=timeout)
        return Send(self.address, message, tuple([frame for part in parts for frame in part.frames]))
