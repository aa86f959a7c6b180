"""The stages of the hierarchical all-reduce that stay within a machine.

    reduce-scatter, uncompressed ─ compressed all-reduce on each rail ─ all-gather of the rails' messages ─ decode

The reduce-scatter may use NCCL, so it is issued by backward's thread, where DDP would issue its own all-reduce. The
all-gather carries encoded bytes, over gloo in the background. Every rank decodes them, and so gets the same bits.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import torch
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, CollectiveChannel, Steps, finish, lost_connection
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout
from kvstore.bindings.torch.ddp.reduce.plan import TensorPiece, segments
from kvstore.bindings.torch.sparse.all_gather import mean_of_rows
from kvstore.bindings.torch.sparse.gradients import coalesced
from kvstore.compression.batched import batch
from kvstore.torch_internals import for_each
from torch import Tensor

_Gathered = list[list[Tensor]]
_MAX_ALL_GATHER_BYTES = 2**31 - 1
"""The largest valid message of the all-gather within a machine. Sizes are sent as int32."""


class Machine:
    """One rank's connections in a hierarchical layout, and the collectives that it runs within its machine.

    Args:
        layout: The ranks of all machines.
        sums: The channel among this machine's ranks for the reduce-scatter.
        messages: The channel among this machine's ranks for the all-gather.
        rail: The channel to the other machines, or None if this rank is on no rail.
    """

    def __init__(
        self, layout: RailLayout, sums: CollectiveChannel, messages: CollectiveChannel, rail: BaseChannel | None
    ) -> None:
        """Keep the channels, and create the single-thread executor that runs the all-gathers in the background."""
        self.layout = layout
        self.local_rank = sums.rank
        self.rail = rail
        self._sums = sums
        self._messages = messages
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gradkv-all-gather")
        self._early: dict[int, tuple[Sequence[Tensor], Future[_Gathered]]] = {}
        """The all-gathers that wait for an earlier tag to be queued, by tag, each with its messages and its future."""
        self._tags = itertools.count()
        self._next_tag = 0

    def reduce_scatter(self, flat: Tensor, pieces: Sequence[TensorPiece]) -> None:
        """Replace the pieces of this rank's rail in `flat` by the machine's weighted sum, on the current stream.

        All ranks of the machine must call this. The sum is in rank order, so its bits do not depend on the bucket, as
        those of a ring all-reduce would.
        """
        if self.layout.leaders_only and self._sums.size == 1:  # With a single rank, nothing has to leave the device.
            flat.mul_(self.layout.weight)
            return

        # Work in slabs, which are pieces of a bounded total size. Local rank r receives every rank's share of rail r.
        ranks = range(self._sums.size)
        for slab in segments(pieces, 1, batch.SLAB):
            shares = [
                [flat[piece.start : piece.start + piece.n] for piece in slab if piece.rail == rank] for rank in ranks
            ]
            sizes = [sum(part.nbytes for part in share) for share in shares]
            own_share = shares[self.local_rank]
            sent = torch.cat([*itertools.chain(*shares)]).view(torch.uint8)
            received = self._sums.all_to_all(sent, sizes, [sizes[self.local_rank]] * len(ranks))()

            # A rank that is on no rail has no share. The others sum in at least float32.
            if own_share:
                first, *others = received.to(flat.device).view(flat.dtype).view(len(ranks), -1).unbind()
                total = first.to(torch.promote_types(flat.dtype, torch.float32))
                for other in others:
                    total += other
                means = total.mul_(self.layout.weight).to(flat.dtype)
                for_each("copy_", own_share, means.split([len(part) for part in own_share]))

    def sum_rows(self, name: str, gradient: Tensor) -> Tensor:
        """Return the sum of a sparse gradient over this machine's ranks, times `layout.weight`.

        This is a blocking collective within the machine. Call it in the thread of `reduce_scatter`.
        """
        return finish(mean_of_rows(name, gradient, self._sums)) * (self._sums.size * self.layout.weight)

    def any(self, own: bool) -> bool:
        """Return whether any rank of the machine passes True. Call this in the thread of `reduce_scatter`."""
        return [1] in self._sums.all_gather_numbers([own])

    def mean_of_rows(self, name: str, total: Tensor) -> Steps[Tensor]:
        """Return a sparse gradient's mean over all ranks, given the machine's sum from `sum_rows`.

        The first rail averages the sums, and then shares the result within each machine.
        """
        tag = self.tag()
        parts = []
        if self.rail is not None and self.local_rank == 0:
            mean = yield from mean_of_rows(name, total, self.rail)
            parts = [part.cpu().reshape(-1).view(torch.uint8) for part in (mean.indices(), mean.values())]

        # Only local rank 0 has parts, so the first list of the result is the mean.
        yield (arrival := self.all_gather(tag, parts))
        (ids, rows), *_ = arrival.result()

        # The clones are aligned.
        return coalesced(ids.clone().view(torch.int64), rows.clone().view(total.dtype), total)

    def tag(self) -> int:
        """Return a new number for a later `all_gather`. All ranks of the machine must take tags in the same order."""
        return next(self._tags)

    def all_gather(self, tag: int, messages: Sequence[Tensor]) -> Future[_Gathered]:
        """Queue an all-gather within the machine, and return a future of each local rank's list of messages.

        A rank passes at most one message for each machine. Rails deliver in any order, but collectives need the same
        order on all ranks, so a thread runs them in the order of their tags.
        """
        arrival: Future[_Gathered] = Future()
        self._early[tag] = messages, arrival
        while self._next_tag in self._early:
            self._thread.submit(self._resolve, *self._early.pop(self._next_tag))
            self._next_tag += 1
        return arrival

    def close(self, abort: bool = False) -> None:
        """Close the connections and fail the queued all-gathers, so that ranks that wait for this one fail too.

        The `messages` channel and the rail are always closed, and the `sums` channel, which hooks may share, only with
        `abort`. The all-gathers that still wait for an earlier tag get a PeerLostError.
        """
        if abort:
            self._sums.close()
        self._messages.close()
        if self.rail is not None:
            self.rail.close()

        while self._early:
            _, (_, arrival) = self._early.popitem()
            arrival.set_exception(lost_connection(self._messages.name, "This rank has closed its connections."))

    def _resolve(self, messages: Sequence[Tensor], arrival: Future[_Gathered]) -> None:
        """Run one all-gather in the background thread, and set its result or exception on `arrival`."""
        try:
            arrival.set_result(self._gather(messages))
        except Exception as error:
            arrival.set_exception(error)

    def _gather(self, messages: Sequence[Tensor]) -> _Gathered:
        """All-gather the number and sizes of the messages, then their bytes. Return each rank's list of messages."""
        channel = self._messages
        max_messages = len(self.layout.machines)

        # A header is the number of messages and their sizes, padded with zeros to the same length on all ranks.
        headers = channel.all_gather_numbers(
            [len(messages), *map(len, messages), *[0] * (max_messages - len(messages))]
        )
        sizes = [header[1 : 1 + header[0]] for header in headers]

        own_bytes = torch.cat([*messages, torch.empty(0, dtype=torch.uint8)])
        received = finish(channel.exchange(0, [own_bytes] * channel.size, [*map(sum, sizes)], _MAX_ALL_GATHER_BYTES))
        return [[*data.split(lengths)] if lengths else [] for data, lengths in zip(received, sizes, strict=True)]
