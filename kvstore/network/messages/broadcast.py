"""The messages by which a broadcast avoids sending shared values; see `kvstore/distributed/startup/broadcast`."""

from __future__ import annotations

from kvstore.shared_types import Count, Entry, Key, Rank, Tagged, WorkerRequest


class HeldEntry(Entry, frozen=True):
    """The digest of a worker's own value of a key. `needed`: servers must get the value. `first`: as in `KeyEntry`."""

    digest: str
    needed: bool
    first: Rank


class ComparedEntry(Entry, frozen=True):
    """`shared`: the key need not be sent. `suppliers`: pairs of a server and the rank that sends it `Supply`."""

    first: Rank
    shared: bool = False
    suppliers: list[tuple[Rank, Rank]] = []


class Compared(Tagged, frozen=True, kw_only=True, tag="compared"):
    """The answer to `Agree`, with an entry for each of its `held`."""

    sequence: Count
    entries: list[ComparedEntry]


class SupplyEntry(Entry, frozen=True):
    """Names the chunk that a frame of `Supply` is for."""

    key: Key
    chunk: Count


class Supply(WorkerRequest, frozen=True, kw_only=True, tag="supply"):
    """Raw chunks that rank 0 is about to assign by their digests; answered by Ack. It changes no value."""

    entries: list[SupplyEntry]
