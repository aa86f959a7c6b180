"""Splits an optimizer's state for checkpoints into the part that all ranks share and that of excluded parameters.

An excluded parameter is not averaged, so each rank has its own value. Entries are keyed by name, since ranks may differ
in their number of excluded parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from kvstore.bindings.torch.checkpoint.paged import load_state_dict
from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.bindings.torch.model.parameters import Parameters
from torch import Tensor


class SharedState:
    """A view of an optimizer for checkpoints: its settings, and the state of the parameters that are averaged."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Parameters) -> None:
        self._optimizer = optimizer
        self._parameters = parameters

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """Copies of the optimizer's parameter groups, with only the averaged parameters."""
        averaged_ids = self._parameters.names
        return [
            {**g, "params": [t for t in g["params"] if id(t) in averaged_ids]} for g in self._optimizer.param_groups
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the averaged parameters' optimizer state by name, and each group's settings."""
        groups = self._optimizer.state_dict()["param_groups"]
        settings = [{name: group[name] for name in group if name not in ("params", "param_names")} for group in groups]
        return {"state": _state_of(self._optimizer, self._parameters.tensors), "settings": settings}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the averaged parameters' state and the groups' settings. Excluded parameters keep their state."""
        _load_state_of(self._optimizer, self._parameters.tensors, state["state"])
        for group, settings in zip(self._optimizer.param_groups, state["settings"], strict=True):
            group.update(settings)


class ExcludedState:
    """A view for checkpoints of this rank's excluded tensors, and of the optimizer's state for them."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Parameters) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._values = NamedTensors(lambda: parameters.excluded)

    def state_dict(self) -> dict[str, Any]:
        """Return the values of the excluded tensors, and under "state" the optimizer's state for them, by name."""
        return {"state": _state_of(self._optimizer, self._parameters.excluded), **self._values.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the excluded tensors' values and optimizer state. Other parameters keep their state."""
        self._values.load_state_dict(state)
        _load_state_of(self._optimizer, self._parameters.excluded, state["state"])


def _indices(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the index in the optimizer's `state_dict` of each of these tensors that it trains, by name."""
    trained = (tensor for group in optimizer.param_groups for tensor in group["params"])
    index_by_id = {id(tensor): index for index, tensor in enumerate(trained)}
    return {name: index_by_id[id(tensor)] for name, tensor in tensors.items() if id(tensor) in index_by_id}


def _state_of(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the optimizer's state for those of these tensors that have one, by name."""
    state = optimizer.state_dict()["state"]
    return {name: state[index] for name, index in _indices(optimizer, tensors).items() if index in state}


def _load_state_of(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor], saved: Mapping[str, Any]) -> None:
    """Replace the optimizer's state for these tensors by `saved`, and keep that of all other parameters.

    `saved` is keyed by name. A tensor that it lacks loses its state.
    """
    state_dict = optimizer.state_dict()
    indices = _indices(optimizer, tensors)
    replaced = set(indices.values())
    kept = {index: state for index, state in state_dict["state"].items() if index not in replaced}
    loaded = {indices[name]: state for name, state in saved.items()}
    load_state_dict(optimizer, {**state_dict, "state": kept | loaded})
