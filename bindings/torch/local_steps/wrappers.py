"""Finds the DDP wrappers and the FSDP2 sharding of a model, and narrows a DDP's all-reduce to one replica.

Frameworks often hand out only the inner module, which does not know its wrapper. So wrappers are found by their
parameters: the existing ones among all objects of the process, later ones by a global hook. The model is not changed.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable
from functools import cache
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from kvstore.bindings.torch.instances import instances_of
from kvstore.bindings.torch.parameters import Parameters, is_sharded
from kvstore.bindings.torch.sharding import independent_shards
from kvstore.errors import ConfigError
from torch import nn

_MESH_REMEDY = (
    "Shard it within each machine only: mesh = init_device_mesh('cuda', (machines, devices), "
    "mesh_dim_names=('machines', 'devices')), then fully_shard(model, mesh=mesh['devices'])"
)


@cache
def _all_wrappers() -> WeakSet[Any]:
    found = WeakSet(instances_of(nn.parallel.DistributedDataParallel))

    def note(module: nn.Module, name: str, submodule: nn.Module) -> None:
        if isinstance(module, nn.parallel.DistributedDataParallel):
            found.add(module)

    nn.modules.module.register_module_module_registration_hook(note)
    return found


def wrappers_of(parameters: Parameters, known: Iterable[Any] = ()) -> list[Any]:
    """Return the DDP wrappers that all-reduce some of these parameters, except the `known` ones."""

    def search() -> list[Any]:
        new = [ddp for ddp in _all_wrappers() if ddp not in known and hasattr(ddp, "reducer") and ranks_of(ddp)]
        return [ddp for ddp in new if any(id(tensor) in parameters.names for tensor in ddp.parameters())]

    if not (dist.is_available() and dist.is_initialized() and search()):
        return []
    gc.collect()  # a discarded wrapper may linger in some processes and not in others
    return search()


def ranks_of(ddp: Any) -> list[int]:
    """Return the ranks of a wrapper's process group; none if the group has been destroyed."""
    try:
        return sorted(dist.get_process_group_ranks(ddp.process_group))
    except (KeyError, ValueError):
        return []


def check_hooks(ddp: Any) -> None:
    """Raise ConfigError if a wrapper has a communication hook, which would keep its own process group."""
    if ddp._comm_hooks:
        _refuse_hook(ddp._comm_hooks[0][0].__qualname__)


def check_narrowable(ddp: Any) -> None:
    """Raise ConfigError if `narrow` would leave some collective over all processes in every step."""
    if hook := ddp._get_ddp_logging_data().get("comm_hook"):  # this shows the built-in hooks too
        _refuse_hook(hook)
    for name, layer in ddp.module.named_modules():
        if isinstance(layer, nn.SyncBatchNorm) and layer.process_group in (None, ddp.process_group):
            raise ConfigError(
                f"the SyncBatchNorm layer {name!r} communicates with all processes in every step, so LocalSteps "
                "would save nothing: use BatchNorm, or give convert_sync_batchnorm the process group of one machine"
            )


def _refuse_hook(name: str) -> None:
    raise ConfigError(
        f"this DDP model spans all processes and has the communication hook {name}, which would all-reduce between "
        "machines in every step. Remove the hook, since LocalSteps compresses its own traffic, or give both DDP and "
        "the hook the process group of one machine. If the wrapper is no longer used, delete it"
    )


def narrow(ddp: Any, group: Any) -> None:
    """Move all collectives of a wrapper to `group`: gradients, buffers, unused parameters and the bucket order."""
    ddp.process_group = group
    ddp.reducer._update_process_group(group)
    # DDP refuses to be copied or pickled unless it uses the default group. `dict` is a no-op that any process can
    # unpickle. As before, a copy uses the default group.
    ddp._check_default_group = dict


def sharding_ranks(parameters: Parameters) -> list[int]:
    """Return the ranks over which these parameters are sharded; none if they are ordinary tensors.

    Raises ConfigError: FSDP1 manages them, or they are spread over all processes.
    """
    ranks: set[int] = set()
    independent = independent_shards(parameters.source)
    for tensor in parameters.tensors.values():
        if getattr(tensor, "_is_flat_param", False) or getattr(tensor, "_fsdp_flattened", False):
            raise ConfigError(f"LocalSteps supports FSDP2, but not FullyShardedDataParallel (FSDP1). {_MESH_REMEDY}")
        if is_sharded(tensor):
            ranks.update(independent.get(id(tensor)) or tensor.device_mesh.mesh.flatten().tolist())
    if len(ranks) > 1 and len(ranks) == dist.get_world_size():
        raise ConfigError(
            f"this model is sharded on a mesh of all {len(ranks)} processes (FSDP2 or HSDP), which communicate in "
            f"every step, so LocalSteps would save nothing. Start all machines as one process group. {_MESH_REMEDY}"
        )
    return sorted(ranks)


def reshard(model: object) -> None:
    """Make an FSDP2 model show its sharded parameters: after a forward pass it may show gathered copies."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    if kind is not None and isinstance(model, nn.Module):
        for module in model.modules():
            if isinstance(module, kind):
                module.reshard()
