"""Messages of barriers, and of the collectives of `kvstore/distributed/group.py`."""

from __future__ import annotations

from kvstore.shared_types import Count, PatientRequest, Rank, Seconds, Tagged, WorkerRequest


class Barrier(PatientRequest, frozen=True, kw_only=True, tag="barrier"):
    """A worker's request to enter its `turn`-th barrier. The scheduler answers with Ack once all have entered."""

    turn: Count


class AllGather(PatientRequest, frozen=True, kw_only=True, tag="all_gather"):
    """A worker's contribution, `value`, to its `turn`-th all-gather on `topic`.

    The scheduler answers with AllGathered. With a `round`, the turns count from that round of the store, and workers
    that joined later take part too. With a `deadline` as well, the call completes after that many seconds without the
    workers that have not made it.
    """

    topic: str
    turn: Count
    value: str
    round: Count | None = None
    deadline: Seconds | None = None


class AllGathered(Tagged, frozen=True, kw_only=True, tag="all_gathered"):
    """The scheduler's answer to `AllGather`, with one frame for each distinct value.

    Attributes:
        ranks: Each rank, the root first, paired with the index of the frame that holds its value.
        is_late: Whether the call had already completed without the receiver.
    """

    sequence: Count
    ranks: list[tuple[Rank, Count]]
    is_late: bool = False


class PutPiece(WorkerRequest, frozen=True, kw_only=True, tag="put_piece"):
    """A request to store the message's frame in a server's mailbox, as one piece of a parcel.

    A *parcel* is a named value that a worker leaves on the servers for other workers to fetch. The server answers with
    Ack. A parcel with a `round` stays until a piece of another round arrives. DropParcel frees any parcel.
    """

    parcel: str
    piece: Count
    round: Count | None = None


class GetPiece(WorkerRequest, frozen=True, kw_only=True, tag="get_piece"):
    """A request for one piece of a parcel in a server's mailbox, which is answered by Piece.

    If an `optional` piece is not there, the answer's frame is empty.
    """

    parcel: str
    piece: Count
    optional: bool = False


class Piece(Tagged, frozen=True, kw_only=True, tag="piece"):
    """A server's answer to `GetPiece`, whose frame is the requested piece."""

    sequence: Count


class DropParcel(WorkerRequest, frozen=True, kw_only=True, tag="drop_parcel"):
    """A request to free all pieces of a parcel in a server's mailbox, which is answered by Ack."""

    parcel: str
