"""Runs the rounds of weights that are on a GPU, so that only encoded bytes are copied between device and host.

The global weights stay in host memory, where pulls, checkpoints and recovery use them. The device has a copy of them,
which it updates by decoding the same payloads. Any other change of the global weights causes an upload.

Before each use, the copy is compared with the host's by checksums. So a wrong copy reaches neither the model nor a
pseudo-gradient, and nothing has to be repaired: the host repeats that part of the round, and runs all later ones. The
same happens if the device runs out of memory. No residual is lost, as only a codec without error feedback runs here.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import chain, islice

import torch
from torch import Tensor
from torch.profiler import record_function

from kvstore.compression.batched.batch import forget_plans
from kvstore.compression.batched.pulls import ChunkUpdate, apply_updates, updates_of
from kvstore.compression.batched.transfers import to_host
from kvstore.compression.codec import chunk_length
from kvstore.compression.kernels.choose import encodes_on_device
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.torch_internals import for_each
from kvstore.values.arrays import is_out_of_memory, torch_tensor
from kvstore.values.buckets import BUCKET_BYTES, buckets, pack, scratch
from kvstore.values.contribution import DevicePseudoGradient
from kvstore.values.dtypes import NDArray
from kvstore.wording import setting

log = logging.getLogger("kvstore")

SHARE_OF_FREE_MEMORY = 0.5
"""The fraction of a GPU's free memory that rounds may use.

The rest is left for scratch memory, and for batches that are larger than those so far.
"""
_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_PINNED_BYTES = 1 << 20
"""The size of the largest upload that goes through pinned memory, and so does not block.

Larger uploads are rare, and PyTorch would keep their pinned memory.
"""
_COLUMNS = 509
"""The number of sums in a checksum. It is prime, so that elements which land in another block or row change them."""


class _WrongCopyError(Exception):
    """The device's copy of the global weights differs from the host's."""


class DeviceWeights:
    """Keeps a copy of the global weights on the GPU, and does the arithmetic of a round there."""

    def __init__(self, kv: KVStore, has_delay: bool) -> None:
        """Start without copies on any device. They are uploaded when a round first needs them."""
        self._kv = kv
        self._models = 3 if has_delay else 2
        """The number of model-sized arrays that a round needs: the copy, the pseudo-gradient, and with a delay the
        snapshot.
        """
        self._copies: dict[Key, Tensor] = {}
        self._weight_bytes: Counter[torch.device] = Counter()  # The most bytes of weights seen on each device.
        self._has_room: dict[torch.device, bool] = {}
        self._job_dtypes: dict[Key, torch.dtype] = {}
        self._has_failed = False

    def attempt[T](self, work: Callable[[], T]) -> T | None:
        """Return `work()`, or None if the device runs out of memory or its copy of the global weights is wrong.

        Such a fault frees the copies and logs a warning. From then on `select` returns nothing, so rounds run on the
        host. Other exceptions are raised.
        """
        try:
            return work()
        except _WrongCopyError as error:
            fault = str(error)
            advice = "Please report this, with the output of `gradkv doctor`"
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            fault = "a round ran out of GPU memory"
            advice = f"{setting('cpu_offload', True)} avoids this warning"

        # Give up the device for good, and release its memory.
        self._has_failed = True
        self._copies = {}
        forget_plans()
        torch.cuda.empty_cache()  # NCCL and cuBLAS cannot use the memory that PyTorch's allocator keeps.

        message = (
            "%s, so worker %d continues its rounds on the host. They take longer, and the model is not affected. %s"
        )

        # `gradkv doctor` reads `device_problem`.
        log.warning(message, fault, self._kv.rank, advice, extra={"device_problem": "fault"})
        return None

    def note_dtypes(self, global_weights: Mapping[Key, NDArray]) -> None:
        """Record the dtypes of `global_weights` as the job's.

        The device's copy and the pseudo-gradients have these dtypes, even if the worker's weights do not; see
        `precision`.
        """
        self._job_dtypes = {key: getattr(torch, array.dtype.name) for key, array in global_weights.items()}

    def select(self, weights: Mapping[Key, Array]) -> dict[Key, Tensor]:
        """Return the detached tensors among `weights` whose rounds can run on their GPU, by key.

        A tensor qualifies if its device and dtypes are supported and the device has enough free memory. After a fault,
        none does. Pass the whole model, because the copies of all other keys are dropped.
        """
        if self._has_failed:
            return {}

        dtypes = self._job_dtypes
        tensors = {
            key: weight.detach() for key, weight in weights.items() if _is_supported(weight) and dtypes[key] in _DTYPES
        }

        # Check the free memory again only if a device has more weights than before. A conversion needs both dtypes.
        weight_bytes: Counter[torch.device] = Counter()
        for key, tensor in tensors.items():
            weight_bytes[tensor.device] += tensor.numel() * sum(dtype.itemsize for dtype in {tensor.dtype, dtypes[key]})
        for device, size in weight_bytes.items():
            if size > self._weight_bytes[device]:
                self._weight_bytes[device] = size
                self._has_room[device] = _has_room(device, self._models * size)
        selected = {key: tensor for key, tensor in tensors.items() if self._has_room[tensor.device]}

        # Drop the copies that no longer match a selected tensor.
        self._copies = {
            key: copy
            for key, copy in self._copies.items()
            if copy.dtype == dtypes.get(key) and _is_like(copy, selected.get(key))
        }
        return selected

    def global_weights(self, on_host: Mapping[Key, NDArray], weights: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
        """Bring the device's copy of the global weights up to date, and return it in the dtypes of `weights`.

        Each copy is updated from the pulled payloads if possible, and is otherwise uploaded from `on_host`. It is then
        compared with `on_host`, and a difference raises `_WrongCopyError`. No pull of these keys may be in flight.
        """
        # The store keeps the compressed differences that it has pulled since the last call. Apply them, or else upload.
        updates: list[ChunkUpdate] = []
        current = {}
        for key, weight in weights.items():
            differences = self._kv.take_pulled_differences(key)
            copy = self._copies.pop(key, None)  # After an error, the copy is uploaded again.
            chunk_updates = None if copy is None or differences is None else updates_of(copy, differences)
            if copy is None or chunk_updates is None:
                copy = _on_device_of(weight, on_host[key])
            else:
                updates += chunk_updates
            current[key] = copy
        apply_updates(updates)

        with record_function("gradkv::check_device"):
            _compare(current, on_host)
        self._copies |= current
        return {key: copy.to(weights[key].dtype) for key, copy in current.items()}

    def pseudo_gradients(
        self, origins: Mapping[Key, Array], sent: Mapping[Key, Tensor], chunk_elements: int
    ) -> dict[Key, DevicePseudoGradient]:
        """Return the pseudo-gradients `origins - sent`, computed on the devices of `sent`, with the norm of each chunk.

        The results have the job's dtypes. This synchronizes with each device once, to read the norms.
        """
        gradients = {}
        for device in {tensor.device for tensor in sent.values()}:
            keys = [key for key, tensor in sent.items() if tensor.device == device]
            starts = [_on_device_of(sent[key], origins[key]).to(sent[key].dtype) for key in keys]
            differences = for_each("sub", starts, [sent[key] for key in keys])
            differences = [diff.to(self._job_dtypes[key]) for key, diff in zip(keys, differences, strict=True)]

            # Compute the norms of all chunks in one call, copy them to the host together, and deal them out to their
            # keys.
            chunks = [diff.reshape(-1).split(chunk_length(diff.numel(), chunk_elements)) for diff in differences]
            (norms,) = to_host([torch.stack(for_each("norm", list(chain(*chunks)), dtype=torch.float32))])
            norm_iter = iter(norms.tolist())
            for key, difference, key_chunks in zip(keys, differences, chunks, strict=True):
                gradients[key] = DevicePseudoGradient(difference, list(islice(norm_iter, len(key_chunks))))
        return gradients

    def apply(
        self, weights: Mapping[Key, Tensor], on_host: Mapping[Key, NDArray], sent: Mapping[Key, Array] | None
    ) -> bool:
        """Set `weights` in place to the global weights, plus their progress since `sent` if that is given.

        Returns:
            False after a fault of the device. The weights are then unchanged, because all memory is allocated before
            the first weight is written.
        """

        def operands() -> tuple[list[Tensor], list[Tensor]]:
            """Return the sent weights, if there are any, and the global weights, as two lists of device tensors."""
            starts = [] if sent is None else [_on_device_of(weight, sent[key]) for key, weight in weights.items()]
            return starts, list(self.global_weights(on_host, weights).values())

        prepared = self.attempt(operands)
        if prepared is None:
            return False

        starts, results = prepared
        targets = list(weights.values())
        if sent is None:
            for_each("copy_", targets, results)
        else:
            for_each("sub_", targets, starts)
            for_each("add_", targets, results)
        return True


def _compare(copies: Mapping[Key, Tensor], on_host: Mapping[Key, NDArray]) -> None:
    """Raise `_WrongCopyError` unless the checksums of the device's `copies` equal those of the arrays `on_host`.

    This synchronizes with the device once, and needs scratch memory for one bucket.
    """
    # Cut both sides into matching pieces, and group the pairs into buckets of one device and dtype.
    pieces = []
    for key, copy in copies.items():
        sides = (side.reshape(-1).split(BUCKET_BYTES // copy.itemsize) for side in (copy, torch_tensor(on_host[key])))
        pieces += [(pair, (copy.device, copy.dtype), pair[0].nbytes) for pair in zip(*sides, strict=True)]
    groups = list(buckets(pieces))

    # Start all checksums on the device, and then compare each with that of the host's pieces.
    device_sums = [_checksum(pack([piece for piece, _ in group])) for group in groups]
    for group, sums in zip(groups, to_host(device_sums), strict=True):
        device_pieces, host_pieces = zip(*group, strict=True)
        flat = scratch(sum(map(len, host_pieces)), host_pieces[0].dtype, host_pieces[0].device)
        if not torch.equal(sums, _checksum(torch.cat(host_pieces, out=flat))):
            raise _WrongCopyError(f"the global weights on {device_pieces[0].device} differ from the host's")


def _checksum(flat: Tensor) -> Tensor:
    """Return `_COLUMNS` integer sums of the bits of `flat`, a scratch tensor that is modified.

    Integers wrap around, so the order of the additions does not matter.
    """
    flat.add_(0.0)  # This turns -0.0 into 0.0, as `apply_updates` may have done.
    bits = flat.view(torch.int32 if flat.itemsize == 4 else torch.int16)

    # Sum the bits by columns. The first `rest` elements do not fill a row, and are added separately.
    rows, rest = divmod(len(bits), _COLUMNS)
    sums = bits[rest:].view(rows, _COLUMNS).sum(0, dtype=bits.dtype)
    sums[:rest].add_(bits[:rest])
    return sums


def _is_supported(weight: Array) -> bool:
    """Return whether `weight` is a non-empty CUDA tensor of a supported dtype that can be encoded on its device.

    MPS is excluded because it flushes subnormal numbers, so its copy would differ from the other workers' weights.
    """
    return encodes_on_device(weight) and weight.is_cuda and weight.dtype in _DTYPES and weight.numel() > 0


def _is_like(copy: Tensor, weight: Tensor | None) -> bool:
    """Return whether `weight` is a tensor with the same device and shape as `copy`."""
    return weight is not None and (copy.device, copy.shape) == (weight.device, weight.shape)


def _has_room(device: torch.device, needed: int) -> bool:
    """Return whether `needed` bytes fit into `SHARE_OF_FREE_MEMORY` of the device's free memory, and warn if not.

    Call this after training steps. PyTorch's allocator then holds their peak memory, which the driver counts as used.
    """
    free, _ = torch.cuda.mem_get_info(device)
    if needed <= SHARE_OF_FREE_MEMORY * free:
        return True

    log.warning(
        "rounds on %s would take %.2f GB, more than half of its free %.2f GB, so they copy the weights to the host "
        "instead. %s does so without this warning",
        device,
        needed / 1e9,
        free / 1e9,
        setting("cpu_offload", True),
        extra={"device_problem": "no_room"},
    )
    return False


def _on_device_of(weight: Tensor, value: Tensor | NDArray) -> Tensor:
    """Return `value` as a tensor on the device of `weight`. Small host values are uploaded without blocking.

    Its dtype is kept, and a tensor that is already on that device is not copied.
    """
    tensor = value if isinstance(value, Tensor) else torch_tensor(value)
    if tensor.is_cpu and tensor.nbytes <= _PINNED_BYTES:
        return tensor.pin_memory().to(weight.device, non_blocking=True)
    return tensor.to(weight.device)
