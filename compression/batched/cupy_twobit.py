"""Encodes the CuPy gradients of one call with `2bit`, in a few launches and waits for each device.

Making a `TwoBitBatch` checks the gradients, chooses thresholds and allocates all memory. It changes no encoder, so the
call can still be refused as a whole. `encode` then updates the residuals in place, and returns pushes that are `done`,
as those of `pushes.py` are. Gradients with NaN or infinity are left to `KeyEncoder.prepare`, which counts them.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec import structs

from kvstore.compression.codec import Array, Params, Payload
from kvstore.compression.codecs.twobit import TwoBit, sampled_lines, threshold_for
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.encoder import EncodedOnDevice, KeyEncoder, Prepared
from kvstore.compression.kernels.cuda import device, spans, twobit
from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.compression.registry import feedback_enabled
from kvstore.compression.sent_share import is_counted, weighed_sample


class Gradient(NamedTuple):
    """A flat, contiguous float32 array for the push `round` of an encoder, and what `batch_codec` has returned."""

    encoder: KeyEncoder
    flat: Array
    codec: TwoBit
    round: int


def batch_codec(encoder: KeyEncoder, params: Params, round: int) -> TwoBit | None:
    """Return the codec of a push, if a batch can encode it: with `2bit` and error feedback, and no chunk raw."""
    codec = encoder.codec_for(params, round)
    if type(codec) is not TwoBit or params.momentum or not feedback_enabled(codec):
        return None
    last = encoder.n - encoder.chunk_starts[-1]
    return codec if packed_size(last) < last * encoder.dtype.itemsize else None


class _Key:
    """A gradient with its residual, both also in `chunks`. The batch adds what it finds out and allocates."""

    def __init__(self, gradient: Gradient) -> None:
        self.encoder, self.flat, self.codec, self.round = gradient
        encoder = self.encoder
        flat = self.flat
        if encoder.residual is None:
            self.residual = device.zeros(encoder.n, np.float32, flat.device.id)
        else:
            self.residual = moved_to(flat, encoder.residual)
        parts = [slice(start, start + encoder.chunk_elements) for start in encoder.chunk_starts]
        self.chunks = [(flat[part], self.residual[part]) for part in parts]
        self.bound = 0.0
        self.thresholds: list[tuple[float, float]] = []
        """For each chunk, what an element sends and the least magnitude that does."""
        self.codes: list[slice] = []
        self.counters: list[slice] = []
        self.samples: list[slice] = []
        """These three are places in the device's buffer of results."""

    def prepared(self) -> Prepared:
        return Prepared(self.encoder, self.flat, self.codec, True, self.round, 0, self.bound)


class TwoBitBatch:
    """`prepared` has the pushes that it will encode, by their encoders. With `to_host`, their codes are copied there.

    Raises MemoryError, or whatever CuPy raises if it cannot compile.
    """

    def __init__(self, gradients: Sequence[Gradient], to_host: bool) -> None:
        started = time.perf_counter()
        by_device = defaultdict(list)
        for gradient in gradients:
            by_device[gradient.flat.device.id].append(_Key(gradient))
        self._batches = [_DeviceBatch(number, keys, to_host) for number, keys in by_device.items()]
        for batch in self._batches:  # all devices are at work before the host waits for the first
            batch.finish_checks()
        self.prepared = {key.encoder: key.prepared() for batch in self._batches for key in batch.keys}
        self._seconds = time.perf_counter() - started

    def encode(self, wanted: Sequence[KeyEncoder] | None = None) -> dict[KeyEncoder, Prepared]:
        """Encode the prepared pushes, or those of the `wanted` encoders. Pass each result to `KeyEncoder.encode`."""
        started = time.perf_counter()
        chosen = self.prepared.keys() if wanted is None else set(wanted)
        for batch in self._batches:
            batch.keys = [key for key in batch.keys if key.encoder in chosen]
        batches = [batch for batch in self._batches if batch.keys]
        for batch in batches:
            batch.start_encoding()
        results = [(key, done) for batch in batches for key, done in zip(batch.keys, batch.results(), strict=True)]
        each = (self._seconds + time.perf_counter() - started) / max(sum(encoder.n for encoder in chosen), 1)
        return {
            key.encoder: structs.replace(key.prepared(), done=structs.replace(done, seconds=each * key.encoder.n))
            for key, done in results
        }


class _DeviceBatch:
    """The keys of one device. Their results share a buffer: first the statistics of this round, if any, then codes."""

    def __init__(self, number: int, keys: list[_Key], to_host: bool) -> None:
        self.keys = keys
        self._number = number
        self._to_host = to_host
        chunks = [chunk for key in keys for chunk in key.chunks]
        automatic = [key for key in keys if key.codec.params.threshold == "auto"]
        sampled = [chunk for key in automatic for chunk in key.chunks]
        self._checks = device.zeros(len(chunks) + len(sampled), np.float32, number)
        twobit.largest_sums(chunks, self._checks[: len(chunks)])
        if automatic:
            lines = [sampled_lines(x.size, k.encoder.earlier + k.round) for k in automatic for x, _ in k.chunks]
            twobit.best_thresholds(sampled, lines, self._checks[len(chunks) :])

    def finish_checks(self) -> None:
        """Wait for the device, drop the keys that are not finite, and allocate the results of the others."""
        found = on_host(self._checks).tolist()
        peaks = iter(found)
        suitable = iter(found[sum(len(key.chunks) for key in self.keys) :])
        finite = []
        for key in self.keys:
            largest = [next(peaks) for _ in key.chunks]
            chosen = [next(suitable) if key.codec.params.threshold == "auto" else None for _ in key.chunks]
            if all(map(math.isfinite, largest)):
                key.bound = max(largest)
                key.thresholds = [_thresholds(key, *each) for each in zip(key.chunks, largest, chosen, strict=True)]
                finite.append(key)
        self.keys = finite
        self._allocate()

    def _allocate(self) -> None:
        size = 0

        def take(nbytes: int) -> slice:
            nonlocal size
            size += nbytes
            return slice(size - nbytes, size)

        for key in self.keys:
            if (sample := weighed_sample(key.encoder.n, key.round)) is not None:
                key.samples = [take(4 * len(range(key.encoder.n)[sample])) for _ in ("gradient", "residual")]
            if is_counted(key.round) and not self._to_host:  # the host counts the codes that it gets
                key.counters = [take(4) for _ in key.chunks]
        statistics = size
        for key in self.keys:
            key.codes = [take(packed_size(gradient.size)) for gradient, _ in key.chunks]
        allocate = device.zeros if any(key.counters for key in self.keys) else device.empty
        self._results = allocate(size, np.uint8, self._number)
        self._on_host = device.pinned_bytes(size if self._to_host else statistics)

    def start_encoding(self) -> None:
        results = self._results
        chunks = []
        for key in self.keys:
            counters = [results[place] for place in key.counters] or [None] * len(key.chunks)
            for pair, thresholds, codes, counter in zip(key.chunks, key.thresholds, key.codes, counters, strict=True):
                chunks.append(twobit.Chunk(*pair, *thresholds, results[codes], counter))
        twobit.quantise_all(chunks)
        samples = [
            (results[place].view(np.float32), source, sample.step)
            for key in self.keys
            if (sample := weighed_sample(key.encoder.n, key.round)) is not None
            for place, source in zip(key.samples, (key.flat, key.residual), strict=True)
        ]
        if samples:
            spans.sample(*zip(*samples, strict=True))

    def results(self) -> list[EncodedOnDevice]:
        """Return what each key has become. It waits for the device if the host needs codes or statistics."""
        host = self._on_host
        if host.size:
            device.copy_to_host(self._results[: host.size], host)
        codes = host if self._to_host else self._results
        results = []
        for key in self.keys:
            metas: list[dict[str, int | float | str]] = [{"threshold": threshold} for threshold, _ in key.thresholds]
            for meta, place in zip(metas, key.counters, strict=False):
                meta["count"] = int(host[place].view(np.uint32)[0])
            name = key.codec.params.type
            payloads = [(str(name), Payload(codes[place], meta)) for place, meta in zip(key.codes, metas, strict=True)]
            samples = [host[place].view(np.float32) for place in key.samples]
            results.append(EncodedOnDevice(payloads, key.residual, samples, 0.0))
        return results


def _thresholds(key: _Key, chunk: tuple[Array, Array], largest: float, suitable: float | None) -> tuple[float, float]:
    if suitable == 0 and largest:  # the sample has missed the few elements that are not zero
        with key.flat.device:
            suitable = threshold_for(*chunk, key.encoder.earlier + key.round)
    return key.codec.thresholds(suitable or 0.0, key.encoder.dtype)
