"""Reads and writes the rows of a row-sparse key: for pulls, `init`, `set_value` and checkpoints. Pure.

A table is too large for one message. `ReadState` and `WriteState` therefore carry only the names of its arrays, and
`ReadRows` and `WriteRows` the content.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from kvstore.errors import CheckpointError, ProtocolError
from kvstore.network.messages import ChunkEntry, ReadState, State, ValueEntry, WriteState
from kvstore.network.messages.rows import OMITS_OWN, ROWS, ReadRows, WriteRows
from kvstore.optimizer.spec import Optimizer
from kvstore.optimizer.table import Table
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.dtypes import DType, NDArray, as_bytes_view, from_bytes
from kvstore.values.rows import Rows, ids_from_frame, rows_from_frame, rows_per_frame, rows_to_frame
from kvstore.values.seeded import SeededTable
from kvstore.values.state import OPTIMIZER, VALUE


def with_ids(entries: Sequence[ChunkEntry], frames: Sequence[Frame]) -> list[tuple[ChunkEntry, bytes | None]]:
    """Pair the entries of a pull with copies of their row numbers, if they have any. Raises ProtocolError."""
    by_ids = [entry.rows is not None and entry.rows.by_ids for entry in entries]
    if sum(by_ids) != len(frames):
        raise ProtocolError(f"a pull with {sum(by_ids)} lists of row numbers arrived with {len(frames)} frames")
    source = iter(frames)
    return [(entry, bytes(next(source)) if has else None) for entry, has in zip(entries, by_ids, strict=True)]


def pulled(
    chunk: StoredChunk, asked: ChunkEntry, ids: bytes | None, pusher: int | None, whose: int
) -> Iterator[tuple[ValueEntry, Frame]]:
    """Yield the answer to a pull of rows; that for the rows of a round may have several pieces.

    `pusher` is the rank whose push of the round the receiver holds. Raises ProtocolError or PayloadError before the
    first piece.
    """
    part, query = _row_chunk(chunk), asked.rows
    if query is None:
        raise ProtocolError(f"key {chunk.key!r} is row-sparse, but was pulled as a dense key", key=chunk.key)
    table, most = part.table, rows_per_frame(part.table.template, part.chunk_elements)
    if not query.touched:
        if ids is not None and len(ids) > 4 * most:
            raise ProtocolError(f"a pull of key {chunk.key!r} asks for more than {most} rows at once", key=chunk.key)
        rows = _range(part, query.start, query.count) if ids is None else ids_from_frame(ids, table.rows)
        yield ValueEntry(asked, chunk.version), as_bytes_view(table.read(rows))
        return
    touched = part.touched.get(whose, slice(0, 0))
    numbers = np.arange(touched.start, touched.stop) if isinstance(touched, slice) else touched
    own = None if pusher is None else part.summands.get((asked.round, pusher))
    if own is not None:
        numbers = np.delete(numbers, np.searchsorted(numbers, _unchanged(table, own)))
    starts = range(0, max(numbers.size, 1), most)
    for piece, start in enumerate(starts):
        some = numbers[start : start + most]
        meta: dict[str, Any] = {"piece": piece, "pieces": len(starts), OMITS_OWN: int(own is not None)}
        yield ValueEntry(asked, chunk.version, ROWS, meta), rows_to_frame(Rows(some, table.read(some)))


def _unchanged(table: Table, pushed: Rows) -> NDArray:
    """Return the numbers of the rows that have the same bits in the table as in this push."""
    stored = table.read(pushed.ids)
    bits = np.dtype(f"u{stored.itemsize}")
    same = stored.view(bits) == pushed.values.astype(stored.dtype, copy=False).view(bits)
    unchanged: NDArray = pushed.ids[same.all(axis=1)]
    return unchanged


def describe_state(sender: str, message: ReadState, chunk: RowChunk, optimizer: str | None) -> Send:
    """Answer with the names and dtypes of the arrays, and the key's own `optimizer`."""
    names = [name for name in chunk.table.arrays() if message.values or name.startswith(OPTIMIZER)]
    state = State(
        sequence=message.sequence, key=message.key, chunk=message.chunk, step=chunk.step, names=names,
        dtypes=[_dtype(chunk, name).name for name in names], round=chunk.round, optimizer=optimizer,
    )  # fmt: skip
    return Send(sender, state)


def read_rows(sender: str, message: ReadRows, chunk: StoredChunk) -> Send:
    part, name = _row_chunk(chunk), message.name
    state = State(
        sequence=message.sequence, key=message.key, chunk=message.chunk, step=chunk.step, names=[name],
        dtypes=[_dtype(part, name).name],
    )  # fmt: skip
    return Send(sender, state, [as_bytes_view(part.table.read(_range(part, message.start, message.count), name))])


def reset_state(message: WriteState, stored: StoredKey, chunk: RowChunk, optimizer: Optimizer[Any] | None) -> None:
    """Set the step, and create the optimizer's arrays if the message names them. Raises CheckpointError."""
    given = dict(zip(message.names, message.dtypes, strict=False))
    state = optimizer.create_state(chunk.master.size, chunk.master.dtype) if given and optimizer is not None else {}
    expected = {OPTIMIZER + name: array.dtype.name for name, array in state.items()}
    if given != expected:
        text = f"the optimizer state {given} does not match that of the key's optimizer, {expected}"
        raise CheckpointError(f"key {message.key!r}: {text}", key=message.key)
    chunk.table.state = state or None
    chunk.start_counting(message.step or 0)
    stored.earlier = message.earlier


def write_rows(message: WriteRows, frames: Sequence[Frame], chunk: StoredChunk) -> None:
    """Overwrite rows. Raises ProtocolError, PayloadError or ParameterError before anything changes."""
    part = _row_chunk(chunk)
    table, seed = part.table, message.seed
    if len(frames) != (seed is None):
        raise ProtocolError(f"rows of key {chunk.key!r} arrived with {len(frames)} frames", key=chunk.key)
    if seed is not None:
        span = _range(part, message.start, message.count, table.rows)
        like = np.empty(0, table.template.dtype)
        seeded = SeededTable(table.template.shape, seed.distribution, seed.scale, seed.seed, like)
        table.fill(seeded.streamed(), VALUE, span.start, span.stop)
    elif message.by_ids:
        table.write(*rows_from_frame(frames[0], table.template, table.rows))
    else:
        span, values = _range(part, message.start, message.count), from_bytes(frames[0], _dtype(part, message.name))
        if values.size != message.count * table.width:
            text = f"{message.count} rows of key {chunk.key!r} arrived with {values.size} elements"
            raise ProtocolError(text, key=chunk.key)
        table.write(span, values.reshape(-1, table.width), message.name)
    chunk.version += 1


def _row_chunk(chunk: StoredChunk) -> RowChunk:
    if not isinstance(chunk, RowChunk):
        raise ProtocolError(f"key {chunk.key!r} is dense, but a request treats it as row-sparse", key=chunk.key)
    return chunk


def _range(chunk: RowChunk, start: int, count: int, most: int = 0) -> slice:
    """Return a range of at most `most` rows, by default those of one frame. Raises ProtocolError."""
    most = most or rows_per_frame(chunk.table.template, chunk.chunk_elements)
    if count > most or start + count > chunk.table.rows:
        text = (
            f"{count} rows from {start} on were requested; this part has {chunk.table.rows}, and serves {most} at once"
        )
        raise ProtocolError(f"key {chunk.key!r}: {text}", key=chunk.key)
    return slice(start, start + count)


def _dtype(chunk: RowChunk, name: str) -> DType:
    arrays = chunk.table.arrays()
    if name not in arrays:
        raise ProtocolError(f"key {chunk.key!r} has no array {name!r}, only {', '.join(arrays)}", key=chunk.key)
    return chunk.table.template.dtype if name == VALUE else arrays[name].dtype
