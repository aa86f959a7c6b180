"""`LocalRowKey`: the state of one row-sparse key in a single-process store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from kvstore.compression.encoder import PreparedGradient
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.sent_share import SentShare
from kvstore.local.key import LocalKey
from kvstore.optimizer.spec import Optimizer
from kvstore.optimizer.table import Selection, Table
from kvstore.shared_types import Key
from kvstore.store import Updater
from kvstore.values.arrays import Template
from kvstore.values.counters import Counters
from kvstore.values.dtypes import NDArray
from kvstore.values.rows import Rows, RowSparse, dense_of, initial_value, pulled_rows
from kvstore.values.seeded import SeededTable
from kvstore.values.state import MASTER, OPTIMIZER, VALUE, Arrays, below


class LocalRowKey(LocalKey):
    """A row-sparse key of a single-process store. Its rows stay in a `Table` on the host, and are never compressed."""

    def __init__(self, key: Key, template: Template, value: Any) -> None:
        """Create the key's `Table` and fill it from `value`: some rows, a dense array or a `SeededTable`.

        `LocalKey.__init__` is not called. `master` is a flat view of the table's values.
        """
        self.key = key
        self.template = template
        self.counters = Counters()
        self.raw = SentShare()
        self.encoders = []
        self.step = 0
        self.table = Table(key, template)
        self.master = self.table.master.reshape(-1)
        self.touched: Selection = slice(0, 0)
        """The rows that the last push has updated."""

        # A new table is zero, so a `SeededTable` of zeros needs no writes.
        value = initial_value(template, value, key)
        if isinstance(value, Rows):
            self.table.replace(value._replace(ids=value.ids.copy()))
        elif not isinstance(value, SeededTable):
            self.table.fill(value)
        elif value.distribution != "zeros":
            self.table.fill(value.streamed())

    def read_rows(self, rows: Selection, outs: Sequence[Any] = ()) -> RowSparse | None:
        """Count a pull, and write `rows` into each dense array of `outs`.

        Without `outs`, return them as a `RowSparse`.
        """
        ids = np.arange(rows.start, rows.stop) if isinstance(rows, slice) else rows.copy()
        pulled = Rows(ids, self.table.read(rows))
        self.counters.pulls += 1
        self.counters.pulled_bytes += pulled.values.nbytes
        return pulled_rows(self.template, pulled, outs, self.key)

    def prepare_push(
        self, arrays: Sequence[Any], policy: CompressionPolicy | None, on_device: bool
    ) -> tuple[Sequence[Any], Sequence[PreparedGradient]]:
        """Return `arrays` unchanged and no encodings, since `KeyTable.with_gradients` has summed the devices' rows."""
        return arrays, ()

    def reduce(self, flats: Sequence[Any], prepared: Sequence[PreparedGradient]) -> Rows:
        """Count a push, and return a copy of its single `Rows` in the accumulator's dtype."""
        rows: Rows = flats[0]
        self.counters.pushes += 1
        self.counters.raw_bytes += rows.nbytes
        self.counters.sent_bytes += rows.nbytes
        self.raw.count_raw(rows.values.size, self.counters.pushes)
        return Rows(rows.ids.copy(), rows.values.astype(self.master.dtype))

    def set_value(self, value: NDArray) -> None:
        """Overwrite all rows with the dense array `value`."""
        self.table.fill(value)

    def replace(self, total: Rows) -> None:
        """Make the sum `total` the new value, with zeros in all other rows, and record its rows in `touched`."""
        self.table.replace(total)
        self.touched = total.ids

    def update(self, rule: Optimizer[Any], total: Rows) -> None:
        """Apply the optimizer to the summed rows `total`, record the updated rows in `touched`, and advance `step`."""
        self.touched = self.table.update(rule, total, self.step + 1)
        self.step += 1

    def update_by(self, updater: Updater, total: Rows) -> None:
        """Call a user's updater with the dense gradient and a copy of the whole value, and store that copy.

        The updater changes the copy in place. All rows count as `touched`, and `step` does not advance.
        """
        value = self.master.reshape(self.template.shape).copy()
        updater(self.key, dense_of(Template(value.shape, value.dtype), total), value)
        self.table.fill(value)
        self.touched = slice(0, self.table.rows)

    def arrays(self) -> Arrays:
        """Return a snapshot of the value and optimizer state as `Streamed` arrays, by their names in a checkpoint."""
        arrays = self.table.frozen()
        return arrays | {name: arrays[name].reshape(self.template.shape) for name in (VALUE, MASTER) if name in arrays}

    def restore(self, path: str, arrays: Arrays, step: int) -> None:
        """Load the master copy, if the checkpoint has one, and the optimizer state into a key that has its value."""
        if MASTER in arrays:
            self.table.fill(arrays[MASTER])
        self.restore_optimizer(arrays, step)

    def restore_optimizer(self, arrays: Arrays, step: int) -> None:
        """Copy the optimizer's entries in `arrays` into the table, and set `step`. With none, reset the state."""
        self.table.state = {name: np.array(array) for name, array in below(OPTIMIZER, arrays).items()} or None
        self.step = step
