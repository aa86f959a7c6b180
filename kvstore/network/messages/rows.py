"""The messages and entries that only row-sparse keys use."""

from __future__ import annotations

from kvstore.shared_types import Count, Entry, Key, WorkerRequest

ROWS = "rows"
"""In place of a codec: the frame has numbered rows, and `meta` may say that it is one `piece` of several `pieces`."""
OMITS_OWN = "omits_own"
"""In the `meta` of a round's rows: those whose result is, bit for bit, what the receiver pushed are left out."""


class RowQuery(Entry, frozen=True):
    """The rows that a pull asks for: those that the round has `touched`, those numbered in a frame of the message
    (`by_ids`), or else `count` rows from `start` on. `serial` distinguishes a worker's queries."""

    serial: Count
    touched: bool = False
    by_ids: bool = False
    start: Count = 0
    count: Count = 0


class ReadRows(WorkerRequest, frozen=True, kw_only=True, tag="read_rows"):
    """Asks for `count` rows from `start` on of one array of a row-sparse key's chunk; answered by State."""

    key: Key
    chunk: Count
    name: str
    start: Count
    count: Count


class Seed(Entry, frozen=True):
    """The arguments of a `SeededTable`."""

    distribution: str
    scale: float
    seed: Count


class WriteRows(WorkerRequest, frozen=True, kw_only=True, tag="write_rows"):
    """Sets `count` rows from `start` on, to those of one frame or of a `seed`. With `by_ids` the frame numbers them."""

    key: Key
    chunk: Count
    count: Count
    name: str = "value"
    start: Count = 0
    by_ids: bool = False
    seed: Seed | None = None
