"""Finds the model of a `DistributedOptimizer` that was given only parameters, for the sake of its buffers."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from itertools import pairwise
from weakref import finalize, ref

import torch
from kvstore.bindings.torch.communication.statistics import tracks_statistics
from kvstore.errors import ConfigError
from torch import Tensor, nn


def model_of(source: object) -> nn.Module | None:
    """Return `source` if it is a module, the module whose unread `named_parameters()` it is, or else None."""
    if inspect.isgenerator(source):
        source = inspect.getgeneratorlocals(source).get("self")
    return source if isinstance(source, nn.Module) else None


def refuse_unseen_statistics(owner: object, parameters: Sequence[Tensor]) -> Callable[[], object]:
    """Make the forward pass of a BatchNorm layer raise ConfigError, if it trains and has one of the `parameters`.

    This takes a hook on all modules of the process. It is removed when `owner` is freed, or when the returned function
    is called.
    """
    # Such a layer's weight is a vector, and is followed by a bias of the same length.
    weights = [ref(weight) for weight, bias in pairwise(parameters) if weight.dim() == 1 and weight.shape == bias.shape]
    if not weights:
        return lambda: None

    def before_forward(module: nn.Module, _: object) -> None:
        """Raise ConfigError if `module` is about to update statistics that the optimizer cannot reach."""
        if torch.compiler.is_compiling() or not module.training or not tracks_statistics(module):
            return
        if any(weight() is own for own in module.parameters() for weight in weights):
            raise ConfigError(
                f"the model has a {type(module).__name__} layer, whose statistics DistributedOptimizer can neither "
                "keep equal on all ranks nor save, because it was given only parameters: pass the model, as in "
                "DistributedOptimizer(optimizer, model)"
            )

    return finalize(owner, nn.modules.module.register_module_forward_pre_hook(before_forward).remove)
