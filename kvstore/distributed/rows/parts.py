"""The pushes and pulls of a row-sparse key, as parts of an operation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from msgspec import field, structs

from kvstore.distributed.destination import Destination, NoDestination
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import PullPart, PushPart
from kvstore.distributed.pushes import KeyPush, Produced
from kvstore.distributed.rows.key import RowKey
from kvstore.errors import ProtocolError
from kvstore.network.messages import PushEntry, ValueEntry
from kvstore.network.messages.rows import OMITS_OWN, ROWS, RowQuery
from kvstore.network.wire import frame_bytes
from kvstore.optimizer.table import Selection
from kvstore.runtime.state_machine import server_address
from kvstore.runtime.trace import Trace
from kvstore.shared_types import Frame
from kvstore.values.cupy_batches import WriteBatch
from kvstore.values.dtypes import NDArray, from_bytes
from kvstore.values.keys import returns_rows
from kvstore.values.machine_sum import MachineSum
from kvstore.values.rows import Rows, ids_to_frame, pulled_rows, put_rows, rows_from_frame, rows_to_frame

_NOTHING = np.empty(0, np.uint8)


class RowPush(KeyPush):
    """The push of some rows of a row-sparse key, uncompressed and in pieces of at most one frame."""

    def __init__(self, key: RowKey, rows: Rows) -> None:
        """Split `rows` by chunk and into frame-sized pieces, each of which will be one part. Nothing is encoded yet."""
        self._pieces = key.split(rows.ids)
        super().__init__(key, sum(map(len, self._pieces)), rows.values)

    def produce(self, destination: Destination | None, priority: int, trace: Trace | None) -> Iterator[Produced]:
        """Yield a `PushPart` for each piece of each chunk, and update the key's statistics.

        A `TouchedRows` destination keeps the pushed frames, because the server may omit these rows from its answer.
        """
        key = self.key
        key.encoder.sent.count_raw(self.flat.size, self.round)
        for chunk, pieces in enumerate(self._pieces):
            for piece, (positions, row_numbers) in enumerate(pieces):
                values = self.flat[positions] if isinstance(positions, slice) else self.flat.take(positions, axis=0)
                frame = rows_to_frame(Rows(row_numbers, values))
                key.counters.raw_bytes += len(frame)
                key.counters.sent_bytes += len(frame)
                key.sent_as["none"] += len(frame)

                if isinstance(destination, TouchedRows):
                    destination.pushed[chunk].append(frame)

                # If a chunk's rows take several frames, each says which piece it is, and how many there are.
                meta: dict[str, Any] = {"piece": piece, "pieces": len(pieces)} if len(pieces) > 1 else {}
                entry = PushEntry(key.key, chunk, self.round, ROWS, meta, terms=key.terms)
                yield [PushPart(key.server(chunk), entry, frame, priority)], len(frame)


class _RowPull(PullPart):
    """A pull of `count` known rows, which are written to `positions` of `target`, an array of shape (rows, width)."""

    positions: Selection = field(default_factory=lambda: slice(0, 0))
    count: int = 0

    @property
    def size(self) -> int:
        """The bytes of the rows, plus four bytes for each row number."""
        return self.count * (4 + int(self.target.shape[1]) * self.target.itemsize)

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Write the received rows to their positions. Raise ProtocolError first if their number is wrong."""
        self.counters.pulled_bytes += frame_bytes(frame)
        values = from_bytes(frame, self.target.dtype)
        width = self.target.shape[1]
        if values.size != self.count * width:
            text = f"{server_address(self.server)} sent {values.size} elements for {self.count} rows of {width}"
            raise ProtocolError(f"key {value.asked.key!r}: {text}", key=value.asked.key)
        put_rows(self.target, self.positions, values.reshape(self.count, width))


class _TouchedPull(PullPart):
    """A pull of the rows that a round has updated. Only the server knows how many `pieces` its answer has.

    `omits_own` says that the server has left out the rows whose result equals this worker's push.
    """

    pieces: dict[Any, bytes] = field(default_factory=dict)
    omits_own: bool = False

    def gather(self, value: ValueEntry, frame: Frame) -> bool:
        """Store one piece of the answer, and return whether all pieces have arrived."""
        self.omits_own = bool(value.meta.get(OMITS_OWN))
        self.pieces[value.meta.get("piece")] = bytes(frame)
        return len(self.pieces) == value.meta.get("pieces")

    def take(self, value: ValueEntry, frame: Frame) -> None:
        """Count the bytes of the gathered pieces. `TouchedRows.finish` decodes them."""
        self.counters.pulled_bytes += sum(map(len, self.pieces.values()))


def _query(key: RowKey, chunk: int, **fields: Any) -> dict[str, Any]:
    """Return the `server`, `entry` and `counters` arguments of a pull whose `RowQuery` has these `fields`.

    They come as a dict of keyword arguments. Each call takes the key's next serial number for the query.
    """
    entry = structs.replace(key.pull_entry(chunk), rows=RowQuery(next(key.serials), **fields))
    return {"server": key.server(chunk), "entry": entry, "counters": key.counters}


class RowDestination(Destination):
    """The buffer that receives the whole value of a row-sparse key. Its subclasses pull only some rows."""

    key: RowKey

    @property
    def parts(self) -> int:
        """The number of pulls that fill this buffer: one for each frame-sized range of rows of each chunk."""
        return sum(len(self.key.ranges(chunk)) for chunk in self.key.chunks)

    def pulls(self, priority: int) -> Sequence[PullPart]:
        """Return a pull for each frame-sized range of rows of each chunk."""
        key = self.key

        # Rows are dealt to the chunks in turn, so a chunk's rows are a strided view of the table.
        table = self.flat.reshape(-1, self.key.width)
        return [
            _RowPull(
                **_query(key, chunk, start=start, count=count),
                target=table[chunk :: len(key.chunks)],
                priority=priority,
                positions=slice(start, start + count),
                count=count,
            )
            for chunk in key.chunks
            for start, count in key.ranges(chunk)
        ]


class ChosenRows(RowDestination):
    """The destination of a `row_sparse_pull` of the rows with these ascending, unique `ids`.

    It is never the destination of a `pushpull`.
    """

    def __init__(self, key: RowKey, outs: Sequence[Any], ids: NDArray) -> None:
        """Allocate a buffer for only the rows `ids`, and split these by chunk. The whole table gets no buffer."""
        self.key = key
        self.outs = outs
        self.flat = _NOTHING
        self._direct = None
        self._rows = Rows(ids, np.empty((ids.size, key.width), key.dtype))
        self._pieces = key.split(ids)

    def pulls(self, priority: int) -> Sequence[PullPart]:
        """Return a pull for each piece of the chosen rows, which carries their row numbers."""
        return [
            _RowPull(
                **_query(self.key, chunk, by_ids=True),
                target=self._rows.values,
                priority=priority,
                frames=(ids_to_frame(row_numbers),),
                positions=positions,
                count=row_numbers.size,
            )
            for chunk, pieces in enumerate(self._pieces)
            for positions, row_numbers in pieces
        ]

    def finish(self, writes: WriteBatch) -> Any:
        """Count the pull, and return the received rows in the caller's form, written to `outs` if given."""
        self.key.counters.pulls += 1
        return pulled_rows(self.key.template, self._rows, self.outs, self.key.key)


class TouchedRows(RowDestination):
    """The destination of a `pushpull` that returns the rows which its round has updated.

    A server may omit the rows whose result equals this worker's push. Those rows come from the frames in `pushed`.
    """

    def __init__(self, key: RowKey) -> None:
        """Start with no buffer, no outs, and an empty list of pushed frames for each chunk."""
        self.key = key
        self.outs = ()
        self.flat = _NOTHING
        self._direct = None
        self.pushed: list[list[bytes]] = [[] for _ in key.chunks]
        self._pulls: list[_TouchedPull] = []

    @property
    def parts(self) -> int:
        """The number of pulls, which is one for each chunk, however many pieces its answer has."""
        return len(self.key.chunks)

    def pulls(self, priority: int) -> Sequence[PullPart]:
        """Return one pull for each chunk, which asks for all rows that the round has updated.

        The pulls are also kept, because `finish` reads the rows from them.
        """
        self._pulls = [
            _TouchedPull(**_query(self.key, chunk, touched=True), target=_NOTHING, priority=priority)
            for chunk in self.key.chunks
        ]
        return self._pulls

    def finish(self, writes: WriteBatch) -> Any:
        """Decode the received rows, add the omitted ones from this worker's push, and return them sorted by id.

        This also counts the pull, and frees the kept pulls and pushed frames. `writes` is not used.
        """
        key = self.key
        key.counters.pulls += 1
        pieces = [
            (chunk, rows_from_frame(frame, key.template, key.rows_in(chunk)))
            for chunk, pull in enumerate(self._pulls)
            for frame in (*pull.pieces.values(), *(self.pushed[chunk] if pull.omits_own else ()))
        ]
        self._pulls = []
        self.pushed = []

        # Turn the row numbers within each chunk back into ids. A server's row comes before the pushed one with the same
        # id, and so replaces it.
        ids = np.concatenate([rows.ids * len(key.chunks) + chunk for chunk, rows in pieces])
        ids, first_positions = np.unique(ids, return_index=True)
        values = np.concatenate([rows.values for _, rows in pieces])
        return pulled_rows(key.template, Rows(ids, values.take(first_positions, axis=0)), (), key.key)


def destination_of(key: DistKey, outs: Sequence[Any], pushed: Sequence[Any] | None = None) -> Destination:
    """Return a new destination of the right kind for the pull of `key` into `outs`.

    For a `pushpull`, `pushed` has the caller's values. An empty `MachineSum` gets a `NoDestination`, which receives
    nothing, and any other dense key a `Destination`. A row-sparse key gets `TouchedRows` if its push returns only the
    updated rows (`returns_rows`), and otherwise a `RowDestination` for the whole table.
    """
    if pushed and isinstance(pushed[0], MachineSum) and not pushed[0].workers:
        return NoDestination(key)
    if not isinstance(key, RowKey):
        return Destination(key, outs)
    if pushed is not None and returns_rows(key.template, pushed, outs):
        return TouchedRows(key)
    return RowDestination(key, outs)
