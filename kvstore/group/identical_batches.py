"""Finds workers that train on the same batches, and so compute the same gradients.

A *fingerprint* of an uncompressed push is the sums of its blocks. It is not a digest, because GPUs do not reproduce
every bit. Two workers count as identical if their fingerprints are nearly equal, and change from one round to the next.
A single round proves nothing: all workers may begin with the same dummy batch.

`describe_identical` is the decision. The fingerprints reach it in three ways:

- A store takes them (`fingerprints.py`) and sends them with a heartbeat, so no worker waits. The scheduler
  collects them in `IdenticalBatchDetector`. It ends the job of a training binding, and only warns a program that uses
  the store directly, which may have a reason to push equal values.
- `LocalSteps` sends those of its first steps with a round (`kvstore/local_steps/checks/same_batches.py`).
- The DDP hook has no scheduler, and all-gathers them (`bindings/torch/ddp/reduce/checks.py`).
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping

from kvstore.config import ALLOW_SAME_BATCHES
from kvstore.errors import listed_ranks
from kvstore.shared_types import Key
from kvstore.validation import convert_value
from kvstore.wording import remedy, setting

type Fingerprints = dict[str, list[float]]
"""One worker's fingerprints, by `push_name`."""

FINGERPRINT_TIMEOUT_SECONDS = 10.0
"""The seconds after the latest fingerprints at which the comparison proceeds without workers that have sent none."""

_TOLERANCE = 1e-4
"""The relative distance up to which fingerprints match."""
_CHANGE_FACTOR = 100
"""How much more a fingerprint has to change between rounds than it differs between identical workers."""
_GROUPS_SHOWN = 4


def push_name(key: Key, round: int) -> str:
    """Return the name under which the fingerprint of one push is sent, such as "'w'@3"."""
    return f"{key!r}@{round}"


def may_refuse() -> bool:
    """Return False if `ALLOW_SAME_BATCHES` is set to true. Raises ParameterError if its value is no boolean."""
    return not convert_value(os.environ.get(ALLOW_SAME_BATCHES) or False, bool, ALLOW_SAME_BATCHES, "the environment")


def describe_identical(workers: Mapping[int, Fingerprints], is_refusal: bool = False) -> str:
    """Return a message, with advice, about the ranks whose fingerprints are identical, or '' if there are none."""
    groups = _groups(workers, _are_identical)
    names = [f"workers {listed_ranks(ranks)}" for ranks in groups[:_GROUPS_SHOWN]]
    if not names:
        return ""

    advice = remedy(
        script="Pass share_data=True to a framework's callback, or with local steps call local.share_data(loader). "
        "Otherwise shard the data by rank, as DistributedSampler does, or add the rank to the data's seed, or to "
        "that of random inputs such as a GAN's noise. With a store, use kv.rank and kv.num_workers: `gradkv launch` "
        "and `join` do not set RANK",
        command=f"Use {setting('share_data', True)}, or give each machine data or a data_seed of its own",
    )
    if is_refusal:
        advice += f". If the same batches are intended, as in a benchmark, set {ALLOW_SAME_BATCHES}=1"
    return (
        f"{'; '.join(names)} sent identical updates: they train on the same batches, and together do the work of one. "
        f"{advice}"
    )


def may_be_identical(workers: Mapping[int, Fingerprints]) -> bool:
    """Return whether some ranks' fingerprints match so far, so that further rounds could show them to be identical."""
    return bool(_groups(workers, _match))


def _groups(
    workers: Mapping[int, Fingerprints], belong_together: Callable[[Fingerprints, Fingerprints], bool]
) -> list[list[int]]:
    """Cluster the ranks by `belong_together`, and return the clusters of two ranks or more.

    A rank joins the first cluster whose lowest rank it belongs with.
    """
    groups: list[list[int]] = []
    for rank in sorted(workers):
        for group in groups:
            if belong_together(workers[group[0]], workers[rank]):
                group.append(rank)
                break
        else:
            groups.append([rank])
    return [group for group in groups if len(group) > 1]


def _match(first: Fingerprints, second: Fingerprints) -> bool:
    """Return whether two workers have a push in common, and all common fingerprints agree within `_TOLERANCE`.

    Workers may push their keys in different orders, so pushes that only one of them has are ignored.
    """
    common = first.keys() & second.keys()
    if not common:
        return False
    return all(_distance(first[name], second[name]) <= _TOLERANCE * math.hypot(*first[name]) for name in common)


def _are_identical(first: Fingerprints, second: Fingerprints) -> bool:
    """Return whether two workers train on the same batches, judging by their fingerprints.

    The fingerprints must match, and must change between rounds by at least `_CHANGE_FACTOR` times as much as they
    differ between the workers. Fingerprints that never change prove nothing.
    """
    if not _match(first, second):
        return False

    # For each key with two pushes in common, compare its change between rounds with the difference between the workers.
    has_changed = False
    for names in names_by_key(name for name in first if name in second):
        if len(names) < 2:
            continue
        change = max(_distance(first[names[0]], first[name]) for name in names)
        difference = max(_distance(first[name], second[name]) for name in names)
        # Workers that push weights match whatever their batches, if the steps are small. The steps themselves differ.
        if change < _CHANGE_FACTOR * difference:
            return False
        has_changed = has_changed or change > 0
    return has_changed


def _distance(first: list[float], second: list[float]) -> float:
    """Return the Euclidean distance between two fingerprints, or infinity if their lengths differ."""
    if len(first) != len(second):
        return math.inf
    return math.dist(first, second)


def names_by_key(names: Iterable[str]) -> Collection[list[str]]:
    """Group names from `push_name` by their key, and return one list of names for each key."""
    by_key: dict[str, list[str]] = {}
    for name in names:
        key, _, _ = name.rpartition("@")
        by_key.setdefault(key, []).append(name)
    return by_key.values()


class IdenticalBatchDetector:
    """The scheduler's detector of workers that train on the same batches.

    It collects the fingerprints that arrive with heartbeats, and produces at most one message for a job.

    Attributes:
        refuses: Whether a worker has asked to end the job, if it has identical workers.
    """

    def __init__(self) -> None:
        """Start with no fingerprints, no comparison due, and no warning given."""
        self._workers: dict[int, Fingerprints] = {}
        self._compare_at = math.inf  # Infinite while no comparison is pending.
        self._warned = False
        self.refuses = False

    def add(self, rank: int, fingerprints: Fingerprints, now: float) -> None:
        """Store a worker's fingerprints and set a deadline for their comparison, unless the job was warned.

        They replace the rank's earlier ones, and each call moves the deadline to `FINGERPRINT_TIMEOUT_SECONDS` after
        `now`.

        Empty fingerprints are ignored.
        """
        if fingerprints and not self._warned:
            self._workers[rank] = fingerprints
            self._compare_at = now + FINGERPRINT_TIMEOUT_SECONDS

    def finding(self, ranks: Collection[int], now: float) -> str:
        """Compare the fingerprints if that is due, and return the message about identical workers, or else ''.

        A comparison is due once all `ranks`, the workers in the job, have sent fingerprints, or
        `FINGERPRINT_TIMEOUT_SECONDS` after the latest ones. It is not repeated until new fingerprints arrive.
        """
        if self._compare_at == math.inf:
            return ""
        if now < self._compare_at and any(rank not in self._workers for rank in ranks):
            return ""

        self._compare_at = math.inf
        text = describe_identical(self._workers, self.refuses)
        self._warned = bool(text)
        return text
