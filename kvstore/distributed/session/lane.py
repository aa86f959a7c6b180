"""`Lane`: the parts that one worker has queued for one other process, or has in flight to it.

A part is the push or pull of a chunk, or of a bucket. The credit is the number of bytes that may be in flight: sending
a part uses some of it, and the answer gives that back. Unless the user has set the credit, it grows with the link's
bandwidth-delay product. `distributed/session` describes the whole exchange.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat

import msgspec

from kvstore.config import DEFAULT_CREDIT, Config
from kvstore.distributed.destination import BucketPull
from kvstore.distributed.operation import Operation, PullPart, PushPart, Request, receiver_timeout
from kvstore.errors import KVStoreError
from kvstore.network import messages
from kvstore.network.bandwidth import LinkEstimate, SendRecord
from kvstore.network.messages import ChunkEntry
from kvstore.runtime.state_machine import Action, Reconnect, Send
from kvstore.shared_types import MAX_ENTRIES, Key

MAX_STRETCH = 1 << 20
"""The largest factor by which `Lane.stretch` may multiply the credit of pulls."""
CREDIT_GAIN = 4
"""The credit in bandwidth-delay products. It must exceed what TCP has in flight, or the rate could never rise."""
PULL_BATCH = 4
"""One pull request may ask for this many times `message_bytes`: the request is small, and servers split the answer."""
FAR_MESSAGES = 64
"""The approximate number of messages into which the pushes of a `pushpull` are cut on a far link.

No result returns before the first message has arrived whole, so the link's other direction is idle for that long.
"""
MIN_FAR_MESSAGE_BYTES = 4 << 10
"""The minimum size of such a message, so that its header and its handling cost little."""
MIN_FAR_MESSAGE_SECONDS = 0.01
"""The minimum time that such a message takes on the link, for the same reason."""
FAR_PULL_CREDIT = 4
"""The factor on the credit of pulls on a far link. A pull that waits for credit is sent behind all queued pushes."""
MAX_CARRIED = MAX_ENTRIES // 2
"""The most keys whose pull may ride in a push message. Two longer headers together might exceed the limit."""
MIN_RECONNECT_SECONDS = 0.2
"""The minimum seconds between two reconnections. A peer that refuses our messages closes each new connection too."""


@dataclass
class _Window[P: (PushPart, PullPart)]:
    """The pushes or the pulls of one lane: a priority queue of parts, and the messages in flight.

    Attributes:
        queue: The waiting parts, each as (negated priority, arrival number, part), so that sorting gives the order of
            sending.
        flights: The messages in flight by sequence number, each with its parts and their sizes.
        bytes: The total size of the parts in flight, which counts against the credit.
        link: The estimate of the link's rate and round trip, from the answers.
    """

    queue: list[tuple[int, int, P]] = field(default_factory=list)
    flights: dict[int, dict[P, int]] = field(default_factory=dict)
    bytes: int = 0
    link: LinkEstimate = field(default_factory=LinkEstimate)
    _departures: dict[int, SendRecord] = field(default_factory=dict)
    _order: int = 0
    _is_sorted: bool = True
    _answered: dict[int, tuple[SendRecord, int]] = field(default_factory=dict)
    """By message, the answered bytes that have not been reported to `link` yet."""

    def put(self, part: P) -> None:
        """Queue a part. Higher priorities are sent first, and equal ones in the order of arrival."""
        self._order += 1
        self.queue.append((-part.priority, self._order, part))
        self._is_sorted = False

    def batch(self, credit: int, message_bytes: int, is_far: bool = False) -> dict[P, int]:
        """Remove the next parts that fit into one message and the free credit from the queue, and return their sizes.

        The parts use no credit until `launch`.

        The result maps each part to its size, and is empty if no credit is free. An oversized part is sent alone. With
        `is_far`, an operation is spread over about `FAR_MESSAGES` messages.
        """
        if not self._is_sorted:  # Parts come nearly in order, so this is faster than a heap.
            self.queue.sort()
            self._is_sorted = True

        parts: dict[P, int] = {}
        batch_bytes = 0
        min_far_bytes = max(MIN_FAR_MESSAGE_BYTES, MIN_FAR_MESSAGE_SECONDS * self.link.bandwidth)
        key_count = 0
        for _, _, part in self.queue:
            part_bytes = part.size
            key_count += part.keys
            if parts and (batch_bytes + part_bytes > message_bytes or key_count > MAX_ENTRIES):
                break

            # On a far link, end the message once it has its share of the operation. Each chunk has a push and a pull,
            # hence the 2.
            if is_far and batch_bytes >= min_far_bytes and len(parts) >= part.operation.all_parts / 2 / FAR_MESSAGES:
                break

            # The credit limits the bytes in flight, but one part may exceed it if nothing else is in flight.
            if self.bytes + batch_bytes + part_bytes > credit and (parts or self.flights):
                break
            batch_bytes += part_bytes
            parts[part] = part_bytes

        del self.queue[: len(parts)]
        return parts

    def launch(self, sequence: int, parts: dict[P, int], now: float) -> None:
        """Record `parts` as in flight in the message numbered `sequence`, which uses up their credit."""
        self._departures[sequence] = self.link.depart(now, idle=not self.flights)
        self.flights[sequence] = parts
        self.bytes += sum(parts.values())

    def answer(self, sequence: int, now: float) -> list[P]:
        """Give back the credit of an answered message, update `link`, and return the message's parts.

        A repeated answer returns no parts.
        """
        parts = list(self.flights.get(sequence, ()))
        if parts:
            self.link.deliver(self._departures[sequence], self.land(sequence, parts), now)
        return parts

    def answer_part(self, sequence: int, part: P) -> None:
        """Give back the credit of one answered part of a message. Call `report_answers` after a series of these."""
        departure, size = self._answered.get(sequence) or (self._departures[sequence], 0)
        self._answered[sequence] = departure, size + self.land(sequence, (part,))

    def report_answers(self, now: float) -> None:
        """Report the bytes that `answer_part` has collected to the link's estimate, and then forget them."""
        for departure, size in self._answered.values():
            self.link.deliver(departure, size, now)
        self._answered.clear()

    def land(self, sequence: int, landed: Iterable[P]) -> int:
        """Remove the `landed` parts from a message in flight, give back their credit, and return their total size."""
        flight = self.flights[sequence]
        size = sum(map(flight.pop, landed))
        self.bytes -= size
        if not flight:
            del self.flights[sequence], self._departures[sequence]
        return size

    def parts(self) -> Iterator[P]:
        """Yield all parts: first the queued ones, then those in flight."""
        yield from (part for _, _, part in self.queue)
        for flight in self.flights.values():
            yield from flight

    def drop(self, unwanted: Callable[[P], bool]) -> list[P]:
        """Remove and return the `unwanted` parts, whether queued or in flight, and give back their credit."""
        dropped = [part for part in self.parts() if unwanted(part)]
        self.queue = [item for item in self.queue if not unwanted(item[2])]
        for sequence, flight in list(self.flights.items()):
            self.land(sequence, [part for part in flight if unwanted(part)])
        return dropped


class _ChunkOrder(msgspec.Struct, gc=False):
    """The unanswered pulls of one chunk, and the pushes of later rounds that wait for them.

    `pulls` maps each pull to the sequence number of its message, or to None while it is queued.
    """

    pulls: dict[PullPart, int | None] = {}
    blocked: tuple[PushPart, ...] = ()

    def holds(self, push: PushPart) -> bool:
        """Return whether `push` has to wait, because a pull of an earlier round is unanswered."""
        return any(pull.entry.round < push.entry.round for pull in self.pulls)


def _chunks_of(part: PushPart | PullPart) -> Iterable[tuple[Key, int, int]]:
    """Return the (key, chunk, round) of a part, or of each key in its bucket."""
    bucket = part.asked if isinstance(part, BucketPull) else part.entry.bucket
    if bucket is None:
        return [(part.entry.key, part.entry.chunk, part.entry.round)]
    return zip(bucket.keys, repeat(0), bucket.rounds)


class Lane:
    """One worker's queues and flow control toward one server or the scheduler.

    A lane keeps a push behind the earlier pulls of its chunk, fuses parts into messages, and repeats the unanswered
    ones after a reconnection. Pushes and pulls have separate credits.

    A push is acknowledged on receipt, unless its worker is several rounds ahead of the others (`NEAR` in
    `server/shard/push_pull.py`). The credits then hold back that worker, and no other.
    """

    def __init__(self, config: Config, address: str, rank: int, numbers: Iterator[int]) -> None:
        """Start with empty queues toward `address`, and a link that counts as connected and near.

        `numbers` yields the sequence numbers of this worker's messages, and is shared by all its lanes.
        """
        self.address = address
        self.lost: KVStoreError | None = None
        """The error that says why nothing can be delivered to this peer any more, or None."""
        self.complaint = ""
        """The peer's reason for the last message that it refused as unreadable."""
        self.link_problem = ""
        """The peer's address and the reason why there is no connection to it, or "" while it is connected."""
        self.disconnected = False
        self.is_far = False
        self.notified_at = -math.inf
        """When the peer last said that it keeps waiting, because a transfer in the job makes progress."""
        self.requests: dict[int, Request] = {}
        """The unanswered requests, by sequence number."""

        self._config = config
        self._rank = rank
        self._numbers = numbers
        self._pushes: _Window[PushPart] = _Window()
        self._pulls: _Window[PullPart] = _Window()
        self._stretched = 1
        """The factor by which `stretch` has raised the credit of pulls."""
        self._order: defaultdict[tuple[Key, int], _ChunkOrder] = defaultdict(_ChunkOrder)
        """By key and chunk, the unanswered pulls and the pushes that wait for them."""
        self._bucket_pulls: dict[Key, BucketPull] = {}
        """The unanswered pulls of buckets, under each of their keys. `_order` has them only under the first."""
        self._reconnected_at = -math.inf
        self._has_dropped_queue = False
        """Whether the transport's queue was dropped for a reconnection that is not due yet."""

    def queue_push(self, push: PushPart, first: int = 0) -> None:
        """Queue a push, or hold it back until the pulls of earlier rounds of its chunks are answered.

        Chunks before `first` are not checked again. A bucket is split if one of its keys has an unanswered pull.
        """
        if push.entry.bucket is not None and self._is_pulling(push.entry.bucket.keys):
            # Keys that need not wait must not, since other workers may be waiting for them.
            for part in push.split():
                self.queue_push(part)
            return

        # Wait behind a bucket's pull that asks for an earlier round of this key.
        bucket_pull = self._bucket_pulls.get(push.entry.key)
        if (
            bucket_pull is not None
            and bucket_pull.asked.rounds[bucket_pull.asked.keys.index(push.entry.key)] < push.entry.round
        ):
            bucket_pull.blocked.append(push)
            return

        # Wait behind the first chunk that has an earlier pull, or earlier blocked pushes. `end_pull` resumes the check.
        for chunk in range(max(first, push.entry.chunk), push.entry.chunk + push.num_chunks) if self._order else ():
            chunk_order = self._order.get((push.entry.key, chunk))
            if chunk_order is not None and (chunk_order.blocked or chunk_order.holds(push)):
                chunk_order.blocked += (push,)
                return
        self._pushes.put(push)

    def queue_pull(self, pull: PullPart) -> None:
        """Queue a pull. A bucket is split if one of its keys already has an unanswered pull.

        Until `end_pull`, it holds back the pushes of later rounds of its chunk.
        """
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
        """Number a request, record it as unanswered, and return its message. Requests need no credit."""
        sequence = next(self._numbers)
        self.requests[sequence] = request
        return request.send(sequence, now)

    def pump(self, now: float) -> list[Action]:
        """Return the messages that the credits allow now, with small parts fused into messages of `message_bytes`.

        The parts are recorded as in flight. On a far link pulls go first. Otherwise pushes do, and a single push
        message may carry a single pull message.

        After a broken connection, first reconnect and repeat all unanswered messages.
        """
        actions: list[Action] = []
        self._pulls.report_answers(now)
        if self.disconnected and now - self._reconnected_at >= MIN_RECONNECT_SECONDS:
            self.disconnected = False
            self._has_dropped_queue = False
            self._reconnected_at = now
            actions += [Reconnect(self.address), *self.repeat(now)]

        # Until then, nothing may overtake the lost messages. The transport would reconnect itself, and send its queue.
        if self.disconnected and not self._has_dropped_queue:
            self._has_dropped_queue = True
            actions.append(Reconnect(self.address))
        if self.disconnected or not (self._pushes.queue or self._pulls.queue):
            return actions

        # Take parts from the queues for as long as the credit, which limits the bytes in flight, allows.
        push_sends = []
        pull_sends = []
        message_bytes = self._config.message_bytes
        push_credit = self._credit(self._pushes.link)
        while self._pushes.queue and (parts := self._pushes.batch(push_credit, message_bytes, self.is_far)):
            sequence = next(self._numbers)
            self._pushes.launch(sequence, parts, now)
            push_sends.append(self._push_message(sequence, parts))

        while self._pulls.queue and (pull_parts := self._pulls.batch(self._pull_credit(), message_bytes * PULL_BATCH)):
            sequence = next(self._numbers)
            self._pulls.launch(sequence, pull_parts, now)
            for part in pull_parts:
                self._order[part.entry.key, part.entry.chunk].pulls[part] = sequence
            pull_sends.append(self._pull_message(sequence, pull_parts, now))

        # On a far link, pulls go first. The server can then answer each chunk while later pushes are still arriving.
        if self.is_far:
            return [*actions, *pull_sends, *push_sends]
        if len(push_sends) == len(pull_sends) == 1 and len(self._order) + len(self._bucket_pulls) <= MAX_CARRIED:
            # Let the push carry the pull, because for a few small keys each message is a large part of the round.
            message = msgspec.structs.replace(push_sends[0].message, pull=pull_sends[0].message)
            return [*actions, Send(self.address, message, [*push_sends[0].frames, *pull_sends[0].frames])]
        return [*actions, *push_sends, *pull_sends]

    def _credit(self, link: LinkEstimate, factor: int = 1) -> int:
        """Return the bytes that may be in flight over `link`: the configured credit times `factor`.

        If the user has not set the credit, it is at least `CREDIT_GAIN` bandwidth-delay products.
        """
        base_credit = self._config.credit_bytes * factor
        return (
            max(base_credit, CREDIT_GAIN * link.bandwidth_delay())
            if self._config.credit_bytes == DEFAULT_CREDIT
            else base_credit
        )

    def _pull_credit(self) -> int:
        """Return the credit of pulls, scaled for the next queued pull's receiver, for a far link, and by `stretch`."""
        # Index 2 of a queue item is the part.
        factor = self._pulls.queue[0][2].receiver.credit if self._pulls.queue else 1
        if self.is_far and self._config.credit_bytes == DEFAULT_CREDIT:
            factor *= FAR_PULL_CREDIT
        return self._credit(self._pulls.link, factor) * self._stretched

    def stretch(self) -> None:
        """Double the credit of pulls if some are queued while others are in flight, and otherwise reset it.

        This is called at every tick, and any answer resets the credit too. A pull may wait on its server for other
        workers' pushes, which may in turn wait for this worker to get a pull that has no credit yet. With a fixed
        limit, that could deadlock.
        """
        self._stretched = min(self._stretched * 2, MAX_STRETCH) if self._pulls.queue and self._pulls.flights else 1

    @property
    def bytes_in_flight(self) -> int:
        """The bytes of the unanswered pushes, pulls and requests. Pulls count with their uncompressed size."""
        return self._pushes.bytes + self._pulls.bytes + sum(request.size for request in self.requests.values())

    @property
    def pushing(self) -> bool:
        """Whether a push is in flight."""
        return bool(self._pushes.flights)

    def repeat(self, now: float) -> list[Action]:
        """Return all unanswered messages, to be sent again after their connection was lost.

        The pulls of buckets are first split into single keys. Requests of operations that have ended are left out.

        Servers ignore pushes that they already have. The messages keep their order, since a request for a checkpoint
        must arrive before the next push.
        """
        # Split the pulls of buckets. The old connection's notice that a pull is split may still be read, and a new
        # answer in one frame would then not fit.
        for bucket_pull in dict.fromkeys(self._bucket_pulls.values()):
            self.split_pull(bucket_pull.entry)

        sends = {sequence: self._push_message(sequence, pushes) for sequence, pushes in self._pushes.flights.items()}
        sends |= {sequence: self._pull_message(sequence, pulls, now) for sequence, pulls in self._pulls.flights.items()}
        for sequence, request in self.requests.items():
            if not request.operation.done:
                sends[sequence] = request.send(sequence, now)
        return [sends[sequence] for sequence in sorted(sends)]

    def repeat_push(self, sequence: int) -> list[Action]:
        """Return the push message `sequence` again, if it is in flight, because the server could not keep it yet."""
        pushes = self._pushes.flights.get(sequence)
        return [self._push_message(sequence, pushes)] if pushes else []

    def acknowledge(self, sequence: int, now: float) -> list[PushPart]:
        """Give back the credit of an acknowledged message, and return its pushes. A repeat returns none."""
        return self._pushes.answer(sequence, now)

    def sent_pull(self, entry: ChunkEntry) -> PullPart | None:
        """Return an unanswered pull that was sent with exactly this entry, or None."""
        order = self._order.get((entry.key, entry.chunk))
        pulls = order.pulls.items() if order else ()
        return next((pull for pull, sequence in pulls if sequence is not None and pull.entry == entry), None)

    def take_pulls(self, entry: ChunkEntry) -> list[PullPart]:
        """Mark the pulls that were sent with exactly this entry as answered, and return them.

        Pass each to `end_pull`, or to `queue_pull` again. Until it ends, it holds back the pushes of later rounds. The
        next `pump` counts their bytes as delivered.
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
        """Replace the bucket's pull that was sent with `entry` by one pull in flight for each of its keys.

        Nothing is sent. The pushes that waited for the bucket's pull are queued again.

        The server will answer each key separately. Nothing happens if no such pull is unanswered.
        """
        bucket_pull = self.sent_pull(entry)
        if not isinstance(bucket_pull, BucketPull):
            return

        # The single pulls take the bucket's place in its message, with the same total size, so the credit does not
        # change.
        sequence = self._order[entry.key, 0].pulls[bucket_pull]
        flight = self._pulls.flights[sequence or 0]
        del flight[bucket_pull]
        for pull in bucket_pull.split():
            flight[pull] = pull.size
            self._order[pull.entry.key, 0].pulls[pull] = sequence
        self.end_pull(bucket_pull)

    def operations_of(self, sequence: int, entries: Sequence[ChunkEntry]) -> set[Operation]:
        """Return the operations that wait for the message `sequence`, or for its parts that `entries` name.

        For a request, the result is its one operation. Empty `entries` mean all parts of the message.
        """
        if sequence in self.requests:
            return {self.requests[sequence].operation}
        flight: list[PushPart | PullPart] = [
            *self._pushes.flights.get(sequence, ()),
            *self._pulls.flights.get(sequence, ()),
        ]

        # Without entries, all parts of the message count.
        named = {(entry.key, entry.chunk, entry.round) for entry in entries}
        return {part.operation for part in flight if not named or not named.isdisjoint(_chunks_of(part))}

    def operations(self) -> set[Operation]:
        """Return the operations that have a part in this lane, whether blocked, queued or in flight."""
        holders: list[_ChunkOrder | BucketPull] = [*self._order.values(), *set(self._bucket_pulls.values())]
        blocked = (push for holder in holders for push in holder.blocked)
        groups = self._pushes.parts(), self._pulls.parts(), blocked, self.requests.values()
        return {part.operation for parts in groups for part in parts}

    def forget_ended(self) -> None:
        """Drop the requests and pulls of ended operations. Pushes are dropped only if the peer is lost.

        A dropped pull releases the pushes that waited for it, and a dropped push frees its queue space.
        """
        self.requests = {sequence: part for sequence, part in self.requests.items() if not part.operation.done}
        for pull in self._pulls.drop(lambda pull: pull.operation.done):
            self.end_pull(pull)
        for push in self._pushes.drop(lambda push: self.lost is not None):
            push.operation.release(push)

    def end_pull(self, pull: PullPart) -> None:
        """Forget a finished pull, and queue the pushes that were waiting only for it."""
        key = pull.entry.key
        chunk = pull.entry.chunk
        order = self._order[key, chunk]
        del order.pulls[pull]

        # Release the blocked pushes in order. A push of several chunks may be blocked again by a later chunk.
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

    def _push_message(self, sequence: int, parts: Collection[PushPart]) -> Send:
        """Return the `Send` of a `Push` message that carries the entries and frames of `parts`."""
        message = messages.Push(sequence=sequence, rank=self._rank, entries=[part.entry for part in parts])
        return Send(self.address, message, [part.frame for part in parts])

    def _pull_message(self, sequence: int, parts: Collection[PullPart], now: float) -> Send:
        """Return the `Send` of a `Pull` message for `parts`, which times out shortly before their latest deadline.

        This calls `ask` on each part, which may update its entry.
        """
        timeout = receiver_timeout(max([part.operation.deadline for part in parts]) - now)
        entries = [part.ask() for part in parts]
        message = messages.Pull(sequence=sequence, rank=self._rank, entries=entries, timeout=timeout)
        return Send(self.address, message, tuple([frame for part in parts for frame in part.frames]))
