"""The rows of a row-sparse key that one process stores, with their optimizer state, for local stores and servers.

Rows are updated in place, so a round costs only the rows that it touches. Untouched rows of zeros, such as fresh
optimizer state, take no memory until they are written. Everything that leaves a table is a copy. A checkpoint that is
written during training reads a copy-on-write view, `_TableSnapshot`, into which the table copies each row before it
first changes it.
"""

from __future__ import annotations

import math
import threading
import weakref
from functools import partial
from typing import Any

import numpy as np

from kvstore.errors import ConfigError, ServerError
from kvstore.optimizer.rules import ElementwiseRule
from kvstore.optimizer.spec import LAZY_UPDATE, Optimizer, State
from kvstore.shared_types import Key
from kvstore.values.arrays import Template
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.dtypes import NDArray, accumulator
from kvstore.values.rows import Rows, put_rows, width_of
from kvstore.values.state import MASTER, OPTIMIZER, VALUE
from kvstore.values.streamed import PIECE, Streamed, row_range

type Selection = NDArray | slice
"""Rows of a table: ascending unique numbers, or a range."""


def is_elementwise(rule: type[Optimizer[Any]]) -> bool:
    """Return whether a rule class can update any subset of rows: it is an `ElementwiseRule` without `whole`.

    Other rules need the whole table on one server.
    """
    return issubclass(rule, ElementwiseRule) and not rule.whole


def no_own_optimizer_error(key: Key) -> ConfigError:
    """Return the error for `set_learning_rate` on a row-sparse key that has no optimizer of its own."""
    text = f"set_learning_rate: key {key!r} has no optimizer of its own: call set_optimizer(..., keys=[{key!r}]) first"
    return ConfigError(text, key=key)


class Table:
    """One process's share of a row-sparse key: its rows `part`, `part + parts`, ... and their optimizer state.

    The rows are numbered from 0 here, and are initially zero.

    Attributes:
        master: The values, of shape (rows, width) and in the accumulator's dtype.
        state: The optimizer's flat arrays, or None before the first update.
    """

    def __init__(self, key: Key, template: Template, part: int = 0, parts: int = 1) -> None:
        """Allocate this process's rows of the key as zeros, without optimizer state."""
        self.key = key
        self.template = template
        self.part = part
        self.parts = parts
        self.rows = len(range(part, template.shape[0], parts))
        self.width = width_of(template.shape)
        self.master = np.zeros((self.rows, self.width), accumulator(template.dtype))
        self.state: State | None = None
        self._nonzero: Selection = slice(0, 0)
        """The rows that may differ from zero."""

        # These are the snapshots of checkpoints in progress. The references are weak, so a snapshot ends with its last
        # reader.
        self._frozen: list[weakref.ref[_TableSnapshot]] = []

    def arrays(self) -> dict[str, NDArray]:
        """Return (rows, width) views of the values and the optimizer state, by their names in checkpoints.

        `VALUE` is the master array, in the accumulator's dtype. If the key's dtype differs, `MASTER` names it too.
        """
        state_views = {OPTIMIZER + name: array.reshape(self.master.shape) for name, array in (self.state or {}).items()}
        master_entry = {MASTER: self.master} if self.master.dtype != self.template.dtype else {}
        return {VALUE: self.master} | master_entry | state_views

    def read(self, rows: Selection, name: str = VALUE) -> NDArray:
        """Return a copy of some rows of the array `name`. Rows of the value are cast to the key's dtype."""
        array = self.master if name == VALUE else self.arrays()[name]
        copy = array[rows].copy() if isinstance(rows, slice) else array.take(rows, axis=0)
        return _cast(copy, name, self.template)

    def write(self, rows: Selection, values: NDArray, name: str = VALUE) -> None:
        """Overwrite some rows of the array `name`, after saving their old content for any checkpoint in progress.

        All rows then count as possibly nonzero, so the next `replace` clears them all.
        """
        self._set_aside(rows)
        put_rows(self.arrays()[name], rows, values)

        # Any row may be nonzero after a write. `replace` narrows the set again.
        self._nonzero = slice(0, self.rows)

    def fill(self, whole: NDArray | Streamed, name: str = VALUE, start: int = 0, stop: int | None = None) -> None:
        """Overwrite the local rows `start` to `stop` of the array `name` with this table's share of `whole`.

        `whole` is the array of the entire key, and is read piece by piece.
        """
        stop = self.rows if stop is None else stop
        rows_per_piece = max(1, PIECE // (self.width * self.parts))
        for first in range(start, stop, rows_per_piece):
            end = min(first + rows_per_piece, stop)

            # Local row i is row `i * parts + part` of the whole key. Read that range, and keep every `parts`-th row.
            global_span = first * self.parts + self.part, (end - 1) * self.parts + self.part + 1
            self.write(slice(first, end), row_range(whole, self.width, *global_span)[:: self.parts], name)

    def replace(self, total: Rows) -> None:
        """Make the sum `total` the new value: its rows are written, and all other rows become zero."""
        # Only the rows that may be nonzero have to be cleared.
        self.write(self._nonzero, self.master.dtype.type(0))
        self.write(total.ids, total.values)
        self._nonzero = total.ids

    def update(self, rule: Optimizer[Any], total: Rows, step: int, chunk_elements: int | None = None) -> Selection:
        """Apply an optimizer to the summed gradient `total`, and return the rows that were updated.

        An elementwise rule updates only the rows of `total`, unless `lazy_update` is off. Any other rule updates all
        rows. If the rule fails, the value is unchanged.

        Args:
            rule: The optimizer.
            total: The gradient, which may be overwritten.
            step: The number of this update, from 1.
            chunk_elements: If given, an update of all rows is split into the chunks of a dense key, unless the rule
                needs whole arrays.

        Raises:
            ServerError: The rule is not elementwise, and the key is spread over several servers.
        """
        state = rule.create_state(self.master.size, self.master.dtype) if self.state is None else self.state
        if isinstance(rule, ElementwiseRule) and rule.spec.params.get(LAZY_UPDATE, True):
            self._update_lazily(rule, total, state, step)
            return total.ids

        if self.parts > 1 and not is_elementwise(type(rule)):
            raise ServerError(f"optimizer {rule.spec.name!r} needs all rows of key {self.key!r} on one server")

        # The rule changes the state of all rows in place, so save them first for any checkpoint in progress.
        self._set_aside(slice(0, self.rows))
        gradient = np.zeros_like(self.master)
        gradient[total.ids] = total.values
        value = self.master.reshape(-1)
        flat_gradient = gradient.reshape(-1)

        spans = [slice(0, value.size)]
        if chunk_elements is not None and not rule.whole:
            chunks = range(chunk_count(value.size, chunk_elements))
            spans = [slice(*chunk_range(chunk, value.size, chunk_elements)) for chunk in chunks]

        # The new values replace the gradient, and are written only after all chunks have succeeded.
        for span in spans:
            chunk_state = {name: array[span] for name, array in state.items()}
            flat_gradient[span], chunk_state = rule.checked_update(
                self.key, self._shape_for(rule), span.start, value[span], flat_gradient[span], chunk_state, step
            )
            for name, array in state.items():  # The rule may have put new arrays into the dictionary.
                array[span] = chunk_state[name]

        self.write(slice(0, self.rows), gradient)
        self.state = state
        return slice(0, self.rows)

    def _update_lazily(self, rule: Optimizer[Any], total: Rows, state: State, step: int) -> None:
        """Apply `rule` to only the rows of `total`: gather their values and state, update them, and write them back.

        `state` is changed in place and becomes the table's state. Old rows are saved for any checkpoint in progress.
        """
        ids = total.ids
        shape = total.values.shape
        state_tables = {name: array.reshape(self.master.shape) for name, array in state.items()}
        row_state = {name: table.take(ids, axis=0).reshape(-1) for name, table in state_tables.items()}
        value = self.master.take(ids, axis=0).reshape(-1)
        gradient = total.values.reshape(-1)

        new_values, row_state = rule.checked_update(
            self.key, self._shape_for(rule), 0, value, gradient, row_state, step
        )

        # Write the values first: `write` also saves the old state of these rows for any checkpoint in progress.
        self.write(ids, new_values.reshape(shape))
        for name, table in state_tables.items():
            put_rows(table, ids, row_state[name].reshape(shape))
        self.state = state

    def _shape_for(self, rule: Optimizer[Any]) -> tuple[int, ...]:
        """Return the key's shape as `rule` is to see it, which is flat for an elementwise rule.

        Such a rule must not rely on rows, since which rows it gets together depends on the number of servers.
        """
        return (math.prod(self.template.shape),) if is_elementwise(type(rule)) else self.template.shape

    def frozen(self) -> dict[str, Any]:
        """Return a copy-on-write snapshot of the values and the optimizer state, as flat `Streamed` arrays by name.

        Any thread may read them while the table changes.
        """
        arrays = self.arrays()

        # `MASTER` is the same array as `VALUE`, so the snapshot keeps it once. The readers returned below keep the
        # snapshot alive.
        snapshot = _TableSnapshot({name: array for name, array in arrays.items() if name != MASTER})
        self._frozen.append(weakref.ref(snapshot))

        def read(name: str, start: int, stop: int) -> NDArray:
            """Return the rows `start` to `stop` of the snapshot's array `name`, the value in the key's dtype."""
            return _cast(snapshot.read(VALUE if name == MASTER else name, start, stop), name, self.template)

        dtypes = {name: array.dtype for name, array in arrays.items()} | {VALUE: self.template.dtype}
        return {name: Streamed.of_rows(self.rows, self.width, dtypes[name], partial(read, name)) for name in arrays}

    def _set_aside(self, rows: Selection) -> None:
        """Save the current content of `rows` in each live snapshot, before they change, and forget freed snapshots."""
        snapshots = [snapshot for reference in self._frozen if (snapshot := reference()) is not None]
        self._frozen = [weakref.ref(snapshot) for snapshot in snapshots]
        for snapshot in snapshots:
            snapshot.set_aside(np.arange(rows.start, rows.stop) if isinstance(rows, slice) else rows)


def _cast(rows: NDArray, name: str, template: Template) -> NDArray:
    """Cast rows of the array `VALUE` to the key's dtype. Rows of other arrays are returned unchanged."""
    if name != VALUE or rows.dtype == template.dtype:
        return rows
    with np.errstate(over="ignore"):
        return rows.astype(template.dtype)


class _TableSnapshot:
    """A copy-on-write snapshot of a table's (rows, width) arrays: the live arrays plus the old content of changed rows.

    A lock lets another thread read it while the table is updated.
    """

    def __init__(self, arrays: dict[str, NDArray]) -> None:
        """Refer to the live `arrays` without copying them, and reserve equally large arrays for the old rows."""
        self._live = arrays

        # Its pages take memory only as they are filled.
        self._old = {name: np.empty_like(array) for name, array in arrays.items()}
        self._slots = np.zeros(len(arrays[VALUE]), np.int64)
        """For each row, 1 + its position in `_old`, or 0 while it is unchanged."""
        self._used = 0
        self._lock = threading.Lock()

    def set_aside(self, rows: NDArray) -> None:
        """Copy the current content of `rows` from all live arrays, except for rows that were already saved."""
        with self._lock:
            # A slot is 1 + the row's position in `_old`, or 0 if the row has not been saved yet.
            rows = rows[self._slots[rows] == 0]
            start = self._used
            self._used = self._used + rows.size
            for name, array in self._live.items():
                self._old[name][start : self._used] = array.take(rows, axis=0)
            self._slots[rows] = np.arange(start + 1, self._used + 1)

    def read(self, name: str, start: int, stop: int) -> NDArray:
        """Return a copy of the rows `start` to `stop` of the array `name`, as they were when the snapshot was taken."""
        with self._lock:
            rows = self._live[name][start:stop].copy()
            slots = self._slots[start:stop]
            changed = np.flatnonzero(slots)
            rows[changed] = self._old[name][slots[changed] - 1]
        return rows
