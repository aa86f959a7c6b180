"""Warns of workers that train on the same batches, and so compute the same gradients.

A *fingerprint* of an uncompressed push is the sums of its blocks. It is not a digest, because GPUs do not reproduce
every bit. Two workers count as identical if their fingerprints are nearly equal, and change from one round to the next.
A single round proves nothing: all workers may begin with the same dummy batch.

`identical_batches_warning` is the decision. The fingerprints reach it in two ways:

- A store takes them (`fingerprints.py`) and sends them with a heartbeat, so no worker waits. The scheduler
  collects them in `IdenticalWorkers`.
- The DDP hook has no scheduler, and all-gathers them (`bindings/torch/ddp/reduce/checks.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TypeAlias

from kvstore.errors import listed_ranks
from kvstore.shared_types import Key
from kvstore.wording import remedy, setting

Fingerprints: TypeAlias = dict[str, list[float]]
"""One worker's fingerprints, by `push_name`."""

LATE = 10.0
"""Seconds after the latest fingerprints at which workers that have sent none are left out of the comparison."""

_TOLERANCE = 1e-4
"""The relative distance up to which fingerprints match."""
_CHANGE_FACTOR = 100
"""How much more a fingerprint has to change between rounds than it differs between identical workers."""
_GROUPS_SHOWN = 4


def push_name(key: Key, round: int) -> str:
    return f"{key!r}@{round}"


def identical_batches_warning(workers: Mapping[int, Fingerprints]) -> str:
    """Return the warning about the ranks that are identical, or '' if there are none."""
    groups = _groups(workers, _are_identical)
    named = [f"workers {listed_ranks(ranks)}" for ranks in groups[:_GROUPS_SHOWN]]
    if not named:
        return ""
    advice = remedy(
        script="Pass share_data=True to a framework's callback, or with local steps call local.share_data(loader). "
        "Otherwise shard the data by rank, as DistributedSampler does, or add the rank to the data's seed. With a "
        "store, use kv.rank and kv.num_workers: `gradkv launch` and `join` do not set RANK",
        command=f"Use {setting('share_data', True)}, or give each machine data or a data_seed of its own",
    )
    return (
        f"{'; '.join(named)} sent identical updates: they probably train on the same batches, and together do the work "
        f"of one. {advice}"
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
    for names in names_by_key(name for name in one if name in other):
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


def names_by_key(names: Iterable[str]) -> Collection[list[str]]:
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
