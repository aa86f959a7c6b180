"""Writes a store's keys to a checkpoint, and validates one against a store. Local and distributed stores share it.

Loading installs the file's optimizer. If it has none, the store's stays, and must match any state in the file.
`load_state` checks everything that could be wrong with a file, so that nothing has changed when it is refused.
"""

from __future__ import annotations

import logging
import math
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, TypeAlias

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

Extent: TypeAlias = tuple[tuple[int, ...], DType]
"""Shape and element type of a key."""

UNEVEN = "uneven"
"""In `Checkpoint.extra`, of a job that lost a worker within a step: rounds, as text, to lists of keys."""
NAMED = 5  # keys that a warning lists for each round


def save_state(
    path: str | os.PathLike[str], checkpoint: Checkpoint, spec: OptimizerSpec | None, dump_optimizer: bool = True
) -> None:
    """Write keys to a file, with the name of the optimizer whose state they hold and, if wanted, its specification.

    Raises CheckpointError: the file cannot be written; an older one is unchanged.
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
    """Read a checkpoint that fits a store; return it, and the optimizer to continue with.

    With `values`, it has a value for each key that is to be restored, and other keys are left alone.

    Args:
        keys: those of the store.
        installed: its optimizer, which stays where the file holds none.
        values: False: the optimizer, its arrays and steps are taken alone, whatever else the file holds.
        create: the store creates the keys that it lacks.
        tables: its row-sparse keys, each with its own optimizer, if any. `own_optimizers` returns those of the file.

    Raises:
        CheckpointError: the file is damaged, or does not fit. ConfigError: it needs an optimizer, and there is none.
    """
    path = str(source)
    checkpoint = source.read()
    _warn_of_rounds(path, checkpoint)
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
    optimizer = _optimizer_in(path, checkpoint) or installed
    for key in checkpoint.tables.keys() - tables.keys():
        make_dense(path, checkpoint, key)
    in_force = {key: rule for key, rule in tables.items() if rule is not None} | own_optimizers(path, checkpoint)
    apart = [key for key in checkpoint.steps if key in in_force or checkpoint.has_own_optimizer(key)]
    groups = [(share_of(checkpoint, [key], own=True), in_force.get(key)) for key in apart]
    others = [key for key in {**checkpoint.arrays, **checkpoint.steps} if key not in apart]
    for share, rule in [*groups, (share_of(checkpoint, others), optimizer)]:
        check_states(path, share, keys, rule)
        for key in share.steps if share.optimizer_name is None and rule is not None else ():
            del checkpoint.steps[key]  # they counted plain sums, so the optimizer starts at step 0
    return checkpoint, optimizer


def convert_global_weights(checkpoint: Checkpoint, keys: Mapping[Key, Extent]) -> None:
    """Give a checkpoint of local steps the precision of these keys, which follows the job's first machine."""
    if checkpoint.optimizer_name != "diloco":
        return
    for key, (_, dtype) in keys.items():
        arrays = checkpoint.arrays.get(key, {})
        saved = arrays[VALUE].dtype if VALUE in arrays else dtype
        if saved != dtype and is_float(saved) and is_float(dtype) and key not in checkpoint.tables:
            arrays.pop(MASTER, None)  # the workers' progress counts from the value
            for name, array in arrays.items():
                arrays[name] = rounded(np.asarray(array), dtype if name == VALUE else accumulator(dtype))


def share_of(checkpoint: Checkpoint, keys: Sequence[Key], own: bool = False) -> Checkpoint:
    """Return the arrays and steps of some keys, and the name of their optimizer: with `own`, that of the first key."""
    table = checkpoint.tables.get(keys[0], SavedTable()) if own else SavedTable()
    return Checkpoint(
        arrays={key: checkpoint.arrays[key] for key in keys if key in checkpoint.arrays},
        steps={key: checkpoint.steps[key] for key in keys if key in checkpoint.steps},
        optimizer_name=table.optimizer_name or checkpoint.optimizer_name,
    )


def saved_table(spec: OptimizerSpec | None, dump_optimizer: bool = True) -> SavedTable:
    """Return the entry of `Checkpoint.tables` for a row-sparse key with this optimizer of its own."""
    if spec is None:
        return SavedTable()
    return SavedTable(msgspec.to_builtins(spec) if dump_optimizer else None, spec.name)


def own_optimizers(path: str, checkpoint: Checkpoint) -> dict[Key, Optimizer[Any]]:
    """Return the optimizers that the file specifies for single keys. Raises CheckpointError."""
    found = {key: _optimizer_in(path, table) for key, table in checkpoint.tables.items()}
    return {key: rule for key, rule in found.items() if rule is not None}


def make_dense(path: str, checkpoint: Checkpoint, key: Key) -> None:
    """Read the arrays of a saved row-sparse key into memory, for a store in which that key is dense."""
    if checkpoint.has_own_optimizer(key):
        text = f"key {key!r} has its own optimizer there: initialize it as a row-sparse key first"
        raise CheckpointError(f"{path}: {text}", path=path, key=key)
    del checkpoint.tables[key]
    if key in checkpoint.arrays:
        checkpoint.arrays[key] = {name: np.asarray(array) for name, array in checkpoint.arrays[key].items()}


def optimizer_part(checkpoint: Checkpoint) -> Checkpoint:
    """Return what `save_optimizer_states` keeps of everything."""
    states = {key: prefixed(OPTIMIZER, below(OPTIMIZER, arrays)) for key, arrays in checkpoint.arrays.items()}
    return Checkpoint(
        arrays={key: state for key, state in states.items() if state},
        steps=checkpoint.steps,
        optimizer=checkpoint.optimizer,
        optimizer_name=checkpoint.optimizer_name,
        tables=checkpoint.tables,
    )


def filled_encoder(path: str, encoder: KeyEncoder, saved: Mapping[str, NDArray]) -> KeyEncoder:
    """Load a result of `KeyEncoder.state` into an encoder, and return it. Raises CheckpointError with the path."""
    try:
        encoder.load_state(saved)
    except CheckpointError as error:
        raise CheckpointError(f"{path}: {error}", path=path, key=encoder.key) from error
    return encoder


def note_rounds(checkpoint: Checkpoint, rounds: Mapping[Key, set[int]]) -> None:
    """Record in the checkpoint if chunks differ in round. `rounds`: of each key's chunks; 0 for never pushed."""
    keys: defaultdict[str, list[Key]] = defaultdict(list)
    for key, found in sorted(rounds.items(), key=lambda item: (min(item[1]), max(item[1]))):
        if max(found):
            keys[str(max(found)) if len(found) == 1 else f"{min(found)} to {max(found)}"].append(key)
    if len(keys) > 1 or any(len(found) > 1 for found in rounds.values()):
        checkpoint.extra[UNEVEN] = dict(keys)


def _warn_of_rounds(path: str | os.PathLike[str], checkpoint: Checkpoint) -> None:
    uneven = checkpoint.extra.get(UNEVEN)
    if not isinstance(uneven, dict):
        return
    groups = [
        f"round {number}: {', '.join(map(repr, keys[:NAMED]))}{f' and {len(keys) - NAMED} more' * (len(keys) > NAMED)}"
        for number, keys in uneven.items()
    ]
    log.warning(
        "%s contains a step that was interrupted when a worker was lost: it was applied to some values but not to "
        "others (%s). Use an earlier checkpoint for a consistent state",
        os.fspath(path),
        "; ".join(groups),
    )


def _optimizer_in(path: str, checkpoint: Checkpoint | SavedTable) -> Optimizer[Any] | None:
    if checkpoint.optimizer is None:
        return None
    try:
        return create_optimizer(msgspec.convert(checkpoint.optimizer, OptimizerSpec))
    except (KVStoreError, msgspec.ValidationError) as error:
        raise CheckpointError(f"{path} contains an optimizer that cannot be used here: {error}", path=path) from error


def _keys_in(path: str, checkpoint: Checkpoint) -> dict[Key, Extent]:
    """The file's keys, which have to be such as a store can have."""
    try:
        keys_of(list(checkpoint.arrays))
    except ParameterError as error:
        raise CheckpointError(f"{path} contains invalid keys: {error}", path=path) from error
    values = {key: arrays[VALUE] for key, arrays in checkpoint.arrays.items() if VALUE in arrays}
    return {key: (value.shape, value.dtype) for key, value in values.items()}


def _keys_to_restore(source: Source, checkpoint: Checkpoint, keys: Mapping[Key, Extent]) -> dict[Key, Extent]:
    """Return the store's keys that the checkpoint must have, and drop from it those that do not matter."""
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
    """Raise CheckpointError unless the file holds values of exactly these keys."""
    for key in (*keys, *checkpoint.arrays):
        arrays = checkpoint.arrays.get(key, {})
        if VALUE not in arrays or key not in keys:
            where = "this store: call init for it first" if VALUE in arrays else "the file"
            raise CheckpointError(f"{path}: key {key!r} is not in {where}", path=path, key=key)
        value, (shape, dtype) = arrays[VALUE], keys[key]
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
    """Raise unless this optimizer is the one whose state was saved, and the state fits its keys."""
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
    for key in {**checkpoint.steps, **states}:
        summed = key in keys and not is_float(keys[key][1])  # optimizers skip integer and bool keys
        summed |= key not in keys and is_scratch(checkpoint, key)  # a job of one worker has no flags
        if not states.get(key) and (summed or optimizer.resumes_without_state or not checkpoint.steps.get(key)):
            continue
        if key not in keys:
            text = f"{path} contains optimizer state for key {key!r}, which is not initialized: call init for it first"
            raise CheckpointError(text, path=path, key=key)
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
    texts = (f"{name} {shape} of {dtype.name}" for name, (shape, dtype) in sorted(arrays.items()))
    return f"[{', '.join(texts)}]"
