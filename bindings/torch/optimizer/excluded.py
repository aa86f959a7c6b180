"""Splits an optimizer's state in two for checkpoints: what all ranks share, and what belongs to excluded parameters.

Entries go by name, since ranks may differ in the number of their excluded parameters.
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
    """The optimizer's settings, and the state of the parameters that are averaged."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Parameters) -> None:
        self._optimizer = optimizer
        self._parameters = parameters

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        shared = self._parameters.names
        return [{**g, "params": [t for t in g["params"] if id(t) in shared]} for g in self._optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        groups = self._optimizer.state_dict()["param_groups"]
        settings = [{name: group[name] for name in group if name not in ("params", "param_names")} for group in groups]
        return {"state": _state_of(self._optimizer, self._parameters.tensors), "settings": settings}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        _load_state_of(self._optimizer, self._parameters.tensors, state["state"])
        for group, settings in zip(self._optimizer.param_groups, state["settings"], strict=True):
            group.update(settings)


class ExcludedState:
    """This rank's excluded tensors, and the optimizer's state for them."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Parameters) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._values = NamedTensors(lambda: parameters.excluded)

    def state_dict(self) -> dict[str, Any]:
        return {"state": _state_of(self._optimizer, self._parameters.excluded), **self._values.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._values.load_state_dict(state)
        _load_state_of(self._optimizer, self._parameters.excluded, state["state"])


def _indices(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the numbers that the optimizer's `state_dict` has for those of the tensors that it trains."""
    trained = (tensor for group in optimizer.param_groups for tensor in group["params"])
    numbers = {id(tensor): number for number, tensor in enumerate(trained)}
    return {name: numbers[id(tensor)] for name, tensor in tensors.items() if id(tensor) in numbers}


def _state_of(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    state = optimizer.state_dict()["state"]
    return {name: state[index] for name, index in _indices(optimizer, tensors).items() if index in state}


def _load_state_of(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor], saved: Mapping[str, Any]) -> None:
    whole = optimizer.state_dict()
    indices = _indices(optimizer, tensors)
    replaced = set(indices.values())
    kept = {index: state for index, state in whole["state"].items() if index not in replaced}
    load_state_dict(optimizer, {**whole, "state": kept | {indices[name]: state for name, state in saved.items()}})
