"""A worker's view of one key: what it looks like, where its chunks are, how far this worker is, what it has counted."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.compression.codec import Codec, Context, Params, Payload
from kvstore.compression.copies import LazyDifference, add_difference
from kvstore.compression.encoder import KeyEncoder, Prepared
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named
from kvstore.errors import ProtocolError, UnknownNameError
from kvstore.network.messages import ChunkEntry, KeyEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame, Key, OnStale
from kvstore.values.arrays import Template, current, describe, flattened, like, memory_of, sum_in_order, write_into
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.contribution import Contribution
from kvstore.values.counters import Counters, stats_of
from kvstore.values.dtypes import DType, NDArray
from kvstore.values.magnitude import LeftOut


class Receiver:
    """Asks for the chunks of a key and reads the answers. This one takes raw values; `HeldCopy` takes any."""

    credit = 1
    """The credit of pulls counts uncompressed bytes. These pulls get this many times as much."""
    late = False
    """Whether an answer has said that the key's rounds continue without this worker."""

    def lend(self) -> NDArray | None:
        """Return the copy of the value, if this receiver keeps one."""
        return None

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return what to send for a pull, at the moment when it leaves."""
        return entry

    def take(self, value: ValueEntry, frame: Frame) -> npt.NDArray[np.uint8]:
        """Return the bytes of the chunk that has arrived. Raises ProtocolError."""
        if value.codec != "none":
            raise _refused(value, f"it has {frame_bytes(frame)} bytes of {value.codec}, but was requested uncompressed")
        return np.frombuffer(frame, np.uint8)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Write the chunk that has arrived. Raises ProtocolError or PayloadError before anything is written."""
        self.late |= value.late
        data = self.take(value, frame)
        if data.size != target.size:
            text = f"chunk {value.asked.chunk} of key {value.asked.key!r} arrived with {data.size} bytes"
            raise ProtocolError(f"{text}, expected {target.size}", key=value.asked.key)
        target[:] = data


@dataclass(eq=False)
class DistKey:
    """One key of one worker.

    `elements` is its size. `round` counts the pushes of this worker, `epoch` the assignments (init, broadcast) that it
    took part in. `first` is the server that holds the first chunk; with `on_one_server` it holds the others too.

    `asked` is the latest round that a pull was for, and `heard` the one up to which this worker knows of void rounds
    (`exchange` has an example). `void` says that the encoder still holds a part of the gradient of such a round.
    `entered` is False while servers do not wait for this worker's pushes yet (`startup/assign`); it then pulls
    the values as they are. `sent_as` counts the pushed bytes by codec. `staleness` is as in `Config`, with -1 for no
    bound. With `extrapolated`, servers scale a sum up to make up for missing workers.
    """

    key: Key
    template: Template
    chunk_elements: int
    num_servers: int
    rank: int
    on_one_server: bool = False
    staleness: int = -1
    on_stale: OnStale = OnStale.BLOCK
    round: int = 0
    epoch: int = 0
    asked: int = 0
    heard: int = 0
    void: bool = False
    first: int = 0
    entered: bool = True
    sync: bool = True
    average: bool = False
    extrapolated: bool = False
    contribution: Contribution | None = None
    """What its latest push was a part of."""
    left_out: LeftOut | None = None
    counters: Counters = field(default_factory=Counters)
    sent_as: Counter[str] = field(default_factory=Counter)
    receiver: Receiver = field(default_factory=Receiver)

    def __post_init__(self) -> None:
        self.elements = math.prod(self.template.shape)
        self.chunks = range(chunk_count(self.elements, self.chunk_elements))
        self._parts = [slice(*chunk_range(chunk, self.elements, self.chunk_elements)) for chunk in self.chunks]
        self.encoder = self.new_encoder()

    def new_encoder(self) -> KeyEncoder:
        """Return an encoder for this key that has seen nothing yet."""
        return KeyEncoder(
            self.key,
            self.elements,
            self.dtype,
            rank=self.rank,
            chunk_elements=self.chunk_elements,
            shape=self.template.shape,
        )

    def succeed(self, old: DistKey) -> None:
        """Continue the counts of the key that this one redefines."""
        # The epoch counts assignments. A replacement that has not entered the rounds yet assigns nothing.
        self.epoch, self.round, self.counters = old.epoch + old.entered, old.round, old.counters
        self.sent_as = old.sent_as
        self.encoder.earlier = old.encoder.earlier

    def place(self, first: int, on_one_server: bool) -> None:
        """Note where rank 0 has put the key."""
        self.first, self.on_one_server = first, on_one_server

    def follow(self, policy: CompressionPolicy | None) -> None:
        """Keep a copy of the value if this setting lets it travel encoded."""
        if policy is None or policy.pull_codec_for(self.key, self.elements, self.dtype) is None:
            self.receiver = Receiver()
        elif not isinstance(self.receiver, HeldCopy):
            self.receiver = HeldCopy(self.key, self.elements, self.dtype, self.chunk_elements)

    @property
    def rounds_in_all(self) -> int:
        """The rounds that it has had in this training: those before this job, or that a `load` brought, count too."""
        return self.round + self.encoder.earlier

    @property
    def dtype(self) -> DType:
        return self.template.dtype

    def part(self, chunk: int) -> slice:
        """Return where the chunk's elements are in the flat key."""
        return self._parts[chunk]

    def chunk_bytes(self, chunk: int) -> int:
        part = self._parts[chunk]
        return (part.stop - part.start) * self.dtype.itemsize

    @property
    def nbytes(self) -> int:
        return self.elements * self.dtype.itemsize

    @property
    def raw_pulled_bytes(self) -> int:
        """What its pulls would have taken uncompressed."""
        return self.counters.pulls * self.nbytes

    @property
    def held_together(self) -> list[int]:
        """The sizes in bytes of the pieces that are placed on servers: the entire key, or each chunk."""
        if self.on_one_server:
            return [self.nbytes]
        return [self.chunk_bytes(chunk) for chunk in self.chunks]

    def server(self, chunk: int) -> int:
        """Return the server that holds a chunk."""
        return (self.first + (0 if self.on_one_server else chunk)) % self.num_servers

    @property
    def servers(self) -> set[int]:
        """All servers that hold a part of it."""
        return {self.server(chunk) for chunk in self.chunks[: self.num_servers]}

    def entry(self) -> KeyEntry:
        """Return what servers are told of this key when it is assigned or declared."""
        return KeyEntry(
            key=self.key, shape=self.template.shape, dtype=self.dtype.name, epoch=self.epoch, sync=self.sync,
            average=self.average, round=self.round, staleness=self.staleness, on_stale=self.on_stale,
            on_one_server=self.on_one_server, first=self.first, extrapolated=self.extrapolated,
            row_sparse=self.template.row_sparse,
        )  # fmt: skip

    def pull_entry(self, chunk: int) -> ChunkEntry:
        """Return what a pull of this chunk asks for: the value after all pushes of this worker."""
        # Void rounds up to `told` need no reporting. Having asked for the current round is not enough, since that pull
        # may have failed for another reason.
        told = max(self.heard, min(self.asked, self.round - 1))
        return ChunkEntry(self.key, chunk, self.round if self.entered else 0, self.epoch, max(told, 0))

    def reduce(self, arrays: Sequence[Any], on_device: bool) -> Any:
        """Return the flat sum of the arrays of several devices, in their order and the key's dtype.

        One array is taken as it is, without a copy. With `on_device`, CuPy arrays stay on their device.
        """
        if isinstance(arrays[0], LazyDifference) and len(arrays) == 1:
            return arrays[0]
        flats = [flattened(array, self.key, self.dtype, on_device) for array in arrays]
        if len(flats) == 1:
            return flats[0]
        with current(flats[0]), np.errstate(over="ignore"):  # half precision overflows here as it would on one device
            return sum_in_order(flats, self.dtype).astype(self.dtype, copy=False)

    def prepare(self, flat: Any, params: Params) -> Prepared:
        """Check the gradient of the next round, on its device; see `KeyEncoder.prepare`."""
        with current(flat):
            return self.encoder.prepare(flat, params, self.round + 1)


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
        """The number of pulls that fill it."""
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

    def chunk(self, chunk: int) -> NDArray:
        """Return a view of the bytes of one chunk."""
        part, size = self.key.part(chunk), self.key.dtype.itemsize
        return self._bytes[part.start * size : part.stop * size]

    def finish(self) -> Any:
        """Fill and return the outs once all chunks are in. Without outs, return a new array like that of `init`."""
        key = self.key
        key.counters.pulls += 1
        if self._direct is None:
            for out in self.outs:
                write_into(out, self.flat, key.key)
        if self.outs:
            return self.outs[0] if len(self.outs) == 1 else self.outs
        if key.template.kind == "numpy":
            return self.flat.reshape(key.template.shape)
        return like(key.template, self.flat)


class NoDestination(Destination):
    """For a pull that only waits for the round, because another worker of this machine receives the value."""

    def __init__(self, key: DistKey) -> None:
        self.key, self.outs, self.receiver = key, (), Receiver()
        self.flat = np.empty(0, key.dtype)
        self._direct = self._bytes = self.flat.view(np.uint8)

    def detach(self) -> None:
        pass

    def entry(self, chunk: int) -> ChunkEntry:
        return structs.replace(self.key.pull_entry(chunk), empty=True)

    def finish(self) -> None:
        pass


def avoid_overlap(destinations: Sequence[Destination], values: Sequence[Any]) -> None:
    """Pull into new arrays first if the pushed array or the `out` of one key overlaps that of another in memory.

    Values are encoded while others are pulled already. The same memory for the value and the out of one key is no
    trouble: a chunk is pulled after it was pushed.
    """
    arrays = [*enumerate(values), *((number, pulled.flat) for number, pulled in enumerate(destinations))]
    spans = sorted(
        {(*_span(array), number) for number, array in arrays if isinstance(array, np.ndarray) and array.size}
    )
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


def listed(keys: Sequence[DistKey]) -> str:
    """Name keys in a message: "key 'w'", "5 keys ('a', 'b', 'c', ...)"."""
    names = ", ".join(repr(key.key) for key in keys[:3])
    return f"key {names}" if len(keys) == 1 else f"{len(keys)} keys ({names}{', ...' if len(keys) > 3 else ''})"


class HeldCopy(Receiver):
    """What a worker holds of a key whose pulls are compressed, with each chunk's version.

    An optimizer's value arrives as a difference to the version before, and users change the arrays that they pull into.
    So the worker keeps a flat copy, equal on all workers, and a pull ends with copying from it. A sum arrives whole
    instead: it is decoded straight into the target, and only its payload is kept. All of this belongs to the worker's
    thread.
    """

    credit = 8

    def __init__(self, key: Key, elements: int, dtype: DType, chunk_elements: int) -> None:
        self._key = key
        self._elements, self._dtype, self._chunk_elements = elements, dtype, chunk_elements
        self._versions: dict[int, int] = {}
        self._values: NDArray | None = None
        self._payloads: dict[int, tuple[Codec, Payload]] = {}
        """The chunks that are held as the payload of a whole value, and not in `_values`."""
        self._lent = False
        self._detached: dict[int, NDArray] = {}
        """The chunks that have moved out of `_values`, because it is lent and a pull had another target."""

    def version(self, chunk: int) -> int:
        """Return the version of a chunk that is here, 0 for none."""
        return self._versions.get(chunk, 0)

    def lend(self) -> NDArray | None:
        """Return the copy to a caller who never writes to it; None if it is incomplete or lent already.

        From now on it changes only by pulls that have it as their `out`.
        """
        if self._lent or self._payloads or len(self._versions) < chunk_count(self._elements, self._chunk_elements):
            return None
        self._lent = True
        return self._values

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        return structs.replace(entry, held=self.version(entry.chunk))

    def take(self, value: ValueEntry, frame: Frame) -> npt.NDArray[np.uint8]:
        target = np.empty(self._context(value.asked.chunk).n, self._dtype).view(np.uint8)
        self.fill(value, frame, target)
        return target

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Bring a chunk to the version that has arrived, and write it. After an error the copy is unchanged."""
        self.late |= value.late
        chunk, out = value.asked.chunk, target.view(self._dtype)
        held, context = self.version(chunk), self._context(chunk)
        if value.version == held and chunk in self._payloads:
            add_difference(out, *self._payloads[chunk], context, from_zero=True)
        elif value.version == held:
            out[:] = self._array(context)
        elif value.codec == "none":
            if frame_bytes(frame) != out.nbytes:
                raise _refused(value, f"it has {frame_bytes(frame)} bytes, expected {out.nbytes}")
            self._payloads.pop(chunk, None)
            copy = self._to_change(context, out)
            copy.view(np.uint8)[:] = np.frombuffer(frame, np.uint8)
            out[:] = copy
        elif value.base == 0:
            whole = _codec_of(value, value.codec), Payload(np.frombuffer(frame, np.uint8).copy(), value.meta)
            add_difference(out, *whole, context, from_zero=True)
            self._payloads[chunk] = whole
            if len(self._payloads) == chunk_count(self._elements, self._chunk_elements):
                self._values, self._detached, self._lent = None, {}, False
        elif value.base == held:
            copy = self._to_change(context, out)
            if value.missed:
                copy[:] = _with_differences(copy, value, frame, context)
            else:
                add_difference(copy, _codec_of(value, value.codec), Payload(frame, value.meta), context)
            out[:] = copy
        else:
            raise _refused(value, f"it is a delta against version {value.base}, but this worker has version {held}")
        self._versions[chunk] = value.version

    def _context(self, chunk: int) -> Context:
        start, stop = chunk_range(chunk, self._elements, self._chunk_elements)
        return Context(self._key, stop - start, chunk, start, dtype=self._dtype)

    def _array(self, context: Context) -> NDArray:
        if self._values is None:
            self._values = np.zeros(self._elements, self._dtype)
        return self._detached.get(context.chunk, self._values[context.offset : context.offset + context.n])

    def _to_change(self, context: Context, out: NDArray) -> NDArray:
        """Return the chunk's current value, in memory that a pull into `out` may change."""
        whole, copy = self._payloads.pop(context.chunk, None), self._array(context)
        if self._lent and context.chunk not in self._detached and not np.may_share_memory(copy, out):
            copy = self._detached[context.chunk] = copy.copy()
        if whole is not None:
            add_difference(copy, *whole, context, from_zero=True)
        return copy


def _with_differences(held: NDArray, value: ValueEntry, frame: Frame, context: Context) -> NDArray:
    """Return a new array: the chunk after the differences of several rounds, added one by one as the server did."""
    result, data = held.copy(), np.frombuffer(frame, np.uint8)
    if (rest := data.size - sum(missed.size for missed in value.missed)) < 0:
        raise _refused(value, f"its {data.size} bytes are fewer than its {len(value.missed)} missed updates have")
    for codec, meta, size in [*map(structs.astuple, value.missed), (value.codec, value.meta, rest)]:
        add_difference(result, _codec_of(value, codec), Payload(data[:size].copy(), meta), context)
        data = data[size:]
    return result


def _codec_of(value: ValueEntry, name: str) -> Codec:
    try:
        return codec_named(name)
    except UnknownNameError as error:
        raise _refused(value, str(error)) from None


def _refused(value: ValueEntry, reason: str) -> ProtocolError:
    text = f"the pulled value of key {value.asked.key!r}, chunk {value.asked.chunk}, is invalid: {reason}"
    return ProtocolError(text, key=value.asked.key)


def collect(keys: Sequence[DistKey], num_servers: int) -> dict[str, Any]:
    """Return what `KVStore.stats` does. The servers' shares follow from the placement of chunks."""
    stats = stats_of((key.key, key.counters, [key.encoder.sent]) for key in keys)
    servers = {server: {"raw_bytes": 0.0, "sent_bytes": 0.0} for server in range(num_servers)}
    for key in keys:
        for chunk in key.chunks:
            part = key.part(chunk)
            share = (part.stop - part.start) / max(key.elements, 1)
            for name, count in servers[key.server(chunk)].items():
                servers[key.server(chunk)][name] = count + getattr(key.counters, name) * share
    rounded = {server: {name: round(count) for name, count in counts.items()} for server, counts in servers.items()}
    return stats | {"servers": rounded}
