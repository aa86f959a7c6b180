"""Where the values of a pull go, and the parts that request them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
from msgspec import structs

from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Pull, Push
from kvstore.distributed.plan import Bucket
from kvstore.distributed.receiver import Receiver, refused
from kvstore.network.messages.data import ChunkEntry, PullBucket, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame
from kvstore.values.arrays import describe, memory_of
from kvstore.values.cupy_batches import Writes
from kvstore.values.dtypes import NDArray

_SERIALS = itertools.count()
_NO_TARGET = np.empty(0, np.uint8)


class Destination:
    """Where the pulled chunks of one key go: straight into `out` where its memory allows, else into a new array."""

    def __init__(self, key: DistKey, outs: Sequence[Any]) -> None:
        self.key = key
        self.outs = outs
        self.receiver = key.receiver
        self._direct = _memory_of(outs[0], key) if len(outs) == 1 else None
        self.flat = self._direct if self._direct is not None else np.empty(key.elements, key.dtype)
        self._bytes = self.flat.view(np.uint8)

    @property
    def parts(self) -> int:
        """The number of pulls that fill it in a `pushpull`."""
        return len(self.key.chunks)

    @property
    def on_device(self) -> bool:
        """Whether `finish` writes to a device, which only a caller's thread may do."""
        if self._direct is not None:
            return False
        templates = [describe(out, self.key.key) for out in self.outs] or [self.key.template]
        return any(template.on_device for template in templates)

    def detach(self) -> None:
        """Pull into a new array first, and copy from it at the end."""
        if self._direct is not None:
            self._direct = None
            self.flat = np.empty(self.key.elements, self.key.dtype)
            self._bytes = self.flat.view(np.uint8)

    def entry(self, chunk: int) -> ChunkEntry:
        """Return what the pull of one chunk asks for."""
        return self.key.pull_entry(chunk)

    def pulls(self, priority: int) -> Sequence[Pull]:
        """Return all parts that fill it."""
        return [self.pull(chunk, priority) for chunk in self.key.chunks]

    def pull(self, chunk: int, priority: int) -> Pull:
        key = self.key
        server = key.server(chunk)
        return Pull(
            server=server,
            entry=self.entry(chunk),
            target=self.chunk(chunk),
            priority=priority,
            receiver=self.receiver.for_pull(server, chunk),
            counters=key.counters,
            contribution=key.contribution,
        )

    def chunk(self, chunk: int) -> NDArray:
        """Return a view of the bytes of one chunk."""
        part = self.key.part(chunk)
        size = self.key.dtype.itemsize
        return self._bytes[part.start * size : part.stop * size]

    def finish(self, writes: Writes) -> Any:
        """Fill and return the outs once all chunks are in. Without outs, return a new array like that of `init`."""
        key = self.key
        key.counters.pulls += 1
        if self._direct is None:
            for out in self.outs:
                writes.write(out, self.flat, key.key)
        if self.outs:
            return self.outs[0] if len(self.outs) == 1 else self.outs
        if key.template.kind == "numpy":
            return self.flat.reshape(key.template.shape)
        return writes.like(key.template, self.flat, key.key)


class NoDestination(Destination):
    """For a pull that only waits for the round, because another worker of this machine receives the value."""

    def __init__(self, key: DistKey) -> None:
        self.key = key
        self.outs = ()
        self.receiver = Receiver()
        self.flat = np.empty(0, key.dtype)
        self._direct = self._bytes = self.flat.view(np.uint8)

    def detach(self) -> None:
        pass

    def entry(self, chunk: int) -> ChunkEntry:
        return structs.replace(self.key.pull_entry(chunk), empty=True)

    def finish(self, writes: Writes) -> None:
        pass


class BucketDestination:
    """Where the pulled values of a bucket go: straight into `flats`, the memory of the caller's arrays.

    Only the uncompressed values of a synchronous store come in one frame. Compressed ones have a form for each key, and
    asynchronous keys advance separately. Keys with lossless pulls stay together where short answers would not pay.
    """

    def __init__(self, bucket: Bucket, flats: list[NDArray]) -> None:
        self.key = bucket
        self.flats = flats
        self.parts = len(flats) if bucket.is_pulled_by_key() else 1

    def pulls(self, priority: int) -> Sequence[Pull]:
        """Return the parts that fill it."""
        bucket = self.key
        if self.parts == len(self.flats):
            pulls = self.single_pulls([key.pull_entry(0) for key in bucket.keys], priority)
        else:
            rounds = [key.round if key.entered else 0 for key in bucket.keys]
            epochs = [key.epoch for key in bucket.keys]
            asked = PullBucket(next(_SERIALS), bucket.names, rounds, epochs, [key.reported for key in bucket.keys])
            entry = ChunkEntry(bucket.names[0], 0, rounds[0], epochs[0], bucket=PullBucket(asked.serial))
            receiver = bucket.keys[0].receiver
            pulls = [
                BucketPull(
                    bucket.server,
                    entry,
                    _NO_TARGET,
                    priority,
                    receiver,
                    keys=len(rounds),
                    asked=asked,
                    destination=self,
                )
            ]

        for key in bucket.keys:
            key.pulled_round = key.round
        return pulls

    def single_pulls(self, entries: Sequence[ChunkEntry], priority: int, is_split: bool = False) -> list[Pull]:
        """Return a part for each key. `is_split`: they replace a `BucketPull`, and so take uncompressed values."""
        server = self.key.server
        return [
            Pull(
                server,
                entry,
                flat.view(np.uint8),
                priority,
                key.receiver if is_split else key.receiver.for_pull(server, 0),
                key.counters,
                key.contribution,
            )
            for key, entry, flat in zip(self.key.keys, entries, self.flats, strict=True)
        ]


class BucketPull(Pull, kw_only=True):
    """The pull of the uncompressed values of a bucket. `blocked` has the pushes of later rounds that wait for it."""

    asked: PullBucket
    destination: BucketDestination
    blocked: list[Push] = []  # noqa: RUF012  msgspec makes a new list for each instance

    @property
    def size(self) -> int:
        return self.destination.key.nbytes

    def ask(self) -> ChunkEntry:
        return structs.replace(self.entry, bucket=self.asked)

    def split(self) -> list[Pull]:
        """Return a part for each key."""
        pulls = self.destination.single_pulls(self.asked.split(), self.priority, is_split=True)
        return self.operation.split(self, pulls)

    def take(self, value: ValueEntry, frame: Frame) -> None:
        if frame_bytes(frame) != self.size:
            raise refused(value, f"its bucket of {self.keys} keys has {frame_bytes(frame)} bytes, expected {self.size}")

        values = np.frombuffer(frame, self.destination.flats[0].dtype)
        stop = 0
        for key, flat in zip(self.destination.key.keys, self.destination.flats, strict=True):
            stop += key.elements
            flat[...] = values[stop - key.elements : stop]
            key.counters.pulled_bytes += key.nbytes


Target: TypeAlias = Destination | BucketDestination


def pull_parts(destinations: Sequence[Target], priority: int) -> list[Pull]:
    """Request the values of keys at the version that contains all pushes of this worker."""
    parts: list[Pull] = []
    for destination in destinations:
        parts += destination.pulls(priority)
        if isinstance(destination, Destination):
            destination.key.pulled_round = destination.key.round
    return parts


def finish_all(destinations: Sequence[Destination]) -> list[Any]:
    writes = Writes()
    results = [destination.finish(writes) for destination in destinations]
    writes.flush()
    return results


def avoid_overlap(destinations: Sequence[Destination], values: Mapping[DistKey, Any]) -> None:
    """Pull into new arrays first if the pushed array or the `out` of one key overlaps that of another in memory.

    Values are encoded while others are pulled already. The same memory for the value and the out of one key is no
    trouble: a chunk is pulled after it was pushed.
    """
    arrays = [*values.items(), *((pulled.key, pulled.flat) for pulled in destinations)]
    spans = sorted({(*_span(array), id(key)) for key, array in arrays if isinstance(array, np.ndarray) and array.size})
    if any(stop > start for (_, stop, _), (start, _, _) in itertools.pairwise(spans)):
        for destination in destinations:
            destination.detach()


def _span(flat: NDArray) -> tuple[int, int]:
    """Return the first address of an array, and the one after its last."""
    start = int(flat.__array_interface__["data"][0])
    return start, start + int(flat.nbytes)


def _memory_of(out: Any, key: DistKey) -> NDArray | None:
    """Return a flat view of a host array's memory, or None if there is no such view."""
    memory = memory_of(out, key.key)
    if memory is None:
        return None
    usable = memory.flags.c_contiguous and memory.flags.aligned and memory.dtype.isnative
    return memory.reshape(-1) if usable else None
