"""The short way for calls with small keys, as MXNet's scripts make for each key of a model or for a list of them.

The general way takes keys of any size, in arrays of any library and on any device. For a key of a thousand elements its
preparation takes longer than the encoding. Here each key is dense and has a single chunk, and one array that needs no
conversion. Anything else, including every mistake in the arguments, goes the general way.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from kvstore.compression.codec import LEAST_CHUNK
from kvstore.compression.encoder import Prepared
from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Pull
from kvstore.values.arrays import flat_memory
from kvstore.values.dtypes import NDArray
from kvstore.values.keys import KeyTable

_BYTES = np.dtype(np.uint8)


class Single(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A key, and a flat view of the caller's `array` for it."""

    key: DistKey
    flat: NDArray
    array: Any

    def part(self, priority: int) -> Pull:
        """Return the part that fills the array with the value after all pushes of this worker."""
        key = self.key
        entry, target = key.pull_entry(0), self.flat.view(_BYTES)
        return Pull(key.server(0), entry, target, priority, key.receiver, key.counters, key.contribution)

    def finish(self) -> Any:
        self.key.counters.pulls += 1
        return self.array


def single(keys: KeyTable[DistKey], name: object, array: Any, may_allocate: bool = False) -> Single | None:
    """Return the key and the array of a call with one key that can go the short way.

    With `may_allocate`, a key of NumPy's gets a new array in place of None.
    """
    key = keys.get(name) if type(name) is int or type(name) is str else None
    if key is None or not key.is_small or key.has_aborted_residual:
        return None
    if array is None and may_allocate and key.template.kind == "numpy":
        array = np.empty(key.template.shape, key.dtype)
    flat = flat_memory(array, key.template)
    return None if flat is None else Single(key, flat, array)


def singles(keys: KeyTable[DistKey], names: object, arrays: Any) -> list[Single]:
    """As `single`, for one key or a list. It is empty if the call has to go the general way.

    The pulls of a list are sent after its last push, so its keys must be small enough to be encoded quickly.
    """
    if type(names) is not list:
        return [] if (one := single(keys, names, arrays)) is None else [one]
    if type(arrays) is not list or len(arrays) != len(names):
        return []
    found: dict[DistKey, Single] = {}
    for name, array in zip(names, arrays, strict=True):
        one = single(keys, name, array)
        if one is None or one.key.elements >= LEAST_CHUNK or one.key in found:
            return []
        found[one.key] = one
    return list(found.values())


def prepare_all(gradients: Sequence[Single], policy: CompressionPolicy | None) -> list[Prepared]:
    """Check the arrays as the next round's gradients, as `Preparer.prepare_round` does."""
    prepared = []
    for gradient in gradients:
        key = gradient.key
        key.contribution = None
        prepared.append(
            key.encoder.prepare(gradient.flat, RAW if policy is None else key.params(policy), key.round + 1)
        )
    if policy is not None:
        policy.watch.look(prepared)
    return prepared
