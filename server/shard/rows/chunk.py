"""A server's part of a row-sparse key, and the sum of one round of it. Pure."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.errors import PayloadError, ProtocolError, ServerError
from kvstore.network.messages import AssignEntry, PushEntry
from kvstore.network.messages.rows import ROWS
from kvstore.optimizer.spec import Optimizer
from kvstore.optimizer.table import Selection, Table
from kvstore.server.shard.aggregate import Aggregate, Array
from kvstore.server.shard.stored import StoredChunk
from kvstore.shared_types import Frame
from kvstore.values.arrays import Template
from kvstore.values.dtypes import accumulator, named_dtype
from kvstore.values.rows import MOST_ROWS, Rows, rows_from_frame, summed, width_of


class RowRound(Aggregate):
    """The pushes of one round. A push may come in several pieces, and counts once all of them are here."""

    def __init__(self, table: Table) -> None:
        super().__init__(table.template.dtype)
        self.ids: Array = np.empty(0, np.int64)
        """The union of the pushed row numbers, set by `finish`."""
        self._template, self._rows = table.template, table.rows
        self.pushes: dict[int, Rows] = {}
        self._pieces: dict[int, dict[int, Rows]] = {}

    def add_piece(self, rank: int, entry: PushEntry, frame: Frame) -> Rows:
        """Check and keep one piece of a push, and return it. Raises PayloadError."""
        piece, count = entry.meta.get("piece", 0), entry.meta.get("pieces", 1)
        if entry.codec != ROWS or entry.whole:
            raise PayloadError(f"key {entry.key!r} is row-sparse, but was pushed as {entry.codec!r}", key=entry.key)
        if not (isinstance(piece, int) and isinstance(count, int) and 0 <= piece < count):
            raise PayloadError(f"key {entry.key!r}: a push has no piece {piece!r} of {count!r}", key=entry.key)
        ids, values = rows_from_frame(frame, self._template, self._rows)
        pieces = self._pieces.setdefault(rank, {})
        rows = pieces[piece] = Rows(ids, values.astype(accumulator(values.dtype)))
        if len(pieces) >= count:
            ordered = [found for _, found in sorted(self._pieces.pop(rank).items())]
            self.pushes[rank] = rows if count == 1 else _concatenated(ordered)
            self.ranks.add(rank)
        return rows

    def forget_pieces(self, rank: int) -> None:
        """Drop the incomplete push of a lost worker, so that it cannot mix with that of its replacement."""
        self._pieces.pop(rank, None)

    def finish(self, writable: bool = True) -> Array:
        """Return the sums (len(ids), width), taken in rank order."""
        self.ids, total = summed([self.pushes[rank] for rank in sorted(self.pushes)], self._template)
        if len(self.pushes) == 1:
            self.pushes = {}  # the sum is that push's array, and the caller may overwrite it
        return total


def _concatenated(pieces: list[Rows]) -> Rows:
    ids = np.concatenate([piece.ids for piece in pieces])
    if not (ids[1:] > ids[:-1]).all():
        raise PayloadError("row numbers must be ascending and unique across the pieces of a push")
    return Rows(ids, np.concatenate([piece.values for piece in pieces]))


class RowChunk(StoredChunk):
    """The rows of a key that this server holds. They are in `table`; `master` and `value` only give their extent."""

    def __init__(self, entry: AssignEntry, sequence: int, num_servers: int, chunk_elements: int) -> None:
        """Make a part of zeros. Raises ProtocolError, or ServerError if there is not enough memory."""
        key, parts = entry.key, 1 if entry.on_one_server else num_servers
        fits = entry.shape and entry.shape[0] <= MOST_ROWS and 0 < width_of(entry.shape) <= chunk_elements
        if not fits or entry.chunk >= parts:
            raise ProtocolError(f"row-sparse key {key!r} of shape {entry.shape} has no part {entry.chunk}", key=key)
        template = Template(entry.shape, named_dtype(entry.dtype, key), row_sparse=True)
        try:
            self.table = Table(key, template, entry.chunk, parts)
        except MemoryError as error:
            text = f"a server does not have the memory for its part of key {key!r} ({error}): use more servers"
            raise ServerError(text, key=key) from None
        master = self.table.master.reshape(-1)
        value = np.broadcast_to(np.zeros((), template.dtype), master.shape)
        super().__init__(key, entry.chunk, entry.chunk, master, value, entry.epoch, sequence)
        self.chunk_elements = chunk_elements
        self.touched: dict[int, Selection] = {}
        """The rows of the last round, under JOINT, or of each rank's last asynchronous push."""
        self.summands: dict[tuple[int, int], Rows] = {}
        """The pushes of the last round, by its number and their rank, if no optimizer was applied to their sum."""

    def apply(self, rule: Optimizer[Any] | None, total: Array, whose: int, factor: float) -> None:
        """Apply the sum of the next round, scaled by `factor`. Raises what the rule raises; the value is unchanged."""
        number = self.done[whose] + 1
        open_round = self.open[whose, number]
        assert isinstance(open_round, RowRound)
        rows = Rows(open_round.ids, total)
        self.touched[whose] = rows.ids
        self.summands = {(number, rank): push for rank, push in open_round.pushes.items() if rule is None}
        if factor == 0:
            return
        if factor != 1:
            total *= total.dtype.type(factor)
        if rule is None:
            self.table.replace(rows)
        else:
            self.touched[whose] = self.table.update(rule, rows, self.step + 1, self.chunk_elements)
        self.step += 1
        self.version += 1

    def forget_pieces(self, rank: int) -> None:
        for open_round in self.open.values():
            if isinstance(open_round, RowRound):
                open_round.forget_pieces(rank)
