"""The messages by which a broadcast avoids sending shared values; see `kvstore/distributed/startup/broadcast`."""

from __future__ import annotations

from kvstore.shared_types import Count, Entry, Key, WorkerRequest


class SupplyEntry(Entry, frozen=True):
    """The key and chunk to which one frame of a `Supply` message belongs."""

    key: Key
    chunk: Count


class Supply(WorkerRequest, frozen=True, kw_only=True, tag="supply"):
    """A message that uploads uncompressed chunks, which rank 0 is about to assign by their digests.

    It changes no value, and the server answers with Ack.
    """

    entries: list[SupplyEntry]
