"""The messages and entries that only row-sparse keys use."""

from __future__ import annotations

from kvstore.shared_types import Count, Entry, Key, WorkerRequest

ROWS = "rows"
"""The codec name of a frame that holds numbered rows. Its `meta` may say that it is one `piece` of several `pieces`."""
OMITS_OWN = "omits_own"
"""A flag in the `meta` of a round's rows: any row that is bit-identical to the receiver's own push is left out."""


class RowQuery(Entry, frozen=True):
    """Selects the rows that a pull asks for.

    They are the rows that the round has `touched`, those numbered in a frame of the message (`by_ids`), or else `count`
    rows from `start` on. `serial` distinguishes one worker's queries.
    """

    serial: Count
    touched: bool = False
    by_ids: bool = False
    start: Count = 0
    count: Count = 0


class ReadRows(WorkerRequest, frozen=True, kw_only=True, tag="read_rows"):
    """Asks for `count` rows from `start` on, of the array `name` of a row-sparse key's chunk. The answer is `State`."""

    key: Key
    chunk: Count
    name: str
    start: Count
    count: Count


class Seed(Entry, frozen=True):
    """The arguments of a `SeededTable`, from which a server generates rows."""

    distribution: str
    scale: float
    seed: Count


class WriteRows(WorkerRequest, frozen=True, kw_only=True, tag="write_rows"):
    """Sets `count` rows from `start` on, to the values in the message's frame or to those generated from `seed`.

    With `by_ids`, the frame also has the numbers of the rows.
    """

    key: Key
    chunk: Count
    count: Count
    name: str = "value"
    start: Count = 0
    by_ids: bool = False
    seed: Seed | None = None
