"""What a server keeps of its keys: values, optimizer state, open rounds; and how an assignment makes a key. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.sent_share import SentShare
from kvstore.errors import (
    ArrayError,
    ConfigError,
    KeyExistsError,
    KeyNotInitializedError,
    KVStoreError,
    MismatchError,
    ProtocolError,
)
from kvstore.network.messages import AssignEntry, ChunkEntry, KeyEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.server.shard.aggregate import Aggregate, Array
from kvstore.server.shard.history import Difference, History
from kvstore.shared_types import Frame, Key, Number, OnStale
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.digests import ZEROS, digest_of
from kvstore.values.dtypes import accumulator, named_dtype
from kvstore.values.rows import Rows

JOINT = -1
"""Used in place of a rank for the rounds of a synchronous key, which belong to all workers together."""


@dataclass(eq=False)
class StoredChunk:
    """One chunk of a key.

    `master` (flat, accumulator dtype) is what optimizers see, and `value` (flat, the key's dtype) what is pulled. They
    are one array unless the key is half precision or an optimizer's values travel encoded (`publish`). Both may be on
    their way to workers, so they are not written once read. `version` changes whenever the value does, and
    `difference` is how workers come from an earlier version to this one, where that is known. `unsent` is the residual
    of compressed pulls of sums; it is added to the next sum.

    Rounds belong to all workers together (JOINT), single pushes of an asynchronous key to their rank. `done` counts
    those that were applied. By (rank or JOINT, number), `open` has those that are not applied yet, and `failures` tells
    why some were void. `increments` has the sums of pushes of codecs that accumulate.

    `step` counts the updates that were made, or the sums where there is no optimizer. `seen` says how many there were
    when a rank last pulled, and `base` stands for ranks that have never pulled.
    """

    key: Key
    index: int
    start: int
    _master: Array
    _value: Array
    epoch: int = 0  # how many assignments (init, broadcast) it has had
    assigned: int = 0
    """Sequence number of the assignment that set `epoch`."""
    step: int = 0
    state: dict[str, Array] | None = None
    done: Counter[int] = field(default_factory=Counter)
    open: dict[tuple[int, int], Aggregate] = field(default_factory=dict)
    failures: dict[tuple[int, int], KVStoreError] = field(default_factory=dict)
    left_out: dict[int, frozenset[int]] = field(default_factory=dict)
    """By round, the ranks whose push was faulty."""
    increments: dict[int, Array] = field(default_factory=dict)
    seen: dict[int, int] = field(default_factory=dict)
    base: int = 0
    version: int = 1
    difference: Difference | None = None
    history: History = field(default_factory=History)
    unsent: Array | None = None
    after_round: Callable[[], None] | None = None
    """Called after each round or push that was applied: a snapshot waits for one."""
    _digest: tuple[int, str] = (0, "")  # a version, and the digest of its value
    _decode: Callable[[], Array] | None = None  # makes the value, if `defer_value` has put that off
    _private: bool = False  # nobody else has seen `_value`, so it may be written

    def __post_init__(self) -> None:
        self.size, self.dtype = self._value.size, self._value.dtype

    @property
    def value(self) -> Array:
        self._decode_deferred()
        self._private = False
        return self._value

    def value_to_change(self) -> Array:
        """Return the value as an array to write to and pass to `advance`: a copy, if it has been handed out."""
        return self._value if self._private else self.value.copy()

    def advance(self, master: Array, value: Array, difference: Difference) -> None:
        self.set_value(master, value, difference)
        self._private = True

    @property
    def master(self) -> Array:
        self._decode_deferred()
        return self._master

    def _decode_deferred(self) -> None:
        if self._decode is not None:
            self._value = self._decode()
            self._master, self._decode = self._value.astype(accumulator(self.dtype), copy=False), None

    @property
    def round(self) -> int:
        """How many rounds of all workers are applied."""
        return self.done[JOINT]

    @property
    def span(self) -> slice:
        """Where its elements are in the flat key."""
        return slice(self.start, self.start + self.size)

    def by_digest(self, asked: ChunkEntry) -> tuple[ValueEntry, Frame] | None:
        """Return an answer without payload to a pull with a digest, if the worker has the value or it is zeros."""
        if not asked.digest:
            return None
        if self._digest[0] != self.version:
            self._digest = self.version, digest_of(self.value)
        digest = self._digest[1]
        return (ValueEntry(asked, self.version, digest=digest), b"") if digest in (asked.digest, ZEROS) else None

    def start_counting(self, step: int) -> None:
        """Go on counting updates from `step`, as if no worker had pulled yet."""
        self.step, self.base = step, step
        self.seen.clear()

    def set_value(
        self,
        master: Array,
        value: Array | None = None,
        difference: Difference | None = None,
        unsent: Array | None = None,
    ) -> None:
        """Replace the value, by the master in the key's dtype unless another is given, and how workers come to it."""
        self._master, self._decode, self._private = master, None, False
        self._value = master.astype(self.dtype, copy=False) if value is None else value
        self.version += 1
        self.difference = difference
        self.unsent = unsent

    def defer_value(self, difference: Difference, decode: Callable[[], Array]) -> None:
        """Replace the value by a whole encoded one. Workers get the payload, so it is decoded only if it is read."""
        self.set_value(np.empty(0, self.dtype), None, difference)
        self._decode = decode


@dataclass(eq=False)
class StoredKey:
    """A key and the chunks of it that lie here.

    `staleness` is the bound of an asynchronous key, -1 for none, and `on_stale` what happens beyond it.
    `pull_codec` encodes its values for workers, None for raw.
    `earlier` is added to this job's round numbers to get those of the whole training, after a checkpoint was loaded.
    With `extrapolated`, a sum that lacks some workers is scaled up as if all had pushed.

    With `on_one_server` all chunks lie here, and an optimizer updates them together. `state` then holds its arrays of
    the whole key.
    """

    key: Key
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    elements: int
    sync: bool
    average: bool
    on_one_server: bool
    staleness: int = -1
    on_stale: str = OnStale.BLOCK
    extrapolated: bool = False
    row_sparse: bool = False
    state: dict[str, Array] | None = None
    chunks: dict[int, StoredChunk] = field(default_factory=dict)
    latest_epoch: int = 0
    """The latest assignment of any of its chunks."""
    raw_bytes: int = 0
    received_bytes: int = 0
    pulled_bytes: int = 0
    sent: SentShare = field(default_factory=SentShare)
    pull_codec: Codec | None = None
    earlier: int | None = None
    keeps_history: bool = False
    """Whether workers may miss rounds, and catch up from each chunk's `history`."""

    @property
    def complete(self) -> bool:
        """Whether all elements of the key lie here."""
        return sum(chunk.size for chunk in self.chunks.values()) == self.elements

    def whose(self, rank: int) -> int:
        """Return to whom a push of this rank belongs: JOINT for a synchronous key, whose rounds are everybody's."""
        return JOINT if self.sync else rank

    @property
    def latest_round(self) -> int:
        """The latest round that a chunk here has seen; of an asynchronous key, pushes of the worker that has most."""
        return max((max(chunk.done.values(), default=0) for chunk in self.chunks.values()), default=0)

    @property
    def spread(self) -> bool:
        """Whether the key has more than one chunk, here or elsewhere."""
        return any(chunk.size < self.elements for chunk in self.chunks.values())

    def count_push(self, codec: Codec, payload: Payload, context: Context) -> None:
        """Count a push: what it would take raw, what arrived, and how many elements are in it."""
        self.raw_bytes += context.n * self.dtype.itemsize
        self.received_bytes += payload.nbytes
        self.sent.count(codec, payload, context)

    def count_rows(self, rows: Rows, frame: Frame, round: int) -> None:
        self.raw_bytes += frame_bytes(frame)
        self.received_bytes += frame_bytes(frame)
        self.sent.count_raw(rows.values.size, round)

    def count_pull(self, frame: Frame) -> None:
        self.pulled_bytes += frame_bytes(frame)

    def status(self) -> dict[str, Number]:
        """Return the numbers that `kvstore-server status` has of this key. `rounds` are those of its slowest chunk."""
        return {
            "chunks": len(self.chunks),
            "elements": sum(chunk.size for chunk in self.chunks.values()),
            "rounds": min((min(chunk.done.values(), default=0) for chunk in self.chunks.values()), default=0),
            "raw_bytes": self.raw_bytes,
            "received_bytes": self.received_bytes,
            "sent_share": self.sent.share,
            "pulled_bytes": self.pulled_bytes,
        }


class Supplies:
    """Chunks that workers have sent ahead of rank 0's assignment, which names them by digest."""

    def __init__(self) -> None:
        self._chunks: dict[Key, dict[int, Array]] = {}

    def add(self, key: Key, chunk: int, frame: Frame) -> None:
        self._chunks.setdefault(key, {})[chunk] = np.frombuffer(frame, np.uint8).copy()

    def forget(self, key: Key) -> None:
        self._chunks.pop(key, None)

    def value(self, entry: AssignEntry, frame: Frame, elements: int) -> Array:
        """Return the value that an assignment gives a chunk of so many elements.

        Raises KeyNotInitializedError if it names a value that was not supplied.
        """
        dtype = named_dtype(entry.dtype, entry.key)
        if not entry.digest:
            return np.frombuffer(frame, np.uint8).copy().view(dtype)
        if entry.digest == ZEROS:
            return np.zeros(elements, dtype)
        data = self._chunks.get(entry.key, {}).get(entry.chunk)
        if data is None or data.size != elements * dtype.itemsize or digest_of(data) != entry.digest:
            raise KeyNotInitializedError(f"chunk {entry.chunk} of key {entry.key!r} was not supplied", key=entry.key)
        return data.view(dtype)


MAX_ELEMENTS = 2**62


def check_assignment(
    entry: AssignEntry, frame: Frame, stored: StoredKey | None, chunk_elements: int, needs_whole: bool
) -> None:
    """Raise before anything changes if this chunk cannot be set. `needs_whole`: the optimizer needs whole keys.

    Raises:
        ProtocolError, ArrayError: shape, chunk and bytes do not fit each other. ConfigError: it should be whole.
        KeyExistsError: an init of a key that has been overwritten since.
    """
    if entry.epoch < 1:
        raise ProtocolError(
            f"key {entry.key!r}: got epoch {entry.epoch}, but the first assignment must have epoch 1", key=entry.key
        )
    dtype = named_dtype(entry.dtype, entry.key)
    elements = math.prod(entry.shape)
    if elements > MAX_ELEMENTS:
        raise ProtocolError(f"key {entry.key!r}: shape {entry.shape} has more than 2**62 elements", key=entry.key)
    if entry.row_sparse:
        if entry.digest != ZEROS or frame_bytes(frame):
            raise ProtocolError(f"row-sparse key {entry.key!r} must be assigned zeros first", key=entry.key)
    else:
        _check_chunk(entry, frame, elements, dtype, chunk_elements, needs_whole)
    if stored and entry.epoch == 1 and entry.chunk in stored.chunks and stored.chunks[entry.chunk].epoch > 1:
        raise KeyExistsError(
            f"key {entry.key!r} is already initialized; use broadcast to overwrite its value", key=entry.key
        )


def _check_chunk(
    entry: AssignEntry, frame: Frame, elements: int, dtype: np.dtype[Any], chunk_elements: int, needs_whole: bool
) -> None:
    if not entry.chunk < chunk_count(elements, chunk_elements):
        raise ProtocolError(f"key {entry.key!r} of shape {entry.shape} has no chunk {entry.chunk}", key=entry.key)
    start, stop = chunk_range(entry.chunk, elements, chunk_elements)
    size = memoryview(frame).nbytes
    if entry.digest and not size:
        size = (stop - start) * dtype.itemsize
    if size != (stop - start) * dtype.itemsize:
        raise ProtocolError(
            f"chunk {entry.chunk} of key {entry.key!r} arrived with {size} bytes, but {stop - start} elements of "
            f"{entry.dtype} require {(stop - start) * dtype.itemsize}", key=entry.key,
        )  # fmt: skip
    if needs_whole and not entry.on_one_server and size < elements * dtype.itemsize:
        raise ConfigError(
            f"key {entry.key!r}: the servers' optimizer requires whole arrays, but the key is split into chunks: call "
            "set_optimizer on every rank before init",
            key=entry.key,
        )


def check_declaration(entry: KeyEntry, definition: KeyEntry, rank: int) -> None:
    """Raise ArrayError or MismatchError if a worker's view of a key differs from rank 0's."""
    if (definition.shape, definition.dtype) != (entry.shape, entry.dtype):
        raise ArrayError(
            f"key {entry.key!r}: rank {rank} passed shape {entry.shape} and dtype {entry.dtype}, but rank 0 passed "
            f"{definition.shape} and {definition.dtype}", key=entry.key, rank=rank,
        )  # fmt: skip
    if entry.row_sparse != definition.row_sparse:
        mine, theirs = ("row-sparse", "dense") if entry.row_sparse else ("dense", "row-sparse")
        text = f"rank {rank} gave a {mine} value, rank 0 a {theirs} one: give the same storage type on all ranks"
        raise MismatchError(f"key {entry.key!r}: {text}", key=entry.key, rank=rank)
    for name in ("sync", "average", "staleness", "on_stale"):
        declared, defined = getattr(entry, name), getattr(definition, name)
        if declared != defined:
            text = f"rank {rank} created its store with {name}={declared}, rank 0 with {name}={defined}"
            raise MismatchError(f"key {entry.key!r}: {text}", key=entry.key, rank=rank)


def new_key(entry: KeyEntry) -> StoredKey:
    """Return the key that an assignment creates or redefines, without any chunk yet."""
    return StoredKey(
        key=entry.key, shape=entry.shape, dtype=named_dtype(entry.dtype, entry.key), elements=math.prod(entry.shape),
        sync=entry.sync, average=entry.average, on_one_server=entry.on_one_server, staleness=entry.staleness,
        on_stale=entry.on_stale, extrapolated=entry.extrapolated, row_sparse=entry.row_sparse,
    )  # fmt: skip
