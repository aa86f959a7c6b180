"""Refuses fixed shards of the data in an elastic job, which would never train on those of absent workers."""

from __future__ import annotations

from kvstore.errors import ConfigError
from kvstore.store import KVStore
from kvstore.wording import remedy, setting
from torch.utils.data import DataLoader


def count_shards(source: object) -> int:
    """Return the `num_replicas` of the `DistributedSampler`, or the like, in a loader or sampler, or 1 without one."""
    if isinstance(shards := getattr(source, "num_replicas", None), int):
        return shards

    parts = [getattr(source, "sampler", None)]
    if isinstance(source, DataLoader):
        parts += [source.batch_sampler, source.dataset]
    return max((count_shards(part) for part in parts if part is not None), default=1)


def refuse_fixed_shards(shards: int, store: KVStore, replica_size: int) -> None:
    """Raise ConfigError if the job is elastic, and the data has more `shards` than a replica has processes."""
    if not store.checkpoints.elastic or shards <= replica_size:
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
