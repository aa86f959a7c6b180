"""A server's part of a row-sparse key, and the aggregate that sums one round of it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from kvstore.errors import CheckpointError, PayloadError, ProtocolError, ServerError
from kvstore.network.messages import AssignEntry, ChunkEntry, PushEntry, ReadState, State, ValueEntry, WriteState
from kvstore.network.messages.rows import OMITS_OWN, ROWS
from kvstore.optimizer.spec import Optimizer
from kvstore.optimizer.table import Selection, Table
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.aggregate import Aggregate, Array, NewArray
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.arrays import Template
from kvstore.values.dtypes import DType, NDArray, accumulator, as_bytes_view, named_dtype
from kvstore.values.rows import (
    MAX_ROWS,
    Rows,
    ids_from_frame,
    rows_from_frame,
    rows_per_frame,
    rows_to_frame,
    summed,
    width_of,
)
from kvstore.values.state import OPTIMIZER, VALUE


class RowRound(Aggregate):
    """The pushes of one round of a row-sparse chunk. A push may arrive in pieces, and counts once all have arrived.

    `pushes` has the complete pushes by rank.
    """

    def __init__(self, table: Table) -> None:
        """Start a round without pushes. Only the template and the row count of `table` are kept."""
        super().__init__(table.template.dtype)
        self.ids: Array = np.empty(0, np.int64)
        """The union of the pushed row numbers, set by `finish`."""
        self._template = table.template
        self._rows = table.rows
        self.pushes: dict[int, Rows] = {}

        # By rank and piece number, these are the pieces of pushes that are not complete yet.
        self._pieces: dict[int, dict[int, Rows]] = {}

    def add_piece(self, rank: int, entry: PushEntry, frame: Frame) -> Rows:
        """Validate and store one piece of a push by `rank`, and return its rows in the accumulator's dtype.

        Once all pieces have arrived, in any order, they are joined into `pushes`, and the rank counts as having pushed.

        Raises:
            PayloadError: The push is not row-sparse, or its piece number or its rows are invalid.
        """
        piece = entry.meta.get("piece", 0)
        num_pieces = entry.meta.get("pieces", 1)
        if entry.codec != ROWS or entry.whole:
            raise PayloadError(f"key {entry.key!r} is row-sparse, but was pushed as {entry.codec!r}", key=entry.key)
        if not (isinstance(piece, int) and isinstance(num_pieces, int) and 0 <= piece < num_pieces):
            raise PayloadError(f"key {entry.key!r}: a push has no piece {piece!r} of {num_pieces!r}", key=entry.key)

        ids, values = rows_from_frame(frame, self._template, self._rows)
        pieces = self._pieces.setdefault(rank, {})
        rows = pieces[piece] = Rows(ids, values.astype(accumulator(values.dtype)))

        if len(pieces) >= num_pieces:
            ordered = [piece_rows for _, piece_rows in sorted(self._pieces.pop(rank).items())]
            self.pushes[rank] = rows if num_pieces == 1 else _concatenated(ordered)
            self.ranks.add(rank)
        return rows

    def forget_pieces(self, rank: int) -> None:
        """Drop the incomplete push of a lost worker, so that it cannot mix with that of its replacement."""
        self._pieces.pop(rank, None)

    def finish(self, writable: bool = True) -> Array:
        """Sum the pushes in rank order, set `ids` to their rows, and return the sums with shape `(len(ids), width)`.

        The result may always be written, so `writable` is ignored.
        """
        self.ids, total = summed([self.pushes[rank] for rank in sorted(self.pushes)], self._template)
        if len(self.pushes) == 1:
            self.pushes = {}  # The sum is that push's array, and the caller may overwrite it.
        return total


def _concatenated(pieces: list[Rows]) -> Rows:
    """Join the pieces of one push. Raise `PayloadError` unless the row numbers ascend strictly across them."""
    ids = np.concatenate([piece.ids for piece in pieces])
    if not (ids[1:] > ids[:-1]).all():
        raise PayloadError("row numbers must be ascending and unique across the pieces of a push")
    return Rows(ids, np.concatenate([piece.values for piece in pieces]))


class RowChunk(StoredChunk):
    """The rows of a row-sparse key that one server holds.

    The data is in `table`. The inherited `master` and `value` serve only to give the chunk's size and dtype.
    """

    def __init__(self, entry: AssignEntry, sequence: int, num_servers: int, chunk_elements: int) -> None:
        """Create the server's part of the key that `entry` assigns, filled with zeros.

        `sequence` is the sequence number of the assignment.

        Raises:
            ProtocolError: The key has too many or too wide rows, or has no such part.
            ServerError: There is not enough memory.
        """
        key = entry.key
        parts = 1 if entry.on_one_server else num_servers
        fits = entry.shape and entry.shape[0] <= MAX_ROWS and 0 < width_of(entry.shape) <= chunk_elements
        if not fits or entry.chunk >= parts:
            raise ProtocolError(f"row-sparse key {key!r} of shape {entry.shape} has no part {entry.chunk}", key=key)

        template = Template(entry.shape, named_dtype(entry.dtype, key), row_sparse=True)
        try:
            self.table = Table(key, template, entry.chunk, parts)
        except MemoryError as error:
            text = f"a server does not have the memory for its part of key {key!r} ({error}): use more servers"
            raise ServerError(text, key=key) from None

        # The base class takes the size and dtype from `value`. A broadcast zero gives both without using memory.
        master = self.table.master.reshape(-1)
        value = np.broadcast_to(np.zeros((), template.dtype), master.shape)
        super().__init__(key, entry.chunk, entry.chunk, master, value, entry.epoch, sequence)
        self.chunk_elements = chunk_elements
        self._frame_rows = rows_per_frame(template, chunk_elements)
        self.touched: dict[int, Selection] = {}
        """The rows that the last round updated, under `JOINT`, or each rank's last asynchronous push, under the rank.
        """
        self.summands: dict[tuple[int, int], Rows] = {}
        """The pushes of the last round, by round number and rank.

        It is empty if an optimizer was applied to their sum.
        """

    def reset_optimizer(self) -> None:
        """Drop the table's optimizer state, and restart the update count at 0."""
        super().reset_optimizer()
        self.table.state = None

    def forget_worker(self, rank: int) -> None:
        """Drop the pull state of the process that had `rank`, and the pieces of its incomplete pushes."""
        super().forget_worker(rank)
        for open_round in self.open.values():
            assert isinstance(open_round, RowRound)
            open_round.forget_pieces(rank)

    def new_round(self, new_array: NewArray) -> Aggregate:
        """Return an empty `RowRound` for this chunk's table. `new_array` is not used."""
        return RowRound(self.table)

    def add_push(
        self, stored: StoredKey, rounds: Mapping[StoredChunk, Aggregate], rank: int, entry: PushEntry, frame: Frame
    ) -> None:
        """Add one piece of a push to this chunk's open round, and count it in the key's statistics.

        A machine's sum or a pseudo-gradient raises `ProtocolError`, since row-sparse keys support neither.
        """
        if entry.workers != 1:
            raise ProtocolError(
                f"rank {rank} pushed a machine's sum to {entry.key!r}, which is not a dense synchronous key"
            )
        if entry.magnitude is not None:
            raise ProtocolError(f"rank {rank} pushed a pseudo-gradient to {entry.key!r}, which is row-sparse")

        open_round = rounds[self]
        assert isinstance(open_round, RowRound)
        stored.count_rows(open_round.add_piece(rank, entry, frame), frame, entry.round)

    def store_sum(self, stored: StoredKey, total: Array) -> None:
        """Replace the table's content with the summed rows of the next joint round, and advance step and version.

        The round's rows and pushes are kept in `touched` and `summands`, for pulls.
        """
        complete = self._next_round(JOINT)
        self.touched[JOINT] = complete.ids
        self.summands = {(self.round + 1, rank): push for rank, push in complete.pushes.items()}
        self.table.replace(Rows(complete.ids, total))
        self.step += 1
        self.version += 1

    def optimize(
        self, stored: StoredKey, chunks: Sequence[StoredChunk], rule: Optimizer[Any], total: Array, owner: int
    ) -> None:
        """Apply the optimizer `rule` to the rows of the owner's next round, and advance the step and the version.

        The updated rows are recorded in `touched`.
        """
        rows = Rows(self._next_round(owner).ids, total)
        self.summands = {}
        self.touched[owner] = rows.ids  # This stays if the optimizer fails.
        self.touched[owner] = self.table.update(rule, rows, self.step + 1, self.chunk_elements)
        self.step += 1
        self.version += 1

    def drop_push(self, rank: int) -> None:
        """Record the rows of a dropped push in `touched`, because the worker's `pushpull` still returns these rows."""
        self.touched[rank] = self._next_round(rank).ids

    def _next_round(self, owner: int) -> RowRound:
        """Return the `RowRound` that `owner` applies next. That round must be open."""
        open_round = self.open[owner, self.done[owner] + 1]
        assert isinstance(open_round, RowRound)
        return open_round

    def answer(
        self, asked: ChunkEntry, ids: bytes | None, owner: int, pusher: int | None, rank: int = 0
    ) -> list[tuple[ValueEntry, Frame]]:
        """Return the answer to a pull of rows: the rows that the last round touched, a range, or the rows in `ids`.

        Touched rows may take several pieces. A range or a list of ids must fit in one frame.

        Raises:
            ProtocolError: The pull is a dense one, or asks for too many rows.
        """
        query = asked.rows
        if query is None:
            raise ProtocolError(f"key {self.key!r} is row-sparse, but was pulled as a dense key", key=self.key)
        if query.touched:
            return list(self._touched_rows(asked, owner, pusher))

        rows: Selection
        if ids is None:
            rows = self.row_range(query.start, query.count)

        # A row id takes 4 bytes.
        elif len(ids) > 4 * self._frame_rows:
            text = f"a pull of key {self.key!r} asks for more than {self._frame_rows} rows at once"
            raise ProtocolError(text, key=self.key)
        else:
            rows = ids_from_frame(ids, self.table.rows)
        return [(ValueEntry(asked, self.version), as_bytes_view(self.table.read(rows)))]

    def _touched_rows(self, asked: ChunkEntry, owner: int, pusher: int | None) -> Iterator[tuple[ValueEntry, Frame]]:
        """Yield the rows that the owner's last round updated, as an entry and a frame per piece.

        If the push of rank `pusher` is still kept, the rows that equal it bit for bit are omitted, since the receiver
        has them.
        """
        row_ids = self.touched.get(owner, slice(0, 0))
        if isinstance(row_ids, slice):
            row_ids = np.arange(row_ids.start, row_ids.stop)

        own_push = None
        if pusher is not None:
            own_push = self.summands.get((asked.round, pusher))
        if own_push is not None:
            row_ids = np.delete(row_ids, np.searchsorted(row_ids, _unchanged(self.table, own_push)))

        # There is always at least one piece, so that an empty result is answered too.
        starts = range(0, max(row_ids.size, 1), self._frame_rows)
        for piece, start in enumerate(starts):
            piece_ids = row_ids[start : start + self._frame_rows]
            meta: dict[str, Any] = {"piece": piece, "pieces": len(starts), OMITS_OWN: int(own_push is not None)}
            yield (
                ValueEntry(asked, self.version, ROWS, meta),
                rows_to_frame(Rows(piece_ids, self.table.read(piece_ids))),
            )

    def read_state(self, sender: str, message: ReadState, own_optimizer: str | None) -> Send:
        """Return a `State` reply with the counts, and only the arrays' names and dtypes.

        `ReadRows` fetches the data.
        """
        names = [name for name in self.table.arrays() if message.values or name.startswith(OPTIMIZER)]
        state = State(
            sequence=message.sequence,
            key=message.key,
            chunk=message.chunk,
            step=self.step,
            names=names,
            dtypes=[self.dtype_of(name).name for name in names],
            round=self.round,
            optimizer=own_optimizer,
        )
        return Send(sender, state)

    def write_state(
        self, message: WriteState, frames: Sequence[Frame], stored: StoredKey, optimizer: Optimizer[Any] | None
    ) -> None:
        """Restore the step count, and create the optimizer's arrays if the message names them. `WriteRows` fills them.

        Raises `CheckpointError` if their names or dtypes do not match the key's optimizer.
        """
        given_dtypes = dict(zip(message.names, message.dtypes, strict=False))
        state = {}
        if given_dtypes and optimizer is not None:
            state = optimizer.create_state(self.master.size, self.master.dtype)

        expected_dtypes = {OPTIMIZER + name: array.dtype.name for name, array in state.items()}
        if given_dtypes != expected_dtypes:
            text = f"the optimizer state {given_dtypes} does not match that of the key's optimizer, {expected_dtypes}"
            raise CheckpointError(f"key {message.key!r}: {text}", key=message.key)

        self.table.state = state or None
        self.start_counting(message.step or 0)
        stored.earlier = message.earlier

    def row_range(self, start: int, count: int, most: int = 0) -> slice:
        """Return the slice of `count` rows from `start` on, after checking that this part has them.

        Raises `ProtocolError` if it does not, or if `count` exceeds `most`, which is by default the number of rows in a
        frame.
        """
        most = most or self._frame_rows
        rows = self.table.rows
        if count > most or start + count > rows:
            text = f"{count} rows from {start} on were requested; this part has {rows}, and serves {most} at once"
            raise ProtocolError(f"key {self.key!r}: {text}", key=self.key)
        return slice(start, start + count)

    def dtype_of(self, name: str) -> DType:
        """Return the dtype in which the table's array `name` is sent: the key's for `VALUE`, and otherwise its own.

        Raise `ProtocolError` if there is no such array.
        """
        arrays = self.table.arrays()
        if name not in arrays:
            raise ProtocolError(f"key {self.key!r} has no array {name!r}, only {', '.join(arrays)}", key=self.key)
        if name == VALUE:
            return self.table.template.dtype
        return np.dtype(arrays[name].dtype)


def _unchanged(table: Table, pushed: Rows) -> NDArray:
    """Return the numbers of the pushed rows whose values in `table` equal the push bit for bit."""
    stored = table.read(pushed.ids)

    # Compare as unsigned integers, so that -0.0 differs from 0.0 and a NaN equals itself.
    uint_dtype = np.dtype(f"u{stored.itemsize}")
    same = stored.view(uint_dtype) == pushed.values.astype(stored.dtype, copy=False).view(uint_dtype)
    unchanged: NDArray = pushed.ids[same.all(axis=1)]
    return unchanged
