"""Encodes and decodes all chunks of a bucket on their device, in a number of operations that is independent of the
chunks.

A *slot* is one chunk's encoded bytes (see `slots`). A *slab* is a run of consecutive chunks that are processed
together.

Slots decode to the same bits here as in the other backends. Encoding gives the reference's bytes, except:

- Sums in float64 are added in another order. That changes a scale's last bit, or a row's or column's code, only where
  the exact value lies within about 1e-15 of a rounding boundary.
- A device without float64 (Apple's MPS) computes norms and scales in float32. Scales then differ in their last bits,
  and a value close to a boundary may get the neighbouring code or threshold.
- A chunk so small that `balanced` could shrink it only by omitting rows is always sent uncompressed.
- In an uncompressed chunk, -0.0 becomes 0.0 if and only if a residual is given.

A device that flushes subnormal numbers to zero (MPS) also does so in the decoded values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.batched.coders import Coder, make_coder
from kvstore.compression.batched.slots import slot_params, slot_size, supports
from kvstore.compression.codec import BLOCK, Context, Params
from kvstore.compression.kernels.torch.tensors import Fragments, flattened, joined, upload
from kvstore.compression.registry import feedback_enabled, label, make_codec
from kvstore.errors import ArrayError, NotSupportedError

SLAB = 2**23
"""The maximum number of elements in a slab, unless one chunk has more. This bounds the scratch memory."""
_DECODE_SLAB_FACTOR = 2
"""The size of the slabs in which `decode_sum` decodes, in `SLAB`s. Decoding needs half the scratch memory."""
_PLANS = 512
"""The number of layouts whose `Batch` is cached. Layers of the same shapes share one entry."""


class EncodedSlots(NamedTuple):
    """The slots of several chunks, concatenated in a uint8 tensor, and the size of each in bytes."""

    data: Tensor
    sizes: list[int]


@dataclass(frozen=True)
class _Group:
    """The chunks of a slab that share parameters and dtype, and so one `Coder`.

    `members` are their positions in the slab, and `feedback` says whether they keep a residual.
    """

    members: list[int]
    coder: Coder
    feedback: bool


@dataclass(frozen=True)
class _Slab:
    """A run of consecutive chunks of a `Batch` that are encoded or decoded together.

    Attributes:
        chunks: Their range among the batch's chunks.
        elements: Their range in the batch's flat tensor.
        lengths: The number of elements of each chunk.
        groups: The non-empty chunks, grouped by coder.
    """

    chunks: slice
    elements: slice
    lengths: list[int]
    groups: list[_Group]


class Batch:
    """Encodes and decodes one fixed layout of chunks on a PyTorch device.

    The chunks' elements are consecutive in a flat tensor, and their slots are consecutive in a byte tensor. Create one
    instance per layout and reuse it. Calls run on the current stream, and neither wait for the device nor read from it.
    The exception is `balanced`, which reads its row codes once per slab, unless it decodes bytes that are given in host
    memory.

    Attributes:
        params: The parameters with which each chunk is encoded; see `slot_params`.
        sizes: The maximum size of each slot, in bytes.
        nbytes: The sum of `sizes`.
        n: The total number of elements.
        feedback: Whether any chunk's codec keeps a residual.
    """

    def __init__(self, chunks: Sequence[tuple[Params, Context]], device: Any, slab: int | None = None) -> None:
        """Divide the chunks into slabs, and build their coders on `device`.

        Args:
            chunks: Each chunk's parameters and context. Only `n`, `offset`, `shape` and `dtype` of the contexts are
                used.
            slab: The maximum number of elements in a slab, by default `SLAB`.

        Raises:
            NotSupportedError: `slots.supports` is False for a chunk's parameters or dtype.
        """
        for params, ctx in chunks:
            if not supports(params, ctx.dtype):
                text = f"key {ctx.key!r}: {label(params)} of {ctx.dtype.name} cannot be encoded on a PyTorch device"
                raise NotSupportedError(text, key=ctx.key)

        self.device = torch.device(device)
        self._layout = [ctx for _, ctx in chunks]
        self.params = [slot_params(params, ctx) for params, ctx in chunks]
        self.sizes = [slot_size(params, ctx) for params, ctx in zip(self.params, self._layout, strict=True)]
        self.nbytes = sum(self.sizes)
        self.n = sum(ctx.n for ctx in self._layout)
        self._slabs = list(self._cut(slab or SLAB))
        self.feedback = any(group.feedback for slab in self._slabs for group in slab.groups)
        self._repeated: dict[int, Batch] = {}  # The batches of `_terms`, by the number of senders.

    def encode(self, flat: Tensor, contexts: Sequence[Context], residual: Tensor | None = None) -> EncodedSlots:
        """Encode all chunks of `flat`, and return their slots. The residual is updated in place.

        Args:
            flat: A contiguous tensor of `n` elements, which is not modified. NaN or infinity make the compressed slots
                and the residual meaningless.
            contexts: Each chunk's context for this call.
            residual: `n` float32 elements, required with `feedback`. It is added to the input, and then overwritten
                with the compression error.
        """
        self._check("the tensor to encode", flat, self.n)
        if residual is not None:
            self._check("the residual", residual, self.n)
        elif self.feedback:
            raise ArrayError("these chunks are encoded with error feedback, but no residual was given")

        parts = []
        sizes = [0] * len(self._layout)
        for slab in self._slabs:
            slab_residual = None if residual is None else residual[slab.elements]
            data, sizes[slab.chunks] = _encode(slab, flat.detach()[slab.elements], contexts[slab.chunks], slab_residual)
            parts.append(data)
        return EncodedSlots(joined(parts) if parts else flat.new_empty(0, dtype=torch.uint8), sizes)

    def decode(
        self, data: Tensor, contexts: Sequence[Context], out: Tensor, sizes: Sequence[int] | None = None
    ) -> None:
        """Decode the slots of all chunks into `out`, a float32 tensor of `n` elements. The bytes are not validated.

        Args:
            data: The concatenated slots, on the device or in host memory.
            contexts: Each chunk's context, as its sender had it.
            sizes: The slots' sizes, as `encode` returned them. Only `balanced` needs them.
        """
        self._check("the tensor to decode into", out, self.n)
        for slab, values in self._decode_slabs(data, contexts, self.sizes if sizes is None else sizes):
            torch.cat(values, out=out.detach()[slab.elements])
            del values  # Free the values before the next slab is decoded.

    def decode_sum(
        self, data: Tensor, senders: Sequence[Sequence[Context]], out: Tensor, sizes: Sequence[int] | None = None
    ) -> None:
        """Decode several senders' slots, and write their sum to `out`. It is added in float32, in the senders' order.

        Args:
            data: The slots of all senders, concatenated, on the device or in host memory.
            senders: Each sender's chunk contexts.
            out: A contiguous tensor of `n` elements of any floating-point dtype.
            sizes: The sizes of all slots in `data`. Only `balanced` needs them.
        """
        self._check("the tensor to decode into", out, self.n)
        num_chunks = len(self._layout)
        sizes = self.sizes * len(senders) if sizes is None else sizes
        self._check("the encoded tensor", data, sum(sizes))
        if not self.n:
            return

        # Decode as many senders at once as the scratch memory allows.
        total = out.detach() if out.dtype == torch.float32 else torch.empty_like(out, dtype=torch.float32)
        group_size = max(_DECODE_SLAB_FACTOR * SLAB // self.n, 1)
        start = 0
        for first in range(0, len(senders), group_size):
            slot_sizes = sizes[first * num_chunks : (first + group_size) * num_chunks]
            end = start + sum(slot_sizes)
            terms = self._terms(data[start:end], senders[first : first + group_size], slot_sizes)

            # The first term initializes the sum. Popping the terms drops each reference as soon as it is added.
            if first == 0:
                torch.add(terms.pop(0), 0.0, out=total)  # A sum starts at 0.0, and so is never -0.0.
            while terms:
                total.add_(terms.pop(0))
            start = end

        if out.dtype != torch.float32:
            out.detach().copy_(total)

    def _terms(self, data: Tensor, senders: Sequence[Sequence[Context]], sizes: Sequence[int]) -> list[Tensor]:
        """Decode several senders' slots, and return a flat float32 tensor of `n` elements for each sender.

        They are decoded together, by a cached `Batch` that repeats this layout once per sender.
        """
        count = len(senders)
        if count not in self._repeated:
            chunks = list(zip(self.params, self._layout, strict=True)) * count
            self._repeated[count] = Batch(chunks, self.device, _DECODE_SLAB_FACTOR * SLAB)

        contexts = [ctx for sender in senders for ctx in sender]
        slabs = self._repeated[count]._decode_slabs(data, contexts, sizes)
        return list(joined([joined(values) for _, values in slabs]).split(self.n))

    def _decode_slabs(
        self, data: Tensor, contexts: Sequence[Context], sizes: Sequence[int]
    ) -> Iterator[tuple[_Slab, list[Tensor]]]:
        """Decode one slab at a time, and yield it with the tensors whose concatenation is its elements.

        `data` is uploaded first if it is in host memory.
        """
        self._check("the encoded tensor", data, sum(sizes))
        if not self._slabs:
            return

        # `readable` stays on the host if `data` is there, so that `balanced` can read its row codes without a wait.
        slots = readable = data.split(list(sizes))
        if data.device.type != self.device.type:
            slots = upload(data.numpy(), self.device).split(list(sizes))
        for slab in self._slabs:
            yield slab, _decode(slab, slots[slab.chunks], contexts[slab.chunks], readable[slab.chunks])

    def _check(self, what: str, tensor: Tensor, n: int) -> None:
        """Raise ArrayError unless `tensor` is contiguous and has the shape `(n,)`. `what` names it in the message."""
        if tensor.shape != (n,) or not tensor.is_contiguous():
            raise ArrayError(f"{what} has shape {tuple(tensor.shape)}; expected a contiguous tensor of shape ({n},)")

    def _cut(self, most: int) -> Iterator[_Slab]:
        """Divide the chunks into slabs of at most `most` elements, and yield them. A larger chunk is a slab of its own.

        Each chunk's size is rounded up to whole blocks for this purpose.
        """
        # The open slab begins at chunk `first_chunk` and element `start`, and has `slab_size` padded elements.
        first_chunk = start = slab_size = 0
        for index, (params, ctx) in enumerate(zip(self.params, self._layout, strict=True)):
            padded = ctx.n + -ctx.n % getattr(params, "block", BLOCK)
            if slab_size and slab_size + padded > most:
                yield (slab := self._slab(slice(first_chunk, index), start))
                first_chunk = index
                start = slab.elements.stop
                slab_size = 0
            slab_size += padded

        if slab_size:
            yield self._slab(slice(first_chunk, len(self._layout)), start)

    def _slab(self, chunks: slice, start: int) -> _Slab:
        """Build the `_Slab` of a range of chunks whose first element is at `start`, with a coder for each group."""
        layout = self._layout[chunks]
        members = defaultdict(list)
        groups = []

        # Non-empty chunks with the same parameters and dtype share a coder.
        for position, (params, ctx) in enumerate(zip(self.params[chunks], layout, strict=True)):
            if ctx.n:
                members[params, ctx.dtype].append(position)

        for (params, _), positions in members.items():
            coder = make_coder(params, [layout[position] for position in positions], self.device)
            feedback = params.type != "none" and feedback_enabled(make_codec(params))
            groups.append(_Group(positions, coder, feedback))

        lengths = [ctx.n for ctx in layout]
        return _Slab(chunks, slice(start, start + sum(lengths)), lengths, groups)


def slab_runs[Item](items: Sequence[Item], most: int, elements_of: Callable[[Item], int]) -> Iterator[list[Item]]:
    """Yield lists of consecutive items with at most `most` elements in total.

    A larger item is yielded alone. No items give one empty list.
    """
    run: list[Item] = []
    elements = 0
    for item in items:
        if run and elements + elements_of(item) > most:
            yield run
            run = []
            elements = 0
        run.append(item)
        elements += elements_of(item)
    yield run


def cached_batch(chunks: Sequence[tuple[Params, Context]], device: torch.device) -> Batch:
    """Return a cached `Batch` for these chunks, which all callers with the same layout and device share."""
    return _plan(tuple((params, ctx.n, ctx.offset, ctx.shape, ctx.dtype) for params, ctx in chunks), device)


def forget_plans() -> None:
    """Clear the cache of `cached_batch`, which frees the tables that its batches keep on their devices."""
    _plan.cache_clear()


@lru_cache(maxsize=_PLANS)
def _plan(layout: tuple[tuple[Params, int, int, tuple[int, ...], np.dtype[Any]], ...], device: torch.device) -> Batch:
    """Build and cache the `Batch` of a hashable layout: each chunk's parameters, size, offset, shape and dtype."""
    chunks = [(params, Context("", n, offset=at, shape=shape, dtype=dtype)) for params, n, at, shape, dtype in layout]
    return Batch(chunks, device)


def all_finite(flat: Tensor) -> Tensor:
    """Return whether a tensor holds neither NaN nor infinity, as a bool tensor on its device."""
    if not flat.numel():
        return flat.new_ones((), dtype=torch.bool)
    return cast(Tensor, torch.linalg.vector_norm(flat.detach(), torch.inf) < torch.inf)


def _encode(slab: _Slab, values: Tensor, contexts: Sequence[Context], residual: Tensor | None) -> EncodedSlots:
    """Encode one slab's `values` plus `residual` in float32, group by group, and return the slots in chunk order.

    `residual`, if given, is overwritten with the compression error, or with zeros for chunks without error feedback.
    """
    chunks = (values.float() if residual is None else residual + values.float()).split(slab.lengths)
    slots: Fragments = [[] for _ in chunks]
    unsent: Fragments = [[] for _ in chunks]

    # Collect each chunk's pieces at its position, so that one concatenation restores the order of the chunks.
    for group in slab.groups:
        arguments = [chunks[i] for i in group.members], [contexts[i] for i in group.members]
        if group.feedback:
            encoded, errors = group.coder.encode_feedback(*arguments)
            _place(errors, group, unsent)
        else:
            encoded = group.coder.encode(*arguments)
            if residual is not None:
                zeros = residual.new_zeros(max(group.coder.sizes))
                _place([[zeros[:n]] for n in group.coder.sizes], group, unsent)
        _place(encoded, group, slots)

    if residual is not None:
        torch.cat(flattened(unsent), out=residual)
    return EncodedSlots(torch.cat(flattened(slots)), [sum(map(len, slot)) for slot in slots])


def _decode(
    slab: _Slab, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]
) -> list[Tensor]:
    """Decode one slab's slots, and return the tensors whose concatenation is its float32 elements.

    `readable` is passed on to `Coder.decode`.
    """
    values: Fragments = [[] for _ in slots]
    for group in slab.groups:
        members = group.members
        decoded = group.coder.decode(
            [slots[i] for i in members], [contexts[i] for i in members], [readable[i] for i in members]
        )
        _place(decoded, group, values)
    return flattened(values)


def _place(results: Fragments, group: _Group, of_slab: Fragments) -> None:
    """Store the fragments of each of a group's chunks in `of_slab`, at the chunk's position in the slab."""
    for position, fragments in zip(group.members, results, strict=True):
        of_slab[position] = fragments
