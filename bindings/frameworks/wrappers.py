"""Looks inside the wrappers that frameworks put around a model or an optimizer."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping

from torch import nn
from torch.optim import Optimizer

from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.internals import uncompiled
from kvstore.errors import NotSupportedError, ParameterError


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside any DDP, `DataParallel` and `torch.compile` wrappers.

    `Accelerator.unwrap_model` is not used, because it may modify the wrapper.
    """
    while isinstance(model := uncompiled(model), nn.parallel.DistributedDataParallel | nn.DataParallel):
        model = model.module
    return model


def ddp_around(model: nn.Module) -> list[nn.parallel.DistributedDataParallel]:
    """Return a list with the DDP wrapper if `model` is one, compiled or not, and otherwise an empty list."""
    model = uncompiled(model)
    return [model] if isinstance(model, nn.parallel.DistributedDataParallel) else []


def inner_optimizers(optimizers: Iterable[object]) -> list[Optimizer]:
    """Return the optimizers that update the weights, given a framework's optimizers with their wrappers.

    Frameworks also accept a script's own class that combines several optimizers, and whose `step` runs no hooks. Its
    parts are taken from its attributes. Raises NotSupportedError if it has none there.
    """
    found = []
    for optimizer in optimizers:
        parts = _parts_of(optimizer, visited=set())
        if not parts:
            name = type(getattr(optimizer, "optimizer", optimizer)).__name__
            raise NotSupportedError(
                f"local steps cannot observe the steps of {name}: derive it from torch.optim.Optimizer and call that "
                "constructor, or keep the optimizers that it combines in its attributes, singly or in a list or dict"
            )
        found += parts
    return found


def _parts_of(optimizer: object, visited: set[int]) -> list[Optimizer]:
    """Return the optimizer without its wrappers, or else the optimizers in its attributes.

    `visited` collects the `id` of each object, since a part may be in two attributes, or refer back to the whole.
    """
    visited.add(id(optimizer))
    try:
        return [unwrap(optimizer)]
    except ParameterError:
        parts = []

    for attribute in getattr(optimizer, "__dict__", {}).values():
        members = list(attribute.values()) if isinstance(attribute, Mapping) else attribute
        for member in members if isinstance(members, list | tuple) else [members]:
            if hasattr(member, "param_groups") and id(member) not in visited:
                parts += _parts_of(member, visited)
    return parts


def sharding_of(model: nn.Module) -> str | None:
    """Return 'DeepSpeed', 'FSDP1' or 'FSDP2' if one of them manages the model, and otherwise None."""
    if type(uncompiled(model)).__module__.partition(".")[0] == "deepspeed":
        return "DeepSpeed"

    # FSDP is slow to import, and a script that uses it has already imported it.
    fsdp = sys.modules.get("torch.distributed.fsdp")
    for name, class_name in (("FSDP1", "FullyShardedDataParallel"), ("FSDP2", "FSDPModule")):
        if hasattr(fsdp, class_name) and any(
            isinstance(module, getattr(fsdp, class_name)) for module in model.modules()
        ):
            return name
    return None
