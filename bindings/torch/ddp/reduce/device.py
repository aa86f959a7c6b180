"""Encodes and decodes pieces on the gradients' device, with all pieces of a segment in one batch.

A message has the pieces' slots (see `compression.batched.slots`), then the size of each slot if sizes vary, and then a
mark. The mark is 0, or one more than a rank whose tensor held NaN or Inf. These numbers are int32. A marked tensor
becomes all NaN.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, pairwise

import torch
from kvstore.bindings.torch.ddp.reduce.all_reduce import Pieces, Received, by_owner
from kvstore.bindings.torch.ddp.reduce.plan import TensorPiece
from kvstore.bindings.torch.ddp.reduce.state import PieceMemory, mean_key
from kvstore.compression.batched import batch as batching
from kvstore.compression.batched.batch import Batch, EncodedSlots, all_finite
from kvstore.compression.batched.coders import assuming_live_rows
from kvstore.compression.batched.transfers import to_host
from kvstore.compression.registry import make_codec
from torch import Tensor

_NUMBER_BYTES = 4


class BatchCache:
    """A cache of one `Batch` for each layout of pieces. Unused layouts, such as DDP's first one, are evicted."""

    def __init__(self) -> None:
        self._batches: dict[object, tuple[Batch, int]] = {}
        """For each layout of pieces: its batch, and the round in which it was last used."""
        self._round = 0

    def get(self, pieces: Pieces, device: torch.device) -> Batch:
        """Return the cached `Batch` for these pieces on `device`, and create it if needed.

        The first call of a new round evicts the batches that the two latest rounds have not used.
        """
        key = (device, *((piece.gradient, piece.n, piece.params) for piece in pieces))
        if pieces[0].round > self._round:
            self._batches = {other: cached for other, cached in self._batches.items() if cached[1] >= self._round - 1}
            self._round = pieces[0].round

        if (entry := self._batches.get(key)) is None:
            entry = Batch([(piece.params, piece.context(0)) for piece in pieces], device), self._round
        self._batches[key] = entry[0], self._round
        return entry[0]


class DeviceCoder:
    """The `PieceCoder` of a flat tensor on a device. Only encoded bytes cross between the device and the host."""

    def __init__(self, flat: Tensor, memory: PieceMemory, batches: BatchCache, rank: int, world_size: int) -> None:
        """Keep the flat tensor, and the residuals and batches that outlive this coder. The mark starts at 0."""
        self._flat = flat
        self._memory = memory
        self._batches = batches
        self._rank = rank
        self._world_size = world_size
        self._mark = 0
        """0, or one more than the highest rank that is known to have had NaN or Inf. Each message ends with it."""

    def has_fixed_size(self, pieces: Pieces) -> bool:
        """Return whether the codecs of all these pieces have a fixed payload size."""
        return all(make_codec(piece.params).fixed_payload_size for piece in pieces)

    def encode(self, groups: Sequence[Pieces]) -> list[Tensor]:
        """Encode this rank's values of all groups in one batch on the device, and return a host message for each group.

        With error feedback, this updates the residuals. NaN or Inf is encoded as zero, and marks the messages.
        """
        return self._encode(groups, torch.cat(self._views([*chain(*groups)])), self._rank)

    def encode_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        """Average the ranks' messages for the owned pieces, and encode the mean. Without pieces, send only the mark."""
        # Unpacking adopts the other ranks' marks, which this rank must pass on.
        if not pieces:
            self._unpack([pieces] * len(messages), messages)
            return _numbers([self._mark])
        return self._encode([pieces], self._mean([Received(pieces, messages)]), self._world_size)[0]

    def write(self, rails: Sequence[Received]) -> None:
        """Decode the owners' encoded means, one slab of rails at a time, and write them into the flat tensor."""
        for slab_rails in _slabs(rails):
            groups = [owned for rail in slab_rails for owned in by_owner(rail.pieces, len(rail.messages))]
            messages = [message for rail in slab_rails for message in rail.messages]
            self._write([*chain(*groups)], self._decode(groups, messages))

    def write_mean(self, rails: Sequence[Received]) -> None:
        """Decode and average all ranks' messages, one slab of rails at a time, into the flat tensor."""
        for slab_rails in _slabs(rails):
            self._write([piece for rail in slab_rails for piece in rail.pieces], self._mean(slab_rails))

    def finish(self) -> int | None:
        """If a rank had NaN or Inf, fill the flat tensor with NaN and return that rank. Otherwise, return None."""
        if not self._mark:
            return None
        self._flat.fill_(math.nan)
        return self._mark - 1

    def _views(self, pieces: Pieces) -> list[Tensor]:
        """Return each piece's slice of the flat tensor."""
        return [self._flat[piece.start : piece.start + piece.n] for piece in pieces]

    def _encode(self, groups: Sequence[Pieces], values: Tensor, rank: int) -> list[Tensor]:
        """Encode `values`, the concatenated pieces of all groups, and return one host message for each group.

        `rank` is this rank for its own gradients. A mean is encoded as if it came from rank `world_size`.
        """
        pieces = [*chain(*groups)]
        data, sizes = self._encode_to_host(pieces, values, rank)

        # A slot is one piece's encoded bytes. Each message is its group's slots, their sizes if those vary, and the
        # mark.
        bounds = list(pairwise([0, *accumulate(map(len, groups))]))
        slots = data.split([sum(sizes[first:end]) for first, end in bounds])
        return [
            torch.cat([group_slots, _numbers([*([] if self.has_fixed_size(group) else sizes[first:end]), self._mark])])
            for group, group_slots, (first, end) in zip(groups, slots, bounds, strict=True)
        ]

    def _encode_to_host(self, pieces: Pieces, values: Tensor, rank: int) -> EncodedSlots:
        """Encode the pieces on the device, update their residuals, and return the slots in host memory.

        The first attempt assumes that the values are finite and that no row is all zeros, so it usually waits for the
        device only once. The checks of both assumptions reach the host with the slots. If either was wrong, this
        encodes again. NaN or Inf in this rank's gradients is replaced by zero, and sets the mark.
        """
        batch = self._batches.get(pieces, values.device)
        contexts = [piece.context(rank) for piece in pieces]
        keys = [piece.key if rank == self._rank else mean_key(piece) for piece in pieces]
        residual = self._residual(pieces, keys) if batch.feedback else None

        # Encode optimistically, and copy the slots to the host together with the checks of the assumptions.
        with assuming_live_rows() as assumptions:
            data, sizes = batch.encode(values, contexts, residual)
        is_finite, data, *row_codes = to_host([all_finite(values), data, *(codes for _, codes in assumptions)])
        mistaken_coders = [coder for (coder, _), codes in zip(assumptions, row_codes, strict=True) if not codes.all()]

        # Remember which coders met rows of zeros, or mark the tensor as not finite. Then encode again if necessary.
        if is_finite:
            for coder in mistaken_coders:
                coder.expects_zero_rows = True
        elif rank == self._rank:
            self._mark = max(self._mark, rank + 1)
            values.nan_to_num_(0, 0, 0)  # The residual has to stay finite.
        if mistaken_coders or not is_finite:
            residual = self._residual(pieces, keys) if batch.feedback else None
            data, sizes = batch.encode(values, contexts, residual)
            (data,) = to_host([data])

        if residual is not None:
            self._memory.residuals.update(zip(keys, residual.split([piece.n for piece in pieces]), strict=True))
        return EncodedSlots(data, sizes)

    def _residual(self, pieces: Pieces, keys: Sequence[str]) -> Tensor:
        """Return a copy of the pieces' residuals in one tensor, with zeros for pieces that have none yet."""
        zeros = self._flat.new_zeros(max(piece.n for piece in pieces), dtype=torch.float32)
        residuals = [self._memory.residual(key, zeros.device) for key in keys]
        return torch.cat([zeros[: p.n] if part is None else part for p, part in zip(pieces, residuals, strict=True)])

    def _unpack(self, groups: Sequence[Pieces], messages: Sequence[Tensor]) -> tuple[Tensor, list[int] | None]:
        """Return the joined slots of all messages, and the slots' sizes, or None if these are fixed.

        This also adopts the largest mark among the messages.
        """
        # Split each message into its slots, its list of sizes, which is empty if they are fixed, and its mark.
        size_counts = [0 if self.has_fixed_size(group) else len(group) for group in groups]
        parts = [
            message.split([len(message) - _NUMBER_BYTES * (count + 1), _NUMBER_BYTES * count, _NUMBER_BYTES])
            for message, count in zip(messages, size_counts, strict=True)
        ]

        slots, size_lists, marks = zip(*parts, strict=True)
        self._mark = max(self._mark, *torch.cat(marks).view(torch.int32).tolist())
        data = torch.cat(slots)

        # Some groups list their sizes. The pieces of the other groups are uncompressed.
        if not any(size_counts):
            return data, None
        numbers = iter(torch.cat(size_lists).view(torch.int32).tolist())
        sizes = [
            next(numbers) if count else _uncompressed_size(piece)
            for group, count in zip(groups, size_counts, strict=True)
            for piece in group
        ]
        return data, sizes

    def _decode(self, groups: Sequence[Pieces], messages: Sequence[Tensor]) -> Tensor:
        """Decode the means that the owners of the groups have encoded, as one tensor in the gradients' dtype."""
        pieces = [*chain(*groups)]
        (data, sizes) = self._unpack(groups, messages)
        batch = self._batches.get(pieces, self._flat.device)
        values = self._flat.new_empty(batch.n, dtype=torch.float32)
        batch.decode(data, [piece.context(self._world_size) for piece in pieces], values, sizes)
        return self._converted(values)

    def _mean(self, rails: Sequence[Received]) -> Tensor:
        """Decode all ranks' messages, and return the mean of the rails' pieces as one tensor, rail after rail.

        It is summed in float32 on the device, and converted to the gradients' dtype. The messages' marks are adopted.
        """
        pieces = [piece for rail in rails for piece in rail.pieces]
        ranks = len(rails[0].messages)

        # Order the messages by rank, and within a rank by rail, to match `senders`.
        messages = [rail.messages[rank] for rank in range(ranks) for rail in rails]
        data, sizes = self._unpack([rail.pieces for rail in rails] * ranks, messages)

        batch = self._batches.get(pieces, self._flat.device)
        total = self._flat.new_empty(batch.n, dtype=torch.float32)
        senders = [[piece.context(rank) for piece in pieces] for rank in range(ranks)]
        batch.decode_sum(data, senders, total, sizes)
        return self._converted(total.div_(ranks))

    def _converted(self, values: Tensor) -> Tensor:
        """Return the values in the gradients' dtype. For float16, clamp them so that codec noise cannot overflow."""
        if self._flat.dtype == torch.float16:
            values.clamp_(torch.finfo(torch.float16).min, torch.finfo(torch.float16).max)
        return values.to(self._flat.dtype)

    def _write(self, pieces: Pieces, values: Tensor) -> None:
        """Copy the pieces' values into the flat tensor, with one operation for each run of adjacent pieces.

        Usually there is only one run.
        """
        parts = dict(zip((piece.start for piece in pieces), values.split([piece.n for piece in pieces]), strict=True))

        # A run takes its parts out of `parts`, so a start within an earlier run finds nothing.
        for start in sorted(parts):
            run = []
            end = start
            while end in parts:
                run.append(parts.pop(end))
                end += len(run[-1])
            if run:
                torch.cat(run, out=self._flat[start:end])


def least_segment(pieces: Pieces) -> int:
    """Return the number of elements after which a rail's segment should end, so that it fits into one slab.

    That is a slab minus the largest piece and 1/32 of a slab for padding, but at least half a slab. Any data that
    spills into a second slab, however little, takes as many launches as the first slab.
    """
    largest = max((piece.n for piece in pieces), default=0)
    padding = batching.SLAB // 32
    return max(batching.SLAB - largest - padding, batching.SLAB // 2)


def _slabs(rails: Sequence[Received]) -> Iterator[list[Received]]:
    """Yield the rails in groups of about one slab, which are decoded together.

    A segment may have a whole slab for each rail, so this bounds the memory.
    """
    slab_rails: list[Received] = []
    slab_elements = 0
    for rail in rails:
        n = sum(piece.n for piece in rail.pieces)
        if slab_rails and slab_elements + n > batching.SLAB:
            yield slab_rails
            slab_rails = []
            slab_elements = 0
        slab_rails.append(rail)
        slab_elements += n
    yield slab_rails


def _numbers(numbers: Sequence[int]) -> Tensor:
    """Return the numbers as the bytes of an int32 tensor."""
    return torch.tensor(numbers, dtype=torch.int32).view(torch.uint8)


def _uncompressed_size(piece: TensorPiece) -> int:
    """Return the size of the piece in bytes, in its gradient's dtype."""
    return piece.n * piece.gradient.dtype.itemsize
