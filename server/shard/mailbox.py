"""Holds bytes that one worker sends to others, since workers have no connections to each other. Pure.

The sender cuts a parcel into pieces and spreads them over the servers (`StoreGroup.transfer`). Parcels are not keys:
any rank may send one, and no checkpoint contains them.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.errors import ProtocolError, ServerError
from kvstore.network.messages import Ack, DropParcel, GetPiece, Piece, PutPiece
from kvstore.runtime.state_machine import Send
from kvstore.shared_types import Frame


class Mailbox:
    """One server's pieces. No request waits: receivers ask for data once the sender has reported its arrival."""

    def __init__(self) -> None:
        self._parcels: dict[str, dict[int, bytes]] = {}
        self._rounds: dict[str, int] = {}

    def receive(self, sender: str, message: PutPiece | GetPiece | DropParcel, frames: Sequence[Frame]) -> Send:
        match message:
            case PutPiece():
                self._put(message, frames)
            case GetPiece():
                return Send(sender, Piece(sequence=message.sequence), [self._get(message)])
            case DropParcel():
                self._drop(message.parcel)
        return Send(sender, Ack(sequences=[message.sequence]))

    def _put(self, message: PutPiece, frames: Sequence[Frame]) -> None:
        if len(frames) != 1:
            raise ProtocolError(f"a piece of {message.parcel!r} arrived with {len(frames)} frames")
        if message.round is not None:
            outdated = [parcel for parcel, round in self._rounds.items() if round != message.round]
            for parcel in outdated:
                self._drop(parcel)
            self._rounds[message.parcel] = message.round
        # The copy releases the frame, which may lie in the sender's shared memory.
        self._parcels.setdefault(message.parcel, {})[message.piece] = bytes(frames[0])

    def _get(self, message: GetPiece) -> bytes:
        piece = self._parcels.get(message.parcel, {}).get(message.piece)
        if piece is None and message.optional:
            return b""
        if piece is None:
            raise ServerError(
                f"worker {message.rank} asked for {message.parcel} too late: the other workers are at later "
                "rounds. Restart this worker",
                rank=message.rank,
            )
        return piece

    def _drop(self, parcel: str) -> None:
        self._parcels.pop(parcel, None)
        self._rounds.pop(parcel, None)
