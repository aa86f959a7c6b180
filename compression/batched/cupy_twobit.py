"""Encodes the CuPy gradients of one call with `2bit`, in a few kernel launches and waits for each device.

Creating a `TwoBitBatch` checks the gradients, chooses the thresholds and allocates all memory. It changes no encoder,
so the call can still be refused as a whole. `encode` then updates the residuals in place, and returns
`PreparedGradient` pushes with `done` set, as `pushes.py` does. Gradients with NaN or infinity are left to
`KeyEncoder.prepare`, which counts those elements.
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
from kvstore.compression.encoder import EncodedOnDevice, KeyEncoder, PreparedGradient
from kvstore.compression.kernels.cuda import device, spans, twobit
from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.compression.registry import feedback_enabled
from kvstore.compression.sent_share import is_counted, weighed_sample


class CupyGradient(NamedTuple):
    """One key's input to a `TwoBitBatch`.

    Attributes:
        encoder: The key's encoder.
        flat: The gradient, as a flat, contiguous float32 CuPy array.
        codec: The result of `batch_codec`.
        round: The round number of the push.
    """

    encoder: KeyEncoder
    flat: Array
    codec: TwoBit
    round: int


def batch_codec(encoder: KeyEncoder, params: Params, round: int) -> TwoBit | None:
    """Return the codec of a push if a `TwoBitBatch` can encode it, and otherwise None.

    It must be `2bit` with error feedback and without momentum, and even the last chunk must get smaller.
    """
    codec = encoder.codec_for(params, round)
    if type(codec) is not TwoBit or params.momentum or not feedback_enabled(codec):
        return None
    last = encoder.n - encoder.chunk_starts[-1]
    return codec if packed_size(last) < last * encoder.dtype.itemsize else None


class _BatchKey:
    """The working state of one key in a batch: its gradient, its residual, and the places of its results.

    The residual is moved to the gradient's device, or allocated there as zeros. `chunks` has a (gradient, residual)
    pair of views for each chunk. `_DeviceBatch` fills in `bound`, `thresholds` and the places.
    """

    def __init__(self, gradient: CupyGradient) -> None:
        """Put the key's residual on the gradient's device, and slice both into chunks. The encoder is not changed."""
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
        """For each chunk, the value that a non-zero code decodes to, and the minimum magnitude that is sent."""
        self.codes: list[slice] = []
        self.counters: list[slice] = []
        self.samples: list[slice] = []
        """`codes`, `counters` and `samples` are byte ranges in the device's result buffer."""

    def prepared(self) -> PreparedGradient:
        """Return this key's push as a `PreparedGradient` with error feedback, without payloads yet."""
        return PreparedGradient(
            encoder=self.encoder,
            flat=self.flat,
            codec=self.codec,
            feedback=True,
            round=self.round,
            nonfinite=0,
            bound=self.bound,
        )


class TwoBitBatch:
    """Encodes the CuPy gradients of one call with `2bit`, on one or several devices.

    Construction checks the gradients and allocates memory. It raises MemoryError, or CuPy's error if a kernel cannot be
    compiled. With `to_host`, the codes are copied to the host; otherwise the payloads stay on their devices.

    Attributes:
        prepared: The pushes that `encode` can encode, by encoder. Keys that are not finite are missing.
    """

    def __init__(self, gradients: Sequence[CupyGradient], to_host: bool) -> None:
        """Check the gradients on their devices, wait for the results, and allocate memory. No encoder is changed."""
        started = time.perf_counter()
        by_device = defaultdict(list)
        for gradient in gradients:
            by_device[gradient.flat.device.id].append(_BatchKey(gradient))

        # Start the checks on all devices before the host waits for the first.
        self._batches = [_DeviceBatch(number, keys, to_host) for number, keys in by_device.items()]
        for batch in self._batches:
            batch.finish_checks()

        self.prepared = {key.encoder: key.prepared() for batch in self._batches for key in batch.keys}
        self._seconds = time.perf_counter() - started

    def encode(self, wanted: Sequence[KeyEncoder] | None = None) -> dict[KeyEncoder, PreparedGradient]:
        """Encode the prepared pushes, or only those of the `wanted` encoders, and update the residuals in place.

        Return each push with its payloads in `done`, by encoder. Pass each to `KeyEncoder.encode`.
        """
        started = time.perf_counter()
        chosen = self.prepared.keys() if wanted is None else set(wanted)
        for batch in self._batches:
            batch.keys = [key for key in batch.keys if key.encoder in chosen]
        batches = [batch for batch in self._batches if batch.keys]

        # Launch the kernels on all devices before the host waits for the first.
        for batch in batches:
            batch.start_encoding()
        results = [(key, done) for batch in batches for key, done in zip(batch.keys, batch.results(), strict=True)]

        # Divide the elapsed time among the keys in proportion to their sizes.
        per_element = (self._seconds + time.perf_counter() - started) / max(sum(encoder.n for encoder in chosen), 1)
        return {
            key.encoder: structs.replace(
                key.prepared(), done=structs.replace(done, seconds=per_element * key.encoder.n)
            )
            for key, done in results
        }


class _DeviceBatch:
    """The part of a `TwoBitBatch` that runs on the CUDA device `number`.

    Construction launches the kernels that find each chunk's largest magnitude and automatic threshold, without waiting.
    Call `finish_checks`, `start_encoding` and `results` in that order. The keys' results share one buffer: first this
    round's statistics, if any, then the codes.
    """

    def __init__(self, number: int, keys: list[_BatchKey], to_host: bool) -> None:
        """Launch the kernels that find each chunk's largest magnitude and automatic threshold, without waiting."""
        self.keys = keys
        self._number = number
        self._to_host = to_host

        chunks = [chunk for key in keys for chunk in key.chunks]
        automatic = [key for key in keys if key.codec.params.threshold == "auto"]
        sampled = [chunk for key in automatic for chunk in key.chunks]

        # `_checks` gets each chunk's largest |gradient + residual|, followed by the automatic thresholds.
        self._checks = device.zeros(len(chunks) + len(sampled), np.float32, number)
        twobit.largest_sums(chunks, self._checks[: len(chunks)])
        if automatic:
            lines = [sampled_lines(x.size, k.encoder.earlier + k.round) for k in automatic for x, _ in k.chunks]
            twobit.best_thresholds(sampled, lines, self._checks[len(chunks) :])

    def finish_checks(self) -> None:
        """Wait for the checks, drop the keys that are not finite, and allocate the results of the others.

        This sets each remaining key's `bound` and `thresholds`.
        """
        # Both iterators advance for every key, finite or not, so that they stay aligned with the keys.
        checks = on_host(self._checks).tolist()
        peaks = iter(checks)
        auto_thresholds = iter(checks[sum(len(key.chunks) for key in self.keys) :])

        finite = []
        for key in self.keys:
            largest = [next(peaks) for _ in key.chunks]
            chosen = [next(auto_thresholds) if key.codec.params.threshold == "auto" else None for _ in key.chunks]
            if all(map(math.isfinite, largest)):
                key.bound = max(largest)
                key.thresholds = [_thresholds(key, *values) for values in zip(key.chunks, largest, chosen, strict=True)]
                finite.append(key)

        self.keys = finite
        self._allocate()

    def _allocate(self) -> None:
        """Assign each key its byte ranges in one result buffer, and allocate that and a pinned host buffer.

        The statistics come first, so that the host can copy them alone if the codes stay on the device.
        """
        size = 0

        def take(nbytes: int) -> slice:
            """Reserve the next `nbytes` bytes of the result buffer, and return their range."""
            nonlocal size
            size += nbytes
            return slice(size - nbytes, size)

        # A sampled element and a counter each take 4 bytes.
        for key in self.keys:
            if (sample := weighed_sample(key.encoder.n, key.round)) is not None:
                key.samples = [take(4 * len(range(key.encoder.n)[sample])) for _ in ("gradient", "residual")]
            if is_counted(key.round) and not self._to_host:  # The host counts the codes that it receives.
                key.counters = [take(4) for _ in key.chunks]
        statistics_bytes = size

        for key in self.keys:
            key.codes = [take(packed_size(gradient.size)) for gradient, _ in key.chunks]

        # The kernel adds to the counters, so they must start at zero.
        allocate = device.zeros if any(key.counters for key in self.keys) else device.empty
        self._results = allocate(size, np.uint8, self._number)
        self._on_host = device.pinned_bytes(size if self._to_host else statistics_bytes)

    def start_encoding(self) -> None:
        """Launch the kernel that quantises all chunks and updates their residuals in place, without waiting.

        If the round needs samples of the gradients and the new residuals, they are copied into the result buffer too.
        """
        results = self._results
        chunks = []
        for key in self.keys:
            counters = [results[place] for place in key.counters] or [None] * len(key.chunks)
            for pair, thresholds, codes, counter in zip(key.chunks, key.thresholds, key.codes, counters, strict=True):
                chunks.append(twobit.Chunk(*pair, *thresholds, results[codes], counter))
        twobit.quantise_all(chunks)

        # These copies follow the kernel, so they see the new residuals.
        samples = [
            (results[place].view(np.float32), source, sample.step)
            for key in self.keys
            if (sample := weighed_sample(key.encoder.n, key.round)) is not None
            for place, source in zip(key.samples, (key.flat, key.residual), strict=True)
        ]
        if samples:
            spans.sample(*zip(*samples, strict=True))

    def results(self) -> list[EncodedOnDevice]:
        """Return an `EncodedOnDevice` for each key. This waits for the device if the host needs codes or statistics.

        The payloads are views of the host buffer with `to_host`, and otherwise of the device's. `seconds` is left at 0.
        """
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


def _thresholds(
    key: _BatchKey, chunk: tuple[Array, Array], largest: float, suitable: float | None
) -> tuple[float, float]:
    """Return a chunk's 2-bit threshold, and the minimum magnitude that is sent.

    If the sample gave 0 although the chunk is not all zeros, the threshold is chosen again from the whole chunk.
    `TwoBit.thresholds` then derives both values.

    `largest` is the chunk's largest |gradient + residual|. `suitable` is the automatic threshold that the device chose
    from a sample, or None for a fixed threshold.
    """
    # If the sample has missed the few non-zero elements, choose the threshold again from the whole chunk.
    if suitable == 0 and largest:
        with key.flat.device:
            suitable = threshold_for(*chunk, key.encoder.earlier + key.round)
    return key.codec.thresholds(suitable or 0.0, key.encoder.dtype)
