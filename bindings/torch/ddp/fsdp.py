"""`average_shards`: the compressed all-reduce between machines that each shard the model by FSDP2.

FSDP2's public hook gets only a flat tensor. Which parameters lie in it, and whether `set_requires_all_reduce` is on,
has to be read from FSDP2's parameter group.

FSDP2 adds that tensor to the gradients as soon as the hook returns. Between distant machines, waiting for the mean
would cost a round trip for each module. So FSDP2 is given zeros, and the means are added at the end of backward.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from concurrent import futures
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.ddp.buckets import Names, Patterns
from kvstore.bindings.torch.ddp.channel import BaseChannel, Channel, finish, sending_device, timeout_of
from kvstore.bindings.torch.ddp.reducer import Reducer, parse_policy
from kvstore.bindings.torch.ddp.streams.connect import fastest
from kvstore.bindings.torch.parameters import refused
from kvstore.bindings.torch.store import Compression
from kvstore.compression.policy import AUTO
from kvstore.errors import MismatchError, NotSupportedError
from torch import Tensor, nn

_BROADCAST_BYTES = 2**26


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
    # With collectives, backward waits for each all-reduce. So their order is fixed, and the group can carry them.
    device = sending_device(process_group, next(iter(sharded)).device)
    channel = fastest(Channel(process_group, device), timeout_of(process_group, device))
    reducer.connect_by(lambda: channel)
    for group, (name, module) in sharded.items():
        module.set_all_reduce_hook(_ShardHook(name, group, names, reducer, overlaps=not channel.ordered))
    shards = [parameter.sharded_param.detach().to_local() for group in sharded for parameter in group.fsdp_params]
    if channel.ordered:
        for shard in shards:
            sent = shard.to(device)  # an offloaded shard is on the CPU, which the group may not take
            dist.broadcast(sent, group=process_group, group_src=0)
            shard.copy_(sent)
    else:
        _broadcast_in_batches(shards, channel)
    channel.bytes_sent = 0  # it counts the traffic of training
    return reducer


def _broadcast_in_batches(shards: Sequence[Tensor], channel: BaseChannel) -> None:
    """Give all ranks rank 0's shards, without a round trip for each. Only those whose checksums differ are sent."""
    layouts = channel.all_gather([zlib.crc32(repr([(shard.shape, shard.dtype) for shard in shards]).encode()) >> 1])
    for rank, layout in enumerate(layouts):
        if layout != layouts[channel.rank]:
            text = f"rank {rank} and rank {channel.rank} have different shards"
            raise MismatchError(f"{text}: all machines need the same model and as many devices", rank=rank)
    checksums = channel.all_gather([zlib.crc32(_bytes_of(shard).numpy().data) - 2**31 for shard in shards])
    stale = [shard for shard, *sums in zip(shards, *checksums, strict=True) if len(set(sums)) > 1]
    while stale:
        batch = [stale.pop()]
        while stale and sum(shard.nbytes for shard in batch) < _BROADCAST_BYTES:
            batch.append(stale.pop())
        sizes = [shard.nbytes for shard in batch]
        own = torch.cat([*map(_bytes_of, batch)]) if channel.rank == 0 else torch.empty(0, dtype=torch.uint8)
        first, *_ = finish(channel.exchange(channel.tag(), [own] * channel.world_size, None, sum(sizes)))
        for shard, data in zip(batch, first.split(sizes), strict=True):
            shard.copy_(data.clone().view(shard.dtype).view(shard.shape))  # the clone is aligned


def _bytes_of(shard: Tensor) -> Tensor:
    return shard.cpu().reshape(-1).view(torch.uint8)


def _parameter_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


class _ShardHook:
    """Averages the shards of one module's gradients, which lie one after the other in a flat tensor."""

    def __init__(self, name: str, group: Any, names: Names, reducer: Reducer, overlaps: bool) -> None:
        self._name = name
        self._group = group
        self._names = names
        self._parameters = [(names.name(parameter.sharded_param), parameter) for parameter in group.fsdp_params]
        self._reducer = reducer
        self._overlaps = overlaps
        self._job: futures.Future[None] | None = None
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
            self._average(shards)
        else:
            self._accumulated = shards.clone()
            shards.zero_()  # FSDP2 adds it to the parameters' gradients

    def _average(self, shards: Tensor) -> None:
        if self._job is not None:  # a module may run twice in one backward pass, and its residuals need one order
            futures.wait([self._job])
        trained = {name: parameter for name, parameter in self._parameters if parameter.sharded_param.requires_grad}
        shapes = {name: parameter.padded_sharded_param_size for name, parameter in trained.items()}
        if sum(map(math.prod, shapes.values())) != shards.numel():
            # FSDP2 has left out parameters that got no gradient, and does not say which.
            whole = self._names.gradient(f"{self._name}/{shards.numel()}", shards.shape, shards)
            self._reducer.submit(shards, [whole._replace(exempt=not self._names.exempt.isdisjoint(shapes))]).result()
            return
        gradients = [self._names.gradient(name, shape, shards) for name, shape in shapes.items()]
        if not self._can_add_later(shards):
            self._reducer.submit(shards, gradients).result()
            return
        mean = shards.clone()
        shards.fill_(-0.0)  # adding to it changes no bit, whereas 0.0 + -0.0 is 0.0
        self._job = self._reducer.submit(mean, gradients)
        parameters = [parameter.sharded_param for parameter in trained.values()]
        add = partial(_add_to_gradients, self._job, mean.split([gradient.n for gradient in gradients]), parameters)
        torch.autograd.Variable._execution_engine.queue_callback(add)

    def _can_add_later(self, shards: Tensor) -> bool:
        """Whether a backward pass is running, in which FSDP2 neither divides the shards nor shows them to a hook."""
        divides = (
            shards.dtype not in (torch.float32, torch.bfloat16)
            or shards.device.type == "mtia"
            or getattr(self._group, "force_sum_reduction_for_comms", False)
        )
        hooked = any(parameter.sharded_param._post_accumulate_grad_hooks for _, parameter in self._parameters)
        return self._overlaps and torch._C._current_graph_task_id() != -1 and not divides and not hooked


def _add_to_gradients(job: futures.Future[None], means: Sequence[Tensor], parameters: Sequence[Any]) -> None:
    """Wait for the means of the parameters' padded shards, and add them as FSDP2 would have."""
    job.result()
    synchronize = partial(torch.get_device_module(means[0].device).synchronize, means[0].device)
    synchronize()  # FSDP2 has written the gradients on a stream of its own
    for mean, parameter in zip(means, parameters, strict=True):
        gradient = parameter.grad.detach().to_local()
        gradient += mean[: gradient.numel()].view(gradient.shape).to(gradient)
    synchronize()  # that stream may reuse the memory of the means
