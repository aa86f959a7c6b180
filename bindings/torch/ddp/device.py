"""Encodes and decodes pieces on the gradients' device, all pieces of a segment in one batch.

A message is the pieces' slots (see `compression.batched.slots`), then the size of each slot if sizes vary, then a mark:
0, or one more than a rank whose tensor held NaN or infinity. These numbers are int32. A marked tensor becomes all NaN.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, chain, pairwise

import torch
from kvstore.bindings.torch.ddp.all_reduce import Pieces
from kvstore.bindings.torch.ddp.plan import Piece
from kvstore.bindings.torch.ddp.state import Memory, mean_key
from kvstore.compression.batched.batch import Batch, all_finite
from torch import Tensor

_NUMBER_BYTES = 4


class Batches:
    """The batch of each layout that is in use. DDP's layout of the first step, for example, is dropped again."""

    def __init__(self) -> None:
        self._batches: dict[object, tuple[Batch, int]] = {}
        self._round = 0

    def get(self, pieces: Pieces, device: torch.device) -> Batch:
        key = (device, *((piece.gradient, piece.n, piece.params) for piece in pieces))
        if pieces[0].round > self._round:
            self._batches = {other: kept for other, kept in self._batches.items() if kept[1] >= self._round - 1}
            self._round = pieces[0].round
        if (found := self._batches.get(key)) is None:
            found = Batch([(piece.params, piece.context(0)) for piece in pieces], device), self._round
        self._batches[key] = found[0], self._round
        return found[0]


class DeviceCoder:
    """The `Coder` of a flat tensor on a device. Only encoded bytes cross between the device and the host."""

    def __init__(self, flat: Tensor, memory: Memory, batches: Batches, rank: int, world_size: int) -> None:
        self._flat = flat
        self._memory = memory
        self._batches = batches
        self._rank = rank
        self._world_size = world_size
        self._mark = 0 if all_finite(flat) else rank + 1

    def has_fixed_size(self, pieces: Pieces) -> bool:
        return all(piece.params.type != "balanced" for piece in pieces)

    def encode(self, groups: Sequence[Pieces]) -> list[Tensor]:
        values = torch.cat(self._views([*chain(*groups)])).nan_to_num_(0, 0, 0)
        return self._encode(groups, values, self._rank)

    def encode_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        if not pieces:
            self._unpack([pieces] * len(messages), messages)
            return _numbers([self._mark])
        return self._encode([pieces], self._mean(pieces, messages), self._world_size)[0]

    def write(self, groups: Sequence[Pieces], messages: Sequence[Tensor]) -> None:
        pieces, (data, sizes) = [*chain(*groups)], self._unpack(groups, messages)
        batch = self._batches.get(pieces, self._flat.device)
        values = self._flat.new_empty(batch.n, dtype=torch.float32)
        batch.decode(data, [piece.context(self._world_size) for piece in pieces], values, sizes)
        self._write(pieces, self._converted(values))

    def write_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> None:
        self._write(pieces, self._mean(pieces, messages))

    def finish(self) -> int | None:
        if not self._mark:
            return None
        self._flat.fill_(math.nan)
        return self._mark - 1

    def _views(self, pieces: Pieces) -> list[Tensor]:
        return [self._flat[piece.start : piece.start + piece.n] for piece in pieces]

    def _encode(self, groups: Sequence[Pieces], values: Tensor, rank: int) -> list[Tensor]:
        """Encode this rank's gradients, or the mean, which counts as coming from one rank more."""
        pieces = [*chain(*groups)]
        batch = self._batches.get(pieces, values.device)
        keys = [piece.key if rank == self._rank else mean_key(piece) for piece in pieces]
        residual = self._residual(pieces, keys) if batch.feedback else None
        data, sizes = batch.encode(values, [piece.context(rank) for piece in pieces], residual)
        bounds = list(pairwise([0, *accumulate(map(len, groups))]))
        slots = data.cpu().split([sum(sizes[first:end]) for first, end in bounds])
        return [
            torch.cat([own, _numbers([*([] if self.has_fixed_size(group) else sizes[first:end]), self._mark])])
            for group, own, (first, end) in zip(groups, slots, bounds, strict=True)
        ]

    def _residual(self, pieces: Pieces, keys: Sequence[str]) -> Tensor:
        """Return the pieces' residuals in one new tensor, of which the memory keeps views."""
        zeros = self._flat.new_zeros(max(piece.n for piece in pieces), dtype=torch.float32)
        kept = [self._memory.residual(key, zeros.device) for key in keys]
        residual = torch.cat([zeros[: p.n] if part is None else part for p, part in zip(pieces, kept, strict=True)])
        self._memory.residuals.update(zip(keys, residual.split([piece.n for piece in pieces]), strict=True))
        return residual

    def _unpack(self, groups: Sequence[Pieces], messages: Sequence[Tensor]) -> tuple[Tensor, list[int] | None]:
        """Return the slots of all messages on the device, and their sizes if they vary. Take over the largest mark."""
        counts = [0 if self.has_fixed_size(group) else len(group) for group in groups]
        parts = [
            message.split([len(message) - _NUMBER_BYTES * (count + 1), _NUMBER_BYTES * count, _NUMBER_BYTES])
            for message, count in zip(messages, counts, strict=True)
        ]
        slots, listed, marks = zip(*parts, strict=True)
        self._mark = max(self._mark, *torch.cat(marks).view(torch.int32).tolist())
        data = torch.cat(slots).to(self._flat.device)
        if not any(counts):
            return data, None
        numbers = iter(torch.cat(listed).view(torch.int32).tolist())
        sizes = [
            next(numbers) if count else _uncompressed_size(piece)
            for group, count in zip(groups, counts, strict=True)
            for piece in group
        ]
        return data, sizes

    def _mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        data, sizes = self._unpack([pieces] * len(messages), messages)
        batch = self._batches.get(pieces, self._flat.device)
        total = self._flat.new_empty(batch.n, dtype=torch.float32)
        senders = [[piece.context(rank) for piece in pieces] for rank in range(len(messages))]
        batch.decode_sum(data, senders, total, sizes)
        return self._converted(total.div_(len(messages)))

    def _converted(self, values: Tensor) -> Tensor:
        """Return the values in the gradients' dtype. The noise of a codec must not make a float16 infinite."""
        if self._flat.dtype == torch.float16:
            values.clamp_(torch.finfo(torch.float16).min, torch.finfo(torch.float16).max)
        return values.to(self._flat.dtype)

    def _write(self, pieces: Pieces, values: Tensor) -> None:
        """Put the values of the pieces in their places: one operation for each run of adjacent pieces, mostly one."""
        parts = dict(zip((piece.start for piece in pieces), values.split([piece.n for piece in pieces]), strict=True))
        for start in sorted(parts):
            run, end = [], start
            while end in parts:
                run.append(parts.pop(end))
                end += len(run[-1])
            if run:
                torch.cat(run, out=self._flat[start:end])


def _numbers(numbers: Sequence[int]) -> Tensor:
    return torch.tensor(numbers, dtype=torch.int32).view(torch.uint8)


def _uncompressed_size(piece: Piece) -> int:
    return piece.n * piece.gradient.dtype.itemsize
