"""Holds bytes that one worker sends to other workers, since workers have no connections to each other.

The sender cuts a *parcel* into *pieces*, and spreads them over the servers (`StoreGroup.transfer`). Parcels are not
keys: any rank may send one, and no checkpoint contains them.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.errors import ProtocolError, ServerError
from kvstore.network.messages import Ack, DropParcel, GetPiece, Piece, PutPiece
from kvstore.runtime.state_machine import Send
from kvstore.shared_types import Frame


class ParcelMailbox:
    """One server's store of the pieces of parcels that workers send to each other.

    No request has to wait, because receivers ask for a piece only after the sender has reported its arrival.
    """

    def __init__(self) -> None:
        # `_parcels` has each parcel's pieces by number, and `_rounds` the round of each parcel that belongs to one.
        self._parcels: dict[str, dict[int, bytes]] = {}
        self._rounds: dict[str, int] = {}

    def receive(self, sender: str, message: PutPiece | GetPiece | DropParcel, frames: Sequence[Frame]) -> Send:
        """Store a piece, fetch a piece, or drop a parcel, and return the reply: a `Piece` or an `Ack`."""
        match message:
            case PutPiece():
                self._put(message, frames)
            case GetPiece():
                return Send(sender, Piece(sequence=message.sequence), [self._get(message)])
            case DropParcel():
                self._drop(message.parcel)
        return Send(sender, Ack(sequences=[message.sequence]))

    def _put(self, message: PutPiece, frames: Sequence[Frame]) -> None:
        """Store a copy of one piece. If the piece names a round, first drop the parcels that name another round.

        Parcels without a round are kept. Raises `ProtocolError` unless there is exactly one frame.
        """
        if len(frames) != 1:
            raise ProtocolError(f"a piece of {message.parcel!r} arrived with {len(frames)} frames")

        if message.round is not None:
            outdated = [parcel for parcel, round in self._rounds.items() if round != message.round]
            for parcel in outdated:
                self._drop(parcel)
            self._rounds[message.parcel] = message.round

        # Copying releases the frame, which may be in the sender's shared memory.
        self._parcels.setdefault(message.parcel, {})[message.piece] = bytes(frames[0])

    def _get(self, message: GetPiece) -> bytes:
        """Return the requested piece, which stays stored.

        If it is missing, return no bytes if the request is optional, and otherwise raise `ServerError`.
        """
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
        """Delete all pieces of `parcel` and its round. An unknown parcel is ignored."""
        self._parcels.pop(parcel, None)
        self._rounds.pop(parcel, None)
