"""`equalize`: gives all ranks of a group the same tensors, and sends only those whose checksums differ."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import msgspec

import torch
from kvstore.bindings.torch.parameters import as_stored, has_elements, is_sharded
from kvstore.errors import MismatchError, PeerLostError
from kvstore.group.group import Gathered, Group, ranks_like_root
from kvstore.shared_types import Role
from torch import Tensor, nn

log = logging.getLogger("kvstore")

BATCH_BYTES = 2**26
"""Tensors are sent in batches of about this size, which bounds the host memory for their copies."""


class Equalized(NamedTuple):
    """`differed` names the tensors that were not equal on all ranks. `is_root`: this rank's values were used."""

    differed: list[str]
    is_root: bool


class _Summary(msgspec.Struct, array_like=True):
    layout: int
    """A checksum of the names, the dtypes, and the shapes that are fixed."""
    checksums: list[int]
    buffer_shapes: dict[str, list[int]]


def equalize(group: Group, tensors: Mapping[str, Tensor], topic: str, always: Collection[str] = ()) -> Equalized:
    """Give all ranks the root's values, in place. Buffers also get the root's shapes.

    Args:
        tensors: with the same names on all ranks. Those without dense elements are left alone.
        always: names that the root sends even if all ranks have them, for a worker that makes this call late.

    Raises:
        MismatchError: the ranks' tensors differ in name, dtype or shape. Nothing has changed.
    """
    tensors = {name: tensor for name, tensor in tensors.items() if has_elements(tensor)}
    while True:
        own = _summarize(tensors)
        summaries = group.all_gather(own, topic, _Summary)
        if not summaries:
            return Equalized([], is_root=False)
        try:
            return _equalize(group, tensors, topic, always, own, summaries)
        except PeerLostError as error:
            # In a job that continues without the root, the next rank takes over. In others the all-gather raises.
            if (error.role, error.rank) != (Role.WORKER, summaries.root):
                raise


def _equalize(
    group: Group,
    tensors: Mapping[str, Tensor],
    topic: str,
    always: Collection[str],
    own: _Summary,
    summaries: Gathered[_Summary],
) -> Equalized:
    root, wanted = summaries.root, summaries[summaries.root]
    is_root = group.rank == root and not summaries.is_late
    for rank, summary in [*summaries.items(), (group.rank, own)]:
        if summary.layout != wanted.layout:
            raise MismatchError(
                f"rank {rank} and rank {root} have tensors of different names, dtypes or shapes in {topic}: all ranks "
                "need the same model, and if it is sharded, as many devices on each machine",
                rank=rank,
            )

    holders = ranks_like_root(Gathered({rank: summary.checksums for rank, summary in summaries.items()}))
    lacking = {name: summaries.keys() - ranks for name, ranks in zip(tensors, holders, strict=True)}
    stale = {name for name, a, b in zip(tensors, own.checksums, wanted.checksums, strict=True) if a != b}
    # What is sent depends on the gathered summaries alone, so that a late rank expects the same batches.
    sent = [name for name in tensors if lacking[name] or name in always]
    # A buffer keeps its shape until the values have arrived, because the root may be lost before.
    targets = {name: tensors[name] for name in sent}
    for name in sent:
        if own.buffer_shapes.get(name) != wanted.buffer_shapes.get(name):
            targets[name] = tensors[name].new_empty(wanted.buffer_shapes[name])

    for names in _batches(targets):
        batch = [as_stored(targets[name]) for name in names]
        receivers = set[int]().union(*(lacking[name] for name in names))
        if not stale.isdisjoint(names):
            receivers.add(group.rank)
        data = None
        if is_root:
            data = torch.cat([_as_bytes(tensor) for tensor in batch]).numpy()
        sizes = [tensor.nbytes for tensor in batch]
        for received in group.transfer(data, {root: sum(sizes)}, receivers, topic).values():
            for tensor, part in zip(batch, torch.from_numpy(received).split(sizes), strict=True):
                tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))  # the clone is aligned
            for name in names:
                if targets[name] is not tensors[name]:
                    tensors[name].resize_(targets[name].shape).copy_(targets[name])

    if missed := stale.difference(sent):
        text = "rank %d joined too late for %s, so its %r differs from the other ranks'"
        log.warning(text, group.rank, topic, min(missed))
    return Equalized([name for name in sent if lacking[name] or name in stale], is_root)


def _summarize(tensors: Mapping[str, Tensor]) -> _Summary:
    layout, checksums, buffer_shapes = [], [], {}
    for name, tensor in tensors.items():
        stored = as_stored(tensor)
        shape = repr(tuple(stored.shape))
        checksums.append(zlib.crc32(_as_bytes(stored).numpy().data, zlib.crc32(shape.encode())))
        if _may_grow(tensor):
            buffer_shapes[name] = list(tensor.shape)
            layout.append(f"{name} {tensor.dtype}")
        else:
            layout.append(f"{name} {tensor.dtype} {shape}")
    return _Summary(zlib.crc32(repr(layout).encode()), checksums, buffer_shapes)


def _may_grow(tensor: Tensor) -> bool:
    """Whether it is a buffer, whose shape may follow the rank's data, as a quantization observer's does."""
    return not (isinstance(tensor, nn.Parameter) or tensor.requires_grad or is_sharded(tensor))


def _batches(tensors: Mapping[str, Tensor]) -> Iterator[list[str]]:
    batch: list[str] = []
    size = 0
    for name, tensor in tensors.items():
        nbytes = as_stored(tensor).nbytes
        if batch and size + nbytes > BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(name)
        size += nbytes
    if batch:
        yield batch


def _as_bytes(tensor: Tensor) -> Tensor:
    # The copy also resolves conjugate and negative views, and odd strides of dimensions of one element.
    copy = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    copy.view(tensor.shape).copy_(tensor)
    return copy.view(torch.uint8)
