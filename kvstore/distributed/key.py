"""A worker's record of one key: its shape, the servers of its chunks, its round numbers and its statistics."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from kvstore.compression.codec import Params
from kvstore.compression.copies import LazyDifference
from kvstore.compression.encoder import KeyEncoder, PreparedGradient
from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.compression.registry import make_codec
from kvstore.distributed.lossless import LosslessContext, LosslessReceiver, suits_lossless_pulls
from kvstore.distributed.receiver import HeldCopy, Receiver
from kvstore.network.messages import ChunkEntry, KeyEntry
from kvstore.shared_types import Key, OnStale
from kvstore.values.arrays import Template, device_context, flattened, sum_in_order
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.contribution import Contribution
from kvstore.values.counters import Counters, stats_of
from kvstore.values.dtypes import DType
from kvstore.values.feedback import Feedback, has_feedback
from kvstore.values.magnitude import LeftOut
from kvstore.values.update_terms import UpdateTerms


@dataclass(eq=False, slots=True, weakref_slot=True)
class DistKey:
    """The state that one worker keeps for one key of a distributed store.

    Attributes:
        template: The key's shape and dtype, and the kind of array that it was initialized with.
        first: The server that holds the first chunk. Later chunks go to the following servers in turn.
        on_one_server: Whether server `first` holds all chunks.
        staleness: The staleness bound as in `Config`, or -1 for no bound.
        round: The number of this worker's pushes.
        epoch: The number of assignments (init, broadcast) that this worker took part in.
        pulled_round: The round of the latest pull.
        aborts_raised_until: This worker has raised the errors of all aborted rounds up to this one. `exchange` has an
            example.
        has_aborted_residual: Whether the encoder still holds a part of the gradient of an aborted round.
        follows_discard: Whether the next push must make the servers drop their part of a discarded gradient.
        entered: False while the servers do not wait for this worker's pushes yet (`startup/assign`). Its pulls then get
            the current values, without waiting for a round.
        extrapolated: Whether the servers scale a sum up to compensate for missing workers.
        lossless: If set, this worker asks for lossless pulls where the compression allows them.
        left_out: How often, and when last, the servers left this worker's push out of a round as faulty.
        sent_as: The pushed bytes, by codec.
        elements: The number of elements of the whole key.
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
    follows_discard: bool = False
    first: int = 0
    entered: bool = True
    sync: bool = True
    """Whether the servers sum the pushes of all workers in rounds, instead of applying each push at once."""
    average: bool = False
    extrapolated: bool = False
    lossless: LosslessContext | None = None
    trainable: bool = True
    """False for a key that holds the sum of its last round: no optimizer or codec applies to it."""
    contribution: Contribution | None = None
    """The `Contribution` that the key's latest push belonged to, if any."""
    terms: UpdateTerms | None = None
    """The optimizer's update count and gradient scale, which are sent with the current push."""
    left_out: LeftOut | None = None
    counters: Counters = field(default_factory=Counters)
    sent_as: Counter[str] = field(default_factory=Counter)
    receiver: Receiver = field(default_factory=Receiver)
    _params: tuple[CompressionPolicy | None, Params] = field(default=(None, RAW), init=False)
    """The cache of `params`: the last policy, and the codec parameters that it gave for this key."""
    elements: int = field(init=False)
    nbytes: int = field(init=False)
    chunks: range = field(init=False)
    is_small: bool = field(init=False)
    encoder: KeyEncoder = field(init=False)
    _parts: list[slice] = field(init=False)
    """The slice of the flattened key that each chunk covers."""

    def __post_init__(self) -> None:
        """Derive the key's size and chunk ranges from `template`, and create its encoder."""
        self.elements = math.prod(self.template.shape)
        self.chunks = range(chunk_count(self.elements, self.chunk_elements))
        self._parts = [slice(*chunk_range(chunk, self.elements, self.chunk_elements)) for chunk in self.chunks]
        self.nbytes = self.elements * self.dtype.itemsize
        self.is_small = len(self.chunks) == 1 and not self.template.row_sparse
        """Whether the key is dense and has a single chunk."""
        self.encoder = self.new_encoder()

    def params(self, policy: CompressionPolicy | None) -> Params:
        """Return the codec parameters for this key's pushes under `policy`, which are cached.

        The result is `RAW` without a policy, and for a key that is not trainable.
        """
        if policy is None:
            return RAW

        # The cache is a pair of the last policy and its parameters.
        if self._params[0] is not policy:
            self._params = policy, policy.params_for(self.key, self.elements, self.dtype) if self.trainable else RAW
        return self._params[1]

    def feedback(self, policy: CompressionPolicy | None) -> Feedback | None:
        """Return access to the state that this key's pushes leave under `policy`, or None if they leave none."""
        params = self.params(policy)
        if params is RAW or not has_feedback(params):
            return None

        def roll_back(state: Mapping[str, Any]) -> None:
            """Restore the encoder, and note for the next push whether the servers have state too."""
            self.encoder.load_state(state)
            self.follows_discard = params.pull != "none" or make_codec(params).accumulates

        return Feedback(self.encoder.state, roll_back)

    def new_encoder(self) -> KeyEncoder:
        """Return a new encoder for this key, with no residual or other codec state."""
        return KeyEncoder(
            self.key,
            self.elements,
            self.dtype,
            rank=self.rank,
            chunk_elements=self.chunk_elements,
            shape=self.template.shape,
            raw_on_error=True,
        )

    def continue_from(self, old: DistKey) -> None:
        """Take over the round and statistics of `old`, the key that this one redefines, and advance the epoch.

        The epoch stays that of `old` if `old` has not entered the rounds. Of the encoder, only the count of earlier
        rounds is carried over, and not the residual.
        """
        # The epoch counts assignments. A replacement that has not entered the rounds yet assigns nothing.
        self.epoch = old.epoch + old.entered
        self.round = old.round
        self.counters = old.counters
        self.sent_as = old.sent_as
        self.encoder.earlier = old.encoder.earlier

    def place(self, first: int, on_one_server: bool) -> None:
        """Set `first` and `on_one_server` to the placement that rank 0 has chosen. Nothing is sent."""
        self.first = first
        self.on_one_server = on_one_server

    def choose_receiver(self, policy: CompressionPolicy | None) -> None:
        """Set `receiver` to the kind that `policy` calls for: uncompressed, compressed or lossless pulls.

        A receiver that is already of the right kind is kept, along with its copy of the value.
        """
        policy = policy if self.trainable else None
        codec = None if policy is None else policy.pull_codec_for(self.key, self.elements, self.dtype)

        # The pull codec leaves a key of this shape uncompressed.
        if codec is not None and not codec.compresses(self.template.shape):
            self.receiver = Receiver()

            # These uncompressed pulls must not hold up the compressed pulls that are queued behind them.
            self.receiver.credit = HeldCopy.credit
        elif codec is not None:
            if not isinstance(self.receiver, HeldCopy):
                self.receiver = HeldCopy(self.key, self.elements, self.dtype, self.chunk_elements)
        elif self.lossless is not None and self._has_lossless_pulls(policy):
            if not isinstance(self.receiver, LosslessReceiver):
                self.receiver = LosslessReceiver(
                    context=self.lossless,
                    key=self.key,
                    rank=self.rank,
                    elements=self.elements,
                    dtype=self.dtype,
                    chunk_elements=self.chunk_elements,
                )
            self.receiver.set_push_params(self.params(policy))
        else:
            self.receiver = Receiver()

    def _has_lossless_pulls(self, policy: CompressionPolicy | None) -> bool:
        """Return whether the key qualifies for lossless pulls: it is dense, synchronous, and suitably compressed."""
        is_dense_and_sync = self.sync and not self.template.row_sparse
        return is_dense_and_sync and suits_lossless_pulls(self.params(policy), self.elements, self.dtype)

    @property
    def rounds_in_all(self) -> int:
        """The key's rounds in the whole training run, including those before this job or restored by `load`."""
        return self.round + self.encoder.earlier

    @property
    def dtype(self) -> DType:
        return self.template.dtype

    def part(self, chunk: int) -> slice:
        """Return the slice of the flattened key that a chunk covers."""
        return self._parts[chunk]

    def chunk_bytes(self, chunk: int) -> int:
        """Return the uncompressed size of a chunk in bytes."""
        part = self._parts[chunk]
        return int(part.stop - part.start) * self.dtype.itemsize

    @property
    def raw_pulled_bytes(self) -> int:
        """The bytes that the key's pulls so far would have taken without compression: their count times `nbytes`."""
        return self.counters.pulls * self.nbytes

    @property
    def placement_sizes(self) -> list[int]:
        """The sizes in bytes of the units that are placed on servers: the entire key, or each chunk."""
        if self.on_one_server:
            return [self.nbytes]
        return [self.chunk_bytes(chunk) for chunk in self.chunks]

    def server(self, chunk: int) -> int:
        """Return the rank of the server that holds a chunk."""
        return (self.first + (0 if self.on_one_server else chunk)) % self.num_servers

    @property
    def servers(self) -> set[int]:
        """The ranks of all servers that hold a chunk of this key."""
        # Chunks go to the servers in turn, so the first `num_servers` chunks cover all that are used.
        return {self.server(chunk) for chunk in self.chunks[: self.num_servers]}

    def entry(self) -> KeyEntry:
        """Return the description of this key that the servers receive when it is assigned or declared."""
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
        """The last round whose abort the next pull need not report: its `report_aborts_after`.

        It is the round of the latest pull, but at most the one before the current round, or `aborts_raised_until` if
        that is later.
        """
        # Earlier pulls have reported the aborted rounds up to theirs. A pull of the current round may have failed for
        # another reason, such as a timeout, so that round is reported again.
        reported = self.pulled_round if self.pulled_round < self.round else self.round - 1
        return reported if reported > self.aborts_raised_until else self.aborts_raised_until

    def pull_entry(self, chunk: int) -> ChunkEntry:
        """Return the entry of a `Pull` message that asks for a chunk's value after all pushes of this worker.

        It names the key's current round and epoch, and `reported`. Before the key has `entered`, the round is 0, which
        waits for no push.
        """
        return ChunkEntry(self.key, chunk, self.round if self.entered else 0, self.epoch, self.reported)

    def reduce(self, arrays: Sequence[Any], on_device: bool) -> Any:
        """Return the flat sum of `arrays`, one for each device, added in their order and in the key's dtype.

        A single array is only flattened, without a copy. With `on_device`, CuPy arrays stay on their device.
        """
        # A lazy difference, such as a pseudo-gradient, is passed on without being computed.
        if len(arrays) == 1 and isinstance(arrays[0], LazyDifference):
            return arrays[0]

        flats = [flattened(array, self.key, self.dtype, on_device) for array in arrays]
        if len(flats) == 1:
            return flats[0]

        # Half precision overflows here as it would on one device.
        with device_context(flats[0]), np.errstate(over="ignore"):
            return sum_in_order(flats, self.dtype).astype(self.dtype, copy=False)

    def prepare(self, flat: Any, params: Params) -> PreparedGradient:
        """Validate the next round's gradient on its device, and return it ready to encode (`KeyEncoder.prepare`)."""
        with device_context(flat):
            return self.encoder.prepare(flat, params, self.round + 1)


def listed(keys: Sequence[DistKey]) -> str:
    """Return a phrase that names `keys` in a message: "key 'w'", or "5 keys ('a', 'b', 'c', ...)"."""
    if len(keys) == 1:
        return f"key {keys[0].key!r}"
    names = ", ".join(repr(key.key) for key in keys[:3])
    ellipsis = ", ..." if len(keys) > 3 else ""
    return f"{len(keys)} keys ({names}{ellipsis})"


def collect_stats(keys: Sequence[DistKey], num_servers: int) -> dict[str, Any]:
    """Return the result of `KVStore.stats` for `keys`, with the pushed bytes of each server under "servers".

    A server's bytes are not measured, but follow from its share of each key's elements.
    """
    stats = stats_of((key.key, key.counters, [key.encoder.sent]) for key in keys)

    # Charge each chunk's share of its key's counters to the server that holds the chunk.
    bytes_by_server = {server: {"raw_bytes": 0.0, "sent_bytes": 0.0} for server in range(num_servers)}
    for key in keys:
        for chunk in key.chunks:
            span = key.part(chunk)
            share = (span.stop - span.start) / max(key.elements, 1)
            for name, count in bytes_by_server[key.server(chunk)].items():
                bytes_by_server[key.server(chunk)][name] = count + getattr(key.counters, name) * share

    rounded_bytes = {
        server: {name: round(count) for name, count in counts.items()} for server, counts in bytes_by_server.items()
    }
    return stats | {"servers": rounded_bytes}
