"""Reads a chunk's state for `save`, and restores it for `load`. `kvstore/values/state` names the arrays.

A message can set only those arrays of optimizer state that the installed optimizer itself creates.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from kvstore.errors import CheckpointError
from kvstore.network.messages import ReadState, State, WriteState
from kvstore.optimizer.spec import Optimizer
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.dtypes import accumulator, as_bytes_view, is_float
from kvstore.values.state import MASTER, OPTIMIZER, SERVER_INCREMENTS, UNSENT, VALUE, Arrays, below, from_frames

# The name ends in a rank, or in -1 for JOINT.
_INCREMENTS = re.compile(re.escape(SERVER_INCREMENTS) + "(-1|[0-9]{1,7})")


def held_arrays(chunk: StoredChunk) -> Arrays:
    """Return a chunk's arrays by name: its value, master weights, residual, increments and optimizer state.

    The master weights are omitted if they are the value. Only the optimizer's arrays are copied, because they change in
    place.
    """
    arrays: Arrays = {VALUE: chunk.value}
    if chunk.master is not chunk.value:
        arrays[MASTER] = chunk.master
    if chunk.unsent is not None:
        arrays[UNSENT] = chunk.unsent
    arrays |= {f"{SERVER_INCREMENTS}{rank}": array for rank, array in chunk.increments.items()}
    return arrays | {OPTIMIZER + name: array.copy() for name, array in (chunk.state or {}).items()}


def read_state(sender: str, message: ReadState, chunk: StoredChunk) -> Send:
    """Build the `State` reply to `ReadState`, with the chunk's step and round counts and one frame per array.

    Unless the message asks for `values`, only the optimizer's arrays are sent.
    """
    arrays = held_arrays(chunk)
    if not message.values:
        arrays = {name: array for name, array in arrays.items() if name.startswith(OPTIMIZER)}

    state = State(
        sequence=message.sequence,
        key=message.key,
        chunk=message.chunk,
        step=chunk.step,
        names=list(arrays),
        dtypes=[array.dtype.name for array in arrays.values()],
        round=chunk.round,
    )
    return Send(sender, state, [as_bytes_view(array) for array in arrays.values()])


def write_state(
    message: WriteState,
    frames: Sequence[Frame],
    stored: StoredKey,
    chunk: StoredChunk,
    optimizer: Optimizer[Any] | None,
) -> None:
    """Restore a chunk's value, optimizer state and step count from the arrays of a `WriteState` message.

    If none of the arrays belongs to the optimizer, its state is reset. A message without a `step` sets only the value.
    `StoredChunk` describes the arrays.

    Raises:
        CheckpointError: The names, sizes or dtypes do not fit the key or the optimizer. Nothing is changed.
    """
    # Copy the arrays out of the frames, and validate them all before the chunk changes.
    received = from_frames(message.key, message.names, message.dtypes, frames)
    arrays = {name: array.copy() for name, array in received.items()}
    saved_state = below(OPTIMIZER, arrays)
    state_arrays = _fresh_state(stored, chunk, optimizer, message) if saved_state else {}
    _check(message, arrays, chunk, state_arrays)

    value = arrays.get(VALUE)
    if value is not None:
        master = arrays.get(MASTER, value.astype(accumulator(value.dtype), copy=False))

        # Without a step count, only the value is set, and the optimizer's state stays.
        if message.step is None:
            chunk.set_value(master)
            return
        chunk.set_value(master, value, unsent=arrays.get(UNSENT))
        chunk.increments = {int(rank): array for rank, array in below(SERVER_INCREMENTS, arrays).items()}

    # Copy in place, because the arrays may be views of the whole key's state.
    for name, array in saved_state.items():
        state_arrays[name][...] = array
    chunk.state = state_arrays or None
    if not saved_state:
        stored.state = None

    chunk.start_counting(message.step or 0)
    stored.earlier = message.earlier


def _check(message: WriteState, arrays: Arrays, chunk: StoredChunk, fresh: Arrays) -> None:
    """Raise `CheckpointError` unless the names, sizes and dtypes of `arrays` fit the chunk and the optimizer.

    `fresh` has the state arrays that the optimizer expects. A message without a step may have only the value and the
    master weights.
    """
    expected = {VALUE: chunk.value, **{OPTIMIZER + name: array for name, array in fresh.items()}}
    if is_float(chunk.value.dtype) and VALUE in arrays:
        expected[MASTER] = expected[UNSENT] = chunk.master

    if message.step is None and (VALUE not in arrays or not arrays.keys() <= {VALUE, MASTER}):
        raise CheckpointError(f"key {message.key!r}: without a step count, only the value can be set", key=message.key)

    for name, array in arrays.items():
        # A running sum of increments may exist for any rank, so its name is matched by a pattern.
        reference = chunk.master if _INCREMENTS.fullmatch(name) else expected.get(name)
        if reference is None:
            raise CheckpointError(
                f"key {message.key!r}: unexpected array {name!r}, expected one of {', '.join(expected)}",
                key=message.key,
            )
        if array.dtype != reference.dtype or array.size != reference.size:
            raise CheckpointError(
                f"key {message.key!r}, chunk {message.chunk}: {name} has {array.size} elements of {array.dtype}, "
                f"expected {reference.size} of {reference.dtype}",
                key=message.key,
            )


def _fresh_state(
    stored: StoredKey, chunk: StoredChunk, optimizer: Optimizer[Any] | None, message: WriteState
) -> Arrays:
    """Return the arrays into which a chunk's optimizer state is restored.

    They are newly created, or are views of the whole key's state if the key is updated whole. That state is created and
    set as `stored.state` if there is none yet. Raises `CheckpointError` if no optimizer is set, or if such a key lacks
    chunks.
    """
    if optimizer is None:
        raise CheckpointError(
            f"key {message.key!r}: received optimizer state, but no optimizer is set", key=message.key
        )

    if not stored.on_one_server:
        return optimizer.create_state(chunk.master.size, chunk.master.dtype)

    if stored.state is None:
        if not stored.complete:
            raise CheckpointError(f"key {message.key!r}: not all of its chunks have a value", key=message.key)
        stored.state = optimizer.create_state(stored.elements, chunk.master.dtype)
    return {name: array[chunk.span] for name, array in stored.state.items()}
