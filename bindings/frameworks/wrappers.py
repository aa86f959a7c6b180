"""Looks inside the wrappers that frameworks put around a model."""

from __future__ import annotations

import sys

from torch import nn

from kvstore.bindings.torch.internals import uncompiled


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside any DDP, `DataParallel` and `torch.compile` wrappers.

    `Accelerator.unwrap_model` is not used, because it may modify the wrapper.
    """
    while isinstance(model := uncompiled(model), nn.parallel.DistributedDataParallel | nn.DataParallel):
        model = model.module
    return model


def ddp_around(model: nn.Module) -> list[nn.Module]:
    """Return a list with the DDP wrapper if `model` is one, compiled or not, and otherwise an empty list."""
    model = uncompiled(model)
    if isinstance(model, nn.parallel.DistributedDataParallel):
        return [model]
    return []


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
