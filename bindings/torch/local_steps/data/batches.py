"""`SharedBatches`: the batches of a sampler that does more than shuffle, which the job shares whole.

Every process runs the sampler with the same seed, and so gets the same list for each epoch. The ledger then counts
batches instead of samples.
"""

from __future__ import annotations

import operator
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Sized
from fractions import Fraction
from functools import lru_cache
from itertools import batched, chain, cycle, islice, starmap
from typing import Any, cast

from msgspec import msgpack

from kvstore.bindings.torch.checkpoint.random_state import seeded_temporarily
from kvstore.errors import ParameterError
from kvstore.local_steps.sampling.ledger import BatchCount
from kvstore.validation import wrong_parameter
from kvstore.wording import setting
from torch.utils.data import BatchSampler, DataLoader

_BATCHES_REPEATED = 8
"""The number of batches that are listed a second time, to check that the sampler is reproducible."""
_EPOCHS_KEPT = 3
"""The number of epochs whose batches are cached. Epochs overlap, and a lost worker may leave earlier batches."""

type Indices = int | Batch
type Batch = Sequence[Indices]
"""The indices of a batch's samples. A batch of packed sequences has a list for each sequence."""


def samples_in(loader: DataLoader[object]) -> int:
    """Return the length of the loader's dataset, which must have one."""
    return len(cast(Sized, loader.dataset))


def batch_sampler_of(loader: DataLoader[object]) -> BatchSampler:
    """Return the loader's batch sampler, which the caller knows to form its batches as `BatchSampler` does."""
    return cast(BatchSampler, loader.batch_sampler)


class SharedBatches:
    """The batches of a loader's sampler, listed reproducibly for each epoch so that the job can share them whole.

    Attributes:
        size: The number of batches in the first epoch. Later epochs are cut, or filled from their start, to match it.
        checksum: The CRC-32 of the first epoch's batches.
    """

    def __init__(self, loader: DataLoader[object], seed: int) -> None:
        """List and check the first epoch's batches. Raises `ParameterError` if they cannot be shared."""
        # Errors name the script's own sampler, which a plain `BatchSampler` only wraps.
        assert loader.batch_sampler is not None
        self._batch_sampler = loader.batch_sampler
        self._sampler: Iterable[object] = loader.batch_sampler
        if type(loader.batch_sampler) is BatchSampler:
            self._sampler = loader.batch_sampler.sampler
        self._seed = seed

        if not isinstance(self._sampler, Sized):
            raise self._refused("a sampler with a length, since each machine lists the batches of an epoch")
        with seeded_temporarily(self._batch_sampler, seed):
            # The length of a sampler that packs, or avoids duplicates, is only an estimate. So only this many batches
            # count as endless.
            self._limit = len(cast(Sized, self._batch_sampler)) + samples_in(loader)

        self._of_epoch = lru_cache(_EPOCHS_KEPT)(self._list)
        first_epoch = self._of_epoch(0)
        self._check(first_epoch)
        self.size = BatchCount(len(first_epoch), samples_in(loader))
        self.checksum = zlib.crc32(b"".join(first_epoch))

    def at(self, epoch: int, position: int) -> Batch:
        """Return the indices of the batch at `position` in `epoch`. A position beyond the epoch's end wraps around."""
        batches = self._of_epoch(epoch)
        batch: Batch = msgpack.decode(batches[position % len(batches)])
        return batch

    def read(self, positions: Iterator[tuple[int, int]], begun: Fraction) -> Iterator[Batch]:
        """Return a lazy iterator over the batches at these (epoch, position) pairs, as lists of sample indices.

        No sample is loaded. `begun` is the share of the first batch that this process has already trained on. Only
        `DivisibleBatches` uses it.
        """
        return starmap(self.at, positions)

    def _list(self, epoch: int, limit: int | None = None) -> list[bytes]:
        """Run the sampler with the seed of `epoch`, and return up to `limit` of its batches, encoded as msgpack.

        They are encoded because a list of Python integers takes eight times the memory.
        """
        with seeded_temporarily(self._batch_sampler, self._seed + epoch):
            for sampler in (self._batch_sampler, getattr(self._batch_sampler, "sampler", None)):
                if sampler is not None and hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            return [msgpack.encode(self._plain(batch)) for batch in islice(self._batch_sampler, limit or self._limit)]

    def _plain(self, indices: Any) -> Indices:
        """Convert `indices` to nested lists of Python integers, or raise `ParameterError` for other types.

        A batch of packed sequences is a list of lists.
        """
        if hasattr(indices, "tolist"):
            indices = indices.tolist()
        if isinstance(indices, list | range):
            return [self._plain(inner) for inner in indices]
        try:
            return operator.index(indices)
        except TypeError:
            raise self._refused(f"a sampler that yields lists of integers, not {type(indices).__name__}") from None

    def _check(self, first: list[bytes]) -> None:
        """Raise `ParameterError` if the `first` epoch is empty, endless, not reproducible, or repeats every sample."""
        if not 0 < len(first) < self._limit:
            raise self._refused("a sampler that yields at least one batch, and ends after an epoch")

        if self._list(0, _BATCHES_REPEATED) != first[:_BATCHES_REPEATED]:
            raise self._refused(
                "a sampler whose order depends only on set_epoch and on seeded random number generators, since all "
                "machines need the same batches"
            )

        draws = Counter(index for batch in first for index in _flattened(msgpack.decode(batch)))
        if min(draws.values(), default=0) > 1:
            raise self._refused(
                "a sampler that does not repeat every sample, since the repeats could go to different machines. "
                f"Give each machine data or a seed of its own, with {setting('share_data', False)}"
            )

    def _refused(self, allowed: str) -> ParameterError:
        """Return the `ParameterError` that refuses the loader's sampler, with `allowed` describing a valid one."""
        return wrong_parameter("share_data", "loader.sampler", type(self._sampler).__name__, allowed)


class InOrder(BatchSampler):
    """Marks a framework's batch sampler whose order matters, but whose batch size may differ between machines.

    It adds no behaviour to `BatchSampler`.
    """


class DivisibleBatches(SharedBatches):
    """The batches of an `InOrder` sampler at the job's batch size, which each process regroups to its own size."""

    def __init__(self, loader: DataLoader[object], seed: int, job_size: int) -> None:
        """List and check the batches of the loader's sampler at `job_size`, and remember this process's batch size."""
        own_sampler = batch_sampler_of(loader)
        super().__init__(
            DataLoader(loader.dataset, job_size, sampler=own_sampler.sampler, drop_last=own_sampler.drop_last), seed
        )
        self.size = BatchCount(self.size, self.size.samples, parts=job_size)
        self._own_size = own_sampler.batch_size

    def read(self, positions: Iterator[tuple[int, int]], begun: Fraction) -> Iterator[Batch]:
        """Return an iterator over the sample indices of the batches at `positions`, in lists of this process's size.

        If that size differs from the job's, a short batch is filled by repeating it, and the share `begun` of the first
        batch is skipped. No sample is loaded.
        """
        batches = super().read(positions, begun)
        job_size = self.size.parts
        if self._own_size == job_size:
            return batches

        filled = (islice(cycle(batch), job_size) for batch in batches)  # An epoch's last batch may be short.
        indices = islice(chain.from_iterable(filled), int(begun * job_size), None)
        return map(list, batched(indices, self._own_size, strict=False))


def _flattened(indices: Indices) -> Iterator[int]:
    """Yield the integers of arbitrarily nested lists."""
    if isinstance(indices, int):
        yield indices
    else:
        for inner in indices:
            yield from _flattened(inner)
