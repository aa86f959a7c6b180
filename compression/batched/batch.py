"""Encodes and decodes all chunks of a bucket on their device, with a number of operations independent of theirs.

Slots decode to the same bits here as in the other backends. Encoding gives the reference's bytes, except:

- Sums in float64 are added in another order. That changes a scale's last bit, or a row's or column's code, only where
  the exact value lies within about 1e-15 of a rounding boundary.
- A device without float64 (Apple's MPS) computes norms and scales in float32. Scales then differ in their last bits,
  and a value close to a boundary may get the neighbouring code or threshold.
- A chunk so small that only left-out rows could make `balanced` shrink it is always sent uncompressed.
- In an uncompressed chunk, -0.0 becomes 0.0 if and only if a residual is given.

A device that flushes subnormal numbers to zero (MPS) also does so in what it decodes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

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
"""The most elements that are processed at once, unless one chunk has more. This bounds the scratch memory."""
_SLABS_OF_TERMS = 2
"""Decoding takes half the scratch memory of encoding, so the terms of a sum are decoded in slabs of twice the size."""
_PLANS = 512
"""This many layouts keep their plan. Layers of the same shapes share one."""
_Item = TypeVar("_Item")


class Encoded(NamedTuple):
    """Slots, one after another in a uint8 tensor, and the size of each."""

    data: Tensor
    sizes: list[int]


@dataclass(frozen=True)
class _Group:
    """The chunks of a slab that share parameters and dtype. `members` are their positions in the slab."""

    members: list[int]
    coder: Coder
    feedback: bool


@dataclass(frozen=True)
class _Slab:
    """Consecutive chunks that are processed together."""

    chunks: slice
    elements: slice
    lengths: list[int]
    groups: list[_Group]


class Batch:
    """The plan for one layout of chunks, whose elements follow each other in a flat tensor, as their slots do in bytes.

    Make one per layout and keep it. Calls run on the current stream. They neither wait for the device nor read from it,
    except that `balanced` reads its row codes, once per slab, unless it decodes bytes that are given in host memory.

    Attributes:
        params: what each chunk is encoded with; see `slot_params`.
        sizes: the most bytes of each slot. `nbytes` is their sum, and `n` that of the chunks' elements.
        feedback: whether some chunk's codec keeps a residual.
    """

    def __init__(self, chunks: Sequence[tuple[Params, Context]], device: Any, slab: int | None = None) -> None:
        """Of the contexts, only `n`, `offset`, `shape` and `dtype` matter here. `slab` takes the place of `SLAB`.

        Raises:
            NotSupportedError: parameters or a dtype for which `slots.supports` is False.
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
        self._repeated: dict[int, Batch] = {}

    def encode(self, flat: Tensor, contexts: Sequence[Context], residual: Tensor | None = None) -> Encoded:
        """Return the slots of all chunks.

        Args:
            flat: `n` elements; not changed. NaN or infinity make the compressed slots and the residual meaningless.
            contexts: of each chunk in this call.
            residual: `n` float32, required with `feedback`. It is added to `flat`, and replaced by what is left unsent.
        """
        self._check("the tensor to encode", flat, self.n)
        if residual is not None:
            self._check("the residual", residual, self.n)
        elif self.feedback:
            raise ArrayError("these chunks are encoded with error feedback, but no residual was given")
        parts = []
        sizes = [0] * len(self._layout)
        for slab in self._slabs:
            unsent = None if residual is None else residual[slab.elements]
            data, sizes[slab.chunks] = _encode(slab, flat.detach()[slab.elements], contexts[slab.chunks], unsent)
            parts.append(data)
        return Encoded(joined(parts) if parts else flat.new_empty(0, dtype=torch.uint8), sizes)

    def decode(
        self, data: Tensor, contexts: Sequence[Context], out: Tensor, sizes: Sequence[int] | None = None
    ) -> None:
        """Write the decoded slots into `out`, which has `n` float32 elements. The bytes are not validated.

        Args:
            data: on the device, or in host memory.
            contexts: of each chunk, as its sender had them.
            sizes: of the slots, as `encode` returned them. Only `balanced` needs them.
        """
        self._check("the tensor to decode into", out, self.n)
        for slab, values in self._decode_slabs(data, contexts, self.sizes if sizes is None else sizes):
            torch.cat(values, out=out.detach()[slab.elements])
            del values  # before the next slab is decoded

    def decode_sum(
        self, data: Tensor, senders: Sequence[Sequence[Context]], out: Tensor, sizes: Sequence[int] | None = None
    ) -> None:
        """Write the sum of several senders' slots into `out`. It is added in float32, in the senders' order.

        Args:
            data, sizes: as for `decode`, of one sender after another.
            senders: the contexts of each sender.
        """
        self._check("the tensor to decode into", out, self.n)
        chunks = len(self._layout)
        sizes = self.sizes * len(senders) if sizes is None else sizes
        self._check("the encoded tensor", data, sum(sizes))
        if not self.n:
            return
        total = out.detach() if out.dtype == torch.float32 else torch.empty_like(out, dtype=torch.float32)
        at_once = max(_SLABS_OF_TERMS * SLAB // self.n, 1)
        start = 0
        for first in range(0, len(senders), at_once):
            own_sizes = sizes[first * chunks : (first + at_once) * chunks]
            end = start + sum(own_sizes)
            terms = self._terms(data[start:end], senders[first : first + at_once], own_sizes)
            if first == 0:
                torch.add(terms.pop(0), 0.0, out=total)  # a sum begins at 0.0, and so is never -0.0
            while terms:
                total.add_(terms.pop(0))
            start = end
        if out.dtype != torch.float32:
            out.detach().copy_(total)

    def _terms(self, data: Tensor, senders: Sequence[Sequence[Context]], sizes: Sequence[int]) -> list[Tensor]:
        """Return each sender's elements. They are decoded together, by a batch that repeats this one."""
        count = len(senders)
        if count not in self._repeated:
            chunks = list(zip(self.params, self._layout, strict=True)) * count
            self._repeated[count] = Batch(chunks, self.device, _SLABS_OF_TERMS * SLAB)
        contexts = [ctx for own in senders for ctx in own]
        slabs = self._repeated[count]._decode_slabs(data, contexts, sizes)
        return list(joined([joined(values) for _, values in slabs]).split(self.n))

    def _decode_slabs(
        self, data: Tensor, contexts: Sequence[Context], sizes: Sequence[int]
    ) -> Iterator[tuple[_Slab, list[Tensor]]]:
        """Yield each slab with the fragments of its elements."""
        self._check("the encoded tensor", data, sum(sizes))
        if not self._slabs:
            return
        slots = readable = data.split(list(sizes))
        if data.device.type != self.device.type:
            slots = upload(data.numpy(), self.device).split(list(sizes))
        for slab in self._slabs:
            yield slab, _decode(slab, slots[slab.chunks], contexts[slab.chunks], readable[slab.chunks])

    def _check(self, what: str, tensor: Tensor, n: int) -> None:
        if tensor.shape != (n,) or not tensor.is_contiguous():
            raise ArrayError(f"{what} has shape {tuple(tensor.shape)}; expected a contiguous tensor of shape ({n},)")

    def _cut(self, most: int) -> Iterator[_Slab]:
        """Yield the slabs. A chunk counts with the padding that its last block may need."""
        first = start = load = 0
        for number, (params, ctx) in enumerate(zip(self.params, self._layout, strict=True)):
            padded = ctx.n + -ctx.n % getattr(params, "block", BLOCK)
            if load and load + padded > most:
                yield (slab := self._slab(slice(first, number), start))
                first = number
                start = slab.elements.stop
                load = 0
            load += padded
        if load:
            yield self._slab(slice(first, len(self._layout)), start)

    def _slab(self, chunks: slice, start: int) -> _Slab:
        layout = self._layout[chunks]
        members = defaultdict(list)
        groups = []
        for position, (params, ctx) in enumerate(zip(self.params[chunks], layout, strict=True)):
            if ctx.n:
                members[params, ctx.dtype].append(position)
        for (params, _), positions in members.items():
            coder = make_coder(params, [layout[position] for position in positions], self.device)
            groups.append(_Group(positions, coder, params.type != "none" and feedback_enabled(make_codec(params))))
        lengths = [ctx.n for ctx in layout]
        return _Slab(chunks, slice(start, start + sum(lengths)), lengths, groups)


def slab_runs(items: Sequence[_Item], most: int, elements_of: Callable[[_Item], int]) -> Iterator[list[_Item]]:
    """Yield consecutive items of up to `most` elements together. A larger item is alone."""
    run: list[_Item] = []
    elements = 0
    for item in items:
        if run and elements + elements_of(item) > most:
            yield run
            run = []
            elements = 0
        run.append(item)
        elements += elements_of(item)
    yield run


def planned(chunks: Sequence[tuple[Params, Context]], device: torch.device) -> Batch:
    """Return a `Batch` of these chunks, which callers with the same layout share."""
    return _plan(tuple((params, ctx.n, ctx.offset, ctx.shape, ctx.dtype) for params, ctx in chunks), device)


def forget_plans() -> None:
    """Free the tables that the results of `planned` keep on their devices."""
    _plan.cache_clear()


@lru_cache(maxsize=_PLANS)
def _plan(layout: tuple[tuple[Params, int, int, tuple[int, ...], np.dtype[Any]], ...], device: torch.device) -> Batch:
    chunks = [(params, Context("", n, offset=at, shape=shape, dtype=dtype)) for params, n, at, shape, dtype in layout]
    return Batch(chunks, device)


def all_finite(flat: Tensor) -> Tensor:
    """Return whether a tensor holds neither NaN nor infinity, as a bool tensor on its device."""
    if not flat.numel():
        return flat.new_ones((), dtype=torch.bool)
    return torch.linalg.vector_norm(flat.detach(), torch.inf) < torch.inf


def _encode(slab: _Slab, values: Tensor, contexts: Sequence[Context], residual: Tensor | None) -> Encoded:
    chunks = (values.float() if residual is None else residual + values.float()).split(slab.lengths)
    slots: Fragments = [[] for _ in chunks]
    unsent: Fragments = [[] for _ in chunks]
    for group in slab.groups:
        arguments = [chunks[i] for i in group.members], [contexts[i] for i in group.members]
        if group.feedback:
            encoded, left = group.coder.encode_feedback(*arguments)
            _place(left, group, unsent)
        else:
            encoded = group.coder.encode(*arguments)
            if residual is not None:
                zeros = residual.new_zeros(max(group.coder.sizes))
                _place([[zeros[:n]] for n in group.coder.sizes], group, unsent)
        _place(encoded, group, slots)
    if residual is not None:
        torch.cat(flattened(unsent), out=residual)
    return Encoded(torch.cat(flattened(slots)), [sum(map(len, slot)) for slot in slots])


def _decode(
    slab: _Slab, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]
) -> list[Tensor]:
    values: Fragments = [[] for _ in slots]
    for group in slab.groups:
        members = group.members
        decoded = group.coder.decode(
            [slots[i] for i in members], [contexts[i] for i in members], [readable[i] for i in members]
        )
        _place(decoded, group, values)
    return flattened(values)


def _place(results: Fragments, group: _Group, of_slab: Fragments) -> None:
    for position, fragments in zip(group.members, results, strict=True):
        of_slab[position] = fragments
