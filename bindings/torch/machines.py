"""Groups the ranks of a process group by machine, so that a gradient crosses the link between machines only once."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from kvstore.launchers.process_group import node_name


def machine_id() -> int:
    """Return a number of 63 bits that the processes of one machine share. Each agent of torchrun is a machine."""
    return int.from_bytes(hashlib.sha256(node_name().encode()).digest()[:8], "big") >> 1


def group_by_machine(machine_of_rank: Sequence[Hashable]) -> list[list[int]]:
    """Return the ranks of each machine, ordered by their lowest. Machines may differ in size and interleave."""
    machines: dict[Hashable, list[int]] = {}
    for rank, machine in enumerate(machine_of_rank):
        machines.setdefault(machine, []).append(rank)
    return list(machines.values())


def find_machines(group: Any, device: torch.device) -> list[list[int]]:
    """Return `group_by_machine` for the ranks within `group`. It all-gathers a tensor on `device`, and blocks."""
    own = torch.tensor([machine_id()], device=device)
    found = [torch.empty_like(own) for _ in range(dist.get_world_size(group))]
    dist.all_gather(found, own, group=group)
    return group_by_machine(torch.cat(found).tolist())
