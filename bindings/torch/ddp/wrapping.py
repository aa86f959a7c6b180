"""Replaces DDP's initial broadcast, which sends the whole model, by `equalize`, which sends only what differs.

All bindings take the same two steps: they create DDP with `without_broadcast(options)`, and call `synchronize` before
any other code sees the wrapper. The script's own `init_sync` is among the options:

| `init_sync` | trained parameters | frozen parameters and buffers |
|---|---|---|
| not given | equalized | equalized, if DDP would have sent them |
| True | broadcast by DDP | broadcast by DDP |
| False | equalized, because their gradients are averaged | left alone; frozen parameters must not differ |
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from contextlib import closing
from itertools import zip_longest
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.checkpoint.gather import _TransferChannel
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, sending_device, translating_errors
from kvstore.bindings.torch.edits import checksum
from kvstore.bindings.torch.internals import names_that_ddp_ignores
from kvstore.bindings.torch.model.parameters import has_elements, refused
from kvstore.errors import MismatchError, OperationTimeoutError, PeerLostError
from kvstore.group.group import Group
from kvstore.launchers.process_group import group_timeout, node_name
from kvstore.values.dtypes import NDArray
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

_TOPIC = "the initial weights"


def wrap_in_ddp(module: nn.Module, **options: Any) -> DistributedDataParallel:
    """Wrap a module in `DistributedDataParallel`, without sending weights that the ranks already have.

    All ranks start with rank 0's parameters and buffers, as usual. But they compare checksums first, and only tensors
    that differ are sent, once to each machine. Every rank must call it.

    Args:
        module: The module to wrap.
        **options: The keyword arguments of `DistributedDataParallel`, such as `device_ids` and `process_group`.
            `init_sync=True` restores DDP's own broadcast. `init_sync=False` equalizes only the trained parameters, and
            refuses frozen parameters that differ.

    Returns:
        The DDP wrapper.

    Raises:
        ParameterError: `module` is not a module.
        MismatchError: The ranks' parameters differ in number, shape or dtype, or in which of them are trained.
        PeerLostError: Another rank has exited.
        OperationTimeoutError: Another rank does not make this call.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from kvstore.bindings.torch import codec_hook, wrap_in_ddp

        torch.distributed.init_process_group("gloo")
        torch.manual_seed(0)  # all ranks create the same weights, so none are sent
        model = wrap_in_ddp(torch.nn.Linear(8, 1))
        model.register_comm_hook(None, codec_hook())
        torch.distributed.destroy_process_group()
    """
    if not isinstance(module, nn.Module):
        raise refused("module", type(module).__name__, "a torch.nn.Module")
    ddp = DistributedDataParallel(module, **without_broadcast(options))
    synchronize(ddp, options)
    return ddp


def without_broadcast(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the script's keyword arguments for DDP, with `init_sync=False` unless the script has set it."""
    return {"init_sync": False, **options}


def synchronize(ddp: DistributedDataParallel, options: Mapping[str, Any], own: Collection[int] = ()) -> None:
    """Give a new DDP wrapper rank 0's weights, in place of the broadcast that `without_broadcast` turned off.

    This is a collective, which sends only the tensors that differ. If the script has passed `init_sync=False`, only the
    trained parameters are equalized, and frozen parameters must already be equal.

    It does nothing if the script has passed `init_sync=True`. `wrap_in_ddp` lists the errors.

    Args:
        ddp: The new wrapper.
        options: The script's keyword arguments for DDP, as `without_broadcast` got them.
        own: The `id` of each tensor that belongs to its rank, besides the tensors that DDP ignores.
    """
    if options.get("init_sync"):
        return

    # `broadcast_buffers=False` also leaves the buffers out at the start, but `forward_sync_buffers=False` does not.
    with_buffers = ddp.broadcast_buffers or options.get("forward_sync_buffers") is not None
    tensors = _shared_tensors(ddp.module, ddp.parameters_to_ignore, own, with_buffers)
    _synchronize(tensors, ddp.process_group, ddp.device, with_untrained="init_sync" not in options)


def synchronize_unwrapped(module: nn.Module, device: torch.device, own: Collection[int] = ()) -> None:
    """Give all ranks rank 0's parameters and buffers, for a model that a framework broadcasts without DDP.

    Tensors that DDP would ignore, or whose `id` is in `own`, keep their values.
    """
    ignored = names_that_ddp_ignores(module)
    tensors = _shared_tensors(module, ignored, own, with_buffers=True)
    _synchronize(tensors, dist.group.WORLD, device, with_untrained=True)


def _shared_tensors(
    module: nn.Module, ignored: Collection[str], per_rank_ids: Collection[int], with_buffers: bool
) -> dict[str, Tensor]:
    """Return the parameters, and optionally the buffers, that all ranks must share, by name.

    It leaves out the names in `ignored`, the tensors whose `id` is in `per_rank_ids`, and tensors without elements.
    """
    named = [*module.named_parameters(), *(module.named_buffers() if with_buffers else ())]
    return {name: t for name, t in named if name not in ignored and id(t) not in per_rank_ids and has_elements(t)}


def _synchronize(tensors: Mapping[str, Tensor], group: Any, device: torch.device, with_untrained: bool) -> None:
    """Check that the ranks of `group` have the same model, and overwrite differing tensors with the first rank's.

    A group of one rank returns at once. Timeouts and lost peers are re-raised with a message about the initial weights.

    Without `with_untrained`, frozen parameters are only compared, and buffers are left alone.
    """
    if group.size() == 1:
        return

    sent = {name: tensor for name, tensor in tensors.items() if with_untrained or tensor.requires_grad}
    try:
        with closing(_StartChannel(group, device)) as channel:
            _check_same_model(channel, sent)

            # DDP matches the tensors by their order. `torch.compile` on some machines would change their names.
            equalize(channel, {str(number): tensor for number, tensor in enumerate(sent.values())}, _TOPIC)
            if not with_untrained:
                _check_same_frozen(channel, {name: tensor for name, tensor in tensors.items() if name not in sent})
    except (OperationTimeoutError, PeerLostError) as error:
        raise type(error)(
            f"rank {dist.get_rank()} failed while the ranks compared or sent their initial weights: another rank has "
            f"ended, hangs, or does not wrap its model in the same way ({error.__cause__ or error})"
        ) from error


def _check_same_model(channel: BaseChannel, tensors: Mapping[str, Tensor]) -> None:
    """Raise MismatchError on all ranks if their tensors differ in number or in `_form`.

    This replaces DDP's check of the shapes, which `init_sync=False` turns off too.
    """
    # Usually the models match, and one checksum from each rank shows that.
    forms = [_form(tensor) for tensor in tensors.values()]
    forms_crc = zlib.crc32(repr(forms).encode())
    if len(set(channel.all_gather(forms_crc, _TOPIC, int).values())) == 1:
        return

    # The checksums differ, so gather the full lists to name the first difference.
    models = channel.all_gather([*zip(tensors, forms, strict=True)], _TOPIC, list[tuple[str, str]])
    for rank, model in models.items():
        for (first_name, first_form), (name, form) in zip_longest(models[0], model, fillvalue=("", "")):
            if form != first_form:
                actual = f"{name!r}, {form}" if form else "no further tensor"
                wanted = f"{first_name!r}, {first_form}" if first_form else "no further tensor"
                raise MismatchError(
                    f"rank {channel.ranks[rank]} has {actual}, where rank {channel.ranks[0]} has {wanted}: create the "
                    "same model on all ranks",
                    rank=channel.ranks[rank],
                    key=name or first_name,
                )


def _form(tensor: Tensor) -> str:
    """Return a text with the properties of `tensor` that must be the same on all ranks.

    It says whether the tensor is trained, frozen or a buffer, and gives its dtype and, except for a buffer, its shape.
    Strides count for a trained tensor, because DDP's buckets hold gradients in their parameter's memory order.
    """
    if tensor.requires_grad:
        return f"trained, of {tensor.dtype} with shape {tuple(tensor.shape)} and strides {tensor.stride()}"
    if isinstance(tensor, nn.Parameter):
        return f"frozen, of {tensor.dtype} with shape {tuple(tensor.shape)}"
    return f"a buffer of {tensor.dtype}"  # `equalize` gives it rank 0's shape.


def _check_same_frozen(group: Group, tensors: Mapping[str, Tensor]) -> None:
    """Raise MismatchError on all ranks if the parameters among `tensors` differ between them. It is a collective."""
    # Scripts also turn the broadcast off for quantized subclasses of Parameter, whose bytes cannot be read.
    checksums = {name: checksum(tensor) for name, tensor in tensors.items() if type(tensor) is nn.Parameter}
    by_rank = group.all_gather(checksums, _TOPIC, dict[str, int]).values()

    differing = [
        name for name in checksums if any(other.get(name, checksums[name]) != checksums[name] for other in by_rank)
    ]
    if differing:
        raise MismatchError(
            f"the frozen parameter {differing[0]!r} differs between the ranks, and init_sync=False would keep the "
            "difference: remove init_sync, and only tensors that differ are sent. If each rank has its own values, add "
            "the parameter to those that DDP ignores",
            key=differing[0],
        )


class _StartChannel(_TransferChannel):
    """A channel on the user's process group for the initial weights.

    As in DDP's broadcast, a tensor enters each machine only once.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        """Set up the channel over `group`, with its timeout. The machines are found at the first transfer."""
        super().__init__(group, sending_device(group, device), group_timeout(group))
        self.ranks = dist.get_process_group_ranks(group)
        self._machines: list[list[int]] = []

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        """Return every rank's `message` on the CPU, by a plain all-gather.

        Ranks with equal weights need no other collective. For an all-to-all, NCCL would connect every pair of them.
        """
        messages = [torch.empty_like(message, device=self.device) for _ in range(self.size)]
        with translating_errors(dist.get_rank()):
            dist.all_gather(messages, message.to(self.device), group=self.backend)
        return [other.cpu() for other in messages]

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Send one rank's bytes to `receivers`, and return the bytes that this rank has received, by sender.

        `sizes` must have exactly one sender. The first receiver of each other machine relays the bytes within that
        machine.
        """
        ((source, size),) = sizes.items()
        self._machines = self._machines or self.find_hosts(node_name())

        # The source sends directly to its own machine, and to one receiver of each other machine, which is the relay.
        direct: list[int] = []
        relayed: dict[int, list[int]] = {}
        for machine in self._machines:
            lacking = [rank for rank in machine if rank in receivers]
            if source in machine or len(lacking) < 2:
                direct += lacking
            else:
                direct.append(lacking[0])
                relayed[lacking[0]] = lacking[1:]

        # Every rank takes part in every transfer, but only the relay has data for its own.
        received = super().transfer(data, sizes, direct, topic)
        for relay, others in relayed.items():
            passed_on = super().transfer(received[source] if self.rank == relay else None, {relay: size}, others, topic)
            if passed_on:
                received = {source: passed_on[relay]}
        return received
