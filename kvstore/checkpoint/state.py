"""Writes a store's keys to a checkpoint, and validates a checkpoint against a store, whether local or distributed.

Loading installs the file's optimizer. If the file has none, the store's optimizer stays, and must match any state in
the file. `load_state` checks everything that could be wrong with a file, so that nothing has changed when it is
refused.
"""

from __future__ import annotations

import logging
import math
import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import msgspec
import numpy as np

from kvstore.checkpoint.format import Checkpoint, SavedTable, write_checkpoint
from kvstore.checkpoint.layouts import SavedFile, Source, is_scratch
from kvstore.compression.encoder import KeyEncoder
from kvstore.errors import CheckpointError, ConfigError, KVStoreError, ParameterError
from kvstore.optimizer.spec import Optimizer, OptimizerSpec, create_optimizer
from kvstore.shared_types import Key
from kvstore.values.dtypes import DType, NDArray, accumulator, is_float, rounded
from kvstore.values.keys import keys_of
from kvstore.values.state import MASTER, OPTIMIZER, VALUE, below, prefixed

log = logging.getLogger("kvstore")

type Extent = tuple[tuple[int, ...], DType]
"""The shape and the dtype of a key."""

UNEVEN = "uneven"
"""The entry of `Checkpoint.extra` that says that the keys were at different rounds, after the loss of a worker.

It maps rounds, as text, to lists of keys.
"""
MAX_KEYS_LISTED = 5  # The maximum number of keys that a warning lists for each round.


def save_state(
    path: str | os.PathLike[str], checkpoint: Checkpoint, spec: OptimizerSpec | None, dump_optimizer: bool = True
) -> None:
    """Write `checkpoint` to `path` with the name of the optimizer `spec`, and with `dump_optimizer` its settings.

    The optimizer's fields are set on `checkpoint` itself, unless `spec` is None.

    This warns if the keys are at different rounds.

    Raises:
        CheckpointError: The file cannot be written. An older file is unchanged.
    """
    if spec is not None:
        checkpoint.optimizer_name = spec.name
        checkpoint.optimizer = msgspec.to_builtins(spec) if dump_optimizer else None
    write_checkpoint(path, checkpoint)
    _warn_of_rounds(path, checkpoint)


def load_state(
    source: Source,
    keys: Mapping[Key, Extent],
    installed: Optimizer[Any] | None,
    *,
    values: bool = True,
    create: bool = False,
    tables: Mapping[Key, Optimizer[Any] | None] = MappingProxyType({}),
) -> tuple[Checkpoint, Optimizer[Any] | None]:
    """Read a checkpoint and validate it against a store. Return it, and the optimizer to continue with.

    The store is not changed. With `values`, the result has a value for each key that is to be restored, and other keys
    are left alone.

    Args:
        source: The checkpoint to read.
        keys: The shape and dtype of each of the store's keys.
        installed: The store's optimizer, which stays if the file holds none.
        values: If False, only the optimizer, its arrays and the steps are taken, whatever else the file holds.
        create: Whether the store creates the keys that it lacks.
        tables: The store's row-sparse keys, each with its own optimizer or None. `own_optimizers` returns the file's.

    Raises:
        CheckpointError: The file is damaged, or does not fit the store.
        ConfigError: The file needs an optimizer, and none is set.
    """
    path = str(source)
    checkpoint = source.read()
    _warn_of_rounds(path, checkpoint)

    # Decide which keys are restored. A store that creates keys also takes those that only the file has.
    if create:
        tables = {key: None for key in checkpoint.tables if key not in keys} | dict(tables)
    if values:
        keys = _keys_in(path, checkpoint) | dict(keys) if create else keys
        keys = _keys_to_restore(source, checkpoint, keys)
        convert_global_weights(checkpoint, keys)
        _check_values(path, checkpoint, keys)
    else:
        checkpoint = optimizer_part(checkpoint)
        if checkpoint.optimizer_name is None and not any(map(checkpoint.has_own_optimizer, checkpoint.tables)):
            raise CheckpointError(
                f"{path} contains no optimizer state: no optimizer was set when it was saved", path=path
            )

    # A row-sparse key of the file that is dense in this store is converted.
    optimizer = _optimizer_in(path, checkpoint) or installed
    for key in checkpoint.tables.keys() - tables.keys():
        make_dense(path, checkpoint, key)

    # Check the state of each key that has its own optimizer separately, and that of all other keys together.
    key_optimizers = {key: rule for key, rule in tables.items() if rule is not None} | own_optimizers(path, checkpoint)
    separate_keys = [key for key in checkpoint.steps if key in key_optimizers or checkpoint.has_own_optimizer(key)]
    groups = [(share_of(checkpoint, [key], own=True), key_optimizers.get(key)) for key in separate_keys]
    others = [key for key in {**checkpoint.arrays, **checkpoint.steps} if key not in separate_keys]
    for share, rule in [*groups, (share_of(checkpoint, others), optimizer)]:
        check_states(path, share, keys, rule)
        for key in share.steps if share.optimizer_name is None and rule is not None else ():
            del checkpoint.steps[key]  # These steps counted plain sums, so the optimizer starts at step 0.
    return checkpoint, optimizer


def check_trainable(path: str, checkpoint: Checkpoint, trainable_keys: Iterable[Key]) -> None:
    """Raise `CheckpointError` if one of a store's `trainable_keys` was saved with `trainable=False`.

    The optimizer and the codec would otherwise begin to act on a key that holds a metric.
    """
    for key in trainable_keys:
        if key in checkpoint.untrainable:
            raise CheckpointError(
                f"{path}: key {key!r} was saved with trainable=False, but is trainable in this store: pass "
                "trainable=False to its init or broadcast",
                path=path,
                key=key,
            )


def convert_global_weights(checkpoint: Checkpoint, keys: Mapping[Key, Extent]) -> None:
    """Convert, in place, the floating-point arrays of a DiLoCo checkpoint to the dtypes of `keys`.

    The keys' precision follows the job's first machine, and so may differ from the saved one. A converted key loses its
    master weights. Checkpoints of other optimizers are left unchanged.
    """
    if checkpoint.optimizer_name != "diloco":
        return

    for key, (_, dtype) in keys.items():
        arrays = checkpoint.arrays.get(key, {})
        saved_dtype = arrays[VALUE].dtype if VALUE in arrays else dtype
        if saved_dtype != dtype and is_float(saved_dtype) and is_float(dtype) and key not in checkpoint.tables:
            arrays.pop(MASTER, None)  # The workers' progress is measured from the value.
            for name, array in arrays.items():
                arrays[name] = rounded(np.asarray(array), dtype if name == VALUE else accumulator(dtype))


def share_of(checkpoint: Checkpoint, keys: Sequence[Key], own: bool = False) -> Checkpoint:
    """Return a checkpoint with only the arrays and steps of `keys`, and the name of their optimizer.

    The arrays are shared with `checkpoint`, not copied.

    With `own`, that is the first key's own optimizer, if it has one.
    """
    table = checkpoint.tables.get(keys[0], SavedTable()) if own else SavedTable()
    return Checkpoint(
        arrays={key: checkpoint.arrays[key] for key in keys if key in checkpoint.arrays},
        steps={key: checkpoint.steps[key] for key in keys if key in checkpoint.steps},
        optimizer_name=table.optimizer_name or checkpoint.optimizer_name,
    )


def saved_table(spec: OptimizerSpec | None, dump_optimizer: bool = True) -> SavedTable:
    """Return the entry of `Checkpoint.tables` for a row-sparse key whose own optimizer is `spec`, or None.

    If `spec` is None, the result is an empty `SavedTable`.

    Without `dump_optimizer`, the entry has only the optimizer's name.
    """
    if spec is None:
        return SavedTable()
    return SavedTable(msgspec.to_builtins(spec) if dump_optimizer else None, spec.name)


def own_optimizers(path: str, checkpoint: Checkpoint) -> dict[Key, Optimizer[Any]]:
    """Create the optimizers that the file specifies for individual row-sparse keys. Raises `CheckpointError`."""
    optimizers = {key: _optimizer_in(path, table) for key, table in checkpoint.tables.items()}
    return {key: rule for key, rule in optimizers.items() if rule is not None}


def make_dense(path: str, checkpoint: Checkpoint, key: Key) -> None:
    """Turn a saved row-sparse key into a dense one, in place, by reading its arrays into memory.

    This is for a store in which that key is dense. Raises `CheckpointError` if the key has its own optimizer in the
    file.
    """
    if checkpoint.has_own_optimizer(key):
        text = f"key {key!r} has its own optimizer in this checkpoint: initialize it as a row-sparse key first"
        raise CheckpointError(f"{path}: {text}", path=path, key=key)

    del checkpoint.tables[key]
    if key in checkpoint.arrays:
        checkpoint.arrays[key] = {name: np.asarray(array) for name, array in checkpoint.arrays[key].items()}


def optimizer_part(checkpoint: Checkpoint) -> Checkpoint:
    """Return the part of `checkpoint` that `save_optimizer_states` keeps: the optimizer, its state and the steps.

    The result is a new `Checkpoint` that shares its data with the argument. It includes the table entries, and omits
    the keys' values.
    """
    states = {key: prefixed(OPTIMIZER, below(OPTIMIZER, arrays)) for key, arrays in checkpoint.arrays.items()}
    return Checkpoint(
        arrays={key: state for key, state in states.items() if state},
        steps=checkpoint.steps,
        optimizer=checkpoint.optimizer,
        optimizer_name=checkpoint.optimizer_name,
        tables=checkpoint.tables,
    )


def filled_encoder(path: str, encoder: KeyEncoder, saved: Mapping[str, NDArray]) -> KeyEncoder:
    """Load `saved`, a result of `KeyEncoder.state`, into `encoder`, and return the encoder.

    A `CheckpointError` is raised again with the file's `path`.
    """
    try:
        encoder.load_state(saved)
    except CheckpointError as error:
        raise CheckpointError(f"{path}: {error}", path=path, key=encoder.key) from error
    return encoder


def note_rounds(checkpoint: Checkpoint, rounds: Mapping[Key, set[int]]) -> None:
    """Record in `checkpoint.extra` which keys are at which rounds, if not all pushed chunks are at the same round.

    `rounds` has the set of the rounds of each key's chunks, with 0 for never pushed.
    """
    # Group the keys by their round, or by their range of rounds if their chunks differ.
    keys: defaultdict[str, list[Key]] = defaultdict(list)
    for key, key_rounds in sorted(rounds.items(), key=lambda item: (min(item[1]), max(item[1]))):
        if max(key_rounds):
            keys[str(max(key_rounds)) if len(key_rounds) == 1 else f"{min(key_rounds)} to {max(key_rounds)}"].append(
                key
            )
    if len(keys) > 1 or any(len(key_rounds) > 1 for key_rounds in rounds.values()):
        checkpoint.extra[UNEVEN] = dict(keys)


def _warn_of_rounds(path: str | os.PathLike[str], checkpoint: Checkpoint) -> None:
    """Log a warning if `note_rounds` has recorded that the checkpoint's keys are at different rounds."""
    uneven = checkpoint.extra.get(UNEVEN)
    if not isinstance(uneven, dict):
        return

    groups = [
        f"round {number}: {', '.join(map(repr, keys[:MAX_KEYS_LISTED]))}"
        f"{f' and {len(keys) - MAX_KEYS_LISTED} more' * (len(keys) > MAX_KEYS_LISTED)}"
        for number, keys in uneven.items()
    ]
    log.warning(
        "%s contains a step that was interrupted when a worker was lost: it was applied to some values but not to "
        "others (%s). Use an earlier checkpoint for a consistent state",
        os.fspath(path),
        "; ".join(groups),
    )


def _optimizer_in(path: str, checkpoint: Checkpoint | SavedTable) -> Optimizer[Any] | None:
    """Create the optimizer that a checkpoint or a table entry specifies, or return None if it specifies none.

    Raises `CheckpointError` if the specification cannot be used.
    """
    if checkpoint.optimizer is None:
        return None
    try:
        return create_optimizer(msgspec.convert(checkpoint.optimizer, OptimizerSpec))
    except (KVStoreError, msgspec.ValidationError) as error:
        raise CheckpointError(f"{path} contains an optimizer that cannot be used here: {error}", path=path) from error


def _keys_in(path: str, checkpoint: Checkpoint) -> dict[Key, Extent]:
    """Return the shape and dtype of each key with a value in the file. Invalid keys raise `CheckpointError`."""
    try:
        keys_of(list(checkpoint.arrays))
    except ParameterError as error:
        raise CheckpointError(f"{path} contains invalid keys: {error}", path=path) from error

    values = {key: arrays[VALUE] for key, arrays in checkpoint.arrays.items() if VALUE in arrays}
    return {key: (value.shape, value.dtype) for key, value in values.items()}


def _keys_to_restore(source: Source, checkpoint: Checkpoint, keys: Mapping[Key, Extent]) -> dict[Key, Extent]:
    """Return the store's keys that the checkpoint must restore, and drop from it the scratch keys the store lacks.

    For a file of `save`, these are all keys except scratch keys that it lacks. For a periodic checkpoint, they are the
    keys that it has. Its keys that hold sums get a value of zeros, and raise `CheckpointError` if the store lacks them.
    """
    # A *scratch* key has served only a broadcast or per-step flags, so its value is not needed.
    for key in [key for key in checkpoint.arrays if key not in keys and is_scratch(checkpoint, key)]:
        del checkpoint.arrays[key]
        checkpoint.steps.pop(key, None)

    if isinstance(source, SavedFile):
        return {key: keys[key] for key in keys if key in checkpoint.arrays or not is_scratch(checkpoint, key)}

    # A periodic checkpoint leaves out keys that were never pushed, and the values of sums of gradients.
    for key in filter(checkpoint.holds_sums, checkpoint.arrays):
        if key not in keys:
            text = f"{source}: key {key!r} is not in this store: call init for it first"
            raise CheckpointError(text, path=str(source), key=key)
        checkpoint.arrays[key].setdefault(VALUE, np.zeros(*keys[key]))
    return {key: keys[key] for key in keys if key in checkpoint.arrays}


def _check_values(path: str, checkpoint: Checkpoint, keys: Mapping[Key, Extent]) -> None:
    """Raise `CheckpointError` unless the file has values for exactly `keys`, with matching shapes and dtypes.

    Master weights are valid only for a floating-point key.
    """
    for key in (*keys, *checkpoint.arrays):
        arrays = checkpoint.arrays.get(key, {})
        if VALUE not in arrays or key not in keys:
            where = "this store: call init for it first" if VALUE in arrays else "the file"
            raise CheckpointError(f"{path}: key {key!r} is not in {where}", path=path, key=key)

        value = arrays[VALUE]
        (shape, dtype) = keys[key]
        if (value.shape, value.dtype) != (shape, dtype):
            raise CheckpointError(
                f"{path}: key {key!r} has shape {value.shape} of {value.dtype.name} in the file, but {shape} of "
                f"{dtype.name} in this store",
                path=path,
                key=key,
            )
        if MASTER in arrays and not is_float(dtype):
            raise CheckpointError(
                f"{path}: key {key!r} has a master copy, which is invalid for dtype {dtype.name}", path=path, key=key
            )


def check_states(
    path: str, checkpoint: Checkpoint, keys: Mapping[Key, Extent], optimizer: Optimizer[Any] | None
) -> None:
    """Check that `optimizer` is the one whose state the checkpoint holds, and that the state fits the keys.

    Raises:
        ConfigError: The checkpoint has optimizer state, but `optimizer` is None.
        CheckpointError: The optimizer's name differs, or a key's state arrays are missing or do not match.
    """
    saved_by = checkpoint.optimizer_name
    states = {key: below(OPTIMIZER, arrays) for key, arrays in checkpoint.arrays.items()}
    if saved_by is None and not any(states.values()):
        return

    if optimizer is None:
        raise ConfigError(
            f"{path} contains the state of the optimizer {saved_by!r}, but no optimizer is set: call "
            f"set_optimizer({saved_by!r}, ...) first"
        )
    here = optimizer.spec.name
    if saved_by != here:
        raise CheckpointError(
            f"{path} contains the state of the optimizer {saved_by!r}, but this store has {here!r}: call "
            f"set_optimizer({saved_by!r}, ...) first",
            path=path,
        )

    # A key may lack state only if it is just summed, has never been updated, or the optimizer can resume without it.
    for key in {**checkpoint.steps, **states}:
        is_summed = key in keys and not is_float(keys[key][1])  # Optimizers skip integer and bool keys.
        is_summed |= key not in keys and is_scratch(checkpoint, key)  # A job of one worker has no flags.
        if not states.get(key) and (is_summed or optimizer.resumes_without_state or not checkpoint.steps.get(key)):
            continue

        if key not in keys:
            text = f"{path} contains optimizer state for key {key!r}, which is not initialized: call init for it first"
            raise CheckpointError(text, path=path, key=key)

        # An empty state gives the names and dtypes of the optimizer's arrays, which are stored flat.
        shape, dtype = keys[key]
        found = {name: (array.shape, array.dtype) for name, array in states.get(key, {}).items()}
        fresh = optimizer.create_state(0, accumulator(dtype))
        expected = {name: ((math.prod(shape),), array.dtype) for name, array in fresh.items()}
        if found != expected:
            raise CheckpointError(
                f"{path}: the optimizer state {_described(found)} does not match key {key!r}: {here!r} expects "
                f"{_described(expected)}",
                path=path,
                key=key,
            )


def _described(arrays: Mapping[str, Extent]) -> str:
    """Format the names, shapes and dtypes of `arrays` for an error message."""
    texts = (f"{name} {shape} of {dtype.name}" for name, (shape, dtype) in sorted(arrays.items()))
    return f"[{', '.join(texts)}]"
