"""The kinds of push. Each produces the parts of one round of one key, and `push_parts` collects them into batches.

The push of a row-sparse key is in `rows/parts.py`. `prepare.py` chooses the kind.
"""

from __future__ import annotations

import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeAlias

import numpy as np

from kvstore.compression.encoder import EncodedChunk, Prepared
from kvstore.distributed.destination import Destination, pull_parts
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Part, Push
from kvstore.errors import KVStoreError, NonFiniteError, to_wire
from kvstore.network.joined import LARGEST_MEAN
from kvstore.network.messages import PushEntry
from kvstore.runtime.trace import ENCODE, Trace
from kvstore.shared_types import Failure
from kvstore.values.arrays import is_cupy, steps_on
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
    """One `round` of one `key`, validated but not encoded yet. It has so many `parts`, not counting pulls."""

    may_linger = False
    """Whether it is so small that it may wait for a pull, to be sent with it (`direct`)."""

    def __init__(self, key: DistKey, parts: int, flat: Any = _NO_VALUES) -> None:
        self.key = key
        self.round = key.round + 1
        self.parts = parts
        self.flat = flat
        """The values that it reads while it is encoded."""

    @abstractmethod
    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Yield the pushes as they are encoded. With a `destination`, also yield the pulls of the round's result."""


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
        self._prepared = prepared
        self._workers = workers
        self._chunk_norms = tuple(chunk_norms)
        self._work = work
        self._bits = bits

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        key, prepared = self.key, self._prepared
        if prepared.done is not None:
            key.counters.encode_seconds += prepared.done.seconds
        started = time.perf_counter()
        chunks: Iterable[EncodedChunk]
        if len(key.chunks) == 1 and prepared.done is None and type(prepared.flat) is np.ndarray:
            chunks = (key.encoder.encode_single(prepared),)
        else:
            chunks = steps_on(prepared.flat, key.encoder.encode(prepared))
        for chunk in chunks:
            key.counters.encode_seconds += time.perf_counter() - started
            if trace is not None:
                trace.add(ENCODE, key.key, self.round, started)
            push = push_of(key, self.round, chunk, priority, self._workers, self._chunk_norms, self._work, self._bits)
            parts: list[Part] = [push]
            if destination is not None:  # a chunk's result can arrive while later chunks are still being encoded
                for index in range(chunk.index, chunk.index + push.stands_for):
                    parts.append(destination.pull(index, priority))
            yield parts, max(chunk.nbytes, chunk.raw_nbytes // 3)
            started = time.perf_counter()
        if destination is not None:
            key.pulled_round = self.round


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
        if destination is not None:
            yield pull_parts([destination], priority), 0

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
        if destination is not None:
            yield pull_parts([destination], priority), 0


def push_of(
    key: DistKey,
    round: int,
    chunk: EncodedChunk,
    priority: int,
    workers: int = 1,
    chunk_norms: tuple[float, ...] = (),
    work: Work | None = None,
    pull_bits: int | None = None,
) -> Push:
    """Count an encoded chunk of a dense key as sent, and return its part."""
    size = chunk.nbytes
    key.counters.raw_bytes += chunk.raw_nbytes
    key.counters.sent_bytes += size
    key.sent_as[chunk.codec] += size
    entry = PushEntry(
        key=key.key,
        chunk=chunk.index,
        round=round,
        codec=chunk.wire_name,
        meta=dict(chunk.payload.meta),
        whole=chunk.whole,
        workers=workers,
        magnitude=_magnitude_of(key),
        norms=chunk_norms if chunk.whole else chunk_norms[chunk.index : chunk.index + 1],
        work=work,
        terms=key.terms,
        pull_bits=pull_bits,
    )
    stands_for = len(key.chunks) if chunk.whole else 1
    view = memoryview(chunk.payload.data)
    frame = view if size > LARGEST_MEAN else view.tobytes()  # the garbage collector would track the view
    return Push(key.server(chunk.index), entry, frame, priority, stands_for)


def push_parts(
    pushes: Sequence[KeyPush],
    destinations: Sequence[Destination] | None,
    priority: int,
    trace: Trace | None = None,
    starts_small: bool = False,
) -> Iterator[list[Part]]:
    """Encode gradients, and request the new values where `destinations` are given; yields batches of parts.

    Counts a round for each key first. If a codec fails, the chunks that it encoded before are still sent, because
    residuals and the state of codecs count them as sent. With `starts_small`, batches double up to their full size, so
    that the link does not wait for the first.
    """
    for push in pushes:
        push.key.round = push.round
    batch: list[Part] = []
    batch_bytes, limit = 0, BATCH_BYTES // 4 if starts_small else BATCH_BYTES
    try:
        for push, destination in itertools.zip_longest(pushes, destinations or ()):
            push.key.counters.pushes += 1
            for parts, size in push.produce(destination, priority, trace):
                batch += parts
                batch_bytes += size
                if batch_bytes >= limit:
                    yield batch
                    batch, batch_bytes, limit = [], 0, min(2 * limit, BATCH_BYTES)
    except GeneratorExit:  # the consumer of the batches has failed
        raise
    except BaseException:
        yield batch
        raise
    yield batch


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
