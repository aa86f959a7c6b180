"""Sums the CuPy arrays of one push of a 'device' store together, uncompressed or with `2bit`.

Codes go from device to device, never through the host. Other keys of the call, and all of them if the GPU lacks the
kernels or the memory, are summed one by one (`LocalKey.reduce`), with the same results.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np

from kvstore.compression.batched.cupy_twobit import CupyGradient, TwoBitBatch, batch_codec
from kvstore.compression.encoder import EncodedChunk, KeyEncoder, PreparedGradient
from kvstore.compression.kernels.cuda import device, transfers, twobit
from kvstore.compression.policy import CompressionPolicy
from kvstore.local.key import LocalKey
from kvstore.values.arrays import flattened
from kvstore.values.cupy_batches import can_compute, converted, summed
from kvstore.values.dtypes import accumulator, is_float

_FLOAT32 = np.dtype(np.float32)


class GpuPush:
    """One push of CuPy arrays to a 'device' store, whose keys are encoded and summed in batches on the GPUs.

    The constructor selects the floating-point keys that are uncompressed or use `2bit`, checks their gradients and
    allocates memory. It changes no value, and raises MemoryError if the GPU is full. `keys` holds the selected keys,
    which `reduce` then sums. The caller must sum the other keys.
    """

    def __init__(self, pairs: Sequence[tuple[LocalKey, Sequence[Any]]], policy: CompressionPolicy | None) -> None:
        self._raw: dict[LocalKey, list[Any]] = {}
        compressed: list[tuple[LocalKey, CupyGradient]] = []
        for local, arrays in pairs:
            if not is_float(local.template.dtype) or not all(map(can_compute, arrays)):
                continue
            params = local.params(policy)
            turn = local.counters.pushes + 1
            encoders = [] if params is None else local.encoders_for(len(arrays))
            codec = None if params is None else batch_codec(encoders[0], params, turn)
            if params is None:
                self._raw[local] = _flats(local, arrays)
            elif codec is not None:
                pushes = zip(encoders, _flats(local, arrays), strict=True)
                compressed += [(local, CupyGradient(encoder, flat, codec, turn)) for encoder, flat in pushes]

        # Sum the uncompressed keys, and prepare the others as one float32 batch.
        self._sums = summed([*self._raw.values()], [accumulator(local.template.dtype) for local in self._raw])
        flats = converted([gradient.flat for _, gradient in compressed], [_FLOAT32] * len(compressed))
        gradients = [gradient._replace(flat=flat) for (_, gradient), flat in zip(compressed, flats, strict=True)]
        self._batch = TwoBitBatch(gradients, to_host=False)

        # Keep a compressed key only if the gradients of all its devices are finite.
        encoders_of: dict[LocalKey, list[KeyEncoder]] = defaultdict(list)
        for local, gradient in compressed:
            encoders_of[local].append(gradient.encoder)
        finite = self._batch.prepared.keys()
        self._encoders = {local: own for local, own in encoders_of.items() if finite >= set(own)}

        self._totals = {
            local: device.empty(local.n, _FLOAT32, self._batch.prepared[own[0]].flat.device.id)
            for local, own in self._encoders.items()
        }
        self.keys = self._raw.keys() | self._encoders.keys()

    @property
    def first_positions(self) -> list[PreparedGradient]:
        """The prepared push of the first device's array, for each compressed key."""
        return [self._batch.prepared[own[0]] for own in self._encoders.values()]

    def reduce(self) -> dict[LocalKey, Any]:
        """Encode and decode the compressed keys, update the counters, and return the flat sum of each key in `keys`.

        The sums are on a GPU, in the accumulator's dtype.
        """
        for local, flats in self._raw.items():
            local.count_raw(flats)

        pushes = self._batch.encode([encoder for own in self._encoders.values() for encoder in own])
        chunks = {local: [list(e.encode(pushes[e])) for e in own] for local, own in self._encoders.items()}
        started = time.perf_counter()
        _decode(chunks, self._totals)
        each = (time.perf_counter() - started) / max(len(chunks), 1)

        for local, own in self._encoders.items():
            local.count_encoded([pushes[encoder] for encoder in own], chunks[local], each)

        totals = converted([*self._totals.values()], [accumulator(local.template.dtype) for local in self._totals])
        return dict(zip([*self._raw, *self._totals], [*self._sums, *totals], strict=True))


def _flats(local: LocalKey, arrays: Sequence[Any]) -> list[Any]:
    """Return a key's pushed arrays as flat arrays, each on its own device."""
    return [flattened(array, local.key, local.template.dtype, on_device=True) for array in arrays]


def _decode(chunks: dict[LocalKey, list[list[EncodedChunk]]], totals: dict[LocalKey, Any]) -> None:
    """Decode each key's `2bit` chunks from all devices, and write their sum into its array in `totals`.

    `chunks` has, for each key and each pushed array, the list of encoded chunks.
    """
    # Group the chunks by target device and by number of summands, so that each group takes one call of `decode_all`.
    alike = defaultdict(list)
    for local, positions in chunks.items():
        total = totals[local]
        for same in zip(*positions, strict=True):
            alike[total.device.id, len(same)].append((total[same[0].offset : same[0].offset + same[0].n], same))

    for (number, _), sums in alike.items():
        codes = iter(transfers.all_moved([chunk.payload.data for _, same in sums for chunk in same], number))
        payloads = [[(next(codes), float(chunk.payload.meta["threshold"])) for chunk in same] for _, same in sums]
        twobit.decode_all([out for out, _ in sums], payloads, add=False)
