"""Moves whole arrays of a row-sparse key to and from the servers, a few megabytes at a time."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.operation import Request
from kvstore.distributed.rows.key import RowKey
from kvstore.network.messages import ReadState, State, WriteState
from kvstore.network.messages.rows import ReadRows, Seed, WriteRows
from kvstore.optimizer.spec import OptimizerSpec, spec_from_json
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Frame
from kvstore.values.dtypes import DType, NDArray, as_bytes_view, from_bytes, named_dtype
from kvstore.values.rows import Rows, rows_to_frame
from kvstore.values.seeded import SeededTable
from kvstore.values.state import MASTER, OPTIMIZER, VALUE, Arrays
from kvstore.values.streamed import PIECE, Streamed, dealt, row_range


def write_value(calls: OperationRunner, key: RowKey, value: Rows | SeededTable | Streamed | NDArray) -> None:
    """Send the initial value of a row-sparse key to the servers, where the key is still all zeros.

    This waits for the servers' answers.

    The value is some listed rows, a table that the servers generate from a seed, or a whole array.
    """
    if isinstance(value, Rows):
        requests = _listed(key, value)
    else:
        requests = _seeded(key, value) if isinstance(value, SeededTable) else _whole(key, VALUE, value)
    calls.run_in_waves(f"value of key {key.key!r}", requests)


def write_table(calls: OperationRunner, key: RowKey, arrays: Arrays, step: int | None, earlier: int | None) -> None:
    """Send a row-sparse key's value and optimizer state to the servers, as `write_states` does for dense keys.

    The master weights are sent in place of the value if `arrays` has them. This waits for the servers' answers.

    Unless `step` is None, the update count, the round offset `earlier` and the names of the state are set first.
    """
    what = f"writing the state of key {key.key!r}"
    state = {name: array for name, array in arrays.items() if name.startswith(OPTIMIZER)}
    if step is not None:
        make_message = partial(
            WriteState,
            sequence=0,
            rank=key.rank,
            key=key.key,
            step=step,
            earlier=earlier,
            names=list(state),
            dtypes=[array.dtype.name for array in state.values()],
        )
        calls.run(what, [Request(server_address(key.server(chunk)), make_message(chunk=chunk)) for chunk in key.chunks])

    # Prefer the master weights to the value. A dense key has a master of its own dtype too, if its pulls were
    # compressed, and that is written as the value.
    value = arrays.get(MASTER, arrays.get(VALUE))
    named_arrays = state if value is None else {VALUE if value.dtype == key.dtype else MASTER: value} | state
    for name, array in named_arrays.items():
        calls.run_in_waves(what, _whole(key, name, array))


def _write(key: RowKey, chunk: int, rows: int, frames: Sequence[Frame], **fields: Any) -> Request:
    """Return the `WriteRows` request that writes `rows` rows of a chunk, with further `fields` of that message."""
    message = WriteRows(sequence=0, rank=key.rank, key=key.key, chunk=chunk, count=rows, **fields)
    size = rows * key.width * key.dtype.itemsize
    return Request(server_address(key.server(chunk)), message, frames, size=size)


def _listed(key: RowKey, rows: Rows) -> Iterator[Request]:
    """Yield the requests that write the given rows by their ids, one for each non-empty piece."""
    for chunk, pieces in enumerate(key.split(rows.ids)):
        for positions, row_numbers in pieces:
            if row_numbers.size:
                frame = rows_to_frame(Rows(row_numbers, rows.values[positions]))
                yield _write(key, chunk, row_numbers.size, [frame], by_ids=True)


def _seeded(key: RowKey, table: SeededTable) -> Iterator[Request]:
    """Yield the requests that make the servers generate a seeded table's rows. Zeros need none.

    The servers work side by side, in short steps between which they answer other requests.
    """
    if table.distribution == "zeros":
        return

    seed = Seed(table.distribution, table.scale, table.seed)
    rows_per_step = max(1, PIECE // (key.width * len(key.chunks)))

    # Take one (start, count) range of each chunk in turn, so that all servers have work.
    for spans in itertools.zip_longest(*(key.ranges(chunk, rows_per_step) for chunk in key.chunks)):
        for chunk, span in enumerate(spans):
            if span is not None:
                yield _write(key, chunk, span[1], [], start=span[0], seed=seed)


def _whole(key: RowKey, name: str, array: NDArray | Streamed) -> Iterator[Request]:
    """Yield the requests that write all rows of `array` as the key's array `name`, a frame for each chunk in turn."""
    total_rows = key.template.shape[0]
    rows_per_pass = key.frame_rows * len(key.chunks)

    # Each pass reads enough rows to fill one frame for each chunk. `dealt` picks a chunk's rows among them.
    for start in range(0, total_rows, rows_per_pass):
        rows = row_range(array, key.width, start, min(start + rows_per_pass, total_rows))
        for chunk in key.chunks:
            positions, first, end = dealt(start, start + len(rows), chunk, len(key.chunks))
            yield _write(key, chunk, end - first, [as_bytes_view(rows[positions].copy())], start=first, name=name)


def streamed_arrays(calls: OperationRunner, key: RowKey, states: Sequence[State]) -> dict[str, Any]:
    """Return the arrays that the chunks' `states` name, as `Streamed` objects that fetch rows as they are read."""
    dtypes = {name: dtype for state in states for name, dtype in zip(state.names, state.dtypes, strict=True)}
    arrays = {}
    for name, dtype_name in dtypes.items():
        dtype = named_dtype(dtype_name, key.key)
        chunks = [state.chunk for state in states if name in state.names]
        read = partial(_read, calls, key, name, dtype, chunks)
        array = Streamed.of_rows(key.template.shape[0], key.width, dtype, read)
        arrays[name] = array.reshape(key.template.shape) if name in (VALUE, MASTER) else array
    return arrays


def _read(
    calls: OperationRunner, key: RowKey, name: str, dtype: DType, chunks: Sequence[int], start: int, stop: int
) -> NDArray:
    """Fetch the rows from `start` to `stop` of the key's array `name`, and return them with shape (rows, width).

    Only `chunks` have this array. The rows of the other chunks are zeros.
    """
    rows = np.zeros((stop - start, key.width), dtype)
    requests = []
    targets = []

    # Request each chunk's rows frame by frame, and keep the view of `rows` into which each answer belongs.
    for chunk in chunks:
        positions, first, end = dealt(start, stop, chunk, len(key.chunks))
        for row in range(first, end, key.frame_rows):
            target = rows[positions][row - first : row - first + key.frame_rows]
            message = ReadRows(
                sequence=0, rank=key.rank, key=key.key, chunk=chunk, name=name, start=row, count=len(target)
            )
            requests.append(Request(server_address(key.server(chunk)), message))
            targets.append(target)

    answers = calls.run_in_waves(f"reading the state of key {key.key!r}", requests)
    for target, (_, (frame,)) in zip(targets, answers, strict=True):
        target[...] = from_bytes(frame, dtype).reshape(target.shape)
    return rows


def own_optimizer(calls: OperationRunner, key: RowKey) -> OptimizerSpec | None:
    """Fetch the optimizer that was set for this key, with its current learning rate, or None if it has none."""
    message = ReadState(sequence=0, rank=key.rank, key=key.key, chunk=0, values=False)
    ((state, _),) = calls.run(f"optimizer of key {key.key!r}", [Request(server_address(key.server(0)), message)])
    return None if state.optimizer is None else spec_from_json(state.optimizer)
