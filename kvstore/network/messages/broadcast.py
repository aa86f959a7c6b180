"""The messages by which a broadcast avoids sending shared values; see `kvstore/distributed/startup/broadcast`."""

from __future__ import annotations

from kvstore.shared_types import Count, Entry, Key, WorkerRequest


class SupplyEntry(Entry, frozen=True):
    """Names the chunk that a frame of `Supply` is for."""

    key: Key
    chunk: Count


class Supply(WorkerRequest, frozen=True, kw_only=True, tag="supply"):
    """Raw chunks that rank 0 is about to assign by their digests; answered by Ack. It changes no value."""

    entries: list[SupplyEntry]
