"""A transport that compresses the messages of far links (see `packing`). A worker decides, and a server follows it."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Sequence

from kvstore.errors import ProtocolError
from kvstore.network.packing import Packer, is_packed, unpack
from kvstore.network.transport import Arrived, Transport, WrappingTransport
from kvstore.shared_types import Frame


class PackedTransport(WrappingTransport):
    """A transport wrapper that compresses messages losslessly for some peers, and unpacks all that arrive.

    It packs for the peers in `far`, which its owner may change, and for peers that have sent a packed message.
    """

    def __init__(self, inner: Transport, far: Container[str] = ()) -> None:
        """Wrap `inner`. `far` names the peers to pack for, and is not copied, so later changes to it apply."""
        super().__init__(inner)
        self._packer = Packer()
        self._far = far
        self._packing_peers: set[str] = set()

    def connect(self, name: str, endpoint: str) -> None:
        self._inner.connect(name, endpoint)

    def reconnect(self, name: str) -> None:
        self._inner.reconnect(name)

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message, packing it first if the peer is far or has sent packed messages."""
        if to in self._far or to in self._packing_peers:
            frames = self._packer.pack(frames)
        return self._inner.send(to, frames)

    def receive(self, timeout: float) -> list[Arrived]:
        """Return the messages that arrive at the inner transport within `timeout`, with the packed ones unpacked.

        Their senders get packed messages from then on. A corrupt packed message is returned unchanged.
        """
        arrived = self._inner.receive(timeout)
        for position, (sender, frames) in enumerate(arrived):
            # A packed message always has exactly one frame.
            if len(frames) == 1:
                arrived[position] = sender, self._unpacked(sender, frames)
        return arrived

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        self._inner.close(flush, to)

    def _unpacked(self, sender: str, frames: list[Frame]) -> list[Frame]:
        """Unpack a message if it is packed, and remember to pack for its sender.

        A corrupt message is returned unchanged, so that `Wire.decode` refuses it.
        """
        if is_packed(frames):
            with contextlib.suppress(ProtocolError):
                frames = unpack(frames[0])
                self._packing_peers.add(sender)
        return frames
