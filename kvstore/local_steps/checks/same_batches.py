"""`SameBatchCheck`: refuses a job of local steps in which several workers train on the same batches."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from kvstore.errors import ConfigError
from kvstore.group.fingerprints import as_fingerprint, block_sums
from kvstore.group.identical_batches import describe_identical, may_refuse, push_name
from kvstore.local_steps.arrays import Arrays, flatten, read
from kvstore.piggyback import Piggyback
from kvstore.store import Array, KVStore
from kvstore.values.dtypes import NDArray

STEPS = 2
"""The number of steps that are compared. They follow the first step, whose batch may be a dummy."""
_NUMBERS = 4
"""The numbers that a row holds for each of those steps. Every round carries the table, so it is kept small."""
_ARRAYS = 8
_ELEMENTS = 1024
"""A step's sample covers about `_ARRAYS` arrays, and about `_ELEMENTS` elements of each."""


class SameBatchCheck(Piggyback):
    """A piggyback that carries fingerprints of each worker's first steps, once.

    So all workers learn in the same round if two of them train on the same batches, also if that round is the only
    one. This class samples the updates of the weights. A binding that sees the gradients samples those instead, since
    weight decay alone gives all workers equal updates too.
    """

    def __init__(self, store: KVStore) -> None:
        """Create an empty table."""
        super().__init__("first gradients", (store.num_slots, STEPS * _NUMBERS), np.int32)
        self._store = store
        self._samples: list[Array] = []
        """Some elements of each observed step's update or gradients."""
        self._weights: NDArray | None = None
        """The sampled weights from which the script takes its next step."""
        self._is_done = store.num_slots == 1 or not may_refuse()
        self._refusal = ""

    @property
    def wants_sample(self) -> bool:
        """Whether the next step has to be sampled."""
        is_intended = getattr(self._store, "expects_identical_pushes", False)
        return not (self._is_done or is_intended) and len(self._samples) < STEPS

    def before_update(self, arrays: Arrays) -> None:
        """Sample the weights from which the script takes its next step, if that step is compared."""
        self._weights = _sample_weights(arrays) if self.wants_sample else None

    def after_update(self, arrays: Arrays) -> None:
        """Sample the change of the weights since `before_update`, if they are still the same arrays."""
        if self._weights is None:
            return

        weights = _sample_weights(arrays)
        if weights.shape == self._weights.shape and weights.size:
            self._samples.append(weights - self._weights)
        self._weights = None

    def before_round(self) -> NDArray:
        """Return the table to push. This worker's row is filled once, in the first round after the observed steps."""
        self.own = np.zeros_like(self.own)
        if self._is_done or len(self._samples) < STEPS:
            return self.own

        self._is_done = True
        fingerprints = [as_fingerprint(block_sums(sample, np)) for sample in self._host_samples()]
        if all(fingerprints):
            numbers = [sum(sums[start::_NUMBERS]) for sums in filter(None, fingerprints) for start in range(_NUMBERS)]
            self.own[self._store.rank] = np.array(numbers, np.float32).view(np.int32)
        return self.own

    def after_round(self) -> None:
        """Compare the rows of the round. `check` raises the result, since one call may end a further round before."""
        super().after_round()
        fingerprints = {}
        for rank in np.flatnonzero(self.result.any(axis=1)).tolist():
            steps = self.result[rank].view(np.float32).reshape(STEPS, _NUMBERS).tolist()
            fingerprints[rank] = {push_name("gradients", step): numbers for step, numbers in enumerate(steps)}
        self._refusal = self._refusal or describe_identical(fingerprints, is_refusal=True)

    def check(self) -> None:
        """Raise ConfigError if a round has shown workers that train on the same batches."""
        if self._refusal:
            raise ConfigError(self._refusal)

    def _host_samples(self) -> Iterable[NDArray]:
        """Return the samples as NumPy arrays."""
        return self._samples


def some_arrays(arrays: list[Array]) -> list[Array]:
    """Return the evenly spaced entries of `arrays` that a sample covers."""
    return arrays[:: max(len(arrays) // _ARRAYS, 1)]


def some_elements(flat: Array) -> Array:
    """Return a view of the evenly spaced elements of a flat array that a sample covers."""
    return flat[:: max(len(flat) // _ELEMENTS, 1)]


@np.errstate(all="ignore")
def _sample_weights(arrays: Arrays) -> NDArray:
    """Return a flat copy of some elements of `arrays`, in an order that depends only on their names."""
    named = flatten(arrays)
    keys = some_arrays(sorted(named, key=str))
    parts = {
        key: some_elements(array.ravel()).astype(np.float64) for key, array in read({key: named[key] for key in keys})
    }
    return np.concatenate([np.empty(0), *(parts[key] for key in keys)])
