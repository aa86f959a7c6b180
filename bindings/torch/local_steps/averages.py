"""`Average`: a moving average of the weights that a script keeps outside of its model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.model.parameters import is_sharded, refused
from torch import Tensor

_OTHER_ENTRIES = "entries that are no tensors"
"""The name under which `equalize` sends the serialized entries that are not tensors."""


class Average:
    """Wraps a script's moving average of the weights, to save it, load it and make it equal on all processes.

    Tensors are loaded in place, because classes such as diffusers' `EMAModel` would adopt the loaded tensors' device.
    """

    def __init__(self, given: Any) -> None:
        """Wrap `given`, an object with `state_dict` and `load_state_dict`, or a list or dict that holds tensors.

        Raises `ParameterError` if it has no tensors, or has sharded ones.
        """
        self._given = given
        self._is_stateful = hasattr(given, "state_dict") and hasattr(given, "load_state_dict")
        tensors = _tensors_in(self.state_dict())
        if not tensors:
            allowed = "an object with state_dict and load_state_dict, or a list or dict, that holds tensors"
            raise refused("average", type(given).__name__, allowed)
        if any(map(is_sharded, tensors.values())):
            raise refused(
                "average",
                "sharded tensors",
                "unsharded tensors: under FSDP2, make the average a frozen part of the model",
            )

    def state_dict(self) -> object:
        """Return the wrapped object's `state_dict()`, or the wrapped list or dict itself."""
        return self._given.state_dict() if self._is_stateful else self._given

    def tensors(self) -> list[Tensor]:
        """Return the average's tensors, which share memory with the wrapped object's."""
        return list(_tensors_in(self.state_dict()).values())

    def load_state_dict(self, state: object) -> None:
        """Copy the tensors of `state` into the average in place, and load its other entries.

        Raises `ValueError` if the paths or shapes of the tensors differ.
        """
        own_tensors = _tensors_in(self.state_dict())
        loaded = _tensors_in(state)
        if _shapes(own_tensors) != _shapes(loaded):
            raise ValueError("the tensors of the saved average differ in names or shapes from the current ones")

        for path, tensor in own_tensors.items():
            tensor.copy_(loaded[path])
        self._load_other_entries(state, own_tensors)

    def equalize(self, link: WorkerLink) -> None:
        """Overwrite the average on all processes with that of the first worker that has followed the whole run.

        Every process must call this. A worker does not qualify if it has skipped steps, was left out of a round, or is
        a straggler.
        """
        state = self.state_dict()
        own_tensors = _tensors_in(state)

        # Serialize the entries that are not tensors, such as the count of updates, on which the next decay depends.
        other_entries = torch.tensor(serialize([_replace_tensors(state, lambda *_: torch.zeros(1))]))
        tensors = {**own_tensors, _OTHER_ENTRIES: other_entries}

        # The workers agree on one average. A worker that lags marks its tensors as stale, so that they are not chosen.
        with link.call() as worker:
            if worker is not None:
                lags = link.status.step_jumps or link.status.times_left_out or worker.engine.is_straggler
                stale = tensors if lags else ()
                equalize_workers(worker.kvstore, tensors, "the average", stale=stale, any_precision=True)

        # The leader passes the result on to its followers.
        if link.placement.has_followers:
            link.replica.broadcast(tensors.values())
        self._load_other_entries(deserialize(other_entries.numpy(), "another worker's average")[0], own_tensors)

    def _load_other_entries(self, state: object, own: Mapping[str, Tensor]) -> None:
        """Load the non-tensor entries of `state` into the wrapped object, with its `own` tensors in place of the rest.

        This does nothing for a plain list or dict.
        """
        if self._is_stateful:
            self._given.load_state_dict(_replace_tensors(state, lambda path, _: own[path]))


def _shapes(tensors: Mapping[str, Tensor]) -> dict[str, torch.Size]:
    """Return the shape of each tensor, by path."""
    return {path: tensor.shape for path, tensor in tensors.items()}


def _tensors_in(state: object) -> dict[str, Tensor]:
    """Return the detached tensors in the nested `state`, keyed by their paths, such as "/shadow/0"."""
    tensors: dict[str, Tensor] = {}
    _replace_tensors(state, lambda path, tensor: tensors.setdefault(path, tensor.detach()))
    return tensors


def _replace_tensors(state: object, replace: Callable[[str, Tensor], Tensor], path: str = "") -> object:
    """Return a copy of nested mappings, lists and tuples in which each tensor is `replace(path, tensor)`."""
    if isinstance(state, Tensor):
        return replace(path, state)
    if isinstance(state, Mapping):
        return {key: _replace_tensors(value, replace, f"{path}/{key}") for key, value in state.items()}
    if type(state) is list or type(state) is tuple:
        return type(state)(_replace_tensors(value, replace, f"{path}/{index}") for index, value in enumerate(state))
    return state
