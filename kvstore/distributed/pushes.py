"""The kinds of push. Each produces the parts of one round of one key, and `push_parts` collects them into batches.

The push of a row-sparse key is in `rows/parts.py`. `traffic.py` and `prepare.py` choose the kind.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from kvstore.compression.concatenated import PreparedBucket
from kvstore.compression.encoder import EncodedChunk, PreparedGradient
from kvstore.compression.policy import RAW
from kvstore.distributed.destination import Destination, Target, pull_parts
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Part, PushPart
from kvstore.distributed.plan import Bucket
from kvstore.errors import KVStoreError, NonFiniteError, to_wire
from kvstore.network.joined import MAX_MEAN_FRAME_BYTES
from kvstore.network.messages.data import PushBucket, PushEntry
from kvstore.runtime.trace import ENCODE, Trace
from kvstore.shared_types import Failure, Frame
from kvstore.values.arrays import is_cupy, steps_on
from kvstore.values.dtypes import NDArray
from kvstore.values.machine_sum import MachineSum
from kvstore.values.magnitude import Magnitude
from kvstore.values.work import Work

BATCH_BYTES = 4 << 20
"""The bytes that are handed to the background thread at once.

A batch is large enough to fuse small keys, and small enough to overlap encoding with sending. A compressed chunk counts
with at least a third of its uncompressed size, which accounts for the time to encode it.
"""
MAX_ABORT_REASON_CHARS = 500
"""The maximum length in characters of the reason for an aborted round, which is sent with each chunk."""

type Produced = tuple[Sequence[Part], int]
"""Parts that are ready to be sent, and the bytes that they count toward a batch."""
_NO_VALUES = np.empty(0)


class KeyPush(ABC):
    """The next round's gradient of one key or one bucket, validated but not yet encoded.

    Attributes:
        key: The key, or the first key of the bucket.
        parts: The number of `PushPart` parts that `produce` yields. Pulls are not counted.
        flat: The values that are read during encoding.
    """

    def __init__(self, key: DistKey, parts: int, flat: Any = _NO_VALUES) -> None:
        """Prepare the push of the round after `key.round`, without advancing the key's round number."""
        self.key = key
        self.round = key.round + 1
        self.parts = parts
        self.flat = flat
        self.pulled: object = key
        """The `key` of the destination that is pulled right after this push. Others follow the last push."""

    @abstractmethod
    def produce(self, destination: Any, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Encode the gradient, and yield its parts as they become ready, with the bytes that they add to a batch.

        `destination` receives this key's result in a `pushpull`, and is None otherwise.
        """


class DensePush(KeyPush):
    """The push of one dense key's gradient, or of the summed gradients of several `workers` of one machine.

    `chunk_norms`, `work` and `bits` are those of a `PseudoGradient`, and are sent with the chunks.
    """

    def __init__(
        self,
        key: DistKey,
        prepared: PreparedGradient,
        workers: int = 1,
        chunk_norms: Sequence[float] = (),
        work: Work | None = None,
        bits: int | None = None,
    ) -> None:
        """Keep the validated gradient and the values that are sent with its chunks. Nothing is encoded yet."""
        flat = prepared.flat

        # The servers' running sum of increments contains a discarded gradient. An uncompressed round restarts that sum.
        if key.follows_discard and prepared.codec is not None and prepared.codec.accumulates:
            prepared = key.encoder.prepare(flat, RAW, prepared.round)

        # For a gradient that was encoded on its GPU, the sample is fingerprinted, which needs no more kernel launches.
        if prepared.done is not None and is_cupy(flat):
            flat = prepared.done.samples[0] if prepared.done.samples else _NO_VALUES

        super().__init__(key, prepared.parts, flat)
        self.prepared = prepared
        self._workers = workers
        self._chunk_norms = tuple(chunk_norms)
        self._work = work
        self._bits = bits

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Encode the gradient chunk by chunk, and yield each chunk's `PushPart`, followed by its pulls in a `pushpull`.

        This also updates the key's statistics and the trace.
        """
        key = self.key
        prepared = self.prepared
        if prepared.done is not None:
            key.counters.encode_seconds += prepared.done.seconds

        # Choose how to encode: under the lock of a codec that another thread decodes with, by the fast path for one
        # chunk of NumPy, or chunk by chunk on the gradient's device.
        started = time.perf_counter()
        chunks: Iterable[EncodedChunk]
        if (lock := key.receiver.codec_lock) is not None:
            chunks = _each_holding(lock, steps_on(prepared.flat, key.encoder.encode(prepared)))
        elif len(key.chunks) == 1 and prepared.done is None and type(prepared.flat) is np.ndarray:
            chunks = (key.encoder.encode_single(prepared),)
        else:
            chunks = steps_on(prepared.flat, key.encoder.encode(prepared))

        for chunk in chunks:
            sent_bytes = chunk.nbytes
            key.counters.encode_seconds += time.perf_counter() - started
            key.counters.raw_bytes += chunk.raw_nbytes
            key.counters.sent_bytes += sent_bytes
            key.sent_as[chunk.codec] += sent_bytes
            if trace is not None:
                trace.add(ENCODE, key.key, self.round, started)

            push = self._part(chunk, priority)
            key.receiver.note_push(push.server, push.entry, push.frame)
            parts: list[Part] = [push]

            # A chunk's result can arrive while later chunks are still being encoded.
            if destination is not None:
                parts += [destination.pull(chunk.index + index, priority) for index in range(push.num_chunks)]

            # A compressed chunk counts with at least a third of its raw size, for the time that it took to encode.
            yield parts, max(sent_bytes, chunk.raw_nbytes // 3)
            started = time.perf_counter()

        key.follows_discard = False
        if destination is not None:
            key.pulled_round = self.round

    def _part(self, chunk: EncodedChunk, priority: int) -> PushPart:
        """Wrap an encoded chunk in a `PushPart` with its message entry, addressed to the chunk's server."""
        key = self.key

        # A payload of the whole key carries the norms of all chunks, and any other only its own.
        norms = self._chunk_norms if chunk.whole else self._chunk_norms[chunk.index : chunk.index + 1]
        entry = PushEntry(  # Keyword arguments would take several times as long.
            key.key,
            chunk.index,
            self.round,
            chunk.wire_name,
            dict(chunk.payload.meta),
            chunk.whole,
            None,
            self._workers,
            _magnitude_of(key),
            norms,
            self._work,
            key.terms,
            self._bits,
            None,
            key.follows_discard,
        )
        frame = frame_of(chunk.payload.data)
        return PushPart(key.server(chunk.index), entry, frame, priority, len(key.chunks) if chunk.whole else 1)


class BucketPush(KeyPush):
    """The push of a bucket, whose gradients are concatenated and encoded in one pass: uncompressed or with `2bit`."""

    def __init__(self, bucket: Bucket, prepared: PreparedBucket) -> None:
        """Set up a push of a single part, which is sent under the bucket's first key. Nothing is encoded yet."""
        super().__init__(bucket.keys[0], parts=1)

        # This push follows all gradients that are not copied, so its `out` may overlap any of them.
        self.pulled = bucket

        self.prepared = prepared
        self._bucket = bucket

    @classmethod
    def of(cls, bucket: Bucket, flats: Sequence[NDArray]) -> BucketPush | None:
        """Concatenate and validate a bucket's gradients, and return their push.

        Return None if the keys have to be encoded one by one, for example because of their codec or different `terms`
        (the optimizer's update count and gradient scale), or because one `follows_discard`.
        """
        if not bucket.encoder.is_supported:
            return None

        # One entry has one set of terms for the optimizer. If a key has others, `rounds` comes out shorter than
        # `flats`.
        terms = bucket.keys[0].terms
        rounds = [key.round + 1 for key in bucket.keys if key.terms is terms and not key.follows_discard]
        flat = flats[0].copy() if len(flats) == 1 else np.concatenate(flats)
        prepared = bucket.encoder.prepare(flat, rounds) if len(rounds) == len(flats) else None
        return None if prepared is None else cls(bucket, prepared)

    def produce(self, destination: Any, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Encode the whole bucket, update its keys' statistics, and yield a single `PushPart`.

        It yields no pulls, and ignores `destination`. If the keys are pulled separately, each key's receiver is told of
        its part of the payload.
        """
        bucket = self._bucket
        started = time.perf_counter()
        payload = bucket.encoder.encode(self.prepared)
        seconds_per_key = (time.perf_counter() - started) / len(bucket.keys)
        if trace is not None:  # With a trace, each key is a bucket of its own.
            trace.add(ENCODE, self.key.key, self.round, started)

        for key, size in zip(bucket.keys, payload.sizes, strict=True):
            counters = key.counters
            counters.raw_bytes += key.nbytes
            counters.sent_bytes += size
            counters.encode_seconds += seconds_per_key
            key.sent_as[payload.codec] += size

        # A bucket of one key is sent as an ordinary push.
        if len(bucket.keys) == 1:
            meta: dict[str, Any] = {"threshold": payload.thresholds[0]} if payload.thresholds else {}
            entry = PushEntry(self.key.key, 0, self.round, payload.codec, meta, terms=self.key.terms)
        else:
            bucket_entry = PushBucket(bucket.names, list(self.prepared.rounds), payload.sizes, payload.thresholds)
            entry = PushEntry(self.key.key, 0, self.round, payload.codec, terms=self.key.terms, bucket=bucket_entry)
        push = PushPart(bucket.server, entry, frame_of(payload.data), priority, keys=len(bucket.keys))

        # A lossless pull of a single key may build on that key's part of the payload.
        if bucket.is_pulled_by_key():
            for key, entry_and_frame in zip(bucket.keys, entry.split(push.frame), strict=True):
                key.receiver.note_push(bucket.server, *entry_and_frame)

        # As in `DensePush`, the bucket counts toward the batch with at least a third of its raw size.
        yield [push], max(push.size, bucket.nbytes // 3)


class EmptyPush(KeyPush):
    """The push of a worker whose gradient is part of another worker's `MachineSum`. It has no payload.

    `momentum` is the momentum factor of the key's codec.
    """

    def __init__(self, key: DistKey, value: MachineSum, momentum: float) -> None:
        """Set up a push of one part for each chunk, and keep `value`, which later receives the residual."""
        super().__init__(key, len(key.chunks))
        self._value = value
        self._momentum = momentum

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Hand the key's residual to the caller, and yield an empty `PushPart` with `workers=0` for each chunk.

        The residual goes to the `MachineSum`. All parts are yielded together, and count as 0 bytes. `destination` is
        ignored.
        """
        key = self.key
        self._hand_over_residual()
        entries = [PushEntry(key.key, chunk, self.round, "none", workers=0, terms=key.terms) for chunk in key.chunks]
        yield [PushPart(key.server(entry.chunk), entry, b"", priority) for entry in entries], 0

    def _hand_over_residual(self) -> None:
        """Move the encoder's residual and momentum to the `MachineSum`, because this worker will not send them.

        The encoder is reset. The sum's `residual` is set to the residual plus m / (1 - m) times the momentum, for the
        momentum factor m. It is left alone if the encoder had neither.
        """
        state = self.key.encoder.state()
        self.key.encoder.reset()

        # With factor m, the momentum would have added m + m^2 + ... times itself to later pushes.
        factors = {"residual": 1.0, "momentum": self._momentum / (1 - self._momentum)}
        unsent = [state[name] * factor for name, factor in factors.items() if name in state]
        if unsent:
            self._value.residual = sum(unsent[1:], unsent[0])


class WithheldPush(KeyPush):
    """The push of a `Contribution` that is not finite. Each chunk carries `error` in place of a payload.

    A contribution is one worker's pseudo-gradients of a round, which the servers accept or reject together.
    """

    def __init__(self, key: DistKey, error: NonFiniteError) -> None:
        """Set up a push of one part for each chunk of the key, and keep the `error` that they will carry."""
        super().__init__(key, len(key.chunks))
        self._error = error

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Yield an empty `PushPart` for each chunk, with the error and the contribution's magnitude, as 0 bytes."""
        yield abort_parts([self.key], priority, self._error, _magnitude_of(self.key)), 0


def _each_holding(lock: threading.Lock, chunks: Iterator[EncodedChunk]) -> Iterator[EncodedChunk]:
    """Yield the chunks, holding `lock` while each one is encoded.

    The lock is free in between, so that the background thread never waits for long.
    """
    while True:
        with lock:
            chunk = next(chunks, None)
        if chunk is None:
            return
        yield chunk


def frame_of(data: Any) -> Frame:
    """Return a payload as a frame: a memoryview if it is long, and a copy in `bytes` if it is short.

    Short payloads are copied because the garbage collector would track a view.
    """
    view = memoryview(data)
    return view if view.nbytes > MAX_MEAN_FRAME_BYTES else view.tobytes()


def push_parts(
    pushes: Sequence[KeyPush],
    destinations: Sequence[Target] | None,
    priority: int,
    trace: Trace | None = None,
    starts_small: bool = False,
) -> Iterator[list[Part]]:
    """Encode `pushes`, and yield their parts in batches of about `BATCH_BYTES`, with the pulls of `destinations`.

    The keys' round numbers must already have advanced. If a codec fails, the chunks that it encoded before are still
    yielded, because residuals and codec state count them as sent. With `starts_small`, batches double up to their full
    size, so that the link does not wait long for the first.
    """
    # A destination leaves this dict when its pulls follow its push. Any that remain are pulled in the last batch.
    unpulled: dict[object, Target] = (
        {destination.key: destination for destination in destinations} if destinations else {}
    )
    batch: list[Part] = []
    batch_bytes = 0
    batch_limit = BATCH_BYTES // 4 if starts_small else BATCH_BYTES

    try:
        for push in pushes:
            destination = unpulled.pop(push.pulled, None)
            for parts, size in push.produce(destination, priority, trace):
                batch += parts
                batch_bytes += size
                if batch_bytes >= batch_limit:
                    yield batch
                    batch = []
                    batch_bytes = 0
                    batch_limit = min(2 * batch_limit, BATCH_BYTES)

            # A `DensePush` has already pulled each chunk after its push.
            if destination is not None and not isinstance(push, DensePush):
                batch += pull_parts([destination], priority)
    except GeneratorExit:  # The consumer of the batches has failed.
        raise
    except BaseException:
        # Hand over the chunks that were encoded before the failure, and re-raise it when the generator is resumed.
        yield batch
        raise

    yield [*batch, *pull_parts([*unpulled.values()], priority)] if unpulled else batch


def abort_parts(
    keys: Iterable[DistKey], priority: int, error: KVStoreError, magnitude: Magnitude | None = None
) -> list[PushPart]:
    """Return an empty `PushPart` for each chunk of `keys`, which carries `error` as the reason for not pushing.

    The parts belong to each key's last counted round. Servers ignore them for chunks that were already pushed. They
    abort the round, unless a non-finite `magnitude` lets it complete without this worker.
    """
    name, text, facts = to_wire(error)
    failure = Failure(name, text[:MAX_ABORT_REASON_CHARS], facts)

    parts = []
    for key in keys:
        for chunk in key.chunks:
            entry = PushEntry(key.key, chunk, key.round, "none", failure=failure, magnitude=magnitude)
            parts.append(PushPart(key.server(chunk), entry, b"", priority))
    return parts


def _magnitude_of(key: DistKey) -> Magnitude | None:
    """Return the magnitude of the contribution that the key's push belongs to, or None if there is none."""
    if key.contribution is None:
        return None
    return key.contribution.magnitude
