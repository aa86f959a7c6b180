"""The compressed all-reduce of one flat tensor: the order of encoding, exchanges and decoding.

    encode ─ all-to-all ─ each owner decodes and averages its pieces ─ encode again ─ all-gather ─ decode

With M ranks, each sends 2 (M - 1) / M times the encoded size. Pieces without an owner are all-gathered at once, and
averaged by every rank. Either way all ranks decode the same bytes in the same order, so they get the same bits.
Where machines have several ranks, these are the ranks of a rail, and `machine` has the stages before and after.

A tensor passes through in segments, so that one is encoded while another is in transit. Each segment is a generator
that yields after it has begun an exchange. With collectives, segments advance in a fixed order, which never depends on
timing. With streams, all are sent before any reply is awaited, and so are those of later tensors: a training step
then waits for the network once for each stage, however many tensors it has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple, Protocol

from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Steps
from kvstore.bindings.torch.ddp.reduce.machine import Machine
from kvstore.bindings.torch.ddp.reduce.plan import EVERY_RANK, TensorPiece
from torch import Tensor

type Pieces = Sequence[TensorPiece]

_MAX_BYTES_PER_ELEMENT = 8
"""An upper bound on the encoded size of one element, used to reject oversized messages."""
_MAX_HEADER_BYTES = 4096
"""An upper bound on the overhead of one message, and of each piece in it."""


class Received(NamedTuple):
    """A rail's pieces of a segment, and the final message for those pieces from each rank of that rail."""

    pieces: Pieces
    messages: Sequence[Tensor]


class PieceCoder(Protocol):
    """Converts between pieces of one flat tensor and messages, which are 1-d byte tensors in host memory."""

    def has_fixed_size(self, pieces: Pieces) -> bool:
        """Return whether a message of these pieces has the same size on every rank, and in both stages."""

    def encode(self, groups: Sequence[Pieces]) -> list[Tensor]:
        """Encode this rank's values of the pieces, and return one message for each group."""

    def encode_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        """Average all ranks' messages for the pieces that this rank owns, and return the encoded mean."""

    def write(self, rails: Sequence[Received]) -> None:
        """Decode the means that each rank's `encode_mean` returned, and write them into the flat tensor."""

    def write_mean(self, rails: Sequence[Received]) -> None:
        """Decode and average the messages of all ranks, and write the mean into the flat tensor."""

    def finish(self) -> int | None:
        """Return a rank whose gradient held NaN or Inf, the same on all ranks, or None. Call this after all writes."""


def all_reduce(
    segments: Sequence[Pieces], coder: PieceCoder, channel: BaseChannel | None, machine: Machine | None
) -> Steps[None]:
    """Replace the segments' elements by their mean over the ranks of `channel`, as a generator of `Steps`.

    The generator's first step takes all the tags that it needs. With a `machine`, `channel` is this rank's rail, or
    None if it is on no rail, and the rails' messages are all-gathered within the machine before they are decoded.
    """
    # The segments whose all-gather within the machine is in flight, oldest first, each with its future.
    gathering: deque[tuple[Pieces, Future[list[list[Tensor]]]]] = deque()

    def write_gathered() -> None:
        """Decode and write, in order, the segments whose all-gather within the machine has completed."""
        while gathering and gathering[0][1].done():
            pieces, arrival = gathering.popleft()
            rails = enumerate(arrival.result())
            _write([Received(_of_rail(pieces, rail), messages) for rail, messages in rails], coder)

    def average(pieces: Pieces) -> Steps[None]:
        """Exchange one segment. Write its mean at once, or queue it for the all-gather within the machine."""
        if machine is None:
            messages = yield from _exchange(pieces, coder, channel)
            _write([Received(pieces, messages)], coder)
            return

        # Take the tag before the first yield, so that all ranks of the machine take their tags in the same order.
        tag = machine.tag()
        messages = yield from _exchange(_of_rail(pieces, machine.local_rank), coder, channel)
        gathering.append((pieces, machine.all_gather(tag, messages)))
        write_gathered()

    # An ordered channel uses collectives, so all ranks must advance their segments in the same order.
    segment_steps = [average(pieces) for pieces in segments]
    if channel is None or channel.ordered:
        _run_in_fixed_order(segment_steps)
    else:
        yield from _run_overlapped(segment_steps)

    # Wait for the remaining all-gathers within the machine.
    while gathering:
        yield gathering[0][1]
        write_gathered()


def _run_in_fixed_order(segments: Sequence[Steps[None]]) -> None:
    """Run the segments' generators to completion as a pipeline, in an order that does not depend on timing.

    Each pass starts one new segment, and advances every running segment by one step.
    """
    waiting = [*reversed(segments)]
    running = [waiting.pop()] if waiting else []

    # The link is idle, so the first segment advances twice instead of waiting until the second is encoded.
    for steps in running * 2:
        next(steps, None)

    # A segment yields None while it has steps left, and `next` gives False once it has ended.
    while waiting or running:
        started = [waiting.pop()] if waiting else []
        running = [steps for steps in (*started, *running) if next(steps, False) is None]


def _run_overlapped(segments: Sequence[Steps[None]]) -> Steps[None]:
    """Start all segments, and then advance them in turn, yielding the future that each one waits for."""
    running = deque((steps, next(steps, None)) for steps in segments)
    while running:
        steps, arrival = running.popleft()
        yield arrival
        with suppress(StopIteration):
            running.append((steps, next(steps)))


def _exchange(pieces: Pieces, coder: PieceCoder, channel: BaseChannel | None) -> Steps[list[Tensor]]:
    """Encode and exchange the pieces, and return each rank's final message, from which `_write` gets the mean.

    Pieces without an owner take one all-gather, and the others two stages. Return [] without pieces or a channel.
    """
    if not pieces or channel is None:
        return []
    exchange_pieces = _gather if pieces[0].owner == EVERY_RANK else _two_stages
    return (yield from exchange_pieces(pieces, coder, channel))


def _write(rails: Sequence[Received], coder: PieceCoder) -> None:
    """Decode the final messages of a segment's rails, and write the means into the flat tensor.

    Rails without pieces are skipped. Pieces without an owner are averaged by `coder.write_mean`, and owners' means go
    to `coder.write`. All rails are decoded in one call, because on a device the number of launches does not depend on a
    call's size.
    """
    rails = [rail for rail in rails if rail.pieces]
    if rails[0].pieces[0].owner == EVERY_RANK:
        coder.write_mean(rails)
    else:
        coder.write(rails)


def _two_stages(pieces: Pieces, coder: PieceCoder, channel: BaseChannel) -> Steps[list[Tensor]]:
    """Send each piece to its owner, average the owned pieces, and return every owner's encoded mean."""
    # Take both tags before the first yield, so that their order does not depend on when messages arrive.
    rank = channel.rank
    world_size = channel.size
    first_tag = channel.tag()
    second_tag = channel.tag()

    # Stage 1: send each owner its pieces. With a fixed size, every rank's message to this one is as long as its own.
    max_bytes = _max_message_bytes(pieces)
    groups = by_owner(pieces, world_size)
    messages = coder.encode(groups)
    sizes = [message.numel() for message in messages] if coder.has_fixed_size(pieces) else None
    messages = yield from channel.exchange(first_tag, messages, sizes and [sizes[rank]] * world_size, max_bytes)

    # Stage 2: all-gather the encoded means. The received messages are freed before the wait.
    mean = coder.encode_mean(groups[rank], messages)
    del messages
    return (yield from channel.exchange(second_tag, [mean] * world_size, sizes, max_bytes))


def _gather(pieces: Pieces, coder: PieceCoder, channel: BaseChannel) -> Steps[list[Tensor]]:
    """Encode all pieces as one message, all-gather it, and return every rank's message."""
    messages = coder.encode([pieces]) * channel.size
    sizes = [message.numel() for message in messages] if coder.has_fixed_size(pieces) else None
    return (yield from channel.exchange(channel.tag(), messages, sizes, _max_message_bytes(pieces)))


def _of_rail(pieces: Pieces, rail: int) -> Pieces:
    """Return the pieces that belong to rail number `rail`, in order."""
    return [piece for piece in pieces if piece.rail == rail]


def by_owner(pieces: Pieces, ranks: int) -> list[Pieces]:
    """Return the list of pieces that each rank owns, indexed by rank."""
    return [[piece for piece in pieces if piece.owner == owner] for owner in range(ranks)]


def _max_message_bytes(pieces: Pieces) -> int:
    """Return the largest valid size of a message with these pieces, in bytes.

    That is `_MAX_BYTES_PER_ELEMENT` for each element, plus `_MAX_HEADER_BYTES` for each piece and once for the message.
    """
    return _MAX_HEADER_BYTES + sum(_MAX_BYTES_PER_ELEMENT * piece.n + _MAX_HEADER_BYTES for piece in pieces)
