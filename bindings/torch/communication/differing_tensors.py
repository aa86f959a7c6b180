"""`equalize`: gives all ranks of a group the same tensors, and sends only those whose checksums differ."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec

import torch
from kvstore.bindings.torch.model.parameters import as_stored, has_elements, is_sharded
from kvstore.errors import MismatchError, PeerLostError
from kvstore.group.group import Gathered, Group
from kvstore.shared_types import Role
from kvstore.values.buckets import scratch
from kvstore.values.chunks import group_by_size
from torch import Tensor, nn

BATCH_BYTES = 2**26
"""Tensors are sent in batches of about this size, which bounds the host memory for their copies."""
_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class Equalized(NamedTuple):
    """The result of `equalize`.

    Attributes:
        differed: The names of the tensors that were not equal on all ranks.
        is_root: Whether this rank was the root. It is true on only one rank.
    """

    differed: list[str]
    is_root: bool


class _Summary(msgspec.Struct, array_like=True):
    """One rank's description of its tensors, which all ranks gather to decide what must be sent."""

    layout: int
    """A checksum of the names, the dtypes, and all shapes except those of buffers."""
    checksums: list[int]
    """The CRC-32 of each tensor's shape and values."""
    buffer_shapes: dict[str, list[int]]
    """The shapes of the buffers, which may differ between ranks."""
    with_nan: set[int]
    """The indices of the tensors that contain NaN."""
    stale: set[int]
    """The indices of the tensors whose values should be used only as a last resort."""
    precisions: list[int | None]
    """For each tensor whose precision may differ between ranks, an index into `_FLOATS`."""


def equalize(
    group: Group,
    tensors: Mapping[str, Tensor],
    topic: str,
    always: Collection[str] = (),
    stale: Collection[str] = (),
    any_precision: bool = False,
) -> Equalized:
    """Make the tensors equal on all ranks, in place, sending only those that differ. Every rank must call this.

    The source of each tensor is the root. If its values contain NaN or are stale, the source is the next rank with
    better values. Buffers are also resized to the source's shape.

    Args:
        group: The ranks that take part.
        tensors: The tensors, with the same names on all ranks. Those without dense elements are skipped.
        topic: Names the tensors in messages.
        always: The names to send even if all ranks agree, for a worker that makes this call late.
        stale: The names for which this rank's values are used only if no other rank has good ones.
        any_precision: Let floating-point tensors differ in dtype. Each rank rounds the values to its own.

    Raises:
        MismatchError: The ranks' tensors differ in name, dtype or shape. No tensor has been changed. Or this rank
            makes the call late, and differs in a tensor that the others have not sent.
    """
    tensors = {name: tensor for name, tensor in tensors.items() if has_elements(tensor)}

    # The loop repeats only after a source has been lost.
    while True:
        own_summary = _summarize(tensors, stale, any_precision)
        summaries = group.all_gather(own_summary, topic, _Summary)
        if not summaries:
            return Equalized([], is_root=False)

        _check_layouts(summaries, group.rank, own_summary, topic)
        sources = [_source(summaries, index) for index in range(len(tensors))]

        try:
            return _equalize(
                group=group,
                tensors=tensors,
                topic=topic,
                always=always,
                own=own_summary,
                summaries=summaries,
                sources=sources,
            )
        except PeerLostError as error:
            # If the job continues without a lost source, retry with the next rank. In other jobs, the all-gather of the
            # retry raises.
            if error.role != Role.WORKER or error.rank not in sources:
                raise


def _check_layouts(summaries: Gathered[_Summary], own_rank: int, own: _Summary, topic: str) -> None:
    """Raise MismatchError if any rank's tensor names, dtypes or shapes differ from the root's.

    Only checksums are compared, so the error names the first such rank, but no tensor.
    """
    root = summaries.root
    for rank, summary in [*summaries.items(), (own_rank, own)]:
        if summary.layout != summaries[root].layout:
            raise MismatchError(
                f"rank {rank} and rank {root} have tensors of different names, dtypes or shapes in {topic}: all ranks "
                "need the same model, and if it is sharded, as many devices on each machine",
                rank=rank,
            )


def _source(summaries: Gathered[_Summary], index: int) -> int:
    """Return the rank that supplies tensor `index`: the first that has no NaN in it, preferring values not stale.

    If all ranks have NaN in it, the same preference picks one of them. Infinity is not a fault, because masks and
    observers contain it.
    """
    # False sorts before True, and `min` takes the first of equal ranks.
    return min(summaries, key=lambda rank: (index in summaries[rank].with_nan, index in summaries[rank].stale))


def _equalize(
    group: Group,
    tensors: Mapping[str, Tensor],
    topic: str,
    always: Collection[str],
    own: _Summary,
    summaries: Gathered[_Summary],
    sources: list[int],
) -> Equalized:
    """Send each differing tensor from its source to the ranks that lack it, in batches, and copy it into place.

    `own` is this rank's summary, `summaries` has those of all ranks, and `sources` has the source rank of each tensor.
    Raises MismatchError on a late rank that differs in a tensor that is not sent.
    """
    # Find the ranks that lack each tensor, and group the tensors to send by their source.
    lacking: dict[str, set[int]] = {}
    outdated: set[str] = set()
    sent_as: dict[str, torch.dtype] = {}
    targets_by_source: dict[int, dict[str, Tensor]] = {}
    for index, (name, source) in enumerate(zip(tensors, sources, strict=True)):
        source_summary = summaries[source]
        lacking[name] = {
            rank for rank in summaries if summaries[rank].checksums[index] != source_summary.checksums[index]
        }
        if own.checksums[index] != source_summary.checksums[index]:
            outdated.add(name)

        # What is sent depends only on the gathered summaries, so that a late rank expects the same batches.
        if lacking[name] or name in always:
            target = tensors[name]

            # A buffer keeps its shape until the values have arrived, because the source may be lost before then.
            if own.buffer_shapes.get(name) != source_summary.buffer_shapes.get(name):
                target = target.new_empty(source_summary.buffer_shapes[name])
            targets_by_source.setdefault(source, {})[name] = target
            precision = source_summary.precisions[index]
            sent_as[name] = as_stored(target).dtype if precision is None else _FLOATS[precision]

    # Send each source's tensors in batches. A rank that lacks any tensor of a batch receives all of it.
    for source, targets in targets_by_source.items():
        nbytes = {name: as_stored(target).numel() * sent_as[name].itemsize for name, target in targets.items()}
        for names in group_by_size([(name, source, size) for name, size in nbytes.items()], BATCH_BYTES):
            batch = [as_stored(targets[name]) for name in names]
            receivers = set[int]().union(*(lacking[name] for name in names))
            if not outdated.isdisjoint(names):
                receivers.add(group.rank)

            data = None
            if group.rank == source and not summaries.is_late:
                data = torch.cat([_as_bytes(tensor) for tensor in batch]).numpy()

            # A receiver splits the bytes into its tensors, and then resizes the buffers whose shape differed.
            sizes = [nbytes[name] for name in names]
            for received in group.transfer(data, {source: sum(sizes)}, receivers, topic).values():
                for name, tensor, part in zip(names, batch, torch.from_numpy(received).split(sizes), strict=True):
                    tensor.copy_(part.clone().view(sent_as[name]).view(tensor.shape))  # The clone is aligned.
                for name in names:
                    if targets[name] is not tensors[name]:
                        tensors[name].resize_(targets[name].shape).copy_(targets[name])

    # A late rank is not in the summaries, so the others do not send a tensor that only this rank lacks.
    sent = [name for name in tensors if lacking[name] or name in always]
    if missed := outdated.difference(sent):
        raise MismatchError(
            f"rank {group.rank} joined too late for {topic}, so its {min(missed)!r} differs from the other ranks'. "
            "They are not affected: use the model of one of them",
            rank=group.rank,
        )
    is_root = group.rank == summaries.root and not summaries.is_late
    return Equalized([name for name in sent if lacking[name] or name in outdated], is_root)


def _summarize(tensors: Mapping[str, Tensor], stale: Collection[str], any_precision: bool) -> _Summary:
    """Return this rank's `_Summary`. Each tensor is copied to the host to compute its checksum."""
    layout = []
    summary = _Summary(layout=0, checksums=[], buffer_shapes={}, with_nan=set(), stale=set(), precisions=[])
    for index, (name, tensor) in enumerate(tensors.items()):
        stored = as_stored(tensor)
        shape = repr(tuple(stored.shape))
        data = _as_bytes(stored)
        summary.checksums.append(zlib.crc32(data.numpy().data, zlib.crc32(shape.encode())))

        if stored.is_floating_point() and stored.numel() and data.view(stored.dtype).isnan().any():
            summary.with_nan.add(index)
        if name in stale:
            summary.stale.add(index)

        # The layout leaves out what may differ between ranks: the precision if that is allowed, and a buffer's shape.
        may_differ = any_precision and stored.dtype in _FLOATS
        summary.precisions.append(_FLOATS.index(stored.dtype) if may_differ else None)
        dtype = "float" if may_differ else tensor.dtype
        if _may_grow(tensor):
            summary.buffer_shapes[name] = list(tensor.shape)
            layout.append(f"{name} {dtype}")
        else:
            layout.append(f"{name} {dtype} {shape}")

    summary.layout = zlib.crc32(repr(layout).encode())
    return summary


def _may_grow(tensor: Tensor) -> bool:
    """Return whether the tensor is a buffer, whose shape may depend on the rank's data, as an observer's does.

    Any tensor counts that is not a `Parameter`, does not require gradients, and is not sharded.
    """
    return not (isinstance(tensor, nn.Parameter) or tensor.requires_grad or is_sharded(tensor))


def _as_bytes(tensor: Tensor) -> Tensor:
    """Return a contiguous CPU copy of the tensor, as a flat uint8 tensor."""
    # The copy also resolves conjugate and negative views, and odd strides of dimensions of one element.
    copy = scratch(tensor.numel(), tensor.dtype, torch.device("cpu"))
    copy.view(tensor.shape).copy_(tensor)
    return copy.view(torch.uint8)
