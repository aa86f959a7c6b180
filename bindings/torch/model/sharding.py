"""Reads FSDP2's parameter groups, and switches off HSDP's all-reduce between replicas. PyTorch has no public way."""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.errors import ConfigError, NotSupportedError
from torch import nn


def parameter_groups(model: object) -> dict[Any, tuple[str, Any]]:
    """Return FSDP2's parameter groups, each with its module and that module's name; none if `model` is not sharded.

    Modules that were sharded as a list have one group, which is given with the first.
    """
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())  # slow to import
    found: dict[Any, tuple[str, Any]] = {}
    for name, module in model.named_modules() if isinstance(model, nn.Module) else ():
        if isinstance(module, kind):
            state = module._get_fsdp_state()
            groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
            for group in filter(None, groups):
                found.setdefault(group, (name, module))
    return found


def check_averaging(model: object) -> None:
    """Raise NotSupportedError if FSDP2 would sum a replica's gradients instead of averaging them. All ranks call it.

    In PyTorch 2.7, gloo's reduce-scatter ignores the operation that it is given.
    """
    group = next((group for group in parameter_groups(model) if group.mesh_info.shard_mesh_dim is not None), None)
    if group is None or f"{group.device.type}:gloo" not in dist.get_backend_config(group.mesh_info.shard_process_group):
        return
    shards = group.mesh_info.shard_process_group
    mean, ones = torch.empty(1, device=group.device), torch.ones(shards.size(), device=group.device)
    reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
    reduce_scatter(mean, ones, op=dist.ReduceOp.AVG, group=shards)
    if round(mean.item()) != 1:
        raise NotSupportedError(
            f"with gloo in PyTorch {torch.__version__}, FSDP2 sums the gradients of a replica's {shards.size()} "
            "processes instead of averaging them: pip install -U torch, or use NCCL"
        )


def stop_replicating(group: Any) -> int:
    """Switch off the all-reduce of a parameter group under HSDP. Return how many replicas it was over."""
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo

    mesh = group.mesh_info
    if mesh.replicate_mesh_dim is None:
        return 1
    only_shards = copy.copy(mesh)
    only_shards.__class__ = FSDPMeshInfo
    _set_mesh(group, only_shards)
    return int(mesh.replicate_mesh_size)


@contextmanager
def independent_replicas(model: nn.Module) -> Iterator[None]:
    """Let the replicas of a model under HSDP train on their own. Other models are left alone.

    So is a model under `gradkv launch`, whose process group is one worker and has to keep one model.

    Raises ConfigError if the model has an all-reduce hook, such as that of `average_shards`.
    """
    meshes = {group: group.mesh_info for group in parameter_groups(model)}
    if any(getattr(group, "_all_reduce_hook", None) for group in meshes):
        raise ConfigError(
            "this FSDP2 model has gradient compression or another all-reduce hook, which would communicate between "
            "machines in every step: use local steps on a newly sharded model"
        )
    if worker_name() is None:
        for group in meshes:
            stop_replicating(group)
    try:
        yield
    finally:
        for group, mesh in meshes.items():
            _set_mesh(group, mesh)


def independent_shards(model: object) -> dict[int, list[int]]:
    """Return the ranks of this replica by the `id` of each parameter that `independent_replicas` covers now."""
    return {
        id(parameter.sharded_param): next(ranks for ranks in mesh.mesh.tolist() if mesh.get_rank() in ranks)
        for group in parameter_groups(model)
        if (mesh := group.mesh_info.mesh).ndim == 2 and not group._is_hsdp and not group._all_reduce_hook
        for parameter in group.fsdp_params
    }


def _set_mesh(group: Any, mesh: Any) -> None:
    if group.post_forward_mesh_info == group.mesh_info:
        group.post_forward_mesh_info = mesh
    group.mesh_info = mesh
