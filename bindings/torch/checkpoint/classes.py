"""Finds the classes that serialized state names. A name in a file is only looked up, never imported."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch


def name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def is_traceable(value: Any) -> bool:
    """Whether it is a tensor subclass that can be taken apart into inner tensors, or an instance of one."""
    return hasattr(value, "__tensor_flatten__") and hasattr(value, "__tensor_unflatten__")


def safe_classes() -> dict[str, type]:
    """Return the classes that `torch.load(weights_only=True)` accepts by `torch.serialization.add_safe_globals`."""
    entries = [entry if isinstance(entry, tuple) else (entry,) for entry in torch.serialization.get_safe_globals()]
    return {name: kind for kind, *aliases in entries if isinstance(kind, type) for name in (name_of(kind), *aliases)}


def find_class(name: str, receiver: Any) -> Any:
    """Return a safe class, or that of a tensor in the object that loads the state. Raises ValueError."""
    if kind := safe_classes().get(name):
        return kind
    for tensor in _traceable_in([receiver.state_dict(), getattr(receiver, "param_groups", ())]):
        if name_of(type(tensor)) == name:
            return type(tensor)
    raise ValueError(f"it contains a {name}: pass that class to torch.serialization.add_safe_globals before loading")


def _traceable_in(state: Any) -> Iterator[torch.Tensor]:
    if isinstance(state, Mapping):
        state = list(state.values())
    if isinstance(state, list | tuple):
        for item in state:
            yield from _traceable_in(item)
    elif isinstance(state, torch.Tensor) and is_traceable(state):
        yield state
        yield from _traceable_in([getattr(state, name) for name in state.__tensor_flatten__()[0]])
