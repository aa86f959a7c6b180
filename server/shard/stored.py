"""The data that a server keeps for its keys and chunks: values, optimizer state and open rounds.

This module is pure: it uses no sockets, threads or clocks.
"""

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
from kvstore.server.shard.history import DeltaHistory, EncodedDelta
from kvstore.server.shard.lossless import LosslessPulls
from kvstore.shared_types import Frame, Key, Number, OnStale
from kvstore.values.dtypes import accumulator, named_dtype
from kvstore.values.rows import Rows

JOINT = -1
"""Used in place of a rank for the rounds of a synchronous key, which belong to all workers together."""
INTEGER_KINDS = "biu"
"""The NumPy dtype kinds of integer and boolean keys.

Such a key is sent uncompressed. No optimizer updates it, so it holds the sum of its last round.
"""


@dataclass(eq=False)
class StoredChunk(ABC):
    """The state of one chunk on a server. `DenseChunk` and `RowChunk` implement the abstract methods.

    `master` has the weights that optimizers see, and `value` the weights that workers pull. They are one array, unless
    the key is half precision or an optimizer's values are compressed (`publish`). Either may be in flight to workers,
    so neither is written after it has been read.

    Each round has an *owner*: `JOINT` for a synchronous key, and the worker's rank for a push of an asynchronous key.

    Attributes:
        index: The chunk's number within its key.
        start: The offset of its first element in the flat key.
        step: The number of optimizer updates or, for a trainable key without an optimizer, the number of sums.
        state: The optimizer's state arrays, by name.
        done: By owner, the number of rounds that have been applied or aborted.
        open: By owner and round number, the rounds that have not been applied yet.
        failures: By owner and round number, the errors of recently aborted rounds.
        increments: By owner, the running sum of the pushes of accumulating codecs.
        seen: By rank, the value of `step` at the worker's last pull.
        base: The value that replaces `seen` for ranks that have never pulled.
        version: A counter that grows whenever the value changes.
        difference: The encoded change from an earlier version to this one, if it is known.
        history: The recent differences, for workers that have missed rounds.
        unsent: The residual of compressed pulls of sums, which is added to the next sum.
    """

    key: Key
    index: int
    start: int
    _master: Array
    _value: Array
    epoch: int = 0  # The number of assignments (`init`, `broadcast`) that the chunk has had.
    assigned: int = 0
    """The sequence number of the message whose assignment set `epoch`."""
    step: int = 0
    state: dict[str, Array] | None = None
    done: Counter[int] = field(default_factory=Counter)
    open: dict[tuple[int, int], Aggregate] = field(default_factory=dict)
    failures: dict[tuple[int, int], KVStoreError] = field(default_factory=dict)
    left_out: dict[int, frozenset[int]] = field(default_factory=dict)
    """By round, the ranks whose pushes were left out as faulty."""
    increments: dict[int, Array] = field(default_factory=dict)
    seen: dict[int, int] = field(default_factory=dict)
    base: int = 0
    version: int = 1
    difference: EncodedDelta | None = None
    history: DeltaHistory = field(default_factory=DeltaHistory)
    unsent: Array | None = None
    after_round: Callable[[], None] | None = None
    """A callback that runs after each applied round or push. A periodic checkpoint uses it to wait for a round."""
    _decode: Callable[[], Array] | None = None  # Computes the value, if `defer_value` has postponed that.
    _private: bool = False  # Whether `_value` has not been handed out, and so may be written in place.

    def __post_init__(self) -> None:
        """Set `size` and `dtype` from the initial value, and create the chunk's state for lossless pulls."""
        self.size = self._value.size
        self.dtype = self._value.dtype
        self.lossless = LosslessPulls(self._value.nbytes)

    @property
    def value(self) -> Array:
        """The flat value that workers pull, in the key's dtype. Reading it decodes a deferred value.

        It also marks the array as handed out, so that the next update works on a copy.
        """
        self._decode_deferred()
        self._private = False
        return self._value

    def value_to_change(self) -> Array:
        """Return a writable array of the value, to modify and pass to `advance`.

        It is the chunk's own array if `advance` has set it and `value` has not been read since, and otherwise a copy.
        """
        return self._value if self._private else self.value.copy()

    def advance(self, master: Array, value: Array, difference: EncodedDelta) -> None:
        """Set the next version like `set_value`, and mark `value` as private, so that it can be updated in place."""
        self.set_value(master, value, difference)
        self._private = True

    @property
    def master(self) -> Array:
        """The flat weights that optimizers see, in the accumulator's dtype. Reading them decodes a deferred value."""
        self._decode_deferred()
        return self._master

    def _decode_deferred(self) -> None:
        """Compute the value and the master weights, if `defer_value` has postponed that."""
        if self._decode is not None:
            self._value = self._decode()
            self._master = self._value.astype(accumulator(self.dtype), copy=False)
            self._decode = None

    @property
    def round(self) -> int:
        """The number of joint rounds that have been applied or aborted."""
        return self.done[JOINT]

    @property
    def span(self) -> slice:
        """The slice of the flat key that this chunk covers."""
        return slice(self.start, self.start + self.size)

    def start_counting(self, step: int) -> None:
        """Set the update count to `step`, and treat all workers as if they had last pulled at that step."""
        self.step = step
        self.base = step
        self.seen.clear()

    def set_value(
        self,
        master: Array,
        value: Array | None = None,
        difference: EncodedDelta | None = None,
        unsent: Array | None = None,
    ) -> None:
        """Replace the chunk's master weights and value, and increment `version`.

        Args:
            master: The new master weights.
            value: The new value for workers. By default, `master` in the key's dtype.
            difference: The encoded change that leads workers to this value, if there is one.
            unsent: The residual to add to the next sum.
        """
        self._master = master
        self._decode = None
        self._private = False
        self._value = master.astype(self.dtype, copy=False) if value is None else value
        self.version += 1
        self.difference = difference
        self.unsent = unsent

    def defer_value(self, difference: EncodedDelta, decode: Callable[[], Array]) -> None:
        """Replace the value with the encoding of a whole value, which `decode` decodes only when it is read.

        This increments `version`, and clears `unsent`.

        Workers are sent the payload in `difference`, so they do not need the decoded value.
        """
        self.set_value(np.empty(0, self.dtype), None, difference)
        self._decode = decode

    def reset_optimizer(self) -> None:
        """Drop the optimizer state, and restart the update count at 0."""
        self.state = None
        self.start_counting(0)

    def forget_worker(self, rank: int) -> None:
        """Drop the pull state of the process that had `rank`, so that it is not attributed to a replacement.

        That is its version in `history` and its terms for lossless pulls. Its pushes and its entries in `seen` and
        `done` stay.
        """
        self.history.forget(rank)

        # The old process may have pushed any round up to the highest open one.
        latest_round = max([self.round, *(number for _, number in self.open)])
        self.lossless.forget_worker(rank, latest_round)

    @abstractmethod
    def new_round(self, new_array: NewArray) -> Aggregate:
        """Return an empty aggregate for one round of this chunk. `new_array` allocates its sum."""

    @abstractmethod
    def add_push(
        self, stored: StoredKey, rounds: Mapping[StoredChunk, Aggregate], rank: int, entry: PushEntry, frame: Frame
    ) -> None:
        """Validate a push, and add it to the `rounds` of the chunks that it covers: this one, or all of the key.

        Raises:
            PayloadError, ProtocolError, UnknownNameError: The push is invalid. Nothing was added.
        """

    @abstractmethod
    def store_sum(self, stored: StoredKey, total: Array) -> None:
        """Set the chunk's value to `total`, the sum of the next joint round, for a key without an optimizer."""

    @abstractmethod
    def optimize(
        self, stored: StoredKey, chunks: Sequence[StoredChunk], rule: Optimizer[Any], total: Array, owner: int
    ) -> None:
        """Update `chunks`, the first of which is this one, with the optimizer `rule` and the gradient `total`.

        `total` is the sum of the next round of `owner`, a rank or `JOINT`. If the optimizer raises an exception, the
        value is unchanged.
        """

    @abstractmethod
    def drop_push(self, rank: int) -> None:
        """Record that the next asynchronous push of `rank` is dropped, because it is too stale."""

    @abstractmethod
    def answer(
        self, asked: ChunkEntry, ids: bytes | None, owner: int, pusher: int | None, rank: int = 0
    ) -> list[tuple[ValueEntry, Frame]]:
        """Return the answer to a pull of this chunk, as one or more pairs of an entry and a frame.

        Args:
            asked: The pull's entry for this chunk.
            ids: The encoded row ids that came with the pull, if any.
            owner: The owner of the pulling worker's rounds.
            pusher: The rank whose push of the round the worker still holds, or None.
            rank: The pulling worker.

        Raises:
            ProtocolError, PayloadError: The request is invalid for this chunk.
        """

    @abstractmethod
    def read_state(self, sender: str, message: ReadState, own_optimizer: str | None) -> Send:
        """Return the reply to `ReadState`, with this chunk's state for a checkpoint.

        `own_optimizer` is the JSON specification of a row-sparse key's own optimizer, if it has one.
        """

    @abstractmethod
    def write_state(
        self, message: WriteState, frames: Sequence[Frame], stored: StoredKey, optimizer: Optimizer[Any] | None
    ) -> None:
        """Restore the chunk from a checkpoint's `WriteState`.

        Invalid data raises `CheckpointError` before any change.
        """


@dataclass(eq=False, slots=True)
class StoredKey:
    """One key on a server: its settings, the chunks of it that are stored here, and its traffic statistics.

    Attributes:
        elements: The number of elements of the whole key.
        on_one_server: Whether all chunks are on this server, where an optimizer updates them together.
        staleness: The staleness bound of an asynchronous key, or -1 for none.
        on_stale: The treatment of pushes beyond that bound.
        extrapolated: Whether a sum that lacks some workers is scaled up as if all had pushed.
        trainable: If False, the key holds the sum of its last round, and no optimizer or codec applies to it.
        state: With `on_one_server`, the optimizer's state arrays for the whole key.
        raw_bytes: The size that the received pushes would have had uncompressed.
        pull_codec: The codec that encodes values for workers, or None to send them uncompressed.
        earlier: After a checkpoint was loaded, the offset from this job's round numbers to those of the whole training.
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
    """The epoch of the latest assignment to any of the key's chunks."""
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
        """Whether all elements of the key are stored on this server."""
        return sum(chunk.size for chunk in self.chunks.values()) == self.elements

    @property
    def latest_round(self) -> int:
        """The highest round that any chunk here has finished.

        For an asynchronous key, the most pushes by one worker.
        """
        return max((max(chunk.done.values(), default=0) for chunk in self.chunks.values()), default=0)

    @property
    def spread(self) -> bool:
        """Whether the key has more than one chunk, on this server or on others.

        It is inferred from a chunk here that is smaller than the key, so it is False if this server has no chunk.
        """
        return any(chunk.size < self.elements for chunk in self.chunks.values())

    def count_push(self, codec: Codec, payload: Payload, context: Context) -> None:
        """Add a push to the statistics: its uncompressed size, its received size, and the share of elements sent."""
        self.raw_bytes += context.n * self.dtype.itemsize
        self.received_bytes += payload.nbytes
        self.sent.count(codec, payload, context)

    def count_rows(self, rows: Rows, frame: Frame, round: int) -> None:
        """Add a row-sparse push to the statistics. Its frame counts as both its uncompressed and its received size."""
        self.raw_bytes += frame_bytes(frame)
        self.received_bytes += frame_bytes(frame)
        self.sent.count_raw(rows.values.size, round)

    def count_pull(self, frame: Frame) -> None:
        """Add the size of the answer's `frame` to `pulled_bytes`."""
        self.pulled_bytes += frame_bytes(frame)

    def status(self) -> dict[str, Number]:
        """Return this key's figures for the `status` command. `rounds` is the round count of its slowest chunk."""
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
    """Create a `StoredKey` without chunks from an assignment's or a definition's `entry`."""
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
