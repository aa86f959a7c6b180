"""A transport that sends large frames through shared memory if both ends are on one host.

It wraps another transport, which carries everything else. Its own messages begin with a msgpack array, whereas all
others begin with a map:

    Offer             here is my region; sent on every connect and reconnect, and in answer to the peer's offer
    Accept            I have opened it and read by this row of its table: from now on you may leave frames there
    Placed, rest...   a message, its header and where each payload frame lies: in a slot, or in `rest`

A process that cannot open the other's region (of another user or namespace) does not accept, and nothing changes. A
frame that finds no free slot is sent in the message.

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
SHARED_FROM = 144 << 10
"""The minimum size in bytes of a shared frame. Smaller ones, such as chunks at up to four bits, are faster inline."""
INLINE = -1
"""The slot number of a frame that is in the message itself."""


class RegionOffer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message that invites the receiver to open the sender's `Region`. `returned` says that it answers an offer."""

    process: int
    file: int
    token: str
    returned: bool = False


class Accept(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message that says that the sender has opened the receiver's region, and has claimed `row` of its table."""

    row: int


class Placed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message whose payload frames may be in shared memory: its original header, and each frame's (slot, bytes)."""

    header: msgspec.Raw
    places: list[tuple[int, int]]


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[RegionOffer | Accept | Placed] = msgspec.msgpack.Decoder(
    RegionOffer | Accept | Placed
)


class SharedTransport(WrappingTransport):
    """A `Transport` wrapper that passes large frames through shared memory to peers that are connected by ipc."""

    def __init__(self, inner: Transport, config: Config) -> None:
        """Wrap `inner`. The shared memory region is not created until it is first offered to a peer.

        Of `config`, this transport uses `limits` and `transport`, where tcp disables sharing.
        """
        super().__init__(inner)
        self._config = config
        self._on_host: set[str] = set()  # The names whose connections stay on this host.
        self._region: Region | None = None
        self._rows: dict[str, int] = {}  # The row of each peer that has opened this process's region.
        self._views: dict[str, SharedView] = {}  # The peers' regions.

    def connect(self, name: str, endpoint: str) -> None:
        """Connect to a peer, and offer it this process's region if the connection uses ipc."""
        chosen = choose_endpoint(endpoint, self._config)
        self._inner.connect(name, endpoint)
        self._on_host.discard(name)
        if chosen.startswith("ipc://"):
            self._on_host.add(name)
        self._offer(name)

    def reconnect(self, name: str) -> None:
        """Reconnect to a peer, and offer it the region again if it is on this host."""
        self._inner.reconnect(name)
        self._offer(name)

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message, leaving its large frames in shared memory if the peer has opened the region.

        Frames of `SHARED_FROM` bytes or more must not be modified afterwards. If the message cannot be queued, its
        slots are released and the result is False.
        """
        # Only a peer that has accepted the region has a row in its table. `frames[0]` is the header.
        row = self._rows.get(to)
        if self._region is None or row is None or all(frame_bytes(frame) < SHARED_FROM for frame in frames[1:]):
            return self._inner.send(to, frames)

        # Leave each large frame in a slot. Small frames, and those that find no free slot, stay in the message.
        places: list[tuple[int, int]] = []
        inline_frames: list[Frame] = []
        for frame in frames[1:]:
            size = frame_bytes(frame)
            slot = self._region.put(frame, row) if size >= SHARED_FROM else None
            places.append((INLINE if slot is None else slot, size))
            if slot is None:
                inline_frames.append(frame)

        placed = Placed(msgspec.Raw(frames[0]), places)
        sent = self._inner.send(to, [_ENCODER.encode(placed), *inline_frames])

        # The peer will never read these slots, and so would never release them.
        if not sent:
            for slot, _ in places:
                if slot != INLINE:
                    self._region.release_slot(slot, row)
        return sent

    def receive(self, timeout: float) -> list[Arrived]:
        """Return the messages that have arrived, and handle offers and acceptances along the way.

        Frames in shared memory are returned as read-only views.
        """
        arrived: list[Arrived] = []
        for sender, frames in self._inner.receive(timeout):
            # A header that is an array belongs to this transport. Other messages pass through.
            message = self._handle(sender, frames) if _is_array(frames[0]) else frames
            if message:
                arrived.append((sender, message))
        return arrived

    def empty(self, size: int, dtype: np.dtype[Any]) -> npt.NDArray[Any]:
        """Return an uninitialized 1-d array, in shared memory if it is large and a slot is free.

        Peers on this host can then be sent that array without a copy.
        """
        nbytes = size * dtype.itemsize
        memory = self._region.empty(nbytes) if self._region is not None and nbytes >= SHARED_FROM else None
        return np.empty(size, dtype) if memory is None else np.frombuffer(memory, dtype)

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Close the inner transport and the region. Peers can still read the frames that were left for them."""
        self._inner.close(flush, to)
        if self._region is not None:
            self._region.close()
            self._region = None

    def _handle(self, sender: str, frames: list[Frame]) -> list[Frame]:
        """Handle a `RegionOffer`, `Accept` or `Placed`. Return the frames of the message it carries, or [].

        An offer opens the sender's region, and is answered with an `Accept` and, unless it is `returned`, with this
        process's own offer. An `Accept` records the sender's row. A `Placed` is read from the sender's region, or
        dropped if that is not open. A region that cannot be opened is only logged.

        A malformed or unexpected message is returned unchanged, so that `Wire.decode` refuses it.
        """
        try:
            match _DECODER.decode(frames[0]):
                case Placed(places=places) if len(places) >= self._config.limits.frames:
                    return frames
                case Placed() if sender not in self._views:
                    log.debug("a message from %s was lost with its connection", sender)
                    return []
                case Placed(header=header, places=places):
                    # `rest` is reversed, so that `pop` takes its first frame.
                    rest = frames[:0:-1]
                    view = self._views[sender]
                    payload = [rest.pop() if slot == INLINE else view.read(slot, size) for slot, size in places]
                    return frames if rest else [bytes(header), *payload]

                # This process's own offer was echoed. Accepting it would let the sender free slots that are in use.
                case RegionOffer(token=token) if self._region is not None and token == self._region.token:
                    return frames

                # Open the peer's region, unless it is open already, and tell the peer which row this process has
                # claimed.
                case RegionOffer(token=token) as offer:
                    if sender not in self._views or self._views[sender].token != token:
                        self._views[sender] = SharedView(offer.process, offer.file, token)
                    self._send_control(sender, Accept(self._views[sender].row))

                    # The peer may have reconnected, and must then accept this process's region again.
                    if not offer.returned:
                        self._offer(sender, returned=True)
                case Accept(row=row) if self._region is not None:
                    self._region.admit(row)

                    # A row has one reader, so a peer that held this row before loses it.
                    other_rows = {peer: peer_row for peer, peer_row in self._rows.items() if peer_row != row}
                    self._rows = other_rows | {sender: row}
                case _:
                    return frames
        except OSError as error:
            log.debug("not using shared memory with %s: %s", sender, error)
        except msgspec.MsgspecError, LookupError, ValueError, RecursionError:
            return frames
        return []

    def _offer(self, to: str, returned: bool = False) -> None:
        """Forget a peer's row, and send it a `RegionOffer` if it is on this host, creating the region on first use.

        No frames are left for the peer until it accepts. `returned` answers the peer's own offer, which proves that it
        is on this host. Nothing is sent if the system cannot share memory.
        """
        self._rows.pop(to, None)
        if not (returned or to in self._on_host):
            return

        if self._region is None:
            with contextlib.suppress(OSError, AttributeError, ImportError):  # This system cannot share memory.
                self._region = Region(self._config.limits.frame)
        if self._region is not None:
            offer = RegionOffer(self._region.process, self._region.file, self._region.token, returned)
            self._send_control(to, offer)

    def _send_control(self, to: str, message: RegionOffer | Accept) -> None:
        """Send a `RegionOffer` or an `Accept` through the inner transport."""
        self._inner.send(to, [_ENCODER.encode(message)])


def _is_array(first: Frame) -> bool:
    """Return whether a header begins with a msgpack array of up to 15 items, as this transport's messages do."""
    # In msgpack, the first bytes 0x90 to 0x9F begin such an array.
    return len(first) > 0 and first[0] & 0xF0 == 0x90
