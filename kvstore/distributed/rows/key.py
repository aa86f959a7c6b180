"""A worker's view of a row-sparse key."""

from __future__ import annotations

import itertools

import numpy as np

from kvstore.compression.policy import CompressionPolicy
from kvstore.distributed.key import DistKey
from kvstore.optimizer.table import Selection
from kvstore.values.dtypes import NDArray
from kvstore.values.rows import check_compression, rows_per_frame, width_of


class RowKey(DistKey):
    """A worker's record of a row-sparse key, whose rows are dealt in turn to one chunk on each server.

    With `on_one_server` it has a single chunk. Its encoder never encodes. `width` is the number of elements in a row,
    and `frame_rows` the number of rows that fit into a frame.
    """

    def __post_init__(self) -> None:
        """Set up the key as `DistKey` does, derive `width` and `frame_rows`, and replace its chunks by row chunks."""
        super().__post_init__()
        self.width = width_of(self.template.shape)
        self.frame_rows = rows_per_frame(self.template, self.chunk_elements)
        self.serials = itertools.count(1)
        """Numbers the queries of pulls, so that each answer finds its query."""
        self.place(self.first, self.on_one_server)

    def place(self, first: int, on_one_server: bool) -> None:
        """Record the key's placement, and recompute its chunks: one for each server, or a single one."""
        super().place(first, on_one_server)
        self.chunks = range(1 if on_one_server else self.num_servers)
        ends = itertools.accumulate((self.rows_in(chunk) * self.width for chunk in self.chunks), initial=0)
        self._parts = list(itertools.starmap(slice, itertools.pairwise(ends)))  # Only their sizes have a meaning.

    def choose_receiver(self, policy: CompressionPolicy | None) -> None:
        """Raise ParameterError if `policy` would compress this key. Its receiver never changes."""
        check_compression(policy, self.key, self.template)

    @property
    def raw_pulled_bytes(self) -> int:
        """The bytes that were actually pulled, since rows are never compressed."""
        return self.counters.pulled_bytes

    def rows_in(self, chunk: int) -> int:
        """Return the number of rows that a chunk holds."""
        return len(range(chunk, self.template.shape[0], len(self.chunks)))

    def ranges(self, chunk: int, most: int = 0) -> list[tuple[int, int]]:
        """Split a chunk's rows into (start, count) ranges of at most `most` rows, by default `frame_rows`.

        There is always at least one range, which may be empty.
        """
        rows = self.rows_in(chunk)
        most = most or self.frame_rows
        return [(start, min(most, rows - start)) for start in range(0, max(rows, 1), most)]

    def split(self, ids: NDArray) -> list[list[tuple[Selection, NDArray]]]:
        """Divide the ascending row `ids` by chunk, and then into pieces of at most one frame.

        Each chunk gets at least one piece, which may be empty. A piece is a pair: the rows' positions in `ids`, and
        their row numbers within the chunk.
        """
        max_rows = self.frame_rows
        num_chunks = len(self.chunks)
        if num_chunks == 1:
            spans = [slice(start, start + max_rows) for start in range(0, max(ids.size, 1), max_rows)]
            return [[(span, ids[span]) for span in spans]]

        # Row r is row r // num_chunks of chunk r % num_chunks. `max(..., 1)` gives a chunk without rows one empty
        # piece.
        row_numbers, chunk_of_row = np.divmod(ids, num_chunks)
        pieces_by_chunk: list[list[tuple[Selection, NDArray]]] = []
        for chunk in self.chunks:
            positions = np.flatnonzero(chunk_of_row == chunk)
            pieces = [positions[start : start + max_rows] for start in range(0, max(positions.size, 1), max_rows)]
            pieces_by_chunk.append([(piece, row_numbers[piece]) for piece in pieces])
        return pieces_by_chunk
