"""What a server keeps of its keys: values, optimizer state, open rounds. Pure."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.sent_share import SentShare
from kvstore.errors import KVStoreError
from kvstore.network.messages import ChunkEntry, KeyEntry, PushEntry, ReadState, ValueEntry, WriteState
from kvstore.network.wire import frame_bytes
from kvstore.optimizer.spec import Optimizer
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.aggregate import Aggregate, Array, NewArray
from kvstore.server.shard.history import Difference, History
from kvstore.server.shard.lossless import LosslessPulls
from kvstore.shared_types import Frame, Key, Number, OnStale
from kvstore.values.dtypes import accumulator, named_dtype
from kvstore.values.rows import Rows

JOINT = -1
"""Used in place of a rank for the rounds of a synchronous key, which belong to all workers together."""
INTEGERS = "biu"
"""Kinds of dtypes that are sent uncompressed. No optimizer updates them: such a key holds the sum of its last round."""


@dataclass(eq=False)
class StoredChunk(ABC):
    """One chunk of a key: a `DenseChunk` or a `RowChunk`. The methods at the end are those in which they differ.

    `master` (flat, accumulator dtype) is what optimizers see, and `value` (flat, the key's dtype) what is pulled. They
    are one array unless the key is half precision or an optimizer's values are compressed (`publish`). Both may be on
    their way to workers, so they are not written once read. `version` changes whenever the value does, and
    `difference` is how workers come from an earlier version to this one, where that is known. `unsent` is the residual
    of compressed pulls of sums; it is added to the next sum.

    Rounds belong to all workers together (JOINT), single pushes of an asynchronous key to their rank. `done` counts
    those that were applied. By (rank or JOINT, number), `open` has those that are not applied yet, and `failures` says
    why some were aborted. `increments` has the sums of pushes of codecs that accumulate.

    `step` counts the updates that were made, or a trainable key's sums where there is no optimizer. `seen` says how
    many there were when a rank last pulled, and `base` stands for ranks that have never pulled.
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
    """Called after each round or push that was applied: a periodic checkpoint waits for one."""
    _decode: Callable[[], Array] | None = None  # makes the value, if `defer_value` has put that off
    _private: bool = False  # nobody else has seen `_value`, so it may be written

    def __post_init__(self) -> None:
        self.size, self.dtype = self._value.size, self._value.dtype
        self.lossless = LosslessPulls(self._value.nbytes)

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
            self._master = self._value.astype(accumulator(self.dtype), copy=False)
            self._decode = None

    @property
    def round(self) -> int:
        """How many rounds of all workers are applied."""
        return self.done[JOINT]

    @property
    def span(self) -> slice:
        """Where its elements are in the flat key."""
        return slice(self.start, self.start + self.size)

    def start_counting(self, step: int) -> None:
        """Continue counting updates from `step`, as if no worker had pulled yet."""
        self.step = step
        self.base = step
        self.seen.clear()

    def set_value(
        self,
        master: Array,
        value: Array | None = None,
        difference: Difference | None = None,
        unsent: Array | None = None,
    ) -> None:
        """Replace the value, by the master in the key's dtype unless another is given, and how workers come to it."""
        self._master = master
        self._decode = None
        self._private = False
        self._value = master.astype(self.dtype, copy=False) if value is None else value
        self.version += 1
        self.difference = difference
        self.unsent = unsent

    def defer_value(self, difference: Difference, decode: Callable[[], Array]) -> None:
        """Replace the value by a whole encoded one. Workers get the payload, so it is decoded only if it is read."""
        self.set_value(np.empty(0, self.dtype), None, difference)
        self._decode = decode

    def reset_optimizer(self) -> None:
        self.state = None
        self.start_counting(0)

    def forget_worker(self, rank: int) -> None:
        """Drop what is kept for the process that had this rank, so that it is not attributed to a replacement."""
        self.history.forget(rank)
        self.lossless.forget_worker(rank, max([self.round, *(number for _, number in self.open)]))

    @abstractmethod
    def new_round(self, new_array: NewArray) -> Aggregate:
        """Return a round without pushes."""

    @abstractmethod
    def add_push(
        self, stored: StoredKey, rounds: Mapping[StoredChunk, Aggregate], rank: int, entry: PushEntry, frame: Frame
    ) -> None:
        """Validate a push, and add it to the `rounds` of the chunks that it covers: this one, or all of the key.

        Raises:
            PayloadError, ProtocolError, UnknownNameError: nothing was added.
        """

    @abstractmethod
    def store_sum(self, stored: StoredKey, total: Array) -> None:
        """Make the sum of the next joint round the value."""

    @abstractmethod
    def optimize(
        self, stored: StoredKey, chunks: Sequence[StoredChunk], rule: Optimizer[Any], total: Array, owner: int
    ) -> None:
        """Update `chunks`, which begin with this one, by the sum of the next round of `owner`, a rank or JOINT.

        Raises what the rule raises; the value is then unchanged.
        """

    @abstractmethod
    def drop_push(self, rank: int) -> None:
        """Take note that the next asynchronous push of `rank` is too stale to be applied."""

    @abstractmethod
    def answer(
        self, asked: ChunkEntry, ids: bytes | None, owner: int, pusher: int | None, rank: int = 0
    ) -> list[tuple[ValueEntry, Frame]]:
        """Return the answer to a pull of `rank`, in one or more pieces. `ids` are the row numbers that came with it.

        `pusher` is the rank whose push of the round the receiver still holds. Raises ProtocolError or PayloadError.
        """

    @abstractmethod
    def read_state(self, sender: str, message: ReadState, own_optimizer: str | None) -> Send:
        """Return the answer to `ReadState`."""

    @abstractmethod
    def write_state(
        self, message: WriteState, frames: Sequence[Frame], stored: StoredKey, optimizer: Optimizer[Any] | None
    ) -> None:
        """Restore the chunk. Raises CheckpointError before anything changes."""


@dataclass(eq=False, slots=True)
class StoredKey:
    """A key and the chunks of it that lie here.

    `staleness` is the bound of an asynchronous key, -1 for none, and `on_stale` what happens beyond it.
    `pull_codec` encodes its values for workers, None for raw.
    `earlier` is added to this job's round numbers to get those of the whole training, after a checkpoint was loaded.
    With `extrapolated`, a sum that lacks some workers is scaled up as if all had pushed.
    A key that is not `trainable` holds the sum of its last round: no optimizer or codec applies to it.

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
    trainable: bool = True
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

    @property
    def latest_round(self) -> int:
        """The latest round that a chunk here has seen; of an asynchronous key, pushes of the worker that has most."""
        return max((max(chunk.done.values(), default=0) for chunk in self.chunks.values()), default=0)

    @property
    def spread(self) -> bool:
        """Whether the key has more than one chunk, on this server or on others."""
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


def new_key(entry: KeyEntry) -> StoredKey:
    """Return the key that an assignment creates or redefines, without any chunk yet."""
    return StoredKey(
        key=entry.key,
        shape=entry.shape,
        dtype=named_dtype(entry.dtype, entry.key),
        elements=math.prod(entry.shape),
        sync=entry.sync,
        average=entry.average,
        on_one_server=entry.on_one_server,
        staleness=entry.staleness,
        on_stale=entry.on_stale,
        extrapolated=entry.extrapolated,
        row_sparse=entry.row_sparse,
        trainable=entry.trainable,
    )
