"""Gradients of PyTorch's own data-parallel training, encoded: hooks for DDP and FSDP2."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeAlias

import msgspec
import numpy as np

import torch
import torch.distributed as dist
from kvstore.bindings.torch.parameters import check_dense, refused
from kvstore.bindings.torch.store import BindingKeys, Compression, Store, open_store, propagating
from kvstore.compression.encoder import EncodedChunk, KeyEncoder
from kvstore.compression.policy import AUTO, CompressionPolicy, warm_up
from kvstore.compression.registry import make_codec
from kvstore.errors import NonFiniteError, PayloadError
from kvstore.machines.handle import Handle
from kvstore.values.arrays import describe, host_view
from torch import Tensor, nn
from torch.futures import Future
from torch.utils.weak import WeakTensorKeyDictionary

Hook: TypeAlias = Callable[[Any, Any], Any]
"""(state, torch.distributed.GradBucket) -> a future of the bucket's buffer."""

_REFUSED = -1
"""A rank announces this as the size of its message when it refuses to send NaN or infinity."""
_PUSHES = msgspec.msgpack.Decoder(list[tuple[str, int, list[EncodedChunk]]])
"""Reads the message of one rank: for each gradient its name, its round and its chunks."""


def comm_hook(kvstore: Store, compression_params: Compression | None = None) -> Hook:
    """Return a hook that averages each bucket over the workers of `kvstore`, compressed if asked::

        ddp = torch.nn.parallel.DistributedDataParallel(net)
        ddp.register_comm_hook(None, comm_hook(kv, {'type': '2bit', 'threshold': 0.1}))

    The process group of `ddp` and the store have the same workers; the group carries buffers and the first values only.
    One hook per model. Residuals are kept per parameter, so DDP may rebuild its buckets. NaN and infinity reach all
    ranks, as in plain DDP.

    Args:
        kvstore: a synchronous store or the name of one. compression_params: as `KVStore.set_gradient_compression`.

    Raises:
        ConfigError: an asynchronous store. Else as `KVStore.set_gradient_compression`. What goes wrong later is raised
            by `backward`, as a RuntimeError with the store's text.
    """
    store = open_store(kvstore, for_sums=True)
    keys = BindingKeys(store, propagating(compression_params))
    in_store: set[str] = set()

    def average(gradients: dict[str, Tensor], bucket: Any) -> Any:
        new = {name: torch.zeros_like(gradient) for name, gradient in gradients.items() if name not in in_store}
        keys.broadcast(new)
        in_store.update(new)
        # Later buckets are those of the front layers, which the next forward pass needs first.
        handle = keys.exchange_async(gradients, priority=bucket.index())
        return _future(handle, bucket.buffer(), 1 if store.average else store.num_workers)

    return _hook_for(average)


def _hook_for(average: Callable[[dict[str, Tensor], Any], Any]) -> Hook:
    """Return a hook that calls `average(gradients, bucket)`; the gradients share the memory of the bucket's buffer.

    DDP does not tell hooks the names of parameters. So they are numbered as they first appear, which is alike on all
    ranks. The hook raises NotSupportedError for a sparse gradient, which DDP gives a bucket of its own.
    """
    names: Any = WeakTensorKeyDictionary()

    def hook(state: Any, bucket: Any) -> Any:
        check_dense(bucket.buffer(), f"the parameter of shape {tuple(bucket.parameters()[0].shape)}")
        keys = [names.setdefault(parameter, f"ddp.{len(names)}") for parameter in bucket.parameters()]
        return average(dict(zip(keys, bucket.gradients(), strict=True)), bucket)

    hook.__annotations__ = {}  # DDP compares annotations with its own types, and fails where they are text
    return hook


def _future(handle: Handle, buffer: Tensor, divisor: int) -> Any:
    """Return a future of the buffer's mean. It is chained by `then`, because DDP sees only errors raised there."""
    ended: Any = Future(devices=[buffer.device] if buffer.is_cuda else None)

    def finish(_: object) -> Tensor:
        handle.wait(0)
        return buffer.div_(divisor)

    result = ended.then(finish)
    handle.add_done_callback(lambda _: ended.set_result(None))
    return result


def codec_hook(compression_params: Compression = AUTO, process_group: Any = None) -> Hook:
    """Return a hook that averages each bucket over a process group, encoded by one of our codecs::

        ddp = torch.nn.parallel.DistributedDataParallel(net)
        ddp.register_comm_hook(None, codec_hook())

    Every rank sends its encoded gradients to all others and decodes theirs, in rank order, so all get the same bits.
    What a codec leaves unsent is kept per parameter and sent later. NaN and infinity reach all ranks, as in plain DDP.

    Args:
        compression_params: the default sends two bits per element. With Adam take {'type': 'auto', 'bits': 4}.
                `kvstore-server codecs` lists the others.
        process_group: of tensors on the CPU (gloo); None: the default group.

    Raises:
        ParameterError, UnknownNameError: as `KVStore.set_gradient_compression`; also for codecs that need servers.
        NonFiniteError: (from `backward`, on all ranks) with 'on_nonfinite': 'refuse', NaN or infinity in a gradient of
            one rank. DDP can make no further step then.
    """
    codecs = make_codecs(compression_params, process_group)

    def average(gradients: dict[str, Tensor], bucket: Any) -> Any:
        buffer = bucket.buffer()
        work, write_means = exchange(codecs, gradients, process_group)

        def decode(_: object) -> Tensor:
            write_means()
            return buffer

        return work.get_future().then(decode)

    return _hook_for(average)


def average_shards(model: nn.Module, process_group: Any, compression_params: Compression = AUTO) -> None:
    """Average the gradients of machines that each hold the whole model, sharded among their devices by `fully_shard`::

        mesh = init_device_mesh("cuda", (2, 8), mesh_dim_names=("machines", "devices"))
        for layer in model.layers:
            fully_shard(layer, mesh=mesh["devices"])
        fully_shard(model, mesh=mesh["devices"])
        average_shards(model, mesh["machines"].get_group())

    A device sends its shard, encoded, to those that have the same shard on other machines, once backward has summed
    it within the machine. No servers are needed. All begin with the weights of the first machine, in place.

    Args:
        model: from `fully_shard`, with all its weights in memory.
        process_group: the devices with the same shard, one per machine; it has to carry tensors on the CPU (gloo, or
            'cpu:gloo,cuda:nccl').
        compression_params: as for `codec_hook`: two bits per element, {'type': 'auto', 'bits': 4} with Adam.

    Raises:
        ParameterError: nothing in `model` was sharded. Else as `codec_hook`.
    """
    from torch.distributed.fsdp import FSDPModule

    sharded = {name: module for name, module in model.named_modules() if isinstance(module, FSDPModule)}
    if not sharded:
        raise refused("model", type(model).__name__, "a module that torch.distributed.fsdp.fully_shard has sharded")
    codecs = make_codecs(compression_params, process_group)

    def average(name: str, shards: Tensor) -> None:
        """Average the shards of one module's gradients, which lie one after the other in a flat tensor."""
        # A parameter without a gradient makes the tensor shorter, which then needs a residual of its own.
        work, write_means = exchange(codecs, {f"{name}/{shards.numel()}": shards}, process_group)
        work.wait()
        write_means()

    for parameter in model.parameters():
        dist.broadcast(parameter.detach().to_local(), group=process_group, group_src=0)
    for name, module in sharded.items():
        module.set_all_reduce_hook(partial(average, name))


def make_codecs(compression_params: Compression, process_group: Any) -> GroupCodecs:
    """Return the codecs of this rank. Errors: as `codec_hook`."""
    policy = CompressionPolicy.parse(propagating(compression_params))
    if policy.default is None:
        raise refused("compression_params", None, "a codec such as {'type': 'auto'}")
    if make_codec(policy.default).accumulates:
        raise refused("compression_params", policy.default.type, "another codec, or comm_hook: servers keep its sums")
    policy.check_workers(dist.get_world_size(process_group))
    warm_up(policy, announce=dist.get_rank(process_group) == 0)
    return GroupCodecs(policy, dist.get_rank(process_group))


def exchange(
    codecs: GroupCodecs, gradients: Mapping[str, Tensor], process_group: Any
) -> tuple[Any, Callable[[], None]]:
    """Send the encoded gradients to all other ranks.

    Returns:
        The all-gather to wait for, and a function to call afterwards, which writes the means into `gradients`.

    Raises:
        NonFiniteError: on all ranks; see `codec_hook`.
    """
    try:
        message = codecs.encode(gradients)
    except NonFiniteError:
        _sizes(process_group, _REFUSED)  # the other ranks wait for our size; this makes them raise too
        raise
    sizes = _sizes(process_group, len(message))
    mine = torch.zeros(max(sizes), dtype=torch.uint8)
    mine[: len(message)] = torch.frombuffer(message, dtype=torch.uint8)
    gathered = [torch.empty_like(mine) for _ in sizes]

    def write_means() -> None:
        messages = [message[:size].numpy() for message, size in zip(gathered, sizes, strict=True)]
        for name, total in codecs.mean(messages, gradients).items():
            gradients[name].copy_(torch.from_numpy(total).view_as(gradients[name]))

    return dist.all_gather(gathered, mine, group=process_group, async_op=True), write_means


def _sizes(group: Any, size: int) -> list[int]:
    """Return the length of each rank's message. Waits for all ranks, which are at the same bucket."""
    found = [torch.zeros(1, dtype=torch.int64) for _ in range(dist.get_world_size(group))]
    dist.all_gather(found, torch.tensor([size]), group=group)
    sizes = [int(size) for size in found]
    if size != _REFUSED and _REFUSED in sizes:
        rank = sizes.index(_REFUSED)
        raise NonFiniteError(f"the gradient of rank {rank} holds NaN or infinity; nothing was sent", rank=rank)
    return sizes


@dataclass
class GroupCodecs:
    """Encodes the gradients of one rank, decodes those of all ranks, and keeps what is still unsent."""

    policy: CompressionPolicy
    rank: int
    encoders: dict[str, KeyEncoder] = field(default_factory=dict)
    rounds: Counter[str] = field(default_factory=Counter)

    def encode(self, gradients: Mapping[str, Tensor]) -> bytearray:
        """Return all chunks, as msgpack. Raises NonFiniteError; nothing has changed then."""
        prepared = []
        for name, gradient in gradients.items():
            template = describe(gradient, name)
            if name not in self.encoders:
                size = gradient.numel()
                self.encoders[name] = KeyEncoder(name, size, template.dtype, rank=self.rank, shape=template.shape)
            params = self.policy.params_for(name, gradient.numel(), template.dtype)
            flat = host_view(gradient, name).reshape(-1)
            prepared.append(self.encoders[name].prepare(flat, params, self.rounds[name] + 1))
        self.policy.watch.look(prepared)  # warns if the codec's settings do not suit the gradients
        for name in gradients:
            self.rounds[name] += 1
        pushes = [(push.encoder.key, push.round, [*push.encoder.encode(push)]) for push in prepared]
        message = bytearray()
        msgspec.msgpack.Encoder(enc_hook=memoryview).encode_into(pushes, message)
        return message

    def mean(self, messages: Sequence[Any], gradients: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return the mean over all ranks of each gradient as a flat float32 array. Ranks are added in order.

        Raises:
            PayloadError: a message, or the bytes of a codec in it, cannot be read.
        """
        totals = {name: np.zeros(gradient.numel(), np.float32) for name, gradient in gradients.items()}
        for rank, message in enumerate(messages):
            try:
                pushes = _PUSHES.decode(message)
            except msgspec.DecodeError as error:
                raise PayloadError(f"the message of rank {rank} cannot be read: {error}") from error
            for name, number, chunks in pushes:
                for chunk in chunks:
                    chunk.add_to(totals[name], self.encoders[name], rank, number)
        for total in totals.values():
            total /= np.float32(len(messages))
        return totals
