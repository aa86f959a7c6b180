"""The compressed all-reduce of one flat tensor: the order of encoding, exchanges and decoding.

    encode ─ all-to-all ─ each owner decodes and averages its pieces ─ encode again ─ all-gather ─ decode

With M ranks, each sends 2 (M - 1) / M times the encoded size. Pieces without an owner are all-gathered at once, and
averaged by every rank. Either way all ranks decode the same bytes in the same order, so they get the same bits.

A tensor passes through in segments, so that one is encoded while another is in transit. Each segment is a generator
that yields after it has begun an exchange. With collectives, segments advance in a fixed order, which never depends on
timing. With streams, all are sent before any reply is awaited, and so are those of later tensors: a training step
then waits for the network once for each stage, however many tensors it has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol, TypeAlias

from kvstore.bindings.torch.ddp.channel import BaseChannel, Steps
from kvstore.bindings.torch.ddp.plan import EVERY_RANK, Piece
from torch import Tensor

Pieces: TypeAlias = Sequence[Piece]

_MOST_BYTES_PER_ELEMENT, _MOST_HEADER_BYTES = 8, 4096


class Coder(Protocol):
    """Converts between pieces of one flat tensor and messages, which are 1-d tensors of bytes."""

    def has_fixed_size(self, pieces: Pieces) -> bool:
        """Whether a message of these pieces has the same size on every rank, and in both stages."""

    def encode(self, groups: Sequence[Pieces]) -> list[Tensor]:
        """Return a message for each group of this rank's pieces."""

    def encode_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        """Average the messages of all ranks for the pieces that this rank owns, and encode the mean."""

    def write(self, groups: Sequence[Pieces], messages: Sequence[Tensor]) -> None:
        """Decode what `encode_mean` returned on each rank into the flat tensor."""

    def write_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> None:
        """Average the messages of all ranks into the flat tensor."""

    def nonfinite_rank(self) -> int | None:
        """Return a rank whose gradient held NaN or infinity in what was written so far, the same on all ranks."""


def all_reduce(segments: Sequence[Pieces], coder: Coder, channel: BaseChannel) -> Steps[None]:
    """Replace the segments' elements by their mean over all ranks. The first step takes all the tags it needs."""
    steps = [
        _gather(pieces, coder, channel) if pieces[0].owner == EVERY_RANK else _two_stages(pieces, coder, channel)
        for pieces in segments
    ]
    if channel.ordered:
        _run_in_fixed_order(steps)
    else:
        yield from _run_overlapped(steps)


def _run_in_fixed_order(segments: Sequence[Steps[None]]) -> None:
    waiting = [*reversed(segments)]
    running = [waiting.pop()] if waiting else []
    for steps in running * 2:  # the link is idle, so the first segment does not wait until the second is encoded
        next(steps, None)
    while waiting or running:
        started = [waiting.pop()] if waiting else []
        running = [steps for steps in (*started, *running) if next(steps, False) is None]


def _run_overlapped(segments: Sequence[Steps[None]]) -> Steps[None]:
    running = deque((steps, next(steps)) for steps in segments)
    while running:
        steps, arrival = running.popleft()
        yield arrival
        with suppress(StopIteration):
            running.append((steps, next(steps)))


def _two_stages(pieces: Pieces, coder: Coder, channel: BaseChannel) -> Steps[None]:
    rank, ranks = channel.rank, channel.world_size
    first, second, most = channel.tag(), channel.tag(), _most_bytes(pieces)
    groups = [[piece for piece in pieces if piece.owner == owner] for owner in range(ranks)]
    messages = coder.encode(groups)
    sizes = [message.numel() for message in messages] if coder.has_fixed_size(pieces) else None
    messages = yield from channel.exchange(first, messages, sizes and [sizes[rank]] * ranks, most)
    mean = coder.encode_mean(groups[rank], messages)
    del messages
    coder.write(groups, (yield from channel.exchange(second, [mean] * ranks, sizes, most)))


def _gather(pieces: Pieces, coder: Coder, channel: BaseChannel) -> Steps[None]:
    messages = coder.encode([pieces]) * channel.world_size
    sizes = [message.numel() for message in messages] if coder.has_fixed_size(pieces) else None
    coder.write_mean(pieces, (yield from channel.exchange(channel.tag(), messages, sizes, _most_bytes(pieces))))


def _most_bytes(pieces: Pieces) -> int:
    return _MOST_HEADER_BYTES + sum(_MOST_BYTES_PER_ELEMENT * piece.n + _MOST_HEADER_BYTES for piece in pieces)
