"""Checks how FSDP2 averages within a replica, and lets the replicas of HSDP train independently."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.internals import parameter_groups
from kvstore.errors import ConfigError, NotSupportedError
from torch import nn


def check_averaging(model: object) -> None:
    """Raise NotSupportedError if FSDP2 would sum a replica's gradients instead of averaging them.

    All ranks must call this, because it runs a test reduce-scatter if the model is sharded over gloo. Any other model
    passes at once. In PyTorch 2.7, gloo's reduce-scatter ignores the operation that it is given.
    """
    group = next((group for group in parameter_groups(model) if group.shards is not None), None)
    if group is None or f"{group.device.type}:gloo" not in dist.get_backend_config(group.shards):
        return

    # The mean of ones is 1, whereas their sum is the number of processes.
    shards = group.shards
    mean = torch.empty(1, device=group.device)
    ones = torch.ones(shards.size(), device=group.device)
    reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
    reduce_scatter(mean, ones, op=dist.ReduceOp.AVG, group=shards)
    if round(mean.item()) != 1:
        raise NotSupportedError(
            f"with gloo in PyTorch {torch.__version__}, FSDP2 sums the gradients of a replica's {shards.size()} "
            "processes instead of averaging them: pip install -U torch, or use NCCL"
        )


@contextmanager
def independent_replicas(model: nn.Module) -> Iterator[None]:
    """Turn off HSDP's all-reduce during the block, so that the model's replicas train independently.

    Other models are not affected. Neither is a model under `gradkv launch`, whose process group is one worker and has
    to keep one model.

    Raises ConfigError if the model has an all-reduce hook, such as that of `average_shards`.
    """
    groups = parameter_groups(model)
    if any(group.all_reduce_hook() for group in groups):
        raise ConfigError(
            "this FSDP2 model has gradient compression or another all-reduce hook, which would communicate between "
            "machines in every step: use local steps on a newly sharded model"
        )

    if worker_name() is None:
        for group in groups:
            group.stop_replicating()
    try:
        yield
    finally:
        for group in groups:
            group.restore_mesh()


def independent_shards(model: object) -> dict[int, list[int]]:
    """Return this replica's ranks, keyed by the `id` of each parameter whose replicas train independently."""
    # Each row of a 2-D mesh lists the ranks of one replica.
    return {
        id(parameter): next(ranks for ranks in group.mesh.mesh.tolist() if group.mesh.get_rank() in ranks)
        for group in parameter_groups(model)
        if group.has_independent_replicas()
        for parameter in group.parameters()
    }
