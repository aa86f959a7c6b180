"""Serializes torch state as safetensors: tensors as such, and everything else as JSON. Nothing is pickled.

State may hold NumPy arrays and the types that `torch.load(weights_only=True)` accepts: containers, numbers, strings,
bytes, dtypes, devices, and dense, sparse and quantized tensors. A tensor subclass with `__tensor_flatten__` is saved as
its inner tensors, and an instance of a class in `torch.serialization.get_safe_globals()` as its attributes. Other
subclasses of these types are loaded as their base class.

In the JSON, a dict whose only key is a tag encodes a value of another type. State is written in the lowest format
version that has all its tags. An optimizer's metadata may also name its kind and its parameters, which readers may
ignore.
"""

from __future__ import annotations

import copy
import json
import logging
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open

import torch
from kvstore.bindings.torch.checkpoint.classes import find_class, is_traceable, name_of, safe_classes
from kvstore.bindings.torch.checkpoint.optimizer_kind import is_other_kind, kind_of, looks_like_other_kind, optimizer_in
from kvstore.bindings.torch.checkpoint.paged import load_state_dict
from kvstore.bindings.torch.checkpoint.tensor_bytes import safetensors_bytes, tensors_in
from kvstore.bindings.torch.checkpoint.tensor_kinds import rebuild, take_apart
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.model.parameters import (
    STORED_DTYPES,
    as_stored,
    has_elements,
    is_sharded,
    is_split,
)
from kvstore.checkpoint.format import atomic_write
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.errors import CheckpointError, KVStoreError
from kvstore.migrations.optimizer_state import FORMAT_1, TAGS_1, saved_shapes
from kvstore.shared_types import encodable
from kvstore.values.arrays import describe, host_view
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

FORMAT, FORMAT_3, FORMAT_4 = (f"gradkv torch optimizer {version}" for version in (2, 3, 4))
_TAGS = {FORMAT_1: TAGS_1, FORMAT: frozenset({"tensor", "stored tensor", "counted", "tuple"})}
"""The tags that each format version may contain. From version 2 on, each version adds to the previous one."""
_TAGS[FORMAT_3] = _TAGS[FORMAT] | {"items", "counter", "set", "bytes", "array", "dtype", "device"}
_TAGS[FORMAT_4] = _TAGS[FORMAT_3] | {
    "tensor subclass",
    "tensor parts",
    "tensor shard",
    "safe object",
    "enum member",
    "ordered items",
    "torch.Size",
    "torch.layout",
    "torch.qscheme",
    "bytearray",
    "complex",
}
_STORED_NAMES = {"NamedTensors": "Tensors", "StateDictWrapper": "Plain"}
"""The names under which these classes appear in existing files. Serialized state records its class's name."""
PER_PROCESS_OF = "per process of"
"""The state entry in which a `PerProcess` records the class that it represents (its `stands_for` attribute)."""


class StateDictWrapper:
    """An adapter that gives plain state the methods `state_dict` and `load_state_dict`.

    `state_dict` calls the given function until a state is loaded, and returns the loaded state after that.
    """

    def __init__(self, state_dict: Callable[[], Any] = dict) -> None:
        """Use the given function as the `state_dict` method. By default, it returns an empty dict."""
        self.state_dict = state_dict

    def load_state_dict(self, state: Any) -> None:
        """Make `state_dict` return `state` from now on, without copying it."""
        self.state_dict = lambda: state


def serialize(value: Any, memory: ReusedMemory | None = None, names: Sequence[str] = ()) -> NDArray:
    """Return the bytes of a safetensors file with `value.state_dict()`, or with `value` if it has no such method.

    Args:
        value: An object with `state_dict`, or plain state.
        memory: The buffer to write into. Training waits for this call, so pass the same one each time for an object
            that is serialized often.
        names: The names of an optimizer's parameters, for `saved_names`.

    Raises:
        CheckpointError: The state contains an unsupported type.
    """
    stateful = value if hasattr(value, "state_dict") else StateDictWrapper(lambda: value)
    state = stateful.state_dict()
    encoder = _Encoder()

    # Other state is wrapped, so that a scheduler can be saved together with the settings of its optimizer.
    if not isinstance(stateful, torch.optim.Optimizer):
        settings = [{name: group[name] for name in group if name != "params"} for group in _scheduled_groups(stateful)]
        state = {"state": state, "settings": settings}

    plain = {"name": stored_name(stateful), "shapes": _shapes(stateful), **encoder.encode(state, "")}
    metadata = {"format": encoder.format, "plain": json.dumps(plain)}
    if optimizer := optimizer_in(represented(stateful)):
        metadata["optimizer"] = kind_of(optimizer)
    if names:
        metadata["parameters"] = json.dumps(names)

    return safetensors_bytes(encoder.tensors, metadata, memory or ReusedMemory())


def check_version(state: Mapping[str, Any], known: int, source: str) -> None:
    """Raise CheckpointError unless `state["version"]` is `known`, since a later release's state would be misread."""
    if (version := state.get("version")) != known:
        text = f"{source} has version {version!r}, but this release reads up to version {known}: upgrade gradkv"
        raise CheckpointError(text)


def deserialize(data: NDArray | bytes | None, source: str = "the serialized state") -> Any:
    """Return the plain state that `serialize` was given, with its tensors on the CPU, or None if `data` is None."""
    if data is None:
        return None
    deserialize_into(wrapper := StateDictWrapper(), data, source)
    return wrapper.state_dict()


def deserialize_into(stateful: Any, data: NDArray | bytes, source: str) -> None:
    """Load serialized state into `stateful`, which must be of the class that was saved.

    A scheduler's state also restores the settings of its optimizer. State that a replica with another number of
    processes has saved is skipped with a warning.

    Raises:
        CheckpointError: The data is damaged, or belongs to another class or other shapes. The message names `source`.
    """
    try:
        metadata = _header(data)["__metadata__"]
        if metadata["format"] not in _TAGS:
            raise CheckpointError(f"{source} does not contain the state of a torch optimizer", path=source)
        plain = json.loads(metadata["plain"])
        tensors = tensors_in(data, _header(data), _moves_state(stateful))
    except (SafetensorError, ValueError, KeyError, TypeError) as error:
        raise CheckpointError(f"{source} cannot be read: {error}", path=source) from error

    # Check that the state was saved by an object of the same class.
    name = type(stateful).__name__
    kind = "optimizer" if isinstance(stateful, torch.optim.Optimizer) else "object"
    saved_name = plain.pop("name", None)
    if saved_name != stored_name(stateful):
        # The same kind of object, saved with or without a `PerProcess` around it, comes from a replica of another size.
        if _stands_for(saved_name, plain) == getattr(stateful, "stands_for", stored_name(stateful)):
            warn_of_other_replica(_stands_for(saved_name, plain))
            return
        raise CheckpointError(f"{source} is not the state of a {name} {kind}", path=source)

    # Check the parameters' shapes, and then decode and load the state.
    try:
        decoder = _Decoder(tensors, _TAGS[metadata["format"]], stateful)
        if metadata["format"] == FORMAT_1:
            plain["shapes"] = saved_shapes(decoder.decode(copy.deepcopy(plain)), _shapes(stateful))
        for index, (saved_shape, shape) in enumerate(zip(plain.pop("shapes"), _shapes(stateful), strict=True)):
            if saved_shape != shape:  # PyTorch would load the state, and fail only in the next step.
                raise ValueError(f"parameter {index} had shape {tuple(saved_shape)}, but now has {tuple(shape)}")

        state = decoder.decode(plain)
        load_state_dict(stateful, state if kind == "optimizer" else state["state"])
        _match_single_shards(stateful)

        # A scheduler's state also restores the settings of its optimizer.
        for group, settings in zip(_scheduled_groups(stateful), state.get("settings", ()), strict=True):
            group.update(settings)
    except (KeyError, ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise CheckpointError(f"{source} does not match this {kind}'s parameters: {error}", path=source) from error


def _moves_state(stateful: Any) -> bool:
    """Return whether `stateful` is an optimizer with no parameter on the CPU, which copies loaded state to a device."""
    groups = stateful.param_groups if isinstance(stateful, torch.optim.Optimizer) else ()
    return bool(groups) and not any(tensor.is_cpu for group in groups for tensor in group["params"])


def other_optimizer(stateful: Any, data: NDArray) -> str | None:
    """Return the kind of optimizer that saved `data`, if `stateful` is an optimizer of a different kind, or None.

    The kind is a result of `kind_of`, or "another optimizer" if the data records none and appears to be another's.
    Unreadable data gives None.
    """
    unwrapped = represented(stateful)
    if (optimizer := optimizer_in(unwrapped)) is None:
        return None

    try:
        header = _header(data)
        metadata = header["__metadata__"]
        plain = json.loads(metadata["plain"])
    except ValueError, KeyError, TypeError:
        return None  # Loading the data will report what is wrong.

    if "optimizer" in metadata:
        return str(metadata["optimizer"]) if is_other_kind(metadata["optimizer"], optimizer) else None

    # State from gradkv 0.6 or earlier does not record its kind.
    if "param_groups" not in plain:
        return None
    is_other = plain["name"] != stored_name(unwrapped) or looks_like_other_kind(
        plain["param_groups"], header, optimizer
    )
    return "another optimizer" if is_other else None


def has_other_processes(stateful: Any, data: NDArray) -> bool:
    """Return whether `data` has the per-process states of another number of processes than `stateful` represents.

    Unreadable data gives False.
    """
    try:
        plain = json.loads(_header(data)["__metadata__"]["plain"])
        saved = len(plain["state"]["processes"]) if plain["name"] == "PerProcess" else 1
    except ValueError, KeyError, TypeError:
        return False  # Loading the data will report what is wrong.
    return saved not in (0, stateful.processes if hasattr(stateful, "stands_for") else 1)


def records_optimizer_kind(data: NDArray) -> bool:
    """Return whether valid serialized state records its optimizer's kind, which gradkv 0.6.0 and earlier did not."""
    return "optimizer" in _header(data)["__metadata__"]


def _header(data: NDArray | bytes) -> Any:
    """Return the parsed JSON header of a safetensors file, with its tensor entries and `__metadata__`.

    The file begins with the header's length, in 8 bytes.
    """
    header_length = int.from_bytes(bytes(data[:8]), "little")
    return json.loads(bytes(data[8 : 8 + header_length]))


def represented(stateful: Any) -> Any:
    """Return this process's own object if `stateful` is a `PerProcess`, and otherwise `stateful` itself."""
    return stateful.own if hasattr(stateful, "stands_for") else stateful


def warn_of_other_replica(name: str) -> None:
    """Warn that the state of `name` is skipped, because a replica of another size has saved it."""
    log.warning(
        "the state of %s is not loaded, because a machine with a different number of processes or shards has saved it",
        name,
    )


def _stands_for(saved_name: Any, plain: Mapping[str, Any]) -> Any:
    """Return the name of the class that saved state belongs to, looking through a `PerProcess` wrapper.

    That is `saved_name`, unless it is "PerProcess" and the state in `plain` has the entry `PER_PROCESS_OF`.
    """
    if saved_name == "PerProcess":
        return plain["state"].get(PER_PROCESS_OF, saved_name)
    return saved_name


def save_states(value: Any, path: str | PathLike[str], names: Sequence[str] = ()) -> None:
    """Write `serialize(value)` to `path` atomically. Several ranks may write the same file.

    Raises CheckpointError on failure.
    """
    data = serialize(value, names=names)
    with atomic_write(Path(path)) as file:
        file.write(data.data)


def saved_names(path: str | PathLike[str]) -> list[str]:
    """Return the parameter names that `save_states` stored in a file, or [] if it has none or is unreadable.

    It is left to `load_states` to report an unreadable file.
    """
    try:
        with safe_open(path, "numpy") as file:
            return [str(name) for name in json.loads(file.metadata()["parameters"])]
    except OSError, SafetensorError, ValueError, KeyError, TypeError:
        return []


def load_states(stateful: Any, path: str | PathLike[str]) -> None:
    """Load a file of `save_states` into `stateful`.

    Raises CheckpointError if the file is missing or damaged, or holds another object's state.
    """
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error}", path=str(path)) from error
    deserialize_into(stateful, data, str(path))


@dataclass
class _Encoder:
    """Converts state to JSON data, and collects its `tensors` and the `format` version that it needs.

    In all methods, `place` is the path of a value within the state, such as '/state/0/exp_avg'.
    """

    tensors: dict[str, NDArray | torch.Tensor] = field(default_factory=dict)
    """The collected arrays by name: views of host memory, or tensors that are still on their device."""
    format: str = FORMAT
    _plain: dict[int, tuple[torch.Tensor, str]] = field(default_factory=dict)
    """The plain tensors seen so far and their names, by `id`. All parameters share bitsandbytes' quantization maps."""

    def encode(self, value: Any, place: str) -> Any:
        """Return the JSON data for `value`, recursively, and add its tensors and arrays to `tensors`.

        Raises CheckpointError for an unsupported type.
        """
        match value.item() if isinstance(value, np.generic) else value:
            case torch.Tensor():
                return self._tensor(value, place)
            case Enum() if name_of(type(value)) in safe_classes():
                return self._tagged("enum member", self.encode([name_of(type(value)), value.value], place))
            case bool() | int() | float() | str() | None as plain:
                return plain
            case list():
                return [self.encode(item, f"{place}/{index}") for index, item in enumerate(value)]
            case torch.Size():
                return self._tagged("torch.Size", list(value))
            case tuple():
                return {"tuple": self.encode(list(value), place)}
            case Counter() if all(type(key) is type(count) is int and count == 1 for key, count in value.items()):
                return {"counted": list(value.elements())}  # The milestones of `MultiStepLR`.
            case Counter():
                return self._tagged("counter", self.encode(dict(value), place))
            case dict() if _fits_json(value, place) and not _keeps_order(value, place):
                return {str(key): self.encode(item, f"{place}/{key}") for key, item in value.items()}
            case dict():
                pairs = [[self.encode(key, place), self.encode(item, f"{place}/{key}")] for key, item in value.items()]
                return self._tagged("ordered items" if _keeps_order(value, place) else "items", pairs)
            case set():
                return self._tagged("set", self.encode(list(value), place))
            case bytes() | bytearray():
                tag = "bytes" if isinstance(value, bytes) else "bytearray"
                return self._tagged(tag, self._add(np.frombuffer(value, np.uint8), place))
            case complex() as number:
                return self._tagged("complex", [number.real, number.imag])
            case np.ndarray():
                return self._tagged("array", self._add(value, place))
            case torch.dtype():
                return self._tagged("dtype", str(value).removeprefix("torch."))
            case torch.device():
                return self._tagged("device", str(value))
            case torch.layout() | torch.qscheme():
                return self._tagged(f"torch.{type(value).__name__}", str(value).removeprefix("torch."))
        return self._object(value, place)

    def _object(self, value: Any, place: str) -> dict[str, Any]:
        """Encode an instance of a safe class through its `__reduce_ex__`.

        Raise CheckpointError for any other object.
        """
        name = name_of(type(value))
        if name not in safe_classes():
            raise _unsupported(value, place)

        # The flag after the class's name says whether loading calls the class, or only its `__new__`.
        match value.__reduce_ex__(2):
            case (creator, (kind, *arguments), state, None, None) if creator.__name__ == "__newobj__":
                return self._tagged("safe object", self.encode([name_of(kind), False, arguments, state], place))
            case (kind, arguments, *state) if kind is type(value) and len(state) <= 1:
                return self._tagged("safe object", self.encode([name, True, list(arguments), *state], place))
        raise _unsupported(value, place)

    def _tagged(self, tag: str, content: Any) -> dict[str, Any]:
        """Return `{tag: content}`, and raise `format` to a version that has this tag."""
        self.format = max(self.format, FORMAT_3 if tag in _TAGS[FORMAT_3] else FORMAT_4)
        return {tag: content}

    def _tensor(self, tensor: Any, place: str) -> dict[str, Any]:
        """Add a tensor of any kind to `tensors`, and return the tagged JSON data from which it can be rebuilt.

        Subclasses and special layouts are added as their parts, and a DTensor as its local shard. A plain tensor that
        occurs again gets a new name for the same array.
        """
        # A tensor that occurs again reuses the array that was collected for it, under a new name.
        if id(tensor) in self._plain:
            _, first_name = self._plain[id(tensor)]
            return {"tensor": self._add(self.tensors[first_name], place)}
        if _is_plain(tensor):
            name = self._add(tensor.detach(), place)
            self._plain[id(tensor)] = tensor, name
            return {"tensor": name}

        # Subclasses and special layouts are saved as their parts.
        sharded = is_sharded(tensor)
        if sharded and is_traceable(local_part(tensor)):
            return self._tagged("tensor shard", [self._tensor(local_part(tensor), place), tensor.shape])
        if not sharded and is_traceable(tensor):
            names, context = tensor.__tensor_flatten__()
            inner = {name: getattr(tensor, name) for name in names}
            parts = [name_of(type(tensor)), inner, context, tensor.shape, tensor.stride()]
            return self._tagged("tensor subclass", self.encode(parts, place))
        if not sharded and (pieces := take_apart(tensor.detach())):
            return self._tagged("tensor parts", self.encode(pieces, place))

        # The rest are saved as one array, with the dtype and the global shape if the array does not show them.
        stored = as_stored(tensor if sharded or not has_elements(tensor) else tensor.resolve_conj().contiguous())
        name = self._add(stored, place)
        if stored.dtype == tensor.dtype and not sharded:
            return {"tensor": name}

        # The last item is the global shape of a sharded tensor, or False.
        return {"stored tensor": [name, str(tensor.dtype).removeprefix("torch."), sharded and tensor.shape]}

    def _add(self, array: Any, place: str) -> str:
        """Add an array to `tensors` under a unique name derived from `place`, and return that name.

        The name is `place`, with `#<number>` appended if that is taken. A tensor on a device stays there, and any other
        array is kept as a NumPy view. Raises CheckpointError if the array cannot be saved.
        """
        place = encodable(place)  # A key of the state may be an undecodable file name.

        # The keys 3 and "3" have the same place.
        name = f"{place}#{len(self.tensors)}" if place in self.tensors else place
        try:
            is_on_device = type(array) is torch.Tensor and not array.is_cpu and has_elements(array)
            if is_on_device:
                describe(array, place)  # This checks the dtype.
            self.tensors[name] = array if is_on_device else host_view(array, place)
        except KVStoreError as error:
            raise CheckpointError(f"the state contains an array that cannot be saved: {error}") from error
        return name


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return whether the tensor is an ordinary dense one, whose elements can be written to a file unchanged.

    That is an exact `torch.Tensor` with a dtype in `STORED_DTYPES`, which is neither nested nor a negative view. A
    `Parameter` is not plain.
    """
    is_dense = type(tensor) is torch.Tensor and has_elements(tensor) and not tensor.is_nested
    return is_dense and tensor.dtype in STORED_DTYPES and not tensor.is_neg()


def _unsupported(value: Any, place: str) -> CheckpointError:
    """Return the error for a value whose type cannot be saved."""
    return CheckpointError(
        f"the state contains a {type(value).__name__} at {place}, which cannot be saved: let state_dict return plain "
        "tensors, numbers and strings, or pass the class to torch.serialization.add_safe_globals"
    )


def _keeps_order(state: dict[Any, Any], place: str) -> bool:
    """Return whether this dict must be loaded as an `OrderedDict`.

    The outermost dict is loaded as a plain one, so that a module's state does not need format version 4.
    """
    return isinstance(state, OrderedDict) and place not in ("", "/state")


def _fits_json(state: dict[Any, Any], place: str) -> bool:
    """Return whether this dict would be decoded unchanged if it were written as a plain JSON object.

    Decimal keys are decoded as ints, a lone key may be read as a tag, and 'name' and 'shapes' are reserved at the top
    level.
    """
    if (len(state) == 1 and state.keys() <= _TAGS[FORMAT_4]) or (not place and state.keys() & {"name", "shapes"}):
        return False
    return all(not key.isdecimal() if isinstance(key, str) else type(key) is int and key >= 0 for key in state)


@dataclass
class _Decoder:
    """Rebuilds state from the JSON data and tensors of an `_Encoder`.

    Attributes:
        tensors: The file's tensors, by name.
        tags: The tags that the file's format version has.
        receiver: The object that will load the state. It supplies tensor subclasses and the placements of shards.
    """

    tensors: Mapping[str, torch.Tensor]
    tags: frozenset[str]
    receiver: Any

    @cached_property
    def _sharded(self) -> dict[Any, torch.Tensor]:
        """The receiver's sharded parameters, by global shape and local shape."""
        return _sharded_by_shape(self.receiver)

    def decode(self, value: Any) -> Any:
        """Return the state that the JSON data `value` encodes. Tagged dicts in `value` are emptied."""
        if isinstance(value, list):
            return list(map(self.decode, value))
        if not isinstance(value, dict):
            return value

        # A dict whose only key is a tag encodes another type. In other dicts, decimal keys were ints.
        if len(value) == 1 and value.keys() <= self.tags:
            return self._untagged(*value.popitem())
        return {int(key) if key.isdecimal() else key: self.decode(item) for key, item in value.items()}

    def _untagged(self, tag: str, content: Any) -> Any:
        """Rebuild the value that was encoded as `{tag: content}`."""
        match tag:
            case "tensor":
                return self.tensors[content]
            case "stored tensor":
                name, dtype, shape = content
                stored = self.tensors[name]
                dtype = _constant(dtype, torch.dtype)
                # `view_as_complex` does not support bcomplex32.
                tensor = stored.view(dtype).squeeze(-1) if dtype.is_complex else stored.view(dtype)
                return tensor if shape is False else _as_shard(tensor, shape, self._sharded)
            case "tensor shard":
                return _as_shard(self.decode(content[0]), content[1], self._sharded)
            case "tensor parts":
                return rebuild(*self.decode(content))
            case "tensor subclass":
                name, *parts = self.decode(content)
                return find_class(name, self.receiver).__tensor_unflatten__(*parts)
            case "enum member":
                name, value = self.decode(content)
                return find_class(name, self.receiver)(value)
            case "safe object":
                name, *parts = self.decode(content)
                return _instance(find_class(name, self.receiver), *parts)
            case "bytes":
                return self.tensors[content].numpy().tobytes()
            case "bytearray":
                return bytearray(self.tensors[content].numpy())
            case "complex":
                return complex(*content)
            case "array":
                return host_view(self.tensors[content], content).copy()
            case "dtype" | "torch.layout" | "torch.qscheme":
                return _constant(content, getattr(torch, tag.removeprefix("torch.")))
            case "device":
                return torch.device(content)

        # The remaining tags are containers, which are built from their decoded content.
        containers = {"counted": Counter, "counter": Counter, "tuple": tuple, "items": dict, "set": set}
        containers |= {"ordered items": OrderedDict, "torch.Size": torch.Size}
        return containers[tag](self.decode(content))


def _constant(name: str, kind: type) -> Any:
    """Return `torch.<name>`, such as a dtype or a layout. Raise ValueError if it is not an instance of `kind`."""
    if not isinstance(constant := vars(torch).get(name), kind):
        raise ValueError(f"PyTorch {torch.__version__} has no {kind.__name__} {name!r}")
    return constant


def _instance(kind: Any, calls_init: bool, arguments: list[Any], state: Any = None) -> Any:
    """Create an object from the result of its `__reduce_ex__`.

    With `calls_init`, the class is called; otherwise only its `__new__` is. `state` goes to `__setstate__` if the
    object has one. Otherwise it is a dict of attributes, or a pair of attributes and slots.
    """
    instance = kind(*arguments) if calls_init else kind.__new__(kind, *arguments)
    if state is not None and hasattr(instance, "__setstate__"):
        instance.__setstate__(state)
        return instance

    for attributes in filter(None, state if isinstance(state, tuple) else [state]):
        for name, value in attributes.items():
            object.__setattr__(instance, name, value)
    return instance


def _as_shard(tensor: torch.Tensor, shape: Any, sharded: Mapping[Any, Any]) -> torch.Tensor:
    """Return a DTensor of global shape `shape` whose local shard is `tensor`, placed like a matching parameter.

    `sharded` is a result of `_sharded_by_shape`. If it is empty and `tensor` is the only shard, `tensor` is returned
    unchanged. Raises ValueError if no parameter matches.
    """
    # A model that is not sharded can use a shard that is the whole tensor.
    if not sharded and tuple(shape) == tensor.shape:
        return tensor

    if (like := sharded.get((tuple(shape), tuple(tensor.shape)))) is None:
        raise ValueError(f"no parameter of shape {tuple(shape)} has a shard of shape {tuple(tensor.shape)} here")
    tensor = tensor.to(like.device)
    shard: torch.Tensor = type(like.detach()).from_local(
        tensor, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    )
    return shard


def _match_single_shards(stateful: Any) -> None:
    """Convert an optimizer's plain state tensors to DTensors, for sharded parameters that have only one shard.

    This lets the optimizer use the state of a model that was not sharded.
    """
    if not isinstance(stateful, torch.optim.Optimizer) or not (sharded := _sharded_by_shape(stateful)):
        return

    for parameter, state in stateful.state.items():
        if not is_sharded(parameter) or is_split(parameter):
            continue
        for name, value in state.items():
            if type(value) is torch.Tensor and value.shape == parameter.shape:
                state[name] = _as_shard(value, parameter.shape, sharded)


def holds_shards(stateful: Any) -> bool:
    """Return whether `stateful` is a module or an optimizer with sharded parameters."""
    return bool(_sharded_by_shape(stateful))


def _sharded_by_shape(stateful: Any) -> dict[Any, torch.Tensor]:
    """Return the sharded parameters of a module or optimizer, keyed by (global shape, local shard's shape)."""
    tensors = [tensor for group in getattr(stateful, "param_groups", ()) for tensor in group["params"]]
    tensors += stateful.parameters() if isinstance(stateful, torch.nn.Module) else ()
    return {(tuple(t.shape), tuple(local_part(t).shape)): t for t in tensors if is_sharded(t)}


def _scheduled_groups(stateful: Any) -> Any:
    """Return the parameter groups of a scheduler's optimizer, or [] for any other object.

    Their settings are saved with the scheduler, because creating a scheduler resets the learning rate and momentum.
    """
    return stateful.optimizer.param_groups if isinstance(stateful, torch.optim.lr_scheduler.LRScheduler) else []


def stored_name(stateful: Any) -> str:
    """Return the class name that serialized state records for this object.

    That is the name of its class, or for a renamed class, the earlier name in `_STORED_NAMES`.
    """
    return _STORED_NAMES.get(type(stateful).__name__, type(stateful).__name__)


def _shapes(stateful: Any) -> list[list[int]]:
    """Return the shapes of the parameters in the object's `param_groups`, or [] if it has none."""
    return [list(tensor.shape) for group in getattr(stateful, "param_groups", ()) for tensor in group["params"]]
