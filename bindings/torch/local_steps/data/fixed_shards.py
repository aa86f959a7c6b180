"""Refuses fixed shards of the data in an elastic job, which would never train on those of absent workers."""

from __future__ import annotations

from typing import Any

from kvstore.errors import ConfigError
from kvstore.store import KVStore
from kvstore.wording import remedy, setting
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler

_INDICES_READ = 4
"""The number of initial indices that show a script's `range(rank, size, workers)`."""


def count_shards(source: Any, store: KVStore, replica_size: int) -> int:
    """Return the number of parts of which a loader, sampler or dataset reads one, or 1 if none is recognized.

    It recognizes a sampler with `num_replicas`, as `DistributedSampler` has, and indices that take one sample in
    every n, where n counts the job's slots or their processes.
    """
    parts: list[Any] = [getattr(source, "sampler", None)]
    if isinstance(source, DataLoader):
        parts += [source.batch_sampler, source.dataset]
    elif isinstance(source, Subset | SubsetRandomSampler):
        parts = [source.indices, getattr(source, "dataset", None)]
    elif isinstance(shards := getattr(source, "num_replicas", None), int):
        return shards
    elif isinstance(source, range | list):
        first = list(source[:_INDICES_READ])
        for processes in (replica_size, 1):
            start = store.rank * processes
            stride = store.num_slots * processes
            is_index = all(type(index) is int for index in first)
            if is_index and first == list(range(start, start + _INDICES_READ * stride, stride)):
                return store.num_slots * replica_size

    return max((count_shards(part, store, replica_size) for part in parts if part is not None), default=1)


def refuse_fixed_shards(source: Any, store: KVStore, replica_size: int) -> None:
    """Raise ConfigError if the job is elastic, and `source` is sharded over more processes than a replica has."""
    if not store.checkpoints.elastic or (shards := count_shards(source, store, replica_size)) <= replica_size:
        return

    advice = remedy(
        script="Pass a loader over the whole dataset to local.share_data, or to a callback with share_data=True, or "
        "use ElasticSampler",
        command=f"Use {setting('share_data', True)} on the whole dataset",
    )
    raise ConfigError(
        f"this worker reads one of {shards} fixed shards of the data, but the workers of an elastic job "
        f"(--max-workers) come and go, so the shards of absent workers would never be trained on. {advice}"
    )
