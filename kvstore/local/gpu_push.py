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
        """Select the keys that can be batched, sum the uncompressed ones, and prepare the `2bit` ones.

        `pairs` has each key with its pushed arrays, one for each device. No value of a key changes.
        """
        # Sort the keys into uncompressed and `2bit` ones. Keys of any other codec are left to the caller.
        self._raw: dict[LocalKey, list[Any]] = {}
        compressed: list[tuple[LocalKey, CupyGradient]] = []
        for local_key, arrays in pairs:
            if not is_float(local_key.template.dtype) or not all(map(can_compute, arrays)):
                continue
            params = local_key.params(policy)
            push_number = local_key.counters.pushes + 1
            encoders = [] if params is None else local_key.encoders_for(len(arrays))
            codec = None if params is None else batch_codec(encoders[0], params, push_number)
            if params is None:
                self._raw[local_key] = _flats(local_key, arrays)
            elif codec is not None:
                pushes = zip(encoders, _flats(local_key, arrays), strict=True)
                compressed += [(local_key, CupyGradient(encoder, flat, codec, push_number)) for encoder, flat in pushes]

        # Sum the uncompressed keys, and prepare the others as one float32 batch.
        self._sums = summed([*self._raw.values()], [accumulator(local_key.template.dtype) for local_key in self._raw])
        flats = converted([gradient.flat for _, gradient in compressed], [_FLOAT32] * len(compressed))
        gradients = [gradient._replace(flat=flat) for (_, gradient), flat in zip(compressed, flats, strict=True)]
        self._batch = TwoBitBatch(gradients, to_host=False)

        # Keep a compressed key only if the gradients of all its devices are finite. The batch has prepared only those.
        encoders_of: dict[LocalKey, list[KeyEncoder]] = defaultdict(list)
        for local_key, gradient in compressed:
            encoders_of[local_key].append(gradient.encoder)
        finite_encoders = self._batch.prepared.keys()
        self._encoders = {
            local_key: key_encoders
            for local_key, key_encoders in encoders_of.items()
            if finite_encoders >= set(key_encoders)
        }

        # Allocate each compressed key's sum on the device of its first array.
        self._totals = {
            local_key: device.empty(local_key.n, _FLOAT32, self._batch.prepared[key_encoders[0]].flat.device.id)
            for local_key, key_encoders in self._encoders.items()
        }
        self.keys = self._raw.keys() | self._encoders.keys()

    @property
    def first_positions(self) -> list[PreparedGradient]:
        """The prepared push of the first device's array, for each compressed key."""
        return [self._batch.prepared[encoders[0]] for encoders in self._encoders.values()]

    def reduce(self) -> dict[LocalKey, Any]:
        """Encode and decode the compressed keys, update the counters, and return the flat sum of each key in `keys`.

        The residuals are updated, but the keys' values are not. The uncompressed sums come from the constructor.

        The sums are on a GPU, in the accumulator's dtype.
        """
        for local_key, flats in self._raw.items():
            local_key.count_raw(flats)

        # Encode all devices' arrays in one batch, and decode them into the sums. Each key counts an equal decoding
        # time.
        pushes = self._batch.encode([encoder for encoders in self._encoders.values() for encoder in encoders])
        chunks = {
            local_key: [list(coder.encode(pushes[coder])) for coder in encoders]
            for local_key, encoders in self._encoders.items()
        }
        started = time.perf_counter()
        _decode(chunks, self._totals)
        seconds_per_key = (time.perf_counter() - started) / max(len(chunks), 1)

        for local_key, encoders in self._encoders.items():
            local_key.count_encoded([pushes[encoder] for encoder in encoders], chunks[local_key], seconds_per_key)

        totals = converted(
            [*self._totals.values()], [accumulator(local_key.template.dtype) for local_key in self._totals]
        )
        return dict(zip([*self._raw, *self._totals], [*self._sums, *totals], strict=True))


def _flats(local_key: LocalKey, arrays: Sequence[Any]) -> list[Any]:
    """Return a key's pushed arrays as flat arrays, each on its own device."""
    return [flattened(array, local_key.key, local_key.template.dtype, on_device=True) for array in arrays]


def _decode(chunks: dict[LocalKey, list[list[EncodedChunk]]], totals: dict[LocalKey, Any]) -> None:
    """Decode each key's `2bit` chunks from all devices, and write their sum into its array in `totals`.

    `chunks` has, for each key and each pushed array, the list of encoded chunks.
    """
    # Group the chunks by target device and by number of summands, so that each group takes one call of `decode_all`.
    groups = defaultdict(list)
    for local_key, positions in chunks.items():
        total = totals[local_key]
        for summands in zip(*positions, strict=True):
            groups[total.device.id, len(summands)].append(
                (total[summands[0].offset : summands[0].offset + summands[0].n], summands)
            )

    # Move each group's codes to its device together, and pair them with their thresholds again in the same order.
    for (device_id, _), sums in groups.items():
        codes = iter(transfers.all_moved([chunk.payload.data for _, summands in sums for chunk in summands], device_id))
        payloads = [
            [(next(codes), float(chunk.payload.meta["threshold"])) for chunk in summands] for _, summands in sums
        ]
        twobit.decode_all([out for out, _ in sums], payloads, add=False)
