"""Finds the classes that serialized state names. A name in a file is only looked up, never imported."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch


def name_of(kind: type) -> str:
    """Return the qualified name of a class, including its module."""
    return f"{kind.__module__}.{kind.__qualname__}"


def is_traceable(value: Any) -> bool:
    """Return whether `value`, a class or an instance, has `__tensor_flatten__` and `__tensor_unflatten__`.

    These mark a tensor subclass that flattens into inner tensors.
    """
    return hasattr(value, "__tensor_flatten__") and hasattr(value, "__tensor_unflatten__")


def safe_classes() -> dict[str, type]:
    """Return the classes that were passed to `torch.serialization.add_safe_globals`, by name and by alias.

    These are the additional classes that `torch.load(weights_only=True)` accepts.
    """
    # An entry is a class or function, or a tuple of one and its alias.
    entries = [entry if isinstance(entry, tuple) else (entry,) for entry in torch.serialization.get_safe_globals()]
    return {name: kind for kind, *aliases in entries if isinstance(kind, type) for name in (name_of(kind), *aliases)}


def find_class(name: str, receiver: Any) -> Any:
    """Return the class with this qualified name, without importing anything.

    The class must be one of the `safe_classes`, or that of a traceable tensor in the state or the parameter groups of
    `receiver`, the object that loads the state. Otherwise, this raises ValueError.
    """
    if kind := safe_classes().get(name):
        return kind

    for tensor in _traceable_in([receiver.state_dict(), getattr(receiver, "param_groups", ())]):
        if name_of(type(tensor)) == name:
            return type(tensor)
    raise ValueError(f"it contains a {name}: pass that class to torch.serialization.add_safe_globals before loading")


def _traceable_in(state: Any) -> Iterator[torch.Tensor]:
    """Yield the traceable tensor subclass instances in nested mappings, lists and tuples, including inner ones."""
    if isinstance(state, Mapping):
        state = list(state.values())
    if isinstance(state, list | tuple):
        for item in state:
            yield from _traceable_in(item)
    elif isinstance(state, torch.Tensor) and is_traceable(state):
        yield state

        # `__tensor_flatten__` first returns the names of the attributes that hold the inner tensors.
        names, _ = state.__tensor_flatten__()  # type: ignore[attr-defined]
        yield from _traceable_in([getattr(state, name) for name in names])
