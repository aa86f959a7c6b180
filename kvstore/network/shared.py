"""A transport whose large frames travel through shared memory where both ends are on one host.

It wraps another transport, which carries everything else. Messages of its own begin with a msgpack array, where
others have a map:

    Offer             here is my region; sent on every connect and reconnect, and in answer to the peer's offer
    Accept            I have opened it and read by this row of its table: from now on you may leave frames there
    Placed, rest...   a message, its header and where each payload frame lies: in a slot, or in `rest`

A process that cannot open the other's region (of another user or namespace) declines, and nothing changes. A frame
that finds no free slot travels in the message.

Messages that are lost with a connection leave their slots occupied. These are freed when the peer sends `Accept` again:
by then it ignores whatever still arrives on the old connection.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from kvstore.config import Config
from kvstore.network.addresses import choose_endpoint
from kvstore.network.region import Region, SharedView
from kvstore.network.transport import Arrived, Transport, WrappingTransport
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame

log = logging.getLogger("kvstore")
SHARED_FROM = 144 << 10  # smaller frames, such as chunks at up to four bits, are faster in the message
INLINE = -1  # stands in place of a slot when the frame is in the message itself


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A region of the sender; see `kvstore.network.region`. `returned`: it answers an offer."""

    process: int
    file: int
    token: str
    returned: bool = False


class Accept(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The receiver's region has been opened by a reader that has this row of its table."""

    row: int


class Placed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message's header, and of each of its payload frames (slot, bytes)."""

    header: msgspec.Raw
    places: list[tuple[int, int]]


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Offer | Accept | Placed] = msgspec.msgpack.Decoder(Offer | Accept | Placed)


class SharedTransport(WrappingTransport):
    """See the module's docstring and `kvstore.network.transport.Transport`."""

    def __init__(self, inner: Transport, config: Config) -> None:
        """Settings read: transport (tcp: connect without sharing memory), limits."""
        super().__init__(inner)
        self._config = config
        self._on_host: set[str] = set()  # names whose connections do not leave the host
        self._region: Region | None = None
        self._rows: dict[str, int] = {}  # the peers that have opened our region, with their rows of its table
        self._views: dict[str, SharedView] = {}  # the regions of peers

    def connect(self, name: str, endpoint: str) -> None:
        """Connect; ask to share memory if that connection does not leave the host."""
        chosen = choose_endpoint(endpoint, self._config)
        self._inner.connect(name, endpoint)
        self._on_host.discard(name)
        if chosen.startswith("ipc://"):
            self._on_host.add(name)
        self._offer(name)

    def reconnect(self, name: str) -> None:
        self._inner.reconnect(name)
        self._offer(name)

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message; frames of `SHARED_FROM` bytes and more must not change any more."""
        row = self._rows.get(to)
        if self._region is None or row is None or all(frame_bytes(frame) < SHARED_FROM for frame in frames[1:]):
            return self._inner.send(to, frames)
        places: list[tuple[int, int]] = []
        rest: list[Frame] = []
        for frame in frames[1:]:
            size = frame_bytes(frame)
            slot = self._region.put(frame, row) if size >= SHARED_FROM else None
            places.append((INLINE if slot is None else slot, size))
            if slot is None:
                rest.append(frame)
        placed = Placed(msgspec.Raw(frames[0]), places)
        sent = self._inner.send(to, [_ENCODER.encode(placed), *rest])
        if not sent:
            for slot, _ in places:
                if slot != INLINE:
                    self._region.take_back(slot, row)
        return sent

    def receive(self, timeout: float) -> list[Arrived]:
        """Return what has arrived; frames in shared memory are read-only views of it."""
        arrived: list[Arrived] = []
        for sender, frames in self._inner.receive(timeout):
            message = self._handle(sender, frames) if _is_array(frames[0]) else frames
            if message:
                arrived.append((sender, message))
        return arrived

    def empty(self, size: int, dtype: np.dtype[Any]) -> npt.NDArray[Any]:
        """An array like `np.empty`, which readers of our memory get without a copy."""
        nbytes = size * dtype.itemsize
        memory = self._region.empty(nbytes) if self._region is not None and nbytes >= SHARED_FROM else None
        return np.empty(size, dtype) if memory is None else np.frombuffer(memory, dtype)

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Close. Others can still read the frames that were left for them."""
        self._inner.close(flush, to)
        if self._region is not None:
            self._region.close()
            self._region = None

    def _handle(self, sender: str, frames: list[Frame]) -> list[Frame]:
        """Handle a message of this transport; return the message that it carries, if it does.

        What makes no sense is returned as it came, to be refused where all messages are read.
        """
        try:
            match _DECODER.decode(frames[0]):
                case Placed(places=places) if len(places) >= self._config.limits.frames:
                    return frames
                case Placed() if sender not in self._views:
                    log.debug("a message from %s was lost with its connection", sender)
                    return []
                case Placed(header=header, places=places):
                    rest, view = frames[:0:-1], self._views[sender]  # reversed: pop() takes the first
                    payload = [rest.pop() if slot == INLINE else view.read(slot, size) for slot, size in places]
                    return frames if rest else [bytes(header), *payload]
                case Offer(token=token) if self._region is not None and token == self._region.token:
                    return frames  # our own offer, echoed: accepting would let the sender free slots in use
                case Offer(token=token) as offer:
                    if sender not in self._views or self._views[sender].token != token:
                        self._views[sender] = SharedView(offer.process, offer.file, token)
                    self._say(sender, Accept(self._views[sender].row))
                    if not offer.returned:  # it may have connected anew, and has to accept ours again
                        self._offer(sender, returned=True)
                case Accept(row=row) if self._region is not None:
                    self._region.admit(row)
                    self._rows = {peer: taken for peer, taken in self._rows.items() if taken != row} | {sender: row}
                case _:
                    return frames
        except OSError as error:
            log.debug("not using shared memory with %s: %s", sender, error)
        except (msgspec.MsgspecError, LookupError, ValueError, RecursionError):
            return frames
        return []

    def _offer(self, to: str, returned: bool = False) -> None:
        """Let a peer on this host open our region. Until it has, nothing is left there for it."""
        self._rows.pop(to, None)
        if not (returned or to in self._on_host):
            return
        if self._region is None:
            with contextlib.suppress(OSError, AttributeError, ImportError):  # this system has no such memory
                self._region = Region(self._config.limits.frame)
        if self._region is not None:
            self._say(to, Offer(self._region.process, self._region.file, self._region.token, returned))

    def _say(self, to: str, note: Offer | Accept) -> None:
        self._inner.send(to, [_ENCODER.encode(note)])


def _is_array(first: Frame) -> bool:
    """Is this a msgpack array of up to 15 items?"""
    return len(first) > 0 and first[0] & 0xF0 == 0x90
