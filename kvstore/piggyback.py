"""`Piggyback`: a small table that the workers send along with their pushes, at no extra round trip.

The servers sum the workers' tables like any other key, and all workers pull the same sum. The entries are integers or
booleans, which no optimizer or codec changes. There are two uses:

- Integers with a row for each rank, which only that rank fills. The sum is then an all-gather. The row of a worker that
  did not count in the round is zero.
- Booleans. Their sum is the logical or.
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
    """The owner of the rounds calls `define` once. In each round it pushes `before_round()` to `key`, pulls into
    `table`, and then calls `after_round`. `LocalSteps.attach` arranges all of that::

        counts = Piggyback("counts", (kv.num_workers, 2))
        local.attach(counts)
        counts.own[kv.rank] = 3, 4          # is sent with every round from now on
        ...
        counts.result                       # all ranks' rows, as of the last completed round

    A subclass overrides the methods that are named after events, to act on them.

    Attributes:
        name: identifies its `state` in checkpoints.
        own: this worker's contribution.
        table: the target of the pulls. A round that is in flight may write it at any time.
        result: the sum of the last completed round. It can be read at any time.
    """

    def __init__(self, name: str, shape: tuple[int, ...], dtype: type = np.int64, key: str | None = None) -> None:
        """`key` replaces the default, for a table that checkpoints keep."""
        if key is None:
            key = _PREFIX + name
            if len(shape) > 1:
                key += f" {shape}"  # a job that resumes with another number of workers gets another key
        self.name = name
        self.key = key
        self.own: NDArray = np.zeros(shape, dtype)
        self.table: NDArray = np.zeros(shape, dtype)
        self.result: NDArray = np.zeros(shape, dtype)

    def define(self, kv: KVStore) -> None:
        """Create or reset the key, on all ranks. A worker that joins a running job gets the current `table` instead."""
        define_all(kv, [self])

    def initial_table(self, kv: KVStore) -> NDArray:
        return np.zeros_like(self.table)

    def before_round(self) -> NDArray:
        """Return the array to push."""
        return self.own

    def after_round(self) -> None:
        """`table` is that of a completed round, with or without this worker. It may be the same as in the last call."""
        self.result = self.table.copy()

    def after_abort(self) -> None:
        """The round was aborted on all ranks. The next one sends its progress."""

    def after_reset(self) -> None:
        """The worker has discarded its steps since its last counted round, and continues from the global weights."""

    def user_state(self) -> dict[str, str]:
        """Return entries for the store's checkpoints, after `after_round`. They must be equal on all ranks."""
        return {}

    def state(self, round_arrived: bool) -> Any:
        """Return what `LocalSteps.state_dict` keeps, or None. `round_arrived`: `after_round` is about to be called."""
        return None

    def load_state(self, state: Any) -> None:
        """Continue from a result of `state`. None means that the checkpoint has none."""


def define_all(kv: KVStore, piggybacks: Sequence[Piggyback]) -> None:
    """`define` several in one broadcast, since each takes three round trips."""
    if piggybacks:
        keys = [one.key for one in piggybacks]
        tables = [one.initial_table(kv) for one in piggybacks]
        kv.broadcast(keys, tables, out=[one.table for one in piggybacks])


def is_piggyback_key(key: Key) -> bool:
    """Whether this is a table's default key. Even a store with `average=True` must not divide its sum."""
    return isinstance(key, str) and key.startswith(_PREFIX)
