"""Takes the fingerprints of pushes that `identical_batches` compares.

It is a separate module because the scheduler, which only compares them, does not import NumPy.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from kvstore.compression.copies import LazyDifference
from kvstore.group.identical_batches import Fingerprints, names_by_key, push_name
from kvstore.shared_types import Key
from kvstore.values.arrays import describe, device_context, host_view
from kvstore.values.dtypes import NDArray, is_float

BLOCKS = 32
"""The maximum number of blocks into which a push is divided. Their sums are its fingerprint."""
DISTINCT = 8
"""The minimum number of distinct non-integer sums in a fingerprint. Zeros, constants and counters may well be equal."""
KEYS = 16
ELEMENTS = 1 << 24
"""A store takes fingerprints of its first `KEYS` keys, or of fewer once they have `ELEMENTS` elements in all."""
ATTEMPTS = 3
"""How many pairs of rounds a store tries while it finds no fingerprints, as with the zeros of a warm-up."""


@np.errstate(all="ignore")
def block_sums(flat: Any, library: Any) -> Any:
    """Return the float32 sums of up to `BLOCKS` consecutive blocks of a non-empty flat array.

    The result stays on the array's device, which is not synchronized. `library` is the array's module, such as `torch`.
    """
    elements = math.prod(flat.shape)
    block_size = math.ceil(elements / BLOCKS)
    with device_context(flat):
        sums = [flat[start : start + block_size].sum(dtype=library.float32) for start in range(0, elements, block_size)]
        return library.stack(sums)


def as_fingerprint(sums: NDArray) -> list[float] | None:
    """Return the result of `block_sums` as a list, or None if equal sums would prove nothing.

    That is so if a sum is not finite, or if fewer than `DISTINCT` different sums have a fractional part.
    """
    fractional = sums[sums != np.round(sums)]
    if not np.isfinite(sums).all() or len(np.unique(fractional)) < DISTINCT:
        return None
    fingerprint: list[float] = sums.tolist()
    return fingerprint


class PushFingerprinter:
    """Takes fingerprints of two pushes of a store's first keys, and calls `publish` with them at most once.

    The sums of device arrays stay on the device until all are taken, so the host waits for it only once.
    """

    def __init__(self, publish: Callable[[Fingerprints], None]) -> None:
        """Start active, with `ATTEMPTS` attempts left and no sums recorded."""
        self._publish = publish
        self._attempts = ATTEMPTS
        self._sums: dict[Key, dict[int, Any]] = {}
        """The block sums of this attempt, by key and round."""
        self._elements = 0  # The total size of the tracked keys.
        self._device: Any = None  # The (library, device) of the first device array.

    @property
    def is_active(self) -> bool:
        """Whether fingerprints are still being taken."""
        return self._attempts > 0

    def stop(self) -> None:
        """Stop taking fingerprints, without publishing any.

        This is for a worker that is meant to push the same values as another.
        """
        self._attempts = 0
        self._sums = {}

    def observe(self, pushes: Iterable[tuple[Key, int, Any]]) -> None:
        """Record the block sums of one call's pushes, given as (key, round, flat array). The arrays are not kept.

        Only the first keys are tracked. Once each has two rounds, or one is pushed a third time, the attempt ends, and
        its fingerprints may be published.
        """
        if not self._attempts:
            return

        for key, round, flat in pushes:
            # This key comes a third time. Another key is pushed less often, so do not wait for it.
            if len(self._sums.get(key, ())) == 2:
                self._finish()
            if not self._attempts:
                return

            # Once enough keys are tracked, only their second pushes are recorded.
            is_full = len(self._sums) == KEYS or self._elements >= ELEMENTS
            if is_full and key not in self._sums:
                continue
            self._add(key, round, flat)
            if self._sums and all(len(by_round) == 2 for by_round in self._sums.values()):
                self._finish()

    def _add(self, key: Key, round: int, flat: Any) -> None:
        """Record the block sums of one push, unless the array is tiny, not floating-point, or on a second device."""
        elements = math.prod(flat.shape)
        if elements < DISTINCT:
            return

        # Find the library that can sum the array. `_to_host` joins all device arrays, so they must share a device.
        library: Any = np
        if not isinstance(flat, LazyDifference):
            template = describe(flat, key)
            if not is_float(template.dtype):
                return
            if not isinstance(flat, np.ndarray):
                if self._device not in (None, (template.kind, template.device)):
                    return
                self._device = (template.kind, template.device)
                library = sys.modules[template.kind]

        if key not in self._sums:
            self._sums[key] = {}
            self._elements += elements
        self._sums[key][round] = block_sums(flat, library)

    def _finish(self) -> None:
        """End this attempt: turn the recorded sums into fingerprints, and publish them if some key has two.

        The recorded sums are cleared in either case, and publishing ends all attempts.

        Otherwise another attempt follows, unless none is left or the sums were on a device.
        """
        sums: dict[str, Any] = {}
        for key, by_round in self._sums.items():
            sums |= {push_name(key, round): array for round, array in by_round.items()}
        self._sums = {}
        self._elements = 0

        on_device = {name: array for name, array in sums.items() if not isinstance(array, np.ndarray)}
        if on_device:
            sums |= self._to_host(on_device)

        fingerprints: Fingerprints = {}
        for name, array in sums.items():
            fingerprint = as_fingerprint(array)
            if fingerprint is not None:
                fingerprints[name] = fingerprint

        # The comparison needs the fingerprints of two rounds of one key.
        if any(len(names) == 2 for names in names_by_key(fingerprints)):
            self._attempts = 0
            self._publish(fingerprints)
        elif on_device:
            self._attempts = 0  # Another attempt would wait for the device again.
        else:
            self._attempts -= 1

    def _to_host(self, arrays: Mapping[str, Any]) -> dict[str, NDArray]:
        """Copy several device arrays to the host in one transfer, and return them under the same names."""
        first = next(iter(arrays))
        library = sys.modules[self._device[0]]
        with device_context(arrays[first]):
            joined = host_view(library.concatenate(list(arrays.values())), first)
        ends = np.cumsum([array.shape[0] for array in arrays.values()])
        return dict(zip(arrays, np.split(joined, ends[:-1]), strict=True))
