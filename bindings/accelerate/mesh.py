"""Makes sure that FSDP2 shards a model within each machine, and replicates it between machines.

By default, accelerate shards over all processes. Each layer's weights and gradients would then cross the slow link.
Under `gradkv launch` that default is right, because the process group is one worker, and so one replica.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch import nn

from kvstore.bindings.accelerate import internals
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.ddp.connect import find_machines
from kvstore.bindings.torch.internals import parameter_groups
from kvstore.errors import ConfigError
from kvstore.terminal import inform

if TYPE_CHECKING:
    from accelerate import Accelerator


def choose_mesh(accelerator: Accelerator, replica_size: int | None = None) -> None:
    """Have FSDP2 shard within each machine, or each `replica_size` ranks, and replicate between them.

    It does nothing without FSDP2, under `gradkv launch`, if the accelerator has a `ParallelismConfig`, or if no such
    mesh exists. Every rank calls it, before `prepare`.
    """
    if not internals.uses_fsdp2(accelerator) or accelerator.parallelism_config is not None or worker_name():
        return
    if shape := mesh_shape(find_machines(None, accelerator.device), replica_size):
        internals.set_mesh(accelerator, *shape)
        if accelerator.is_main_process:
            inform("FSDP2 keeps %d replicas, each sharded over %d processes instead of all", *shape)


def check_mesh(accelerator: Accelerator, model: nn.Module, replica_size: int | None) -> None:
    """Raise ConfigError if FSDP2 has sharded the model without replicas, and report a replica that spans machines.

    It does nothing without FSDP2, in a single process, or under `gradkv launch`. All ranks call it.
    """
    meshes = {group.mesh for group in parameter_groups(model)}
    if not meshes or accelerator.num_processes == 1 or worker_name():
        return

    # A mesh with replicas has two dimensions: the replicas, and the shards of each.
    machines = find_machines(None, accelerator.device)
    if any(mesh.ndim != 2 or mesh.size(0) == 1 for mesh in meshes):
        raise ConfigError(
            "FSDP2 has sharded the model on a mesh without replicas, so there is no exchange between replicas that "
            f"gradkv could reduce: {remedy(machines, replica_size)}"
        )

    # Each row of a mesh has the ranks of one replica. Find the rows that lie on several machines.
    machine_of = {rank: number for number, ranks in enumerate(machines) for rank in ranks}
    spanning = [ranks for mesh in meshes for ranks in mesh.mesh.tolist() if len({*map(machine_of.get, ranks)}) > 1]
    if spanning and replica_size is None and dist.get_rank() == 0:
        inform(
            "FSDP2 shards the model over the ranks %s of several machines, between which each layer is sent "
            "uncompressed in every step. Unless fast links join them, %s",
            spanning[0],
            remedy(machines),
        )


def mesh_shape(machines: Sequence[Sequence[int]], replica_size: int | None = None) -> tuple[int, int] | None:
    """Return the number of replicas and the shards of each, given each machine's ranks.

    A replica is one machine, or `replica_size` ranks. Returns None unless that gives at least two equal replicas, each
    of at least two consecutive ranks.
    """
    # Machines can be replicas only if they have consecutive ranks, and equally many.
    ranks = [rank for machine in machines for rank in machine]
    if replica_size is None and (ranks != sorted(ranks) or len(set(map(len, machines))) > 1):
        return None

    size = len(machines[0]) if replica_size is None else replica_size
    fits = isinstance(size, int) and 1 < size < len(ranks) and len(ranks) % size == 0
    return (len(ranks) // size, size) if fits else None


def remedy(machines: Sequence[Sequence[int]], replica_size: int | None = None) -> str:
    """Return advice on how to configure this job with replicas, for a message. On one machine, it suggests two."""
    processes = sum(map(len, machines))
    shape = mesh_shape(machines, replica_size) or mesh_shape(machines, processes // 2 if len(machines) == 1 else None)
    if shape is None:
        return (
            "remove FSDP from the configuration, or start two replicas or more, each with the same number of "
            f"consecutive ranks and at least two. The machines of this job have the ranks {machines}"
        )

    return (
        "pass parallelism_config=ParallelismConfig(dp_replicate_size={0}, dp_shard_size={1}) to Accelerator or "
        "TrainingArguments, or add --use_parallelism_config --parallelism_config_dp_replicate_size {0} "
        "--parallelism_config_dp_shard_size {1} to `accelerate launch`"
    ).format(*shape)
