"""Messages of barriers, and of the collectives of `kvstore/distributed/group.py`."""

from __future__ import annotations

from kvstore.shared_types import Count, PatientRequest, Rank, Seconds, Tagged, WorkerRequest


class Barrier(PatientRequest, frozen=True, kw_only=True, tag="barrier"):
    """The `turn`-th barrier of this worker. The scheduler answers with Ack when every worker has called it."""

    turn: Count


class AllGather(PatientRequest, frozen=True, kw_only=True, tag="all_gather"):
    """This worker's `turn`-th value for `topic`. The scheduler answers with AllGathered.

    With a `round`, the turns count from that round of the store, and workers that joined later take part too.
    With a `deadline` as well, the call completes after so many seconds without the workers that have not made it.
    """

    topic: str
    turn: Count
    value: str
    round: Count | None = None
    deadline: Seconds | None = None


class AllGathered(Tagged, frozen=True, kw_only=True, tag="all_gathered"):
    """Each frame is one of the distinct values. `ranks` pairs each rank, the root first, with the index of its frame.

    `is_late`: the call had completed without the receiver.
    """

    sequence: Count
    ranks: list[tuple[Rank, Count]]
    is_late: bool = False


class PutPiece(WorkerRequest, frozen=True, kw_only=True, tag="put_piece"):
    """Leaves the frame in a server's mailbox, as a piece of a parcel; answered by Ack.

    A parcel with a `round` stays until a piece of another round arrives. Any parcel ends with DropParcel.
    """

    parcel: str
    piece: Count
    round: Count | None = None


class GetPiece(WorkerRequest, frozen=True, kw_only=True, tag="get_piece"):
    """Answered by Piece. If an `optional` piece is not there, its frame is empty."""

    parcel: str
    piece: Count
    optional: bool = False


class Piece(Tagged, frozen=True, kw_only=True, tag="piece"):
    """Its frame is the piece that was requested."""

    sequence: Count


class DropParcel(WorkerRequest, frozen=True, kw_only=True, tag="drop_parcel"):
    """Frees all pieces of a parcel; answered by Ack."""

    parcel: str
