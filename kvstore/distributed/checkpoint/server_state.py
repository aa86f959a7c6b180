"""Reads and writes the servers' state of keys, chunk by chunk: for `save`, `load`, `--resume` and `set_value`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.state import saved_table
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Answer, Request
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.state import streamed_arrays, write_table
from kvstore.errors import OperationTimeoutError
from kvstore.network.messages import ReadState, WriteState
from kvstore.optimizer.spec import spec_from_json
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.arrays import host_view
from kvstore.values.dtypes import as_bytes_view
from kvstore.values.state import (
    ON_SERVERS,
    VALUE,
    Arrays,
    from_frames,
    joined,
)

PUSH_TIMEOUT = 2.0
"""Seconds to wait for the pushes of the other ranks, after a worker was lost."""


def read_states(
    calls: OperationRunner, keys: Iterable[DistKey], values: bool, all_live: bool
) -> tuple[Checkpoint, dict[Key, set[int]]]:
    """Read the keys' optimizer state and update counts from the servers into a `Checkpoint`.

    The arrays of a row-sparse key are fetched only as they are read.

    Args:
        values: Also read the values, and all other arrays that the servers hold.
        all_live: Whether no worker is gone. All have then stopped pushing, so there is no round to wait for.

    Returns:
        The checkpoint, and for each key the set of rounds at which its chunks were found.
    """
    checkpoint = Checkpoint()
    rounds = {}

    # Each answer is a chunk's state message and its frames. A table's own optimizer comes with its first chunk.
    for key, answers in _read_keys(calls, list(keys), values, 0.0 if all_live else PUSH_TIMEOUT):
        if isinstance(key, RowKey):
            arrays = streamed_arrays(calls, key, [state for state, _ in answers])
            optimizer_json = answers[0][0].optimizer
            checkpoint.tables[key.key] = saved_table(None if optimizer_json is None else spec_from_json(optimizer_json))
        else:
            chunks = [
                (key.part(state.chunk).start, from_frames(key.key, state.names, state.dtypes, frames))
                for state, frames in answers
            ]
            arrays = joined(key.template.shape, chunks)

        if arrays:
            checkpoint.arrays[key.key] = arrays
        if values and not key.trainable:
            checkpoint.untrainable.add(key.key)
        checkpoint.steps[key.key] = max(state.step for state, _ in answers)
        rounds[key.key] = {state.round for state, _ in answers}
    return checkpoint, rounds


def _read_keys(
    calls: OperationRunner, keys: Sequence[DistKey], values: bool, timeout: float
) -> Iterator[tuple[DistKey, list[Answer]]]:
    """Yield each key with the servers' answers for its chunks. Requests run ahead, to save round trips.

    With a `timeout`, the servers wait that many seconds for this worker's round to complete. If it does not, the
    remaining keys are read as they are.
    """

    def request(key: DistKey, chunk: int) -> Request:
        """Return the `ReadState` request for one chunk of a key."""
        message = ReadState(
            sequence=0,
            rank=key.rank,
            key=key.key,
            chunk=chunk,
            values=values,
            round=key.round if timeout else 0,
            timeout=timeout,
        )
        return Request(server_address(key.server(chunk)), message, size=key.chunk_bytes(chunk))

    requests = (request(key, chunk) for key in keys for chunk in key.chunks)
    keys_done = 0
    try:
        with closing(calls.in_waves(f"reading the state of {listed(keys)}", requests)) as answers:
            for key in keys:
                yield key, list(islice(answers, len(key.chunks)))
                keys_done += 1
    except OperationTimeoutError:
        if not timeout:
            raise

        # Another rank has not come as far as this one, and never will. Read the state as it is.
        yield from _read_keys(calls, keys[keys_done:], values, 0.0)


class KeyState(NamedTuple):
    """The state of one key that is to be written to the servers with `WriteState`.

    Attributes:
        arrays: The key's arrays by name. Only those that belong on the servers are sent. An optimizer that gets no
            state starts from scratch.
        step: The number of the optimizer's updates. With None, only the value is set, and nothing else changes.
        round_offset: The number of rounds that the training had before this job.
    """

    key: DistKey
    arrays: Arrays
    step: int | None
    round_offset: int | None = None


def write_states(calls: OperationRunner, keys: Sequence[DistKey], states: Iterable[KeyState]) -> None:
    """Send `states`, which belong to some of the `keys`, to the servers chunk by chunk, and wait for the answers.

    The states are consumed one by one, so they may be made as they are needed.
    """

    def requests() -> Iterator[Request]:
        """Yield a `WriteState` request for each chunk of each dense key. Row-sparse keys are written directly."""
        for key, arrays, step, round_offset in states:
            if isinstance(key, RowKey):
                write_table(calls, key, arrays, step, round_offset)
                continue

            flats = {name: array.reshape(-1) for name, array in arrays.items() if name.startswith(ON_SERVERS)}
            for chunk in key.chunks:
                message = WriteState(
                    sequence=0,
                    rank=key.rank,
                    key=key.key,
                    chunk=chunk,
                    names=list(flats),
                    dtypes=[flat.dtype.name for flat in flats.values()],
                    step=step,
                    earlier=round_offset,
                )
                frames = [as_bytes_view(flat[key.part(chunk)].copy()) for flat in flats.values()]
                yield Request(server_address(key.server(chunk)), message, frames, size=key.chunk_bytes(chunk))

    calls.run_in_waves(f"writing the state of {listed(keys)}", requests())


def set_values(calls: OperationRunner, values: Sequence[tuple[DistKey, Any]], reset_optimizer: bool) -> None:
    """Replace the values of keys on the servers. With `reset_optimizer`, also reset their optimizer state.

    This sends host copies chunk by chunk, waits for the answers, and logs the progress if it takes long.
    """
    keys = [key for key, _ in values]
    step = 0 if reset_optimizer else None
    states = (
        KeyState(key, {VALUE: host_view(array, key.key, key.dtype)}, step, key.encoder.earlier) for key, array in values
    )
    with calls.reporting_progress("sending values", sum(key.nbytes for key in keys)):
        write_states(calls, keys, states)
