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
    """Requests that were received (Push) or are done (all others). For `sent_at`, see `Values`."""

    sequences: list[Count]
    sent_at: float = 0.0


class Again(Tagged, frozen=True, kw_only=True, tag="again"):
    """A Push was too many rounds ahead to be kept when it came: now is the time to send it again."""

    sequence: Count


class Awaited(Tagged, frozen=True, kw_only=True, tag="awaited"):
    """A server's notice that a pull of worker `rank` has long been waiting for the receiver's push of `key`."""

    rank: Rank
    key: Key


class Failed(Tagged, frozen=True, kw_only=True, tag="failed"):
    """A request failed. `sequence` None: the message could not be read far enough to know.

    `entries`: the chunks of a Push or Pull that failed, the others stand; empty: the whole request.
    """

    failure: Failure
    sequence: Count | None = None
    entries: list[ChunkEntry] = []


class AskStatus(Tagged, frozen=True, kw_only=True, tag="ask_status"):
    """Asks any process what it is doing; needs no job id. `keys`: list every key, not only totals."""

    sequence: Count
    keys: bool = False


class ProcessStatus(Entry, frozen=True):
    """What the scheduler knows of one process. `state`: joining, active, lost or left; of a gossip worker
    that is active, its phase. `report`: its latest. `failed`: it is lost because it reported an error of its own.
    `samples`: the sum of `Report.samples` over all processes that have had its slot. `earlier_throughput`: that
    of the fastest among the earlier ones."""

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
    """The answer to AskStatus.

    `totals` has a server's numbers by name, and `per_key` has those of its `keys`, a column for each name.
    `staleness` counts asynchronous pushes by their age in updates. `user_state` is that of the last snapshot.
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
