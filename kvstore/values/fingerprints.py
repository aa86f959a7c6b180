"""Fingerprints of a worker's first pushes, by which the scheduler finds workers that train on the same batches.

A fingerprint is a digest of a strided sample of an uncompressed push and of its sum. Samples of device arrays stay on
the device until all are taken, so the host waits for it once.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from kvstore.compression.copies import LazyDifference
from kvstore.shared_types import Key
from kvstore.values.arrays import current, describe, host_view
from kvstore.values.digests import digest_of
from kvstore.values.dtypes import NDArray, is_float

SAMPLE = 1024
KEYS, ELEMENTS = 16, 1 << 24
"""Sampling ends after so many keys, or keys with so many elements in all, or when a key is pushed again."""
DISTINCT = 8
"""A push counts only with so many different values that are not integers. Constants and counters may well be equal."""
ATTEMPTS = 4
"""How many times sampling begins on the host while no push counts, as with the zeros of a learning rate warm-up."""


class FirstPushes:
    """Calls `publish` at most once, with fingerprints by the name of their key and round."""

    def __init__(self, publish: Callable[[dict[str, str]], None]) -> None:
        self._publish = publish
        self._attempts = ATTEMPTS
        self._samples: dict[Key, tuple[int, Any]] = {}
        self._elements = 0
        self._device: Any = None

    def stop(self) -> None:
        """Publish nothing, because this worker is meant to push the same values as another."""
        self._attempts, self._samples = 0, {}

    def observe(self, pushes: Iterable[tuple[Key, int, Any]]) -> None:
        """Take the key, the round and the flat array of each push of a call. The array is not kept."""
        for key, number, flat in pushes if self._attempts else ():
            if key in self._samples:
                self._finish()
            if not self._attempts:
                return
            if math.prod(flat.shape) >= DISTINCT and (sample := self._sample(key, flat)) is not None:
                self._samples[key] = number, sample
                self._elements += math.prod(flat.shape)
            if len(self._samples) == KEYS or self._elements >= ELEMENTS:
                self._finish()

    @np.errstate(all="ignore")
    def _sample(self, key: Key, flat: Any) -> Any:
        """Return some elements followed by a sum over all; None for integers and for arrays on a second device."""
        some = slice(None, None, math.prod(flat.shape) // SAMPLE | 1)  # an odd stride misses no column of most matrices
        if isinstance(flat, LazyDifference):
            return np.append(flat[some].astype(np.float64), flat.norm)
        template = describe(flat, key)
        if not is_float(template.dtype):
            return None
        if isinstance(flat, np.ndarray):
            return np.append(flat[some].astype(np.float64), flat.sum(dtype=np.float64))
        if self._device not in (None, (template.kind, template.device)):
            return None
        self._device, library = (template.kind, template.device), sys.modules[template.kind]
        with current(flat):
            return library.concatenate([flat[some], flat.sum(dtype=library.float32).reshape(1)])

    def _finish(self) -> None:
        taken, self._samples, self._elements = self._samples, {}, 0
        samples = {key: sample for key, (_, sample) in taken.items()}
        if on_device := {key: sample for key, sample in samples.items() if not isinstance(sample, np.ndarray)}:
            first = next(iter(on_device))
            with current(on_device[first]):
                joined = host_view(sys.modules[self._device[0]].concatenate([*on_device.values()]), first)
            ends = np.cumsum([sample.shape[0] for sample in on_device.values()])
            samples.update(zip(on_device, np.split(joined, ends[:-1]), strict=True))
        found = {f"{key!r}@{taken[key][0]}": digest_of(x)[:16] for key, x in samples.items() if _is_varied(x[:-1])}
        self._attempts = 0 if found or on_device else self._attempts - 1
        if found:
            self._publish(found)


def _is_varied(values: NDArray) -> bool:
    finite = values[np.isfinite(values)]
    return len(np.unique(finite[finite != np.round(finite)])) >= DISTINCT
