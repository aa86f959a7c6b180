"""The buffers that receive pulled values, and the `PullPart` parts that request those values."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec import structs

from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import PullPart, PushPart
from kvstore.distributed.plan import Bucket
from kvstore.distributed.receiver import Receiver, invalid_answer_error
from kvstore.network.messages.data import ChunkEntry, PullBucket, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame
from kvstore.values.arrays import describe, memory_of
from kvstore.values.cupy_batches import WriteBatch
from kvstore.values.dtypes import NDArray

_SERIALS = itertools.count()
"""Numbers the bucket pulls of this process."""
_NO_TARGET = np.empty(0, np.uint8)
"""The empty `target` of a `BucketPull`, which writes to the arrays of its destination instead."""


class Destination:
    """The buffer that receives the pulled chunks of one key, in one call.

    Chunks are written directly into the caller's array if `outs` is a single contiguous host array. Otherwise they go
    to a new array, which `finish` copies to `outs` or returns.
    """

    def __init__(self, key: DistKey, outs: Sequence[Any]) -> None:
        """Use the memory of a single suitable out as the buffer `flat`, or else allocate an uninitialized array."""
        self.key = key
        self.outs = outs
        self.receiver = key.receiver
        self._direct = _memory_of(outs[0], key) if len(outs) == 1 else None
        """A flat view of the caller's array if the chunks are written directly into it, or else None."""
        self.flat = self._direct if self._direct is not None else np.empty(key.elements, key.dtype)
        self._bytes = self.flat.view(np.uint8)

    @property
    def parts(self) -> int:
        """The number of `PullPart` parts that fill this buffer in a `pushpull`: one for each chunk."""
        return len(self.key.chunks)

    @property
    def on_device(self) -> bool:
        """Whether `finish` writes to a device, which only a caller's thread may do.

        That is so if any of `outs` is on a device or, without outs, if the array that was passed to `init` was.
        """
        if self._direct is not None:
            return False
        templates = [describe(out, self.key.key) for out in self.outs] or [self.key.template]
        return any(template.on_device for template in templates)

    def detach(self) -> None:
        """Switch from the caller's memory to a new array, which `finish` copies to the caller's at the end.

        This does nothing if the buffer is already a separate array. Call it before the pulls are created, since they
        hold views of the buffer.
        """
        if self._direct is not None:
            self._direct = None
            self.flat = np.empty(self.key.elements, self.key.dtype)
            self._bytes = self.flat.view(np.uint8)

    def entry(self, chunk: int) -> ChunkEntry:
        """Return the message entry that requests one chunk."""
        return self.key.pull_entry(chunk)

    def pulls(self, priority: int) -> Sequence[PullPart]:
        """Return a `PullPart` for each chunk of the key."""
        return [self.pull(chunk, priority) for chunk in self.key.chunks]

    def pull(self, chunk: int, priority: int) -> PullPart:
        """Return the `PullPart` that fetches one chunk from its server into this buffer. Nothing is sent yet."""
        key = self.key
        server = key.server(chunk)
        return PullPart(
            server=server,
            entry=self.entry(chunk),
            target=self.chunk(chunk),
            priority=priority,
            receiver=self.receiver.for_pull(server, chunk),
            counters=key.counters,
            contribution=key.contribution,
        )

    def chunk(self, chunk: int) -> NDArray:
        """Return a uint8 view of one chunk of the buffer."""
        elements = self.key.part(chunk)
        itemsize = self.key.dtype.itemsize
        return self._bytes[elements.start * itemsize : elements.stop * itemsize]

    def finish(self, writes: WriteBatch) -> Any:
        """Count the pull, copy the received value to `outs` if necessary, and return the call's result for this key.

        The result is the single out, or the sequence of outs. Without outs, it is a new array of the kind and shape
        that was passed to `init`. Call this when all chunks have arrived, and flush `writes` afterwards.
        """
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
    """A destination that requests no data, so that its pull only waits for the round to complete.

    It is used when another worker of this machine receives the value.
    """

    def __init__(self, key: DistKey) -> None:
        """Set up an empty buffer, no outs, and a plain `Receiver` in place of the key's own."""
        self.key = key
        self.outs = ()
        self.receiver = Receiver()
        self.flat = np.empty(0, key.dtype)
        self._direct = self._bytes = self.flat.view(np.uint8)

    def detach(self) -> None:
        """Do nothing, since this destination never uses the caller's memory."""

    def entry(self, chunk: int) -> ChunkEntry:
        """Return an entry that requests an empty answer for the chunk."""
        return structs.replace(self.key.pull_entry(chunk), empty=True)

    def finish(self, writes: WriteBatch) -> None:
        """Do nothing: there is no value to write, and the pull is not counted."""


class BucketDestination:
    """The caller's arrays (`flats`, one for each key) that directly receive the pulled values of a bucket.

    A bucket is a group of small keys on one server. Only the uncompressed values of a synchronous store come in one
    frame. Compressed values are encoded for each key, and asynchronous keys advance separately. Keys with lossless
    pulls stay together where short answers would not pay.
    """

    def __init__(self, bucket: Bucket, flats: list[NDArray]) -> None:
        """Keep the bucket (as `key`) and its arrays, and set `parts`: one pull for each key, or one for all."""
        self.key = bucket
        self.flats = flats
        self.parts = len(flats) if bucket.is_pulled_by_key() else 1

    def pulls(self, priority: int) -> Sequence[PullPart]:
        """Return one `BucketPull` for the bucket, or a `PullPart` for each key. Update the keys' `pulled_round`."""
        bucket = self.key

        # A key in a bucket has a single chunk, number 0.
        if self.parts == len(self.flats):
            pulls = self.single_pulls([key.pull_entry(0) for key in bucket.keys], priority)
        else:
            # Ask for each key's latest round and its epoch, which counts the key's assignments.
            rounds = [key.round if key.entered else 0 for key in bucket.keys]
            epochs = [key.epoch for key in bucket.keys]
            request = PullBucket(next(_SERIALS), bucket.names, rounds, epochs, [key.reported for key in bucket.keys])

            # The entry names only the first key and the serial number. `BucketPull.ask` adds the full list of keys.
            entry = ChunkEntry(bucket.names[0], 0, rounds[0], epochs[0], bucket=PullBucket(request.serial))
            receiver = bucket.keys[0].receiver
            pulls = [
                BucketPull(
                    bucket.server,
                    entry,
                    _NO_TARGET,
                    priority,
                    receiver,
                    keys=len(rounds),
                    asked=request,
                    destination=self,
                )
            ]

        for key in bucket.keys:
            key.pulled_round = key.round
        return pulls

    def single_pulls(self, entries: Sequence[ChunkEntry], priority: int, is_split: bool = False) -> list[PullPart]:
        """Return a separate `PullPart` for each key of the bucket, given the keys' `entries`.

        With `is_split`, these replace a `BucketPull`, and so ask for uncompressed values.
        """
        server = self.key.server
        return [
            PullPart(
                server=server,
                entry=entry,
                target=flat.view(np.uint8),
                priority=priority,
                receiver=key.receiver if is_split else key.receiver.for_pull(server, 0),
                counters=key.counters,
                contribution=key.contribution,
            )
            for key, entry, flat in zip(self.key.keys, entries, self.flats, strict=True)
        ]


class BucketPull(PullPart, kw_only=True):
    """One pull that fetches the uncompressed values of all keys of a bucket in a single frame.

    Attributes:
        asked: The names, rounds and epochs of the keys. `entry` has only the serial number of this request.
        destination: The arrays that receive the values.
        blocked: The pushes of later rounds that wait for this pull.
    """

    asked: PullBucket
    destination: BucketDestination
    blocked: list[PushPart] = []  # noqa: RUF012  # msgspec makes a new list for each instance.

    @property
    def size(self) -> int:
        """The size of the expected frame in bytes: that of all keys of the bucket together."""
        return self.destination.key.nbytes

    def ask(self) -> ChunkEntry:
        """Return the entry to send, which lists all keys of the bucket."""
        return structs.replace(self.entry, bucket=self.asked)

    def split(self) -> list[PullPart]:
        """Replace this pull in its operation by a separate `PullPart` for each key, and return these."""
        pulls = self.destination.single_pulls(self.asked.split(), self.priority, is_split=True)
        return self.operation.split(pulls)

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Copy each key's slice of `frame` to its array. Raise ProtocolError first if the frame's size is wrong.

        Each key's bytes are also added to its `pulled_bytes` counter.
        """
        if frame_bytes(frame) != self.size:
            raise invalid_answer_error(
                value, f"its bucket of {self.keys} keys has {frame_bytes(frame)} bytes, expected {self.size}"
            )

        # The frame holds the keys' values back to back, in the bucket's order.
        values = np.frombuffer(frame, self.destination.flats[0].dtype)
        stop = 0
        for key, flat in zip(self.destination.key.keys, self.destination.flats, strict=True):
            stop += key.elements
            flat[...] = values[stop - key.elements : stop]
            key.counters.pulled_bytes += key.nbytes


type Target = Destination | BucketDestination


def pull_parts(destinations: Sequence[Target], priority: int) -> list[PullPart]:
    """Return the `PullPart` parts that fill `destinations`, and update the keys' `pulled_round`.

    Each part requests the version of the value that contains all pushes of this worker.
    """
    parts: list[PullPart] = []
    for destination in destinations:
        parts += destination.pulls(priority)

        # A `BucketDestination` has already done this for its keys.
        if isinstance(destination, Destination):
            destination.key.pulled_round = destination.key.round
    return parts


def finish_all(destinations: Sequence[Destination]) -> list[Any]:
    """Call `finish` on all `destinations` with one `WriteBatch`, flush it, and return the result of each."""
    writes = WriteBatch()
    results = [destination.finish(writes) for destination in destinations]
    writes.flush()
    return results


def avoid_overlap(destinations: Sequence[Destination], values: Mapping[DistKey, Any]) -> None:
    """Detach all `destinations` from the caller's memory if the arrays of different keys overlap.

    `values` has the pushed array of each key. Some values are still being encoded while others are already pulled, so a
    pull could overwrite them. The value and the out of one key may be the same memory, because a chunk is pulled after
    it was pushed.
    """
    arrays = [*values.items(), *((pulled.key, pulled.flat) for pulled in destinations)]

    # The set merges the value and the out of one key if they are the same memory. Once the address ranges are sorted,
    # any overlap shows between two neighbors.
    spans = sorted({(*_span(array), id(key)) for key, array in arrays if isinstance(array, np.ndarray) and array.size})
    overlaps = any(stop > start for (_, stop, _), (start, _, _) in itertools.pairwise(spans))
    if overlaps:
        for destination in destinations:
            destination.detach()


def _span(flat: NDArray) -> tuple[int, int]:
    """Return the start address of a flat array, and the address just past its end."""
    start = int(flat.__array_interface__["data"][0])
    return start, start + int(flat.nbytes)


def _memory_of(out: Any, key: DistKey) -> NDArray | None:
    """Return a flat view of `out` if it is contiguous, aligned host memory in native byte order, or else None."""
    memory = memory_of(out, key.key)
    if memory is None:
        return None
    usable = memory.flags.c_contiguous and memory.flags.aligned and memory.dtype.isnative
    return memory.reshape(-1) if usable else None
