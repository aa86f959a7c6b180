"""Replies to any request, and the query for a status."""

from __future__ import annotations

from kvstore.network.messages.data import ChunkEntry
from kvstore.network.messages.gossip import GossipStatus
from kvstore.network.report import Report
from kvstore.shared_types import (
    Count,
    Entry,
    Failure,
    Key,
    Number,
    Rank,
    Role,
    Tagged,
)
from kvstore.values.throughput import Throughput


class Ack(Tagged, frozen=True, kw_only=True, tag="ack"):
    """Confirms the requests numbered `sequences`: a `Push` has been received, and any other request is done.

    For `sent_at`, see `Values`.
    """

    sequences: list[Count]
    sent_at: float = 0.0


class Again(Tagged, frozen=True, kw_only=True, tag="again"):
    """Asks a worker to resend a `Push`, which was too many rounds ahead to be kept when it first arrived."""

    sequence: Count


class Awaited(Tagged, frozen=True, kw_only=True, tag="awaited"):
    """A server's notice that a pull of worker `rank` has long been waiting for the receiver's push of `key`."""

    rank: Rank
    key: Key


class Failed(Tagged, frozen=True, kw_only=True, tag="failed"):
    """Reports that a request has failed.

    Attributes:
        sequence: The number of the request, or None if the message could not be read far enough to know it.
        entries: The chunks of a `Push` or `Pull` that failed, while its other chunks remain valid. If empty, the whole
            request has failed.
    """

    failure: Failure
    sequence: Count | None = None
    entries: list[ChunkEntry] = []


class AskStatus(Tagged, frozen=True, kw_only=True, tag="ask_status"):
    """Asks any process for its `Status`.

    It needs no job ID. With `keys`, the answer lists every key, not only totals.
    """

    sequence: Count
    keys: bool = False


class ProcessStatus(Entry, frozen=True):
    """The scheduler's record of one process, as part of a `Status`.

    Attributes:
        state: 'joining', 'active', 'lost' or 'left'. For an active gossip worker, its phase.
        report: The process's latest report.
        failed: Whether it is lost because it has reported an error of its own.
        samples: The sum of `Report.samples` over all processes that have had its slot.
        earlier_throughput: The throughput of the fastest earlier process in its slot.
    """

    role: Role
    rank: Rank
    state: str
    age: float
    endpoint: str
    host: str
    pid: Count
    report: Report | None = None
    failed: bool = False
    samples: Count = 0
    earlier_throughput: Throughput | None = None


class Status(Tagged, frozen=True, kw_only=True, tag="status"):
    """A process's answer to `AskStatus`.

    Attributes:
        per_key: A server's statistics for its `keys`, with one column for each name.
        totals: A server's overall statistics, by name.
        staleness: The counts of asynchronous pushes, by their age in updates.
        user_state: The user state of the last periodic checkpoint.
    """

    sequence: Count
    role: Role
    rank: Rank
    job: str
    num_workers: Count
    num_servers: Count
    processes: list[ProcessStatus] = []
    keys: list[Key] = []
    per_key: dict[str, list[Number]] = {}
    totals: dict[str, Number] = {}
    optimizer: str | None = None
    compression: str | None = None
    staleness: list[tuple[Count, Count]] = []
    user_state: dict[str, int | float | str] = {}
    gossip: GossipStatus | None = None
