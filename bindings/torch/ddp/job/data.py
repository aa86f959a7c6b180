"""`shard_loader`: divides a data loader's samples among all processes of a job, which take equally many steps."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import Any

from kvstore.bindings.torch.ddp.job.job import JobChannel, MachineInJob
from kvstore.bindings.torch.description.data import summarize_samples
from kvstore.bindings.torch.local_steps.data.shared_loader import LOADER_OPTIONS
from kvstore.errors import ConfigError
from kvstore.group.description import Part, Subject, compare_in
from kvstore.group.mismatch import accepts_mismatch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

_OWN_SHARDS = (
    "or shard the data yourself by kvstore.bindings.torch.rank_in_job(), and pass share_data=False to a callback"
)


def shard_loader(job: MachineInJob, loader: Any, seed: int, shuffle: bool = False) -> Any:
    """Return a new loader for this process's share of the dataset. Every process of the job must call this.

    It joins the job, and checks that all processes have the same data and settings. A map-style dataset gets a
    `DistributedSampler`, and an iterable one is wrapped in a `_StreamShard`.

    Args:
        job: The job among whose processes the samples are divided.
        loader: A `DataLoader` over the whole dataset. Its options are kept.
        seed: The seed of the sample order. The first machine's seed is used.
        shuffle: Whether to shuffle a map-style dataset even if the loader does not.

    Raises:
        ConfigError: The loader has a sampler whose order cannot be divided.
        MismatchError: The processes differ in their data or their batch size. The errors of `MachineInJob.join` also
            apply.
    """
    job.join()
    if not isinstance(loader, DataLoader):
        raise ConfigError(f"share_data needs a DataLoader, but got a {type(loader).__name__}: use one, {_OWN_SHARDS}")

    dataset = loader.dataset
    is_stream = isinstance(loader.dataset, IterableDataset)
    if not is_stream:
        shuffle = _shuffles(loader) or shuffle

    # All processes must read the same data in the same way.
    settings = {
        "samples": len(dataset) if isinstance(dataset, Sized) else None,
        "batch_size": loader.batch_size,
        "drop_last": loader.drop_last,
        "shuffle": shuffle,
        # Each loader worker has its own part of a stream.
        "num_workers": max(loader.num_workers, 1) if is_stream else None,
    }
    everyone = JobChannel(job, job.new_leader_channel())
    everyone.check_settings("share_data", settings)
    if not is_stream:
        compare_in(everyone, Subject.DATA, Part(samples=summarize_samples(loader), accepts=accepts_mismatch()))

    # All processes use rank 0's seed, so that their shards come from the same order.
    seed = everyone.all_gather(seed, "the seed of the data", int)[0]
    options = {name: getattr(loader, name) for name in (*LOADER_OPTIONS, "batch_size", "drop_last")}
    if is_stream:
        return DataLoader(_StreamShard(dataset, job.rank, everyone.size), **options)
    return DataLoader(dataset, sampler=DistributedSampler(dataset, everyone.size, job.rank, shuffle, seed), **options)


def _shuffles(loader: Any) -> bool:
    """Return whether the loader's sampler shuffles.

    A `SequentialSampler` does not, a `RandomSampler` does, and a `DistributedSampler` has a flag. Raises ConfigError
    for any other sampler or a custom batch sampler, and unless the loader draws every sample once, in batches of one
    size.
    """
    sampler = loader.sampler
    batch_sampler = loader.batch_sampler

    # A custom batch sampler cannot be divided, and is the one that the error names.
    if batch_sampler is not None and (type(batch_sampler) is not BatchSampler or loader.batch_size is None):
        sampler = batch_sampler
    elif isinstance(sampler, SequentialSampler):
        return False
    elif isinstance(sampler, DistributedSampler) and type(sampler).__iter__ is DistributedSampler.__iter__:
        return bool(sampler.shuffle)
    elif isinstance(sampler, RandomSampler) and not sampler.replacement and len(sampler) == len(loader.dataset):
        return True

    raise ConfigError(
        f"share_data cannot divide the order of a {type(sampler).__name__} among the machines: use "
        f"DataLoader(dataset, batch_size, shuffle=...), {_OWN_SHARDS}"
    )


class _StreamShard(IterableDataset[Any]):
    """One rank's share of an iterable dataset: sample number `rank` of each group of `size` samples.

    An incomplete last group is dropped, so all shards are equally long.
    """

    def __init__(self, stream: Any, rank: int, size: int) -> None:
        self._stream = stream
        self._rank = rank
        self._size = size

    def set_epoch(self, epoch: int) -> None:
        """Pass `epoch` on to the underlying dataset, if that has `set_epoch`."""
        if hasattr(self._stream, "set_epoch"):
            self._stream.set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        """Read the whole stream, and yield sample number `rank` of each complete group of `size` samples."""
        samples = iter(self._stream)

        # Zipping one iterator with itself yields its items in consecutive groups.
        for group in zip(*[samples] * self._size, strict=False):
            yield group[self._rank]
