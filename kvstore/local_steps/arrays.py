"""Validates, reads and writes the user's arrays, and creates the host copy of the global weights."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from kvstore.compression.conversions import is_tensor
from kvstore.compression.copies import copy_past_caches
from kvstore.compression.registry import feedback_enabled, make_codec, parse_params
from kvstore.errors import ArrayError
from kvstore.local_steps.settings import Settings
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import (
    Template,
    check_match,
    check_writable,
    describe,
    host_view,
    is_immutable,
    like,
    torch_tensor,
    write_into,
)
from kvstore.values.dtypes import NDArray, as_bytes_view, is_float, rounded
from kvstore.values.keys import mirrored, single_values

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights

type Arrays = Mapping[Any, Array]
"""A user's arrays of any library, by name. The mapping may be nested."""


def flatten(arrays: Arrays) -> dict[Key, Array]:
    """Flatten a possibly nested mapping of arrays into a dict by key, and check that they can be trained.

    Raises:
        ParameterError: `arrays` is not a mapping, or is empty.
        ArrayError: An array is not floating-point, or is read-only although its type is mutable.
    """
    if not isinstance(arrays, Mapping) or not arrays:
        allowed = "a mapping from names to arrays, such as dict(enumerate(arrays))"
        raise wrong_parameter("LocalSteps", "arrays", type(arrays), allowed)

    named = dict(single_values(arrays, None, "LocalSteps"))
    for key, array in named.items():
        template = describe(array, key) if is_immutable(array) else check_writable(array, key)
        if not is_float(template.dtype):
            raise ArrayError(
                f"key {key!r} has dtype {template.dtype.name}: only floating-point arrays can be trained", key=key
            )
    return named


def validate(arrays: Arrays, expected: Mapping[Key, Template], *, subset: bool = False) -> dict[Key, Array]:
    """Flatten `arrays` into a dict by key, and raise unless their names, shapes and dtypes match `expected`.

    It raises `ParameterError` for the names and `ArrayError` for a shape or dtype, and also makes the checks of
    `flatten`.

    With `subset`, some of the expected names may be missing.
    """
    named = flatten(arrays)

    # Unknown names are always an error, and missing names unless `subset` is set.
    if differing := named.keys() - expected.keys() if subset else named.keys() ^ expected.keys():
        examples = ", ".join(sorted(map(str, differing))[:3])
        allowed = (
            f"the names that were passed initially; these differ: {examples}. Call rebind if the model has changed"
        )
        raise wrong_parameter("LocalSteps", "arrays", list(named), allowed)

    for key, array in named.items():
        check_match(expected[key], array, key, "call rebind if the model has changed: the array")
    return named


def read(named: Mapping[Key, Array]) -> Iterator[tuple[Key, NDArray]]:
    """Yield each key with a NumPy array of its values on the host, in no particular order.

    Arrays on the host are not copied where `host_view` can avoid it. Device tensors are copied lazily, in buckets.
    """
    on_device = {key: array for key, array in named.items() if _is_device_tensor(array)}
    yield from ((key, host_view(array, key)) for key, array in named.items() if key not in on_device)
    if on_device:
        from kvstore.values.buckets import on_host  # This import loads PyTorch.

        yield from ((key, host_view(tensor, key)) for key, tensor in on_host(on_device.items()))


def write(arrays: Arrays, values: Iterable[tuple[Key, NDArray]]) -> Arrays:
    """Write `values` into the user's arrays of the same keys, rounded to their dtypes, and return the mapping to use.

    The result is `arrays` itself if all values were written in place. Immutable arrays are replaced, and the result is
    then a new mapping of the same structure. Device tensors are uploaded together.
    """
    named = dict(single_values(arrays, None, "LocalSteps"))
    values = ((key, rounded(value, describe(named[key], key).dtype)) for key, value in values)
    replaced: dict[Key, Array] = {}

    def write_one(key: Key, value: NDArray) -> None:
        """Write `value` into the array of `key`, or put a new array into `replaced` if that array is immutable."""
        if is_immutable(named[key]):
            replaced[key] = like(describe(named[key], key), value)
        else:
            write_into(named[key], value, key, copy=copy_past_caches)

    def uploads() -> Iterator[tuple[Array, Array]]:
        """Yield (device tensor, new value on the host) pairs to copy, and write all other values directly."""
        for key, value in values:
            if _is_device_tensor(named[key]):
                yield named[key].detach(), torch_tensor(host_view(value, key).reshape(named[key].shape))
            else:
                write_one(key, value)

    # Both branches write every value: `uploads` writes the other arrays while `copy_all` consumes it.
    if any(map(_is_device_tensor, named.values())):
        from kvstore.values.buckets import copy_all  # This import loads PyTorch.

        copy_all(uploads())
    else:
        for key, value in values:
            write_one(key, value)

    return cast(Arrays, mirrored(arrays, list((named | replaced).values()))) if replaced else arrays


def _is_device_tensor(array: Array) -> bool:
    """Return whether `array` is a PyTorch tensor that is neither on the CPU nor on the meta device."""
    return is_tensor(array) and not (array.is_cpu or array.is_meta)


def broadcast_to_host(kv: KVStore, named: Mapping[Key, Array]) -> dict[Key, NDArray]:
    """Broadcast rank 0's arrays through the store, and return host copies of them in rank 0's dtypes.

    All ranks must call this. Mutable arrays that have rank 0's dtype are also overwritten in place. Where the store
    keeps its own copy of a pulled value, the result shares that memory.
    """
    # An array of another dtype than rank 0's cannot receive the broadcast, so a converted copy takes its place.
    converted = {key: rounded(host_view(named[key], key), dtype) for key, dtype in kv.differing_dtypes(named).items()}
    named = {**named, **converted}

    # An immutable array cannot receive it either, so it gets a writable host copy.
    outs = {key: host_view(array, key).copy() if is_immutable(array) else array for key, array in named.items()}
    if outs:
        kv.broadcast(list(named), list(named.values()), out=list(outs.values()))

    # Reuse the store's own copy of each value where it keeps one, instead of making a second.
    borrowed = {key: kv.borrow_pulled_copy(key) for key in outs}
    return {
        key: host_view(out, key).copy() if borrowed[key] is None else borrowed[key].reshape(describe(out, key).shape)
        for key, out in outs.items()
    }


def device_weights(
    kv: KVStore, named: Mapping[Key, Array], settings: Settings, has_delay: bool
) -> DeviceWeights | None:
    """Return a `DeviceWeights` that runs rounds on the GPU, or None if the rounds have to run on the host.

    Rounds on a GPU need a distributed store, PyTorch tensors, and the `balanced` codec without momentum or error
    feedback. Other settings would copy the whole weights to the host anyway. `cpu_offload` forbids them.
    """
    if settings.cpu_offload or settings.compression_params is None or not kv.type.startswith("dist"):
        return None

    params = parse_params(settings.compression_params)
    has_tensors = any(map(is_tensor, named.values()))
    if not has_tensors or params.type != "balanced" or params.momentum or feedback_enabled(make_codec(params)):
        return None

    from kvstore.local_steps.rounds.device import DeviceWeights  # This import loads PyTorch.

    return DeviceWeights(kv, has_delay)


def checksum(arrays: Iterable[NDArray]) -> int:
    """Return the sum of the arrays' CRC-32 checksums, which does not depend on their order."""
    return sum(zlib.crc32(as_bytes_view(np.ravel(array))) for array in arrays)
