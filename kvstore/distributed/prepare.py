"""Validates all gradients of a call before any is sent, and chooses the kind of push for each key."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

from msgspec import structs

from kvstore.compression.buckets import explain_whole_encoding
from kvstore.compression.codec import Codec, Params
from kvstore.compression.codecs.sparse import DgcParams
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.encoder import KeyEncoder, PreparedGradient
from kvstore.compression.kernels.choose import encodes_on_device
from kvstore.compression.policy import RAW, CompressionPolicy, for_pseudo_gradients, with_bits
from kvstore.compression.registry import make_codec
from kvstore.distributed.gpu_encoding import GpuEncoding
from kvstore.distributed.key import DistKey
from kvstore.distributed.pushes import DensePush, EmptyPush, KeyPush, WithheldPush
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.parts import RowPush
from kvstore.errors import ConfigError, NonFiniteError
from kvstore.shared_types import Key
from kvstore.values.arrays import flattened, is_cupy
from kvstore.values.contribution import Contribution, DevicePseudoGradient, Exempt, PseudoGradient
from kvstore.values.cupy_batches import can_compute, downloaded, on_one_or_more_gpus, summed
from kvstore.values.dtypes import is_float
from kvstore.values.machine_sum import MachineSum
from kvstore.values.magnitude import LeftOut


class _Gradient(NamedTuple):
    """The gradient of one key before encoding: its `arrays`, one for each device, and its codec parameters.

    `workers` is the number of workers whose gradients are summed in it, which is above 1 only for a `MachineSum`.
    """

    key: DistKey
    arrays: Sequence[Any]
    params: Params
    workers: int = 1


class Preparer:
    """Turns the gradients of a call that are not in buckets into validated `KeyPush` objects.

    With `on_device`, CuPy arrays are summed on their device. `limit` is the largest payload that a message can carry,
    in bytes.
    """

    def __init__(self, on_device: bool, limit: int) -> None:
        """Keep the settings, and create the `GpuEncoding` that batches CuPy gradients. No GPU is touched."""
        self._on_device = on_device
        self._limit = limit
        self._gpu = GpuEncoding(on_device)

    def prepare_round(
        self, gradients: Sequence[tuple[DistKey, Sequence[Any]]], policy: CompressionPolicy | None
    ) -> list[KeyPush]:
        """Sum each key's arrays over its devices, validate the sums, and return a push for each key, in order.

        If the call is a contribution that is not finite, its keys get a `WithheldPush` without a payload.

        Raises:
            NonFiniteError: A gradient has NaN or Inf. `KeyEncoder.prepare` may raise other errors too.
            ConfigError: A key cannot be pushed whole, as its codec requires (`check_whole`).
        """
        dense = {key: arrays for key, arrays in gradients if not key.template.row_sparse}
        contribution = _note_contribution(dense, policy)

        # A *contribution* is one worker's pseudo-gradients of a round, which the servers accept or reject together. If
        # it is not finite, its keys are withheld, and only the keys that are exempt from it are sent.
        if contribution is not None and contribution.error is not None:
            exempt = {key: arrays for key, arrays in dense.items() if key.contribution is None}
            pushes = self._dense_pushes(exempt, policy)
            return [pushes.get(key) or WithheldPush(key, contribution.error) for key, _ in gradients]

        pushes = {key: RowPush(key, arrays[0]) for key, arrays in gradients if isinstance(key, RowKey)}
        if dense:
            pushes |= self._dense_pushes(dense, policy)
        return [pushes[key] for key, _ in gradients]

    def _dense_pushes(
        self, dense: Mapping[DistKey, Sequence[Any]], policy: CompressionPolicy | None
    ) -> dict[DistKey, KeyPush]:
        """Validate the gradients of dense keys, and return the push of each key.

        CuPy gradients that can be batched on their GPU are also encoded here, after all checks have passed.
        """
        gradients, pushes = _classified(dense, policy)
        batch = self._gpu.batch([(key, arrays, params) for key, arrays, params, _ in gradients])

        try:
            prepared_gradients = self._prepare_gradients(gradients, {} if batch is None else batch.prepared)
        except NonFiniteError as error:
            # A sum over a machine may contain another worker's NaN, so the error must not blame this rank alone.
            if not any(isinstance(arrays[0], MachineSum) for arrays in dense.values()):
                raise
            text = f"{error}. This gradient is the sum over all workers of that rank's machine"
            raise NonFiniteError(text, **error.facts) from None

        keys = [gradient.key for gradient in gradients]
        check_whole(zip(keys, prepared_gradients, strict=True), self._limit)
        if policy is not None:
            policy.watch.check(prepared_gradients)  # This warns of ill-suited settings.

        # Encoding changes residuals, so it comes after all checks that may refuse the call.
        if batch is not None:
            batch_results = batch.encode()
            prepared_gradients = [batch_results.get(prepared.encoder, prepared) for prepared in prepared_gradients]

        # Pseudo-gradients also carry the norms and step counts by which the servers weigh them.
        for gradient, prepared in zip(gradients, prepared_gradients, strict=True):
            value = dense[gradient.key][0]
            if isinstance(value, PseudoGradient | DevicePseudoGradient):
                pushes[gradient.key] = DensePush(
                    key=gradient.key,
                    prepared=prepared,
                    workers=gradient.workers,
                    chunk_norms=value.chunk_norms,
                    work=value.work,
                    bits=value.bits,
                )
            else:
                pushes[gradient.key] = DensePush(gradient.key, prepared, gradient.workers)
        return pushes

    def _prepare_gradients(
        self, gradients: Sequence[_Gradient], checked: Mapping[KeyEncoder, PreparedGradient]
    ) -> list[PreparedGradient]:
        """Validate the next round's gradients, and return them in order, ready to encode. No encoder state changes.

        PyTorch tensors are already encoded on their device where possible, and are otherwise copied to the host. The
        gradients in `checked` have been prepared by a GPU batch, and are passed through.
        """
        # Encode single PyTorch tensors on their device. Those that the codec cannot encode there are copied to the
        # host.
        tensors = [
            (key.encoder, arrays[0], params, key.round + 1)
            for key, arrays, params, _ in gradients
            if len(arrays) == 1 and encodes_on_device(arrays[0])
        ]
        prepared_by_key: dict[Key, PreparedGradient] = {encoder.key: prepared for encoder, prepared in checked.items()}
        on_host: dict[Key, Sequence[Any]] = {}
        if tensors:
            from kvstore.compression.batched.pushes import TensorGradient, prepare_on_device  # This imports PyTorch.
            from kvstore.compression.batched.transfers import to_host

            prepared_by_key |= prepare_on_device([TensorGradient(*arguments) for arguments in tensors])
            unencoded = {encoder.key: tensor for encoder, tensor, _, _ in tensors if encoder.key not in prepared_by_key}
            host_copies = to_host([*unencoded.values()])
            on_host = {name: [tensor] for name, tensor in zip(unencoded, host_copies, strict=True)}

        # The remaining gradients are summed over their devices, and validated one by one.
        remaining = [gradient for gradient in gradients if gradient.key.key not in prepared_by_key]
        cupy_gradients = [gradient for gradient in remaining if any(map(is_cupy, gradient.arrays))]
        on_host |= self._downloaded(cupy_gradients)
        for key, arrays, params, _ in remaining:
            prepared_by_key[key.key] = key.prepare(key.reduce(on_host.get(key.key, arrays), self._on_device), params)
        return [prepared_by_key[gradient.key.key] for gradient in gradients]

    def _downloaded(self, gradients: Sequence[_Gradient]) -> dict[Key, Sequence[Any]]:
        """Copy CuPy gradients to the host in one batch, and return the host arrays by key.

        With `on_device`, only uncompressed gradients are copied, after they have been summed on the GPU.
        """
        lists = {gradient.key: gradient.arrays for gradient in gradients}
        if self._on_device:
            lists = {key: arrays for key, arrays, params, _ in gradients if _is_plain_sum(key, arrays, params)}
            several = [key for key, arrays in lists.items() if len(arrays) > 1]
            flats = [[flattened(array, key.key, key.dtype, on_device=True) for array in lists[key]] for key in several]
            with suppress(MemoryError):  # Without GPU memory, the host adds them instead.
                sums = summed(flats, [key.dtype for key in several]) if several else []
                lists |= {key: [total] for key, total in zip(several, sums, strict=True)}
        return {key.key: arrays for key, arrays in zip(lists, downloaded([*lists.values()]), strict=True)}


def _is_plain_sum(key: DistKey, arrays: Sequence[Any], params: Params) -> bool:
    """Return whether `arrays` are GPU floats that are pushed as their uncompressed sum, with no residual to add."""
    is_raw = params == RAW and key.encoder.residual is None and is_float(key.dtype)
    return is_raw and on_one_or_more_gpus(arrays) and (len(arrays) == 1 or all(map(can_compute, arrays)))


def _classified(
    dense: Mapping[DistKey, Sequence[Any]], policy: CompressionPolicy | None
) -> tuple[list[_Gradient], dict[DistKey, KeyPush]]:
    """Split dense values into the gradients to encode, and an `EmptyPush` for each `MachineSum` without workers.

    The codec parameters are adjusted to pseudo-gradients, and to the number of workers in a `MachineSum`.
    """
    empty: dict[DistKey, KeyPush] = {}
    gradients: list[_Gradient] = []
    for key, arrays in dense.items():
        params = key.params(policy)
        value = arrays[0]
        if isinstance(value, PseudoGradient | DevicePseudoGradient):
            params = for_pseudo_gradients(with_bits(params, value.bits))
        if isinstance(value, DevicePseudoGradient):
            gradients.append(_Gradient(key, [value.array], params))
        elif not isinstance(value, MachineSum):
            gradients.append(_Gradient(key, arrays, params))
        elif value.workers:
            gradients.append(_Gradient(key, [value.array], _for_sum(params, value.workers), value.workers))
        else:
            empty[key] = EmptyPush(key, value, params.momentum)
    return gradients, empty


def _note_contribution(dense: Mapping[DistKey, Sequence[Any]], policy: CompressionPolicy | None) -> Contribution | None:
    """Set each key's `contribution` to that of the call's pseudo-gradients, and return it, or None.

    The contribution is that of the first pseudo-gradient in `dense`. Its `on_discard` is set to clear these keys'
    unsent error if it is left out.

    Keys with an `Exempt` value get None. So do all keys if a codec accumulates, because the servers cannot leave out
    the push of such a codec.
    """
    values = (arrays[0] for arrays in dense.values())
    pseudo_gradients = (value for value in values if isinstance(value, PseudoGradient | DevicePseudoGradient))
    contribution = next((value.contribution for value in pseudo_gradients), None)
    if contribution and policy and any(make_codec(params).accumulates for params in policy.all_params()):
        contribution = None

    for key, arrays in dense.items():
        key.contribution = None if isinstance(arrays[0], Exempt) else contribution
    if contribution is not None:
        contribution.on_discard = partial(_discard, WeakSet(dense), contribution.magnitude.norm)
    return contribution


def _discard(keys: Iterable[DistKey], norm: float) -> None:
    """Clear the unsent error of `keys` after their push was left out of a round, and record that in `left_out`.

    Each key gets a new `LeftOut` with its count raised by one, its current round and `norm`, the norm of the
    pseudo-gradient that was left out.
    """
    for key in keys:
        key.encoder.forget_unsent()
        discarded_rounds = 1
        if key.left_out is not None:
            discarded_rounds += key.left_out.times
        key.left_out = LeftOut(discarded_rounds, key.rounds_in_all, norm)


def _for_sum(params: Params, workers: int) -> Params:
    """Return `params` with the `2bit` threshold or the `dgc` clip multiplied by `workers`.

    The parameters of other codecs, and a threshold of "auto", are returned unchanged.

    These settings are in units of one worker's gradient, and a sum must be able to send as much as its parts would.
    """
    if isinstance(params, TwoBitParams) and params.threshold != "auto":
        return structs.replace(params, threshold=params.threshold * workers)
    if isinstance(params, DgcParams):
        return structs.replace(params, clip=params.clip * workers)
    return params


# --- codecs that encode a whole key need all of its chunks on one server ----------------------------------------------


def check_placement(policy: CompressionPolicy, keys: Iterable[DistKey]) -> None:
    """Raise ConfigError if `policy` would encode a key whole that is sharded across servers.

    Only trainable, dense floating-point keys are checked. ParameterError is raised if a key's chunks would cut the
    buckets of its pull codec.
    """
    for key in (key for key in keys if key.trainable and not key.template.row_sparse and is_float(key.dtype)):
        codec = policy.whole_codec(key.key, key.elements, key.dtype, key.chunk_elements)
        if codec is not None and len(key.servers) > 1:
            raise _sharded_key_error(key, codec)


def check_whole(pushes: Iterable[tuple[DistKey, PreparedGradient]], limit: int) -> None:
    """Raise ConfigError if a key is to be encoded whole, but is sharded across servers or too large for a message.

    Args:
        pushes: Each key with its prepared gradient.
        limit: The largest payload that a message can carry, in bytes.
    """
    for key, prepared in pushes:
        codec = prepared.codec
        if codec is None or prepared.parts == len(key.chunks):
            continue
        if len(key.servers) > 1:
            raise _sharded_key_error(key, codec)
        size = prepared.whole_bytes
        # A frame may have 8 bytes for each element of a chunk, and the setting has to be a multiple of 64.
        if size > limit:
            raise ConfigError(
                f"key {key.key!r}: as a whole array, its {codec.params.type!r} payload may take {size} bytes, but the "
                f"message size limit is {limit}: set KVSTORE_CHUNK_ELEMENTS to at least {-(-size // 512) * 64} for "
                f"every process, or choose another codec for this key with per_key{explain_whole_encoding(codec)}",
                key=key.key,
            )


def _sharded_key_error(key: DistKey, codec: Codec) -> ConfigError:
    """Return the error for a key that is sharded across servers although `codec` encodes whole keys."""
    return ConfigError(
        f"compression {codec.params.type!r} encodes whole keys, but key {key.key!r} is already sharded across "
        f"{len(key.servers)} servers: call set_gradient_compression before init, or choose another codec for this key "
        f"with per_key{explain_whole_encoding(codec)}",
        key=key.key,
    )
