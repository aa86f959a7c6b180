"""Reads and writes the rows of a row-sparse key, for `init`, `set_value` and checkpoints.

A table is too large for one message. So `ReadState` and `WriteState` carry only the names of its arrays, and `ReadRows`
and `WriteRows` carry the content.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from kvstore.errors import ProtocolError
from kvstore.network.messages import ChunkEntry, State
from kvstore.network.messages.rows import ReadRows, WriteRows
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.stored import StoredChunk
from kvstore.shared_types import Frame
from kvstore.values.dtypes import as_bytes_view, from_bytes
from kvstore.values.rows import rows_from_frame
from kvstore.values.seeded import SeededTable
from kvstore.values.state import VALUE


def with_ids(entries: Sequence[ChunkEntry], frames: Sequence[Frame]) -> list[tuple[ChunkEntry, bytes | None]]:
    """Pair each entry of a pull with a copy of the frame of its row numbers, or with None if it has none.

    Raises `ProtocolError` if the number of frames is wrong.
    """
    by_ids = [entry.rows is not None and entry.rows.by_ids for entry in entries]
    if sum(by_ids) != len(frames):
        raise ProtocolError(f"a pull with {sum(by_ids)} lists of row numbers arrived with {len(frames)} frames")
    remaining = iter(frames)
    return [
        (entry, bytes(next(remaining)) if has_ids else None) for entry, has_ids in zip(entries, by_ids, strict=True)
    ]


def read_rows(sender: str, message: ReadRows, chunk: StoredChunk) -> Send:
    """Build the `State` reply to `ReadRows`, with the requested range of rows of one of the table's arrays.

    Raises `ProtocolError` for a dense key, an unknown array, or a range beyond the table or larger than a frame.
    """
    part = _row_chunk(chunk)
    name = message.name
    state = State(
        sequence=message.sequence,
        key=message.key,
        chunk=message.chunk,
        step=chunk.step,
        names=[name],
        dtypes=[part.dtype_of(name).name],
    )
    rows = part.row_range(message.start, message.count)
    return Send(sender, state, [as_bytes_view(part.table.read(rows, name))])


def write_rows(message: WriteRows, frames: Sequence[Frame], chunk: StoredChunk) -> None:
    """Overwrite rows of a table as a `WriteRows` message asks, and increment the chunk's version.

    The message gives a seed from which a range of rows is generated, rows with their numbers, or a range of rows of a
    named array. An invalid message raises `ProtocolError`, `PayloadError` or `ParameterError` before anything changes.
    """
    part = _row_chunk(chunk)
    table = part.table
    seed = message.seed

    # A message with a seed has no frame, and any other has exactly one.
    if len(frames) != (seed is None):
        raise ProtocolError(
            f"rows of key {chunk.key!r} arrived with {len(frames)} frames, expected 1, or 0 with a seed", key=chunk.key
        )

    if seed is not None:
        span = part.row_range(message.start, message.count, table.rows)
        like = np.empty(0, table.template.dtype)
        seeded = SeededTable(table.template.shape, seed.distribution, seed.scale, seed.seed, like)
        table.fill(seeded.streamed(), VALUE, span.start, span.stop)
    elif message.by_ids:
        table.write(*rows_from_frame(frames[0], table.template, table.rows))
    else:
        span = part.row_range(message.start, message.count)
        values = from_bytes(frames[0], part.dtype_of(message.name))
        if values.size != message.count * table.width:
            text = f"{message.count} rows of key {chunk.key!r} arrived with {values.size} elements"
            raise ProtocolError(text, key=chunk.key)
        table.write(span, values.reshape(-1, table.width), message.name)

    chunk.version += 1


def _row_chunk(chunk: StoredChunk) -> RowChunk:
    """Return `chunk` as a `RowChunk`, or raise `ProtocolError` if it belongs to a dense key."""
    if not isinstance(chunk, RowChunk):
        raise ProtocolError(f"key {chunk.key!r} is dense, but a request treats it as row-sparse", key=chunk.key)
    return chunk
