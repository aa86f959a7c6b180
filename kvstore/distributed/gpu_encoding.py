"""Decides which CuPy gradients of a distributed store's push are encoded together on their GPUs."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from kvstore.compression.codec import Params
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.kernels.choose import SETTING, prefers_devices
from kvstore.distributed.key import DistKey
from kvstore.errors import NotSupportedError
from kvstore.shared_types import Key
from kvstore.values.arrays import flattened, is_cupy
from kvstore.values.cupy_batches import converted, on_one_or_more_gpus, summed

if TYPE_CHECKING:
    from kvstore.compression.batched.cupy_twobit import TwoBitBatch

log = logging.getLogger("kvstore")

_FLOAT32 = np.dtype(np.float32)


class GpuEncoding:
    """Selects the CuPy gradients of a push that can be encoded with `2bit` on their GPUs, and batches them.

    With `on_device`, the store's type asks for computing on the GPU. Any other store prefers the GPU until that fails
    once, and then encodes on the host.
    """

    def __init__(self, on_device: bool) -> None:
        """Start with GPU encoding enabled and no residuals counted. This does not touch a GPU."""
        self._on_device = on_device
        self._has_fallen_back = False
        self._room = _ResidualRoom()

    def batch(self, gradients: Sequence[tuple[DistKey, Sequence[Any], Params]]) -> TwoBitBatch | None:
        """Sum and validate the next round's CuPy `2bit` gradients on their GPUs, and return them as one batch.

        Each item of `gradients` is a key, its arrays (one for each device) and its codec parameters. Unsuitable items
        are left out of the batch. No encoder state changes. None means that no gradient is suitable, that GPU encoding
        is turned off or that the GPU failed, so the caller prepares the keys one by one. Without `on_device`, a failure
        also logs a warning and turns GPU encoding off for good.
        """
        # An item is suitable if its parameters (index 2) are those of `2bit`, and its arrays (index 1) are on GPUs.
        suitable = [item for item in gradients if type(item[2]) is TwoBitParams and on_one_or_more_gpus(item[1])]
        if not suitable or self._has_fallen_back or not (self._on_device or prefers_devices()):
            return None

        try:
            return self._build_batch(suitable)
        except Exception as error:  # CuPy has many exception types for missing memory or a missing part of CUDA.
            # The caller then tries the keys one by one, which raises the error if it persists.
            if self._on_device:
                return None

            # The GPU was only a preference, so it is not tried again.
            self._has_fallen_back = True
            log.warning(
                "rank %d cannot compress its CuPy gradients on the GPU. From now on it copies them to the host and "
                "compresses them there, with the same results. %s=numba does so without this warning. Cause: %s: %s",
                suitable[0][0].rank,
                SETTING,
                type(error).__name__,
                str(error).strip(),
            )
            return None

    def _build_batch(self, gradients: Sequence[tuple[DistKey, Sequence[Any], Params]]) -> TwoBitBatch:
        """Build the batch of the gradients that have a batch codec: sum each key's arrays, and convert them to float32.

        Raises:
            NotSupportedError: One of the GPUs cannot run the kernels.
            MemoryError: The residuals would take too much GPU memory. This is not checked with `on_device`.
        """
        from kvstore.compression.batched.cupy_twobit import CupyGradient, TwoBitBatch, batch_codec
        from kvstore.compression.kernels.cuda import device

        # Keys without a batch codec are left to the caller.
        codecs = {key: batch_codec(key.encoder, params, key.round + 1) for key, _, params in gradients}
        chosen = [(key, arrays, codec) for key, arrays, _ in gradients if (codec := codecs[key]) is not None]

        for device_id in {array.device.id for _, arrays, _ in chosen for array in arrays}:
            if problem := device.why_no_kernels(device_id):
                raise NotSupportedError(problem)
        if not self._on_device:
            self._room.reserve([(key, arrays) for key, arrays, _ in chosen])

        # Sum the arrays of each key that has more than one, and then convert all gradients together.
        flats_by_key = {
            key: [flattened(a, key.key, key.dtype, on_device=True) for a in arrays] for key, arrays, _ in chosen
        }
        multi_device = [key for key in flats_by_key if len(flats_by_key[key]) > 1]
        sums = dict(
            zip(
                multi_device,
                summed([flats_by_key[key] for key in multi_device], [key.dtype for key in multi_device]),
                strict=True,
            )
        )
        flats = converted(
            [sums.get(key, key_flats[0]) for key, key_flats in flats_by_key.items()], [_FLOAT32] * len(flats_by_key)
        )

        # The last argument, `to_host`, has the encoded payloads copied to the host.
        pushes = zip(chosen, flats, strict=True)
        return TwoBitBatch([CupyGradient(k.encoder, flat, codec, k.round + 1) for (k, _, codec), flat in pushes], True)


class _ResidualRoom:
    """Limits all residuals of a store on a GPU to half of the memory that would be free without them.

    It keeps running totals, because a model may have many keys, each pushed by a call of its own.
    """

    def __init__(self) -> None:
        """Start with no residuals and no copies counted on any GPU."""
        self._residuals: dict[Key, tuple[int, int]] = {}
        """The GPU and the bytes of each key's residual."""
        self._held = Counter[int]()
        """The bytes of all residuals, by GPU."""
        self._most_copied = Counter[int]()
        """The peak bytes of float32 copies that any one call has needed, by GPU."""

    def reserve(self, gradients: Sequence[tuple[DistKey, Sequence[Any]]]) -> None:
        """Count the residuals that these gradients add to each GPU. Raise MemoryError if they exceed the limit.

        Gradients of another dtype get float32 copies, all at once, which must fit beside the residuals. A call that
        needs no more than earlier ones is not checked, because the script may use the other half.
        """
        from kvstore.compression.kernels.cuda.device import free_bytes

        # Add up, for each GPU, the bytes of new residuals and of temporary float32 copies.
        new_bytes = Counter[int]()
        copy_bytes = Counter[int]()
        for key, arrays in gradients:
            device_id = arrays[0].device.id
            size = 4 * key.elements  # A float32 takes 4 bytes.
            if key.dtype != _FLOAT32:
                copy_bytes[device_id] += size
            residual: Any = key.encoder.residual
            if not is_cupy(residual) or residual.device.id != device_id:
                # A residual that was counted earlier has been dropped, as by `load`, or now moves to another GPU.
                old_device_id, old_size = self._residuals.get(key.key, (device_id, 0))
                self._held[old_device_id] -= old_size
                self._residuals[key.key] = device_id, size
                new_bytes[device_id] += size

        # Check only the GPUs that get a new residual, or more copies than ever before. Subtracting Counters keeps the
        # positive counts, and `|` takes the maximum of each count.
        for device_id in new_bytes | (copy_bytes - self._most_copied):
            needed = self._held[device_id] + new_bytes[device_id] + copy_bytes[device_id]
            available = self._held[device_id] + free_bytes(device_id)
            if needed > available // 2:
                subject = (
                    "the residuals and the gradients' float32 copies" if copy_bytes[device_id] else "the residuals"
                )
                raise MemoryError(
                    f"{subject} need {needed / 1e6:.1f} MB, over half of the {available / 1e6:.1f} MB that are free "
                    f"without them on GPU {device_id}"
                )

        self._held += new_bytes
        self._most_copied |= copy_bytes
