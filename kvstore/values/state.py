"""The state of a key: one dictionary of named arrays, the same in local stores, on servers and in the file of `save`.

| name               | array                                                                                    |
|--------------------|------------------------------------------------------------------------------------------|
| 'value'            | what `pull` returns                                                                      |
| 'master'           | what sums and updates are made on, where the value is an approximation of it: float32    |
|                    | behind half precision, and the optimizer's own value where pulls are compressed          |
| 'unsent'           | on servers: what compressed pulls of sums have left out, a part of the next sum; flat    |
| 'state/NAME'       | one array of the optimizer, named as in `Optimizer.create_state`                         |
| 'residual'         | float32: the gradient that compression has not sent yet                                  |
| 'codec/NAME'       | what compression remembers besides, named as in `KeyEncoder.state`                       |
| 'codec/kept:RANK'  | on servers: the sum of all increments that RANK pushed under a codec that sends only the |
|                    | changes of its gradient (ef21); RANK is -1 for all ranks of a synchronous key together   |
| 'codec/kept/COUNT' | in a local store: the same, of the first COUNT arrays of each push                       |

The arrays of a row-sparse key may be `Streamed`, so that the table is never held in memory a second time.

Residuals and 'codec/NAME' belong to one worker each. A local store has them for each position in the list of pushed
arrays: it concatenates the residuals, and names the others 'codec/POSITION/NAME'.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from kvstore.errors import CheckpointError
from kvstore.shared_types import Frame, Key
from kvstore.values.dtypes import from_bytes, named_dtype

type Arrays = dict[str, np.ndarray[Any, Any]]

VALUE = "value"
MASTER = "master"
UNSENT = "unsent"
RESIDUAL = "residual"
OPTIMIZER = "state/"
CODEC = "codec/"
INCREMENTS = "codec/kept"
SERVER_INCREMENTS = f"{INCREMENTS}:"
LOCAL_INCREMENTS = f"{INCREMENTS}/"
ON_SERVERS = (VALUE, MASTER, UNSENT, OPTIMIZER, SERVER_INCREMENTS)
"""The names of arrays that servers hold begin with one of these."""


def from_frames(key: Key, names: Sequence[str], dtypes: Sequence[str], frames: Sequence[Frame]) -> Arrays:
    """Return the flat arrays that a message carries, by name, as views of its frames.

    Raise CheckpointError if the numbers of names, dtypes and frames differ.
    """
    if not len(names) == len(dtypes) == len(frames):
        raise CheckpointError(f"key {key!r}: {len(names)} parts, {len(frames)} frames", key=key)
    named = zip(names, dtypes, frames, strict=True)
    return {name: from_bytes(frame, named_dtype(dtype, key)) for name, dtype, frame in named}


def below(prefix: str, arrays: Mapping[str, np.ndarray[Any, Any]]) -> Arrays:
    """Return the arrays whose names begin with `prefix`, under the rest of their names."""
    return {name.removeprefix(prefix): array for name, array in arrays.items() if name.startswith(prefix)}


def prefixed(prefix: str, arrays: Mapping[str, np.ndarray[Any, Any]]) -> Arrays:
    """Return `arrays` with `prefix` added to each name. This is the inverse of `below`."""
    return {prefix + name: array for name, array in arrays.items()}


def joined(shape: tuple[int, ...], chunks: Sequence[tuple[int, Mapping[str, np.ndarray[Any, Any]]]]) -> Arrays:
    """Assemble a key's arrays from `chunks`, which pairs the index of each chunk's first element with its arrays.

    If a chunk lacks an array that others have, its part is zero. If it lacks the master, its value is used instead. The
    value and the master get the key's shape, and all other arrays stay flat.
    """
    joint: Arrays = {}
    for start, arrays in chunks:
        for name, array in arrays.items():
            if name not in joint:
                joint[name] = np.zeros(math.prod(shape), array.dtype)
            joint[name][start : start + array.size] = array

    # Where only some chunks have master weights, the values of the others stand in for them.
    for start, arrays in chunks if MASTER in joint else ():
        if MASTER not in arrays:
            joint[MASTER][start : start + arrays[VALUE].size] = arrays[VALUE]
    return joint | {name: joint[name].reshape(shape) for name in (VALUE, MASTER) if name in joint}
