"""A worker's view of one key: what it looks like, where its chunks are, how far this worker is, what it has counted."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from kvstore.compression.codec import Params
from kvstore.compression.copies import LazyDifference
from kvstore.compression.encoder import KeyEncoder, Prepared
from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.distributed.lossless import LosslessContext, LosslessReceiver, suits_lossless_pulls
from kvstore.distributed.receiver import HeldCopy, Receiver
from kvstore.network.messages import ChunkEntry, KeyEntry
from kvstore.shared_types import Key, OnStale
from kvstore.values.arrays import Template, current, flattened, sum_in_order
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.contribution import Contribution
from kvstore.values.counters import Counters, stats_of
from kvstore.values.dtypes import DType
from kvstore.values.magnitude import LeftOut
from kvstore.values.update_terms import UpdateTerms


@dataclass(eq=False, slots=True, weakref_slot=True)
class DistKey:
    """One key of one worker.

    `elements` is its size. `round` counts the pushes of this worker, `epoch` the assignments (init, broadcast) that it
    took part in. `first` is the server that holds the first chunk; with `on_one_server` it holds the others too.

    `pulled_round` is the round of the latest pull. This worker has raised the errors of all aborted rounds up to
    `aborts_raised_until` (`exchange` has an example). With `has_aborted_residual`, the encoder still holds a part of
    the gradient of such a round.

    `entered` is False while servers do not wait for this worker's pushes yet (`startup/assign`); it then pulls
    the values as they are. `sent_as` counts the pushed bytes by codec. `staleness` is as in `Config`, with -1 for no
    bound. With `extrapolated`, servers scale a sum up to make up for missing workers. With a `lossless` context,
    this worker asks for lossless pulls where the compression allows them.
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
    pulled_round: int = 0
    aborts_raised_until: int = 0
    has_aborted_residual: bool = False
    first: int = 0
    entered: bool = True
    sync: bool = True
    average: bool = False
    extrapolated: bool = False
    lossless: LosslessContext | None = None
    trainable: bool = True
    """False for a key that holds the sum of its last round: no optimizer or codec applies to it."""
    contribution: Contribution | None = None
    """What its latest push was a part of."""
    terms: UpdateTerms | None = None
    """Those of the push that is being made."""
    left_out: LeftOut | None = None
    counters: Counters = field(default_factory=Counters)
    sent_as: Counter[str] = field(default_factory=Counter)
    receiver: Receiver = field(default_factory=Receiver)
    _params: tuple[CompressionPolicy | None, Params] = field(default=(None, RAW), init=False)
    elements: int = field(init=False)
    nbytes: int = field(init=False)
    chunks: range = field(init=False)
    is_small: bool = field(init=False)
    encoder: KeyEncoder = field(init=False)
    _parts: list[slice] = field(init=False)

    def __post_init__(self) -> None:
        self.elements = math.prod(self.template.shape)
        self.chunks = range(chunk_count(self.elements, self.chunk_elements))
        self._parts = [slice(*chunk_range(chunk, self.elements, self.chunk_elements)) for chunk in self.chunks]
        self.nbytes = self.elements * self.dtype.itemsize
        self.is_small = len(self.chunks) == 1 and not self.template.row_sparse
        """Whether it is dense, and has a single chunk."""
        self.encoder = self.new_encoder()

    def params(self, policy: CompressionPolicy | None) -> Params:
        """Return the parameters of its pushes under this setting."""
        if policy is None:
            return RAW
        if self._params[0] is not policy:
            self._params = policy, policy.params_for(self.key, self.elements, self.dtype) if self.trainable else RAW
        return self._params[1]

    def new_encoder(self) -> KeyEncoder:
        """Return an encoder for this key that has seen nothing yet."""
        return KeyEncoder(
            self.key,
            self.elements,
            self.dtype,
            rank=self.rank,
            chunk_elements=self.chunk_elements,
            shape=self.template.shape,
            raw_on_error=True,
        )

    def succeed(self, old: DistKey) -> None:
        """Continue the counts of the key that this one redefines."""
        # The epoch counts assignments. A replacement that has not entered the rounds yet assigns nothing.
        self.epoch = old.epoch + old.entered
        self.round = old.round
        self.counters = old.counters
        self.sent_as = old.sent_as
        self.encoder.earlier = old.encoder.earlier

    def place(self, first: int, on_one_server: bool) -> None:
        """Note where rank 0 has put the key."""
        self.first = first
        self.on_one_server = on_one_server

    def follow(self, policy: CompressionPolicy | None) -> None:
        """Choose the receiver for the pulls of this setting. One that still suits keeps its copy of the value."""
        policy = policy if self.trainable else None
        codec = None if policy is None else policy.pull_codec_for(self.key, self.elements, self.dtype)
        if codec is not None and not codec.compresses(self.template.shape):
            self.receiver = Receiver()
            self.receiver.credit = HeldCopy.credit  # it must not hold up the compressed pulls that are queued behind it
        elif codec is not None:
            if not isinstance(self.receiver, HeldCopy):
                self.receiver = HeldCopy(self.key, self.elements, self.dtype, self.chunk_elements)
        elif self.lossless is not None and self._has_lossless_pulls(policy):
            if not isinstance(self.receiver, LosslessReceiver):
                self.receiver = LosslessReceiver(
                    self.lossless, self.key, self.rank, self.elements, self.dtype, self.chunk_elements
                )
            self.receiver.follow(self.params(policy))
        else:
            self.receiver = Receiver()

    def _has_lossless_pulls(self, policy: CompressionPolicy | None) -> bool:
        is_dense_and_sync = self.sync and not self.template.row_sparse
        return is_dense_and_sync and suits_lossless_pulls(self.params(policy), self.elements, self.dtype)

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
        return int(part.stop - part.start) * self.dtype.itemsize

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
        """Return what servers receive of this key when it is assigned or declared."""
        return KeyEntry(
            key=self.key,
            shape=self.template.shape,
            dtype=self.dtype.name,
            epoch=self.epoch,
            sync=self.sync,
            average=self.average,
            round=self.round,
            staleness=self.staleness,
            on_stale=self.on_stale,
            on_one_server=self.on_one_server,
            first=self.first,
            extrapolated=self.extrapolated,
            row_sparse=self.template.row_sparse,
            trainable=self.trainable,
        )

    @property
    def reported(self) -> int:
        """The last round whose abort a pull need not report."""
        # Earlier pulls have reported the aborted rounds up to theirs. A pull of the current round may have failed for
        # another reason, such as a timeout, so that round is reported again.
        reported = self.pulled_round if self.pulled_round < self.round else self.round - 1
        return reported if reported > self.aborts_raised_until else self.aborts_raised_until

    def pull_entry(self, chunk: int) -> ChunkEntry:
        """Return the entry of a `Pull` message that asks for a chunk's value after all pushes of this worker."""
        return ChunkEntry(self.key, chunk, self.round if self.entered else 0, self.epoch, self.reported)

    def reduce(self, arrays: Sequence[Any], on_device: bool) -> Any:
        """Return the flat sum of the arrays of several devices, in their order and the key's dtype.

        One array is taken as it is, without a copy. With `on_device`, CuPy arrays stay on their device.
        """
        if len(arrays) == 1 and isinstance(arrays[0], LazyDifference):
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


def listed(keys: Sequence[DistKey]) -> str:
    """Name keys in a message: "key 'w'", "5 keys ('a', 'b', 'c', ...)"."""
    if len(keys) == 1:
        return f"key {keys[0].key!r}"
    names = ", ".join(repr(key.key) for key in keys[:3])
    return f"{len(keys)} keys ({names}{', ...' if len(keys) > 3 else ''})"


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
