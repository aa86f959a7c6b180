"""Warns of workers that train on the same batches, and so compute the same gradients.

A *fingerprint* of an uncompressed push is the sums of its blocks. It is not a digest, because GPUs do not reproduce
every bit. Two workers count as identical if their fingerprints are nearly equal, and change from one round to the next.
A single round proves nothing: all workers may begin with the same dummy batch.

`identical_batches_warning` is the decision. The fingerprints reach it in two ways:

- A store takes them with `FirstPushes`, and sends them with a heartbeat, so no worker waits. The scheduler collects
  them in `IdenticalWorkers`.
- The DDP hook has no scheduler, and all-gathers them (`bindings/torch/ddp/checks.py`).
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeAlias

import numpy as np

from kvstore.compression.copies import LazyDifference
from kvstore.shared_types import Key
from kvstore.values.arrays import current, describe, host_view
from kvstore.values.dtypes import NDArray, is_float

Fingerprints: TypeAlias = dict[str, list[float]]
"""One worker's fingerprints, by `push_name`."""

BLOCKS = 32
DISTINCT = 8
"""A fingerprint needs so many different sums that are not integers. Zeros, constants and counters may well be equal."""
KEYS = 16
ELEMENTS = 1 << 24
"""A store takes fingerprints of its first `KEYS` keys, or of fewer once they have `ELEMENTS` elements in all."""
ATTEMPTS = 3
"""How many pairs of rounds a store tries while it finds no fingerprints, as with the zeros of a warm-up."""
LATE = 10.0
"""Seconds after the latest fingerprints at which workers that have sent none are left out of the comparison."""

_TOLERANCE = 1e-4
"""The relative distance up to which fingerprints match."""
_CHANGE_FACTOR = 100
"""How much more a fingerprint has to change between rounds than it differs between identical workers."""
_GROUPS_SHOWN = 4
_RANKS_SHOWN = 10


# --- fingerprints -----------------------------------------------------------------------------------------------------


def push_name(key: Key, round: int) -> str:
    return f"{key!r}@{round}"


@np.errstate(all="ignore")
def block_sums(flat: Any, library: Any) -> Any:
    """Return the sums of the blocks of a flat array that is not empty. They are on its device, which is not waited for.

    `library` is the array's module, such as `torch`.
    """
    elements = math.prod(flat.shape)
    length = math.ceil(elements / BLOCKS)
    with current(flat):
        sums = [flat[start : start + length].sum(dtype=library.float32) for start in range(0, elements, length)]
        return library.stack(sums)


def as_fingerprint(sums: NDArray) -> list[float] | None:
    """Return the result of `block_sums` as a list, or None if equal sums would prove nothing."""
    fractional = sums[sums != np.round(sums)]
    if not np.isfinite(sums).all() or len(np.unique(fractional)) < DISTINCT:
        return None
    fingerprint: list[float] = sums.tolist()
    return fingerprint


class FirstPushes:
    """Takes fingerprints of two pushes of a store's first keys, and calls `publish` with them at most once.

    The sums of device arrays stay on the device until all are taken, so the host waits for it only once.
    """

    def __init__(self, publish: Callable[[Fingerprints], None]) -> None:
        self._publish = publish
        self._attempts = ATTEMPTS
        self._sums: dict[Key, dict[int, Any]] = {}
        """The block sums of this attempt, by key and round."""
        self._elements = 0
        self._device: Any = None

    def stop(self) -> None:
        """Publish nothing, because this worker is meant to push the same values as another."""
        self._attempts = 0
        self._sums = {}

    def observe(self, pushes: Iterable[tuple[Key, int, Any]]) -> None:
        """Take the key, the round and the flat array of each push of a call. The array is not kept."""
        if not self._attempts:
            return
        for key, round, flat in pushes:
            if len(self._sums.get(key, ())) == 2:  # another key is pushed less often, and is not waited for
                self._finish()
            if not self._attempts:
                return
            is_full = len(self._sums) == KEYS or self._elements >= ELEMENTS
            if is_full and key not in self._sums:
                continue
            self._add(key, round, flat)
            if self._sums and all(len(by_round) == 2 for by_round in self._sums.values()):
                self._finish()

    def _add(self, key: Key, round: int, flat: Any) -> None:
        """Leave out tiny arrays, integers, and arrays on a second device."""
        elements = math.prod(flat.shape)
        if elements < DISTINCT:
            return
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
        sums: dict[str, Any] = {}
        for key, by_round in self._sums.items():
            sums |= {push_name(key, round): array for round, array in by_round.items()}
        self._sums, self._elements = {}, 0
        on_device = {name: array for name, array in sums.items() if not isinstance(array, np.ndarray)}
        if on_device:
            sums |= self._to_host(on_device)

        found: Fingerprints = {}
        for name, array in sums.items():
            fingerprint = as_fingerprint(array)
            if fingerprint is not None:
                found[name] = fingerprint
        if any(len(names) == 2 for names in _names_by_key(found)):
            self._attempts = 0
            self._publish(found)
        elif on_device:
            self._attempts = 0  # another attempt would wait for the device again
        else:
            self._attempts -= 1

    def _to_host(self, arrays: Mapping[str, Any]) -> dict[str, NDArray]:
        first = next(iter(arrays))
        library = sys.modules[self._device[0]]
        with current(arrays[first]):
            joined = host_view(library.concatenate(list(arrays.values())), first)
        ends = np.cumsum([array.shape[0] for array in arrays.values()])
        return dict(zip(arrays, np.split(joined, ends[:-1]), strict=True))


# --- the decision, which is pure --------------------------------------------------------------------------------------


def identical_batches_warning(workers: Mapping[int, Fingerprints]) -> str:
    """Return the warning about the ranks that are identical, or '' if there are none."""
    named = []
    for ranks in _groups(workers, _are_identical)[:_GROUPS_SHOWN]:
        text = "workers " + ", ".join(map(str, ranks[:_RANKS_SHOWN]))
        if len(ranks) > _RANKS_SHOWN:
            text += f" and {len(ranks) - _RANKS_SHOWN} more"
        named.append(text)
    if not named:
        return ""
    return (
        f"{'; '.join(named)} sent identical updates: they probably train on the same batches, and together do the work "
        "of one. Shard the data by rank, as DistributedSampler does, or add the rank to the data's seed. With a store, "
        "use kv.rank and kv.num_workers: `gradkv launch` and `join` do not set RANK"
    )


def may_be_identical(workers: Mapping[int, Fingerprints]) -> bool:
    """Whether some ranks match so far, so that the fingerprints of further rounds could show them to be identical."""
    return bool(_groups(workers, _match))


def _groups(
    workers: Mapping[int, Fingerprints], belong_together: Callable[[Fingerprints, Fingerprints], bool]
) -> list[list[int]]:
    """Return the groups of two ranks or more. A rank is compared with each group's first."""
    groups: list[list[int]] = []
    for rank in sorted(workers):
        for group in groups:
            if belong_together(workers[group[0]], workers[rank]):
                group.append(rank)
                break
        else:
            groups.append([rank])
    return [group for group in groups if len(group) > 1]


def _match(one: Fingerprints, other: Fingerprints) -> bool:
    """Workers may push their keys in different orders, so only the pushes that both have are compared."""
    common = one.keys() & other.keys()
    if not common:
        return False
    return all(_distance(one[name], other[name]) <= _TOLERANCE * math.hypot(*one[name]) for name in common)


def _are_identical(one: Fingerprints, other: Fingerprints) -> bool:
    if not _match(one, other):
        return False
    has_changed = False
    for names in _names_by_key(name for name in one if name in other):
        if len(names) < 2:
            continue
        change = max(_distance(one[names[0]], one[name]) for name in names)
        difference = max(_distance(one[name], other[name]) for name in names)
        # Workers that push weights match whatever their batches, if the steps are small. The steps themselves differ.
        if change < _CHANGE_FACTOR * difference:
            return False
        has_changed = has_changed or change > 0
    return has_changed


def _distance(one: list[float], other: list[float]) -> float:
    if len(one) != len(other):
        return math.inf
    return math.dist(one, other)


def _names_by_key(names: Iterable[str]) -> Collection[list[str]]:
    by_key: dict[str, list[str]] = {}
    for name in names:
        key, _, _ = name.rpartition("@")
        by_key.setdefault(key, []).append(name)
    return by_key.values()


class IdenticalWorkers:
    """Collects the fingerprints that arrive with heartbeats, and makes at most one warning for a job."""

    def __init__(self) -> None:
        self._workers: dict[int, Fingerprints] = {}
        self._compare_at = math.inf
        self._warned = False

    def add(self, rank: int, fingerprints: Fingerprints, now: float) -> None:
        if fingerprints and not self._warned:
            self._workers[rank] = fingerprints
            self._compare_at = now + LATE

    def warning(self, ranks: Collection[int], now: float) -> str:
        """Return the warning once it is due, else ''. `ranks`: the workers that are in the job."""
        if self._compare_at == math.inf:
            return ""
        if now < self._compare_at and any(rank not in self._workers for rank in ranks):
            return ""
        self._compare_at = math.inf
        text = identical_batches_warning(self._workers)
        self._warned = bool(text)
        return text
