"""The kinds of push. Each produces the parts of one round of one key, and `push_parts` collects them into batches.

The push of a row-sparse key is in `rows/parts.py`. `traffic.py` and `prepare.py` choose the kind.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeAlias

import numpy as np

from kvstore.compression.concatenated import PreparedBucket
from kvstore.compression.encoder import EncodedChunk, Prepared
from kvstore.distributed.destination import Destination, Target, pull_parts
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Part, Push
from kvstore.distributed.plan import Bucket
from kvstore.errors import KVStoreError, NonFiniteError, to_wire
from kvstore.network.joined import LARGEST_MEAN
from kvstore.network.messages.data import PushBucket, PushEntry
from kvstore.runtime.trace import ENCODE, Trace
from kvstore.shared_types import Failure, Frame
from kvstore.values.arrays import is_cupy, steps_on
from kvstore.values.dtypes import NDArray
from kvstore.values.machine_sum import MachineSum
from kvstore.values.magnitude import Magnitude
from kvstore.values.work import Work

BATCH_BYTES = 4 << 20
"""What the sending thread gets at once: large enough to fuse small keys, small enough to overlap.

A compressed chunk counts with at least a third of its uncompressed size, which stands for the time to encode it.
"""
LONGEST_REASON = 500
"""Characters of the reason for an aborted round that are sent with each chunk."""

Produced: TypeAlias = tuple[Sequence[Part], int]
"""Parts that are ready to be sent, and the bytes that they count toward a batch."""
_NO_VALUES = np.empty(0)


class KeyPush(ABC):
    """The next round of a `key`, or of a bucket that begins with it, validated but not encoded yet.

    It has so many `parts`, not counting pulls. `flat` has the values that it reads while it is encoded.
    """

    def __init__(self, key: DistKey, parts: int, flat: Any = _NO_VALUES) -> None:
        self.key = key
        self.round = key.round + 1
        self.parts = parts
        self.flat = flat
        self.pulled: object = key
        """The `key` of the destination that is pulled right after it. Other destinations follow the last push."""

    @abstractmethod
    def produce(self, destination: Any, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Yield the pushes as they are encoded. `destination` is where this key's result goes, if it is pulled."""


class DensePush(KeyPush):
    """A dense gradient, or the sum of the gradients of so many `workers` of one machine."""

    def __init__(
        self,
        key: DistKey,
        prepared: Prepared,
        workers: int = 1,
        chunk_norms: Sequence[float] = (),
        work: Work | None = None,
        bits: int | None = None,
    ) -> None:
        flat = prepared.flat
        if prepared.done is not None and is_cupy(flat):  # its sample is fingerprinted, which needs no more launches
            flat = prepared.done.samples[0] if prepared.done.samples else _NO_VALUES
        super().__init__(key, prepared.parts, flat)
        self.prepared = prepared
        self._workers = workers
        self._chunk_norms = tuple(chunk_norms)
        self._work = work
        self._bits = bits

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        key = self.key
        prepared = self.prepared
        if prepared.done is not None:
            key.counters.encode_seconds += prepared.done.seconds

        started = time.perf_counter()
        chunks: Iterable[EncodedChunk]
        if (lock := key.receiver.codec_lock) is not None:
            chunks = _each_holding(lock, steps_on(prepared.flat, key.encoder.encode(prepared)))
        elif len(key.chunks) == 1 and prepared.done is None and type(prepared.flat) is np.ndarray:
            chunks = (key.encoder.encode_single(prepared),)
        else:
            chunks = steps_on(prepared.flat, key.encoder.encode(prepared))

        for chunk in chunks:
            size = chunk.nbytes
            key.counters.encode_seconds += time.perf_counter() - started
            key.counters.raw_bytes += chunk.raw_nbytes
            key.counters.sent_bytes += size
            key.sent_as[chunk.codec] += size
            if trace is not None:
                trace.add(ENCODE, key.key, self.round, started)

            push = self._part(chunk, priority)
            key.receiver.note_push(push.server, push.entry, push.frame)
            parts: list[Part] = [push]
            if destination is not None:  # a chunk's result can arrive while later chunks are still being encoded
                parts += [destination.pull(chunk.index + index, priority) for index in range(push.stands_for)]
            yield parts, max(size, chunk.raw_nbytes // 3)
            started = time.perf_counter()
        if destination is not None:
            key.pulled_round = self.round

    def _part(self, chunk: EncodedChunk, priority: int) -> Push:
        key = self.key
        norms = self._chunk_norms if chunk.whole else self._chunk_norms[chunk.index : chunk.index + 1]
        entry = PushEntry(  # keywords would take several times as long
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
        )
        frame = frame_of(chunk.payload.data)
        return Push(key.server(chunk.index), entry, frame, priority, len(key.chunks) if chunk.whole else 1)


class BucketPush(KeyPush):
    """A bucket whose gradients are copied into one array, and encoded in one pass: uncompressed or with `2bit`."""

    def __init__(self, bucket: Bucket, prepared: PreparedBucket) -> None:
        super().__init__(bucket.keys[0], parts=1)
        self.pulled = bucket  # it follows all gradients that are not copied, so its `out` may overlap any of them
        self.prepared = prepared
        self._bucket = bucket

    @classmethod
    def of(cls, bucket: Bucket, flats: Sequence[NDArray]) -> BucketPush | None:
        """Copy and check the gradients of a bucket. Return None if its keys have to be encoded one by one."""
        if not bucket.encoder.is_supported:
            return None
        terms = bucket.keys[0].terms
        rounds = [key.round + 1 for key in bucket.keys if key.terms is terms]
        flat = flats[0].copy() if len(flats) == 1 else np.concatenate(flats)
        prepared = bucket.encoder.prepare(flat, rounds) if len(rounds) == len(flats) else None
        return None if prepared is None else cls(bucket, prepared)

    def produce(self, destination: Any, priority: int, trace: Trace | None) -> Iterator[Produced]:
        bucket = self._bucket
        started = time.perf_counter()
        payload = bucket.encoder.encode(self.prepared)
        seconds_per_key = (time.perf_counter() - started) / len(bucket.keys)
        if trace is not None:  # each key is then a bucket of its own
            trace.add(ENCODE, self.key.key, self.round, started)

        for key, size in zip(bucket.keys, payload.sizes, strict=True):
            counters = key.counters
            counters.raw_bytes += key.nbytes
            counters.sent_bytes += size
            counters.encode_seconds += seconds_per_key
            key.sent_as[payload.codec] += size

        if len(bucket.keys) == 1:
            meta: dict[str, Any] = {"threshold": payload.thresholds[0]} if payload.thresholds else {}
            entry = PushEntry(self.key.key, 0, self.round, payload.codec, meta, terms=self.key.terms)
        else:
            pushed = PushBucket(bucket.names, list(self.prepared.rounds), payload.sizes, payload.thresholds)
            entry = PushEntry(self.key.key, 0, self.round, payload.codec, terms=self.key.terms, bucket=pushed)
        push = Push(bucket.server, entry, frame_of(payload.data), priority, keys=len(bucket.keys))
        if bucket.is_pulled_by_key():
            for key, own in zip(bucket.keys, entry.split(push.frame), strict=True):
                key.receiver.note_push(bucket.server, *own)
        yield [push], max(push.size, bucket.nbytes // 3)


class EmptyPush(KeyPush):
    """The push of a worker whose gradient is part of another worker's `MachineSum`. `momentum` is the codec's."""

    def __init__(self, key: DistKey, value: MachineSum, momentum: float) -> None:
        super().__init__(key, len(key.chunks))
        self._value = value
        self._momentum = momentum

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        key = self.key
        self._hand_over_residual()
        entries = [PushEntry(key.key, chunk, self.round, "none", workers=0, terms=key.terms) for chunk in key.chunks]
        yield [Push(key.server(entry.chunk), entry, b"", priority) for entry in entries], 0

    def _hand_over_residual(self) -> None:
        """Move the key's error feedback to the caller, since no push of this worker would send it."""
        state = self.key.encoder.state()
        self.key.encoder.reset()
        # The momentum would have added m + m² + ... times itself to later pushes.
        factors = {"residual": 1.0, "momentum": self._momentum / (1 - self._momentum)}
        unsent = [state[name] * factor for name, factor in factors.items() if name in state]
        if unsent:
            self._value.residual = sum(unsent[1:], unsent[0])


class WithheldPush(KeyPush):
    """The push of a `Contribution` that is not finite: its chunks have `error` in place of a payload."""

    def __init__(self, key: DistKey, error: NonFiniteError) -> None:
        super().__init__(key, len(key.chunks))
        self._error = error

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        yield refusals([self.key], priority, self._error, _magnitude_of(self.key)), 0


def _each_holding(lock: threading.Lock, chunks: Iterator[EncodedChunk]) -> Iterator[EncodedChunk]:
    """Encode each chunk while holding `lock`. It is free in between, so that the other thread never waits for long."""
    while True:
        with lock:
            chunk = next(chunks, None)
        if chunk is None:
            return
        yield chunk


def frame_of(data: Any) -> Frame:
    """Return a payload's bytes as a frame. A short one is copied, since the garbage collector would track a view."""
    view = memoryview(data)
    return view if view.nbytes > LARGEST_MEAN else view.tobytes()


def push_parts(
    pushes: Sequence[KeyPush],
    destinations: Sequence[Target] | None,
    priority: int,
    trace: Trace | None = None,
    starts_small: bool = False,
) -> Iterator[list[Part]]:
    """Encode gradients, and request the new values where `destinations` are given; yields batches of parts.

    The keys must have counted the round. If a codec fails, the chunks that it encoded before are still sent, because
    residuals and the state of codecs count them as sent. With `starts_small`, batches double up to their full size, so
    that the link does not wait for the first.
    """
    unsent: dict[object, Target] = (
        {destination.key: destination for destination in destinations} if destinations else {}
    )
    batch: list[Part] = []
    batch_bytes = 0
    limit = BATCH_BYTES // 4 if starts_small else BATCH_BYTES
    try:
        for push in pushes:
            destination = unsent.pop(push.pulled, None)
            for parts, size in push.produce(destination, priority, trace):
                batch += parts
                batch_bytes += size
                if batch_bytes >= limit:
                    yield batch
                    batch = []
                    batch_bytes = 0
                    limit = min(2 * limit, BATCH_BYTES)
            if destination is not None and not isinstance(push, DensePush):  # that pulls each chunk after its push
                batch += pull_parts([destination], priority)
    except GeneratorExit:  # the consumer of the batches has failed
        raise
    except BaseException:
        yield batch
        raise
    yield [*batch, *pull_parts([*unsent.values()], priority)] if unsent else batch


def refusals(
    keys: Iterable[DistKey], priority: int, error: KVStoreError, magnitude: Magnitude | None = None
) -> list[Push]:
    """Return parts that give the servers the reason why the last counted round of `keys` is not pushed.

    Servers ignore them for chunks that were pushed before. They abort the round, unless a non-finite `magnitude` lets
    it complete without this worker.
    """
    name, text, facts = to_wire(error)
    failure = Failure(name, text[:LONGEST_REASON], facts)
    parts = []
    for key in keys:
        for chunk in key.chunks:
            entry = PushEntry(key.key, chunk, key.round, "none", failure=failure, magnitude=magnitude)
            parts.append(Push(key.server(chunk), entry, b"", priority))
    return parts


def _magnitude_of(key: DistKey) -> Magnitude | None:
    if key.contribution is None:
        return None
    return key.contribution.magnitude
