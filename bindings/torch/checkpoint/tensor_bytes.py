"""Copies arrays, and tensors on any device, into the bytes of a safetensors file, and reads them back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from safetensors.torch import load

from kvstore.checkpoint.format import TYPES, safetensors_layout
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.values.arrays import describe, torch_tensor
from kvstore.values.buckets import copy_all
from kvstore.values.dtypes import NDArray
from torch import Tensor

_LARGE_FILE = 1 << 24
"""From this size in bytes, a file is parsed here instead of by `safetensors`, which would copy it."""
_LARGE_TENSOR = 1 << 16
"""From this size in bytes, a loaded tensor may be a view of the file's data."""


def safetensors_bytes(
    values: Mapping[str, NDArray | Tensor], metadata: dict[str, str], memory: ReusedMemory
) -> NDArray:
    """Return the bytes of a safetensors file with these arrays and tensors, in a buffer taken from `memory`.

    A tensor that appears under several names is read from its device only once. The `safetensors` package would copy
    each value twice, and block all other threads until it is done, which may take many seconds.
    """
    # A form is an array that stands in for a value's shape and dtype. The file is the header, followed by the values.
    header, ordered = safetensors_layout({name: _form(value, name) for name, value in values.items()}, metadata)
    end = len(header)
    data = memory.take(end + sum(form.nbytes for _, form in ordered))
    data[:end] = np.frombuffer(header, np.uint8)

    # Assign each value its range of the file. A tensor that occurs again is copied from its first range.
    downloads: dict[int, tuple[NDArray, Tensor]] = {}
    host_copies: list[tuple[NDArray, NDArray]] = []
    for name, form in ordered:
        start = end
        end = end + form.nbytes
        target = data[start:end].view(form.dtype).reshape(form.shape)
        value = values[name]
        if isinstance(value, np.ndarray):
            host_copies.append((target, value))
        elif id(value) in downloads:
            host_copies.append((target, downloads[id(value)][0]))
        else:
            downloads[id(value)] = target, value

    # The downloads must come first, because a host copy may read from one.
    copy_all((torch_tensor(target), tensor) for target, tensor in downloads.values())
    for target, source in host_copies:
        target[...] = source
    return data


def tensors_in(data: NDArray | bytes, header: Mapping[str, Any], may_share: bool) -> dict[str, Tensor]:
    """Return the tensors in the bytes of a safetensors file, by name, given its parsed `header`.

    With `may_share`, large tensors may be views of `data`. Small ones, such as a step count, are always copied, because
    they would keep `data` alive.

    Large files bypass the `safetensors` package, which takes only `bytes` and copies them again. With those copies, a
    job that fits in memory would run out of it when it resumes.
    """
    entries = {name: entry for name, entry in header.items() if name != "__metadata__"}
    if isinstance(data, bytes) or len(data) < _LARGE_FILE or any(one["dtype"] not in TYPES for one in entries.values()):
        return dict(load(bytes(data)))

    # The tensor data follows the header, whose length is in the first 8 bytes.
    header_length = int.from_bytes(bytes(data[:8]), "little")
    body = data[8 + header_length :]
    tensors = {}
    for name, entry in entries.items():
        array = body[slice(*entry["data_offsets"])].view(TYPES[entry["dtype"]]).reshape(entry["shape"])
        is_shared = may_share and array.nbytes >= _LARGE_TENSOR and array.flags.writeable
        tensors[name] = torch_tensor(array if is_shared else array.copy())
    return tensors


def _form(value: NDArray | Tensor, name: str) -> NDArray:
    """Return an array of the value's shape and dtype, without allocating its elements.

    A NumPy array is returned unchanged, and a tensor gives a read-only stand-in.
    """
    if isinstance(value, np.ndarray):
        return value
    template = describe(value, name)
    return np.broadcast_to(np.empty((), template.dtype), template.shape)
