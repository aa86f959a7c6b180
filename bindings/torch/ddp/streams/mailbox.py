"""Frames the messages on a rank's streams, and decides when an exchange has ended. It has no socket or clock.

A message is its tag and its length (8 bytes each, little-endian), then its bytes. It may arrive before this rank has
begun the exchange with that tag. Memory is allocated as bytes arrive, never for an announced length.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from kvstore.bindings.torch.ddp.reduce.channel import lost_connection, timed_out, too_large
from kvstore.errors import KVStoreError

type Outcome = dict[int, bytearray] | KVStoreError
"""The message of each other rank, or the reason why the exchange has failed."""

HEADER = struct.Struct("<QQ")


@dataclass
class _Stream:
    """The buffers of the stream to one peer.

    Attributes:
        unsent: The queue of (tag, bytes) that are yet to be written.
        incomplete: The received bytes that do not form a whole message yet.
        messages: The received messages, by tag.
        ended: Whether the peer's stream has ended.
    """

    unsent: deque[tuple[int, memoryview]] = field(default_factory=deque)
    incomplete: bytearray = field(default_factory=bytearray)
    messages: dict[int, bytearray] = field(default_factory=dict)
    ended: bool = False

    def announced(self, tag: int) -> int:
        """Return the length of the message with this tag, or 0 if its header has not arrived."""
        if tag in self.messages:
            return len(self.messages[tag])

        # The header at the front of the buffer may belong to this tag or to another.
        arriving_tag, length = HEADER.unpack_from(self.incomplete) if len(self.incomplete) >= HEADER.size else (tag, 0)
        return length if arriving_tag == tag else 0


@dataclass
class _Exchange:
    """An exchange in flight: the largest valid message size, and the peers whose message is not fully written."""

    most: int
    unsent: set[int]


class Mailbox:
    """Buffers one rank's outgoing and incoming messages, and tracks its exchanges. It does no I/O.

    An exchange is complete when the messages of all other ranks have arrived, and this rank's have been written.
    Exchanges fail after `timeout` seconds in which no byte was read or written.
    """

    def __init__(self, rank: int, peers: Iterable[int], timeout: float) -> None:
        """Create empty buffers for each of the `peers`, with no exchange in flight."""
        self._rank = rank
        self._timeout = timeout
        self._streams = {peer: _Stream() for peer in peers}
        self._exchanges: dict[int, _Exchange] = {}
        self._outcomes: dict[int, Outcome] = {}
        self._progress = -math.inf
        """The time at which a byte last moved, or an exchange began. The timeout counts from it."""

    @property
    def deadline(self) -> float:
        """The time at which `tick` must be called next, or infinity if no exchange is in flight."""
        return self._progress + self._timeout if self._exchanges else math.inf

    def begin(self, tag: int, messages: Mapping[int, memoryview], most: int, now: float) -> None:
        """Start exchange `tag`: queue a message for each other rank, and expect at most `most` bytes from each.

        Peers whose stream has ended are sent nothing. The timeout restarts from `now`, and the exchange may end at
        once.
        """
        exchange = self._exchanges[tag] = _Exchange(most, set())
        for peer, stream in self._streams.items():
            if not stream.ended:
                parts = (memoryview(HEADER.pack(tag, len(messages[peer]))), messages[peer])
                stream.unsent.extend((tag, part) for part in parts if part)
                exchange.unsent.add(peer)

        self._progress = now
        self._settle(tag)

    def unsent(self, peer: int) -> memoryview | None:
        """Return the next bytes to write to a peer's stream, or None if there are none."""
        unsent = self._streams[peer].unsent
        return unsent[0][1] if unsent else None

    def sent(self, peer: int, count: int, now: float) -> None:
        """Record that the first `count` bytes of `unsent(peer)` have been written, which may complete an exchange."""
        unsent = self._streams[peer].unsent
        self._progress = now
        tag, part = unsent.popleft()
        if count < len(part):
            unsent.appendleft((tag, part[count:]))

        # The message is fully written once no further part with its tag is queued.
        elif tag in self._exchanges and not (unsent and unsent[0][0] == tag):
            self._exchanges[tag].unsent.remove(peer)
            self._settle(tag)

    def received(self, peer: int, data: bytes | memoryview, now: float) -> None:
        """Add bytes read from a peer's stream, extract the whole messages, and finish the exchanges that have ended."""
        stream = self._streams[peer]
        self._progress = now
        stream.incomplete += data

        while len(stream.incomplete) >= HEADER.size:
            tag, length = HEADER.unpack_from(stream.incomplete)
            end = HEADER.size + length
            complete = len(stream.incomplete) >= end
            if complete:
                stream.messages[tag] = stream.incomplete[HEADER.size : end]
                del stream.incomplete[:end]

            # Even an incomplete message is checked, since its header may announce too many bytes.
            self._settle(tag)
            if not complete:
                return

    def ended(self, peer: int) -> None:
        """Record that a peer's stream has ended. Only the exchanges that still lack its message fail.

        The bytes that are queued for that peer are dropped, so other exchanges may complete.
        """
        self._streams[peer].ended = True
        self._streams[peer].unsent.clear()
        for tag, exchange in list(self._exchanges.items()):
            exchange.unsent.discard(peer)
            self._settle(tag)

    def tick(self, now: float) -> None:
        """If the deadline has passed, fail all exchanges in flight with a timeout that names the late ranks."""
        if now < self.deadline:
            return

        # The oldest exchange shows which ranks are late.
        tag, exchange = next(iter(self._exchanges.items()))
        late = [peer for peer, stream in self._streams.items() if tag not in stream.messages or peer in exchange.unsent]
        error = timed_out(self._rank, f"It waited {self._timeout:g} s for rank {', '.join(map(str, late))}.")
        self._outcomes |= {tag: error.fresh(rank=late[0]) for tag in self._exchanges}
        self._exchanges.clear()

    def take_outcomes(self) -> dict[int, Outcome]:
        """Return and clear the outcomes of the exchanges that have ended since the last call, by tag."""
        outcomes = self._outcomes
        self._outcomes = {}
        return outcomes

    def _settle(self, tag: int) -> None:
        """If exchange `tag` is in flight and has completed or failed, move it to the outcomes."""
        if tag in self._exchanges and (outcome := self._outcome(tag)) is not None:
            self._outcomes[tag] = outcome
            del self._exchanges[tag]

    def _outcome(self, tag: int) -> Outcome | None:
        """Return an exchange's error, or remove and return its messages if it is complete. None means it is pending.

        The errors are a PayloadError if a peer announces too many bytes, and a PeerLostError if a stream has ended
        without its message.
        """
        exchange = self._exchanges[tag]
        for peer, stream in self._streams.items():
            if stream.announced(tag) > exchange.most:
                return too_large(peer, stream.announced(tag), exchange.most)
            if stream.ended and tag not in stream.messages:
                detail = f"Rank {peer} has exited or failed, or was unreachable for KVSTORE_DEAD_AFTER."
                return lost_connection(self._rank, detail).fresh(rank=peer)

        if exchange.unsent or any(tag not in stream.messages for stream in self._streams.values()):
            return None
        return {peer: stream.messages.pop(tag) for peer, stream in self._streams.items()}
