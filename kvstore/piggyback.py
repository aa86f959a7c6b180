"""`Piggyback`: a small table that the workers send along with their pushes, at no extra round trip.

The servers sum the workers' tables like any other key, and all workers pull the same sum. The entries are integers or
booleans, which no optimizer or codec changes. There are two uses:

- Integers with a row for each rank, which only that rank fills. The sum is then an all-gather. The row of a worker that
  did not count in the round is zero.
- Booleans. Their sum is the logical or.

A subclass with floats must define its key with `trainable=False`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from kvstore.shared_types import BROADCAST, Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

_PREFIX = f"{BROADCAST}flags/"
"""Checkpoints do not need a key with this prefix, so a job can resume with or without it."""


class Piggyback:
    """A small table of integers or booleans that each worker pushes with every round, and that the servers sum.

    The owner of the rounds calls `define` once. In each round it pushes `before_round()` to `key`, pulls into `table`,
    and then calls `after_round`. `LocalSteps.attach` arranges all of that::

        counts = Piggyback("counts", (kv.num_slots, 2))
        local.attach(counts)
        counts.own[kv.rank] = 3, 4          # is sent with every round from now on
        ...
        counts.result                       # all ranks' rows, as of the last completed round

    A subclass overrides the methods that are named after events, to act on them.

    Attributes:
        name: Identifies its `state` in checkpoints.
        own: This worker's contribution.
        table: The target of the pulls. A round that is in flight may write it at any time.
        result: The sum of the last completed round. It can be read at any time.
    """

    def __init__(self, name: str, shape: tuple[int, ...], dtype: type = np.int64, key: str | None = None) -> None:
        """Create zero tables of this shape and dtype.

        The store key is derived from `name`, with a prefix that checkpoints do not need. Pass `key` instead for a table
        that checkpoints must keep.
        """
        if key is None:
            key = _PREFIX + name
            if len(shape) > 1:
                key += f" {shape}"  # A job that resumes with another number of workers gets another key.

        self.name = name
        self.key = key
        self.own: NDArray = np.zeros(shape, dtype)
        self.table: NDArray = np.zeros(shape, dtype)
        self.result: NDArray = np.zeros(shape, dtype)

    def define(self, kv: KVStore) -> None:
        """Create or reset the key, on all ranks. A worker that joins a running job gets the current `table` instead.

        This is a blocking broadcast of `initial_table`, whose result is written into `table`.
        """
        define_all(kv, [self])

    def initial_table(self, kv: KVStore) -> NDArray:
        """Return the table that `define` broadcasts as the key's first value. By default, it is all zeros."""
        return np.zeros_like(self.table)

    def before_round(self) -> NDArray:
        """Return the array to push in the next round. By default, it is `own` itself, not a copy."""
        return self.own

    def after_round(self) -> None:
        """Copy `table` to `result`. It is called when a round has completed, with or without this worker.

        The table may be the same as in the previous call.
        """
        self.result = self.table.copy()

    def after_abort(self) -> None:
        """React to a round that was aborted on all ranks, whose progress the next round sends.

        This base class does nothing. It is a hook for subclasses.
        """

    def after_reset(self) -> None:
        """React to the worker's return to the global weights. This base class does nothing.

        It is a hook for subclasses. The worker has discarded its steps since its last counted round.
        """

    def user_state(self) -> dict[str, str]:
        """Return entries for the store's checkpoints, after `after_round`. They must be equal on all ranks.

        This base class returns an empty dict.
        """
        return {}

    def state(self, round_arrived: bool) -> object:
        """Return the data that `LocalSteps.state_dict` saves for this piggyback. By default, there is none.

        `round_arrived` says that `table` holds a round's result, for which `after_round` is about to be called.
        """
        return None

    def load_state(self, state: Any) -> None:
        """Restore a result of `state`, or None if the checkpoint has none. By default, this does nothing."""


def define_all(kv: KVStore, piggybacks: Sequence[Piggyback]) -> None:
    """Create or reset the keys of several piggybacks in one broadcast, which also fills their `table`.

    Each broadcast takes three round trips, so this is faster than calling `define` on each.
    """
    if piggybacks:
        keys = [piggyback.key for piggyback in piggybacks]
        tables = [piggyback.initial_table(kv) for piggyback in piggybacks]
        kv.broadcast(keys, tables, out=[piggyback.table for piggyback in piggybacks])


def is_piggyback_key(key: Key) -> bool:
    """Return whether `key` is a piggyback's default key, whose sum even `average=True` must not divide."""
    return isinstance(key, str) and key.startswith(_PREFIX)
