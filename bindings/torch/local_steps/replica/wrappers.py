"""Tracks the DDP wrappers and FSDP2 sharding of a model, and narrows DDP to one replica."""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Sequence
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from kvstore.bindings.torch.internals import (
    comm_hook_name,
    comm_hooks,
    compiles_whole,
    is_under_fsdp1,
    mesh_of,
    observe_ddp,
    set_ddp_process_group,
    stop_observing_ddp,
)
from kvstore.bindings.torch.local_steps.replica.placement import RankGroups
from kvstore.bindings.torch.model.parameters import Parameters, is_split, refused
from kvstore.bindings.torch.model.sharding import independent_shards
from kvstore.errors import ConfigError
from kvstore.launchers.process_group import group_timeout, new_subgroups
from kvstore.terminal import inform
from torch import nn
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel

_MESH_REMEDY = (
    "Shard it within each machine only: mesh = init_device_mesh('cuda', (machines, devices), "
    "mesh_dim_names=('machines', 'devices')), then fully_shard(model, mesh=mesh['devices'])"
)


class Wrappers:
    """A model's DDP wrappers: those in the argument `ddp`, and those that the model is or contains.

    They are held weakly, because a wrapper that the script has discarded must stop all-reducing.
    """

    def __init__(self, given: nn.Module | Iterable[nn.Module], parameters: Parameters) -> None:
        """Add the `given` wrappers. Raises `ParameterError` if one is not a DDP wrapper of these parameters."""
        self._given: WeakKeyDictionary[DistributedDataParallel, None] = WeakKeyDictionary()
        """The known wrappers as an ordered set, since all processes must handle them in the same order."""
        if isinstance(given, nn.Module) or not isinstance(given, Iterable):
            given = [given]
        for wrapper in given:
            self.add(wrapper, parameters)

    def add(self, wrapper: nn.Module, parameters: Parameters) -> None:
        """Record the DDP wrappers that `wrapper` is or contains.

        Raises `ParameterError` if there is none, or none has any of the trained parameters.
        """
        ddps = contained_in(wrapper)  # `torch.compile` may be around it.
        if not ddps:
            allowed = "a DistributedDataParallel, a sequence of them, or () if there is none"
            raise refused("ddp", type(wrapper).__name__, allowed)
        if not any(_reduces_some(ddp, parameters) for ddp in ddps):
            raise refused("ddp", "the wrapper of another model", "one that has some of the trained parameters")
        self._given.update(dict.fromkeys(ddps))

    def of(
        self, parameters: Parameters, known: Container[DistributedDataParallel] = ()
    ) -> list[DistributedDataParallel]:
        """Return the live DDP wrappers that all-reduce some of these parameters, except the `known` ones.

        Wrappers inside the model are recorded first. Without a process group, the list is empty.
        """
        if not (dist.is_available() and dist.is_initialized()):
            return []
        for ddp in contained_in(parameters.source):
            self._given[ddp] = None
        return [ddp for ddp in self._given if ddp not in known and ranks_of(ddp) and _reduces_some(ddp, parameters)]

    def __contains__(self, ddp: object) -> bool:
        """Return whether this wrapper has been recorded."""
        return ddp in self._given


class UnknownWrapperCheck:
    """Refuses the forward pass of a DDP wrapper that has trained parameters, but that `LocalSteps` does not know.

    Such a wrapper would not be narrowed, and so would average the replicas' gradients in every step. A module does not
    show that it is wrapped, so the forward pass is the first sign of the wrapper.
    """

    def __init__(self, parameters: Parameters, wrappers: Wrappers, enabled: bool) -> None:
        """Create the check without starting it. It never starts unless it is `enabled` and there is a process group."""
        self._parameters = parameters
        self._wrappers = wrappers

        # The check would split the graph of a wrapper that compiles whole, which `fullgraph=True` refuses.
        has_group = dist.is_available() and dist.is_initialized()
        self._enabled = enabled and has_group and not any(map(compiles_whole, wrappers.of(parameters)))

    def start(self) -> None:
        """Check each forward pass from now on, until `close` is called or this object is freed."""
        if self._enabled:
            observe_ddp(self._before_forward)

    def close(self) -> None:
        """Stop checking, until the next `start`."""
        stop_observing_ddp(self._before_forward)

    def _before_forward(self, ddp: DistributedDataParallel) -> None:
        """Raise `ConfigError` if `ddp` has trained parameters, and is neither recorded nor a part of the model."""
        if ddp in self._wrappers or not _reduces_some(ddp, self._parameters):
            return
        if ddp not in contained_in(self._parameters.source):
            raise ConfigError(
                "the model runs in a DistributedDataParallel wrapper that LocalSteps was not given, and so cannot "
                "restrict to one replica. Pass the wrapper in place of the model, or write LocalSteps(model, "
                "optimizer=optimizer, ddp=wrapper). If you create the wrapper later, call local.add_ddp(wrapper)"
            )


class Narrowing:
    """Restricts the all-reduce of each DDP wrapper that spans all processes to this process's group.

    Attributes:
        groups: The ranks that still share a narrowed wrapper. Without any, all wrappers are left alone.
        seen: The wrappers that `narrow` has been given.
    """

    def __init__(self, groups: RankGroups = ()) -> None:
        """Start without wrappers. The process groups are created for the first wrapper that needs them."""
        self.groups = groups
        self.seen: WeakSet[DistributedDataParallel] = WeakSet()
        self._narrowed: WeakSet[DistributedDataParallel] = WeakSet()
        self._process_group: ProcessGroup | None = None

    @property
    def own_group(self) -> Sequence[int]:
        """The ranks that may communicate with this process in every step, or none if wrappers are left alone."""
        return next((ranks for ranks in self.groups if dist.get_rank() in ranks), ())

    def narrow(self, ddps: Sequence[DistributedDataParallel]) -> int:
        """Narrow the new wrappers among `ddps`, and return the most processes that still share one of them.

        Every process must call this. Raises `ConfigError` if a wrapper cannot be narrowed, before any is changed.
        """
        new_ddps = [ddp for ddp in ddps if ddp not in self.seen]
        size = sum(map(len, self.groups))
        spanning = [ddp for ddp in new_ddps if len(ranks_of(ddp)) == size]
        for ddp in spanning:
            _check_narrowable(ddp)

        for ddp in spanning:
            if self._process_group is None:
                backend = None if ddp.process_group == dist.group.WORLD else dist.get_backend(ddp.process_group)
                self._process_group = new_subgroups(self.groups, group_timeout(ddp.process_group), backend)
                self._inform(size)
            set_ddp_process_group(ddp, self._process_group)
            self._narrowed.add(ddp)

        self.seen.update(new_ddps)
        return max((len(ranks_of(ddp)) for ddp in new_ddps), default=1)

    def check_hooks(self) -> None:
        """Raise `ConfigError` if a narrowed wrapper has got a communication hook, which has its own process group."""
        for ddp in self._narrowed:
            if hooks := comm_hooks(ddp):
                _refuse_hook(hooks[0].__qualname__)

    def _inform(self, size: int) -> None:
        """Tell the user, on rank 0, that DDP over `size` processes has been narrowed to replicas."""
        if dist.get_rank() == 0:
            sizes = " or ".join(map(str, sorted(set(map(len, self.groups)))))
            effect = "each process trains on its own" if sizes == "1" else f"it all-reduces within replicas of {sizes}"
            inform("LocalSteps took over from DDP, which spanned all %d processes: between rounds, %s", size, effect)


def contained_in(model: object) -> list[DistributedDataParallel]:
    """Return the DDP wrappers among a module and its submodules."""
    if not isinstance(model, nn.Module):
        return []
    return [module for module in model.modules() if isinstance(module, DistributedDataParallel)]


def _reduces_some(ddp: DistributedDataParallel, parameters: Parameters) -> bool:
    """Return whether the wrapper contains any of the trained parameters."""
    return any(id(tensor) in parameters.names for tensor in ddp.parameters())


def ranks_of(ddp: DistributedDataParallel) -> list[int]:
    """Return the sorted ranks of a wrapper's process group, or an empty list if the group has been destroyed."""
    try:
        return sorted(dist.get_process_group_ranks(ddp.process_group))
    except KeyError, ValueError:
        return []


def _check_narrowable(ddp: DistributedDataParallel) -> None:
    """Raise `ConfigError` if `ddp` has a communication hook, or a SyncBatchNorm layer over all processes.

    Narrowing the wrapper to one replica would leave their collectives in every step.
    """
    if hook := comm_hook_name(ddp):
        _refuse_hook(hook)
    for name, layer in ddp.module.named_modules():
        if isinstance(layer, nn.SyncBatchNorm) and layer.process_group in (None, ddp.process_group):
            raise ConfigError(
                f"the SyncBatchNorm layer {name!r} communicates with all processes in every step, so LocalSteps "
                "would save nothing: use BatchNorm, or give convert_sync_batchnorm the process group of one machine"
            )


def _refuse_hook(name: str) -> None:
    """Raise the `ConfigError` that the communication hook `name` would all-reduce between machines."""
    raise ConfigError(
        f"this DDP model spans all processes and has the communication hook {name}, which would all-reduce between "
        "machines in every step. Remove the hook, since LocalSteps compresses its own traffic, or give both DDP and "
        "the hook the process group of one machine. If the wrapper is no longer used, delete it"
    )


def sharding_ranks(parameters: Parameters) -> list[int]:
    """Return the sorted ranks over which the trained parameters are sharded, or an empty list if they are not.

    Raises `ConfigError` if FSDP1 manages them.
    """
    ranks: set[int] = set()
    independent = independent_shards(parameters.source)
    for tensor in parameters.tensors.values():
        if is_under_fsdp1(tensor):
            raise ConfigError(f"LocalSteps supports FSDP2, but not FullyShardedDataParallel (FSDP1). {_MESH_REMEDY}")
        if (mesh := mesh_of(tensor)) is not None:
            ranks.update(independent.get(id(tensor)) or mesh.mesh.flatten().tolist())
    return sorted(ranks)


def has_split_tensors(parameters: Parameters) -> bool:
    """Return whether any of the model's tensors, trained or frozen, is sharded over several processes."""
    tensors = parameters.tensors | parameters.frozen
    return any(map(is_split, tensors.values()))


def check_has_replicas(shards: list[int]) -> None:
    """Raise `ConfigError` if the ranks `shards` are the whole process group, which leaves only one replica."""
    if len(shards) > 1 and len(shards) == dist.get_world_size():
        raise ConfigError(
            f"this model is sharded on a mesh of all {len(shards)} processes (FSDP2 or HSDP), which communicate in "
            "every step, so LocalSteps would save nothing. If they are one machine, start its torchrun with `gradkv "
            f"launch`. Otherwise start all machines as one process group. {_MESH_REMEDY}"
        )


def check_sharded_over_all(parameters: Parameters) -> None:
    """Raise ConfigError unless every mesh of the model is the whole process group, which is one replica."""
    size = dist.get_world_size()
    for name, tensor in (parameters.tensors | parameters.frozen).items():
        if (mesh := mesh_of(tensor)) is not None and mesh.size() != size:
            raise ConfigError(
                f"{name!r} is sharded over {mesh.size()} of the {size} processes that are one worker of "
                "the job, and so train one replica: shard it over all of them, or launch a worker for each mesh",
                key=name,
            )


def reshard(model: object) -> None:
    """Reshard all FSDP2 modules of `model`, which may still hold gathered parameters after a forward pass."""
    # Look FSDP up without importing it. A model can only be sharded if it has been imported already.
    fsdp_class = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    if fsdp_class is not None and isinstance(model, nn.Module):
        for module in model.modules():
            if isinstance(module, fsdp_class):
                module.reshard()
