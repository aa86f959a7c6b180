"""Serializes `state_dict`s as safetensors: tensors, and everything else as JSON. Nothing is pickled."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.torch import load

import torch
from kvstore.bindings.torch.parameters import (
    as_stored,
    has_elements,
    is_sharded,
)
from kvstore.checkpoint.format import replaced, safetensors_frames
from kvstore.errors import CheckpointError
from kvstore.values.arrays import host_view
from kvstore.values.dtypes import NDArray

FORMAT = "gradkv torch optimizer 2"
_STORED_NAMES = {"NamedTensors": "Tensors", "StateDictWrapper": "Plain"}
"""Serialized state records its class's name. These classes keep the names that existing files have."""
_PLAIN = (bool, int, float, str, type(None))


class StateDictWrapper:
    """Holds the state that a function returns, or that was loaded."""

    def __init__(self, state_dict: Callable[[], Any] = dict) -> None:
        self.state_dict = state_dict

    def load_state_dict(self, state: Any) -> None:
        self.state_dict = lambda: state


def deserialize(data: NDArray | None, source: str) -> Any:
    if data is None:
        return None
    deserialize_into(holder := StateDictWrapper(), data, source)
    return holder.state_dict()


def deserialize_into(holder: Any, data: NDArray, source: str) -> None:
    _unpack(holder, data.tobytes(), source)


def save_states(optimizer: torch.optim.Optimizer, path: str | PathLike[str]) -> None:
    """Write `optimizer.state_dict()`; the file is replaced whole, or not at all. Several ranks may write the same one.

    Raises:
        CheckpointError: the state holds something that is neither tensor, number, text nor a list of them, or the file
            cannot be written.
    """
    data = serialize(optimizer)
    with replaced(Path(path)) as file:
        file.write(data.data)


def load_states(optimizer: torch.optim.Optimizer, path: str | PathLike[str]) -> None:
    """Load what `save_states` wrote.

    Raises:
        CheckpointError: the file is missing, damaged, or of another optimizer or model; nothing changed.
    """
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error}", path=str(path)) from error
    _unpack(optimizer, data, str(path))


def serialize(holder: Any, memory: NDArray | None = None) -> NDArray:
    """Return the bytes of a file with `holder.state_dict()`.

    Training waits for this, so tensors are copied only once. `memory`, an earlier result, is reused if large enough.
    """
    tensors: dict[str, NDArray] = {}
    state = holder.state_dict()
    if not isinstance(holder, torch.optim.Optimizer):
        settings = [{name: group[name] for name in group if name != "params"} for group in _scheduled_groups(holder)]
        state = {"state": state, "settings": settings}
    plain = {"name": _stored_name(holder), "shapes": _shapes(holder), **_split(state, "", tensors)}
    frames = safetensors_frames(tensors, {"format": FORMAT, "plain": json.dumps(plain)})
    pieces = [np.frombuffer(frame, np.uint8) for frame in frames.values()]
    size = sum(map(len, pieces))
    buffer = None if memory is None else memory.base
    if buffer is None or buffer.size < size:
        buffer = np.empty(size + 4096, np.uint8)  # spare room for reuse: the JSON header varies in length
    return np.concatenate(pieces, out=buffer[:size])


def _unpack(holder: Any, data: bytes, source: str) -> None:
    try:
        # A safetensors file begins with the length of its JSON header, in 8 bytes.
        metadata = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])["__metadata__"]
        if metadata["format"] != FORMAT:
            raise CheckpointError(f"{source} does not contain the state of a torch optimizer", path=source)
        plain, tensors = json.loads(metadata["plain"]), load(data)
    except (SafetensorError, ValueError, KeyError, TypeError) as error:
        raise CheckpointError(f"{source} cannot be read: {error}", path=source) from error
    name, kind = type(holder).__name__, "optimizer" if isinstance(holder, torch.optim.Optimizer) else "object"
    if plain.pop("name", None) != _stored_name(holder):
        raise CheckpointError(f"{source} is not the state of a {name} {kind}", path=source)
    try:
        for place, (before, now) in enumerate(zip(plain.pop("shapes"), _shapes(holder), strict=True)):
            if before != now:  # torch would load it, and fail only at the next step
                raise ValueError(f"parameter {place} had shape {tuple(before)}, but now has {tuple(now)}")
        state = _join(plain, tensors, _sharded_by_shape(holder))
        holder.load_state_dict(state if kind == "optimizer" else state["state"])
        for group, settings in zip(_scheduled_groups(holder), state.get("settings", ()), strict=True):
            group.update(settings)
    except (KeyError, ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise CheckpointError(f"{source} does not match this {kind}'s parameters: {error}", path=source) from error


def _stored_name(holder: Any) -> str:
    return _STORED_NAMES.get(type(holder).__name__, type(holder).__name__)


def _split(value: Any, place: str, tensors: dict[str, NDArray]) -> Any:
    """Return `value` in a form that JSON can hold; tensors go to `tensors`, and their places are noted."""
    if isinstance(value, torch.Tensor):
        stored = as_stored(value if is_sharded(value) or not has_elements(value) else value.resolve_conj().contiguous())
        tensors[place] = host_view(stored, place)
        if stored.dtype == value.dtype and not is_sharded(value):
            return {"tensor": place}
        return {"stored tensor": [place, str(value.dtype).removeprefix("torch."), is_sharded(value) and value.shape]}
    if isinstance(value, Counter):  # the milestones of MultiStepLR
        return {"counted": _split(list(value.elements()), place, tensors)}
    if isinstance(value, dict):
        return {str(name): _split(item, f"{place}/{name}", tensors) for name, item in value.items()}
    if isinstance(value, list | tuple):
        parts = [_split(item, f"{place}/{index}", tensors) for index, item in enumerate(value)]
        return {"tuple": parts} if isinstance(value, tuple) else parts
    if isinstance(plain := value.item() if isinstance(value, np.generic) else value, _PLAIN):
        return plain
    raise CheckpointError(f"the state contains a {type(value).__name__} at {place}, which cannot be saved")


def _join(value: Any, tensors: dict[str, torch.Tensor], sharded: Mapping[Any, Any]) -> Any:
    """Undo `_split`; keys that were numbers become numbers again."""
    if isinstance(value, dict):
        if set(value) == {"tensor"}:
            return tensors[value["tensor"]]
        if set(value) == {"stored tensor"}:
            place, dtype, shape = value["stored tensor"]
            return _original(tensors[place], getattr(torch, dtype), shape, sharded)
        if set(value) == {"counted"}:
            return Counter(value["counted"])
        if set(value) == {"tuple"}:
            return tuple(_join(item, tensors, sharded) for item in value["tuple"])
        return {int(name) if name.isdecimal() else name: _join(item, tensors, sharded) for name, item in value.items()}
    return [_join(item, tensors, sharded) for item in value] if isinstance(value, list) else value


def _original(stored: torch.Tensor, dtype: torch.dtype, shape: Any, sharded: Mapping[Any, Any]) -> torch.Tensor:
    """Undo `as_stored`. `shape` is that of the whole DTensor of which this is a shard, or else False."""
    tensor = torch.view_as_complex(stored) if dtype.is_complex else stored.view(dtype)
    if shape is False:
        return tensor
    if (like := sharded.get((tuple(shape), tuple(tensor.shape)))) is None:
        raise ValueError(f"no parameter of shape {tuple(shape)} has a shard of shape {tuple(tensor.shape)} here")
    tensor = tensor.to(like.device)
    return type(like.detach()).from_local(
        tensor, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    )


def _sharded_by_shape(holder: Any) -> dict[Any, torch.Tensor]:
    """Return the sharded parameters of a module or optimizer, by the shapes of the whole and of the local shard."""
    tensors = [tensor for group in getattr(holder, "param_groups", ()) for tensor in group["params"]]
    tensors += holder.parameters() if isinstance(holder, torch.nn.Module) else ()
    return {(tuple(t.shape), tuple(t._local_tensor.shape)): t for t in tensors if is_sharded(t)}


def _scheduled_groups(holder: Any) -> Any:
    """Return a scheduler's parameter groups. They are saved with it, since creating it resets rate and momentum."""
    return holder.optimizer.param_groups if isinstance(holder, torch.optim.lr_scheduler.LRScheduler) else []


def _shapes(holder: Any) -> list[list[int]]:
    return [list(tensor.shape) for group in getattr(holder, "param_groups", ()) for tensor in group["params"]]
