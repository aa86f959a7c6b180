"""`average_shards`: the compressed all-reduce between machines that each shard the model by FSDP2.

FSDP2's public hook gets only a flat tensor. Which parameters lie in it, and whether `set_requires_all_reduce` is on,
has to be read from FSDP2's parameter group.
"""

from __future__ import annotations

import math
from typing import Any

import torch.distributed as dist
from kvstore.bindings.torch.ddp.buckets import Names, Patterns
from kvstore.bindings.torch.ddp.channel import Channel, sending_device
from kvstore.bindings.torch.ddp.plan import Gradient
from kvstore.bindings.torch.ddp.reducer import Reducer, parse_policy
from kvstore.bindings.torch.parameters import refused
from kvstore.bindings.torch.store import Compression
from kvstore.compression.policy import AUTO
from kvstore.errors import NotSupportedError
from torch import Tensor, nn


def average_shards(
    model: nn.Module, process_group: Any, compression_params: Compression = AUTO, *, exempt: Patterns = ()
) -> Reducer:
    """Average the gradients of machines that each hold the whole model, sharded among their devices by `fully_shard`::

        mesh = init_device_mesh("cuda", (2, 8), mesh_dim_names=("machines", "devices"))
        for layer in model.layers:
            fully_shard(layer, mesh=mesh["devices"])
        fully_shard(model, mesh=mesh["devices"])
        average_shards(model, mesh["machines"].get_group())

    Once backward has summed a shard within the machine, the devices that have this shard average it as `codec_hook`
    does. All begin with the weights of the first machine, in place. `set_requires_all_reduce(False)` accumulates
    gradients within the machine. Like FSDP2, this leaves `ignored_params` alone.

    Args:
        model: from `fully_shard`, with all its weights in memory.
        process_group: the devices with the same shard, one per machine; of any backend.
        compression_params, exempt: as for `codec_hook`.

    Returns:
        An object with `state_dict`, `load_state_dict` and `bytes_sent`, like those of `codec_hook`.

    Raises:
        ParameterError: nothing in `model` was sharded. Else as `codec_hook`.
        NotSupportedError: PyTorch is older than 2.7.
    """
    from torch.distributed import fsdp

    if not hasattr(getattr(fsdp, "FSDPModule", None), "set_all_reduce_hook"):
        raise NotSupportedError("average_shards needs PyTorch 2.7 or later, whose FSDP2 takes an all-reduce hook")
    sharded: dict[Any, tuple[str, Any]] = {}  # modules that were sharded as a list have one group
    for name, module in model.named_modules():
        if isinstance(module, fsdp.FSDPModule):
            for group in _parameter_groups(module):
                sharded.setdefault(group, (name, module))
    if not sharded:
        raise refused("model", type(model).__name__, "a module that torch.distributed.fsdp.fully_shard has sharded")
    policy = parse_policy(compression_params)
    for _, module in sharded.values():
        module.reshard()  # after a forward pass, a module may still show its unsharded parameters
    names = Names(model, exempt)
    process_group = dist.group.WORLD if process_group is None else process_group
    reducer = Reducer(policy, dist.get_rank(process_group), dist.get_world_size(process_group))
    # Backward waits for each all-reduce, so its collectives have a fixed order, and the group itself can carry them.
    channel = Channel(process_group, sending_device(process_group, next(iter(sharded)).device))
    reducer.connect_by(lambda: channel)
    for group, (name, module) in sharded.items():
        module.set_all_reduce_hook(_ShardHook(name, group, names, reducer))
    for group in sharded:
        for parameter in group.fsdp_params:
            shard = parameter.sharded_param.detach().to_local()
            sent = shard.to(channel.device)  # an offloaded shard is on the CPU, which the group may not take
            dist.broadcast(sent, group=process_group, group_src=0)
            shard.copy_(sent)
    return reducer


def _parameter_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


class _ShardHook:
    """Averages the shards of one module's gradients, which lie one after the other in a flat tensor."""

    def __init__(self, name: str, group: Any, names: Names, reducer: Reducer) -> None:
        self._name = name
        self._group = group
        self._names = names
        self._parameters = [(names.name(parameter.sharded_param), parameter) for parameter in group.fsdp_params]
        self._reducer = reducer
        self._accumulated: Tensor | None = None

    def __call__(self, shards: Tensor) -> None:
        if self._accumulated is not None:
            if self._accumulated.shape != shards.shape:
                raise NotSupportedError(
                    f"module {self._name!r} has gradients for other parameters than in the last backward pass, which "
                    f"set_requires_all_reduce(False) cannot accumulate: use set_requires_gradient_sync(False)"
                )
            shards += self._accumulated
            self._accumulated = None
        if self._group.all_reduce_grads:
            self._reducer.submit(shards, self._gradients(shards)).result()  # FSDP2 reads the tensor right after this
        else:
            self._accumulated = shards.clone()
            shards.zero_()  # FSDP2 adds it to the parameters' gradients

    def _gradients(self, shards: Tensor) -> list[Gradient]:
        shapes = {
            name: parameter.padded_sharded_param_size
            for name, parameter in self._parameters
            if parameter.sharded_param.requires_grad
        }
        if sum(map(math.prod, shapes.values())) == shards.numel():
            return [self._names.gradient(name, shape, shards) for name, shape in shapes.items()]
        # FSDP2 has left out parameters that got no gradient, and does not say which.
        whole = self._names.gradient(f"{self._name}/{shards.numel()}", shards.shape, shards)
        return [whole._replace(exempt=not self._names.exempt.isdisjoint(shapes))]
