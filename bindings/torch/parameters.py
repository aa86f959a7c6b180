"""The trainable parameters of a model, each once and by name."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

import torch
from kvstore.errors import ArrayError, ConfigError, NotSupportedError, ParameterError
from torch import Tensor, nn

Source: TypeAlias = nn.Module | Mapping[str, Tensor] | Iterable[Any]
"""A module, a mapping, or an iterable of tensors, of (name, tensor) pairs or of an optimizer's parameter groups."""


class Parameters:
    """A model's tensors by name. Shared (tied) tensors count once, under their first name.

    `tensors` holds those that are trained; `fixed` holds those that need no gradient, and a module's buffers. A
    parameter whose `grad` is None counts as having a zero gradient, on this rank and in this step.
    """

    def __init__(self, source: Source) -> None:
        """Raise ParameterError: nothing to train, a name that occurs twice, or something that is no tensor."""
        self.tensors: dict[str, Tensor] = {}
        self.fixed: dict[str, Tensor] = {}
        seen: set[int] = set()
        for name, tensor in named_tensors(source):
            if id(tensor) in seen:
                continue
            if name in self.tensors or name in self.fixed:
                raise refused(name, "a name that occurs twice", "distinct names")
            seen.add(id(tensor))
            (self.tensors if tensor.requires_grad else self.fixed)[name] = tensor
        if not self.tensors:
            raise refused("params", "no tensor that requires a gradient", "at least one")
        self._shapes = {name: tensor.shape for name, tensor in self.tensors.items()}

    def gradient(self, name: str) -> Tensor:
        """The gradient of one parameter; made of zeros where it has none."""
        tensor = self.tensors[name]
        if tensor.shape != self._shapes[name]:
            raise ArrayError(
                f"parameter {name!r} has changed its shape from {tuple(self._shapes[name])} to {tuple(tensor.shape)}: "
                f"make a new binding for the changed model, on every rank", key=name,
            )  # fmt: skip
        if tensor.grad is None:
            tensor.grad = torch.zeros_like(tensor)
        check_dense(tensor.grad, f"parameter {name!r}", key=name)
        return tensor.grad

    def gradients(self) -> dict[str, Tensor]:
        self.check_fixed()
        return {name: self.gradient(name) for name in self.tensors}

    def versions(self) -> dict[str, tuple[int, int]]:
        """Return each parameter's memory address and PyTorch's version counter, by which changes are detected.

        PyTorch does not count changes in place through `data`, nor what a store writes into host memory.
        """
        return {name: (tensor.data_ptr(), tensor._version) for name, tensor in self.tensors.items()}

    def check_fixed(self) -> None:
        """Refuse a parameter that was unfrozen later: its gradient is not exchanged, so the ranks would diverge."""
        for name, tensor in self.fixed.items():
            if tensor.requires_grad and tensor.is_leaf:
                raise ConfigError(
                    f"parameter {name!r} needed no gradient when its binding was made, so its gradient is not "
                    f"exchanged: make the DistributedOptimizer or Trainer anew after unfreezing, on every rank"
                )

    def release_frozen(self) -> None:
        """Remove the gradients of parameters that have been frozen, so that optimizers leave them alone.

        A sum that is not zero stays: some rank has not frozen the parameter and updates it, so all ranks have to.
        """
        for tensor in self.tensors.values():
            if not tensor.requires_grad and tensor.grad is not None and not tensor.grad.any():
                tensor.grad = None


def named_tensors(source: Source) -> list[tuple[str, Tensor]]:
    """Names and tensors, in order; unnamed ones are called parameter.0, parameter.1, ...

    Raises ParameterError: something is no tensor, or nothing that could hold some.
    """
    if not isinstance(source, nn.Module | Iterable):
        raise refused("params", repr(source), "a module, or tensors, with or without names")
    items: list[Any] = []
    if isinstance(source, nn.Module):
        items = [*source.named_parameters(), *source.named_buffers()]
    elif isinstance(source, Mapping):
        items = list(source.items())
    else:
        for item in [source] if isinstance(source, Tensor) else source:
            items += item["params"] if isinstance(item, Mapping) else [item]
    pairs = [item if isinstance(item, tuple) and len(item) == 2 else (None, item) for item in items]
    named = [(f"parameter.{place}" if name is None else str(name), item) for place, (name, item) in enumerate(pairs)]
    for name, tensor in named:
        if not isinstance(tensor, Tensor):
            raise refused(name, type(tensor).__name__, "a tensor")
    return named


def check_dense(gradient: Tensor, parameter: str, key: str | None = None) -> None:
    if gradient.layout != torch.strided:
        raise NotSupportedError(
            f"{parameter} has a sparse gradient ({gradient.layout}); only dense ones are exchanged: "
            f"build its layer with sparse=False", key=key,
        )  # fmt: skip


def refused(parameter: str, value: object, allowed: str) -> ParameterError:
    text = f"{parameter}: got {value}, allowed is {allowed}"
    return ParameterError(text, parameter=parameter, given=str(value), allowed=allowed)
