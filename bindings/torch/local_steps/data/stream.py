"""A sharded stream behind `LocalSteps.share_data`: its open shards, and one process's part of their samples."""

from __future__ import annotations

import copy
import logging
import math
import zlib
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fractions import Fraction
from itertools import islice
from typing import Any

from kvstore.bindings.torch.local_steps.data.datasets_internals import check_stream, files_mixed
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.errors import ConfigError
from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.sampling.ledger import SHARDS
from kvstore.local_steps.sampling.order import shuffled
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.reader import Sample
from kvstore.local_steps.sampling.stream import EMPTY, LENGTH, ShardCount, StreamReader
from torch.utils.data import DataLoader, IterableDataset

log = logging.getLogger("kvstore")

SPARE_OPEN_SHARDS = 3
"""The number of shards that stay open besides those being read. Each may hold a connection and a shuffle buffer."""
_END = object()


@dataclass
class _OpenShard:
    """The iterator of a shard that is being read, and the offset of the sample that it yields next."""

    items: Iterator[object]
    offset: int = 0


class Stream:
    """Reads a streaming dataset's samples by shard and cursor, and caches them.

    Attributes:
        size, seed: Identify the data in the ledger. `seed` also covers the dataset's own order.
        width: The number of shards to read at a time, to mix as many files as the dataset's own shuffle would.
        keeps_uncounted: Whether samples stay in memory until a round has counted them. A late worker reads them again.
            If it had to reopen their shard for that, it could be late for every further round.
    """

    def __init__(self, dataset: Any, seed: int, keeps_uncounted: bool) -> None:
        """Check `dataset`, and derive its shard count, seed and width. No shard is opened yet.

        Raises `ParameterError` if it has no shards that partition it.
        """
        order = check_stream(dataset)
        self.size = ShardCount(dataset.num_shards)
        self.seed = zlib.crc32(f"{seed} {order}".encode())
        files_per_shard = max(self.size // SHARDS, 1)  # The dataset mixes these itself.
        self.width = math.ceil(files_mixed(dataset) / files_per_shard)
        self.keeps_uncounted = keeps_uncounted

        self._dataset = dataset
        self._shard_seed = seed
        self._open: dict[tuple[int, int], _OpenShard] = {}
        """The open shards by shard and epoch, the least recently read first."""
        self._items: dict[Sample, object] = {}

    def exists(self, sample: Sample) -> bool:
        """Read `sample` and cache it for `item`, and return False if its shard ends before it.

        The shard is opened again if it has already been read past the sample. The least recently read shard is closed
        if too many are open.
        """
        if sample in self._items:
            return True

        # A cursor packs the shard's epoch and the offset within that epoch into one number.
        shard, cursor = sample
        epoch, offset = divmod(cursor, LENGTH)

        # An iterator only moves forward, so an earlier sample needs a new one. Then skip ahead to the sample.
        opened = self._open.pop((shard, epoch), None)
        if opened is None or opened.offset > offset:
            opened = _OpenShard(iter(self._shard(shard, epoch)))
        to_skip = offset - opened.offset
        item = next(islice(opened.items, to_skip, None), _END)
        if item is _END:
            return False

        # Inserting the shard again makes it the last entry, so the first entry is the least recently read.
        self._items[sample] = item
        opened.offset = offset + 1
        self._open[shard, epoch] = opened
        if len(self._open) > self.width + SPARE_OPEN_SHARDS:
            del self._open[next(iter(self._open))]
        return True

    def item(self, sample: Sample) -> object:
        """Return a shallow copy of the sample's item, since a collate function may change it.

        An item that is not cached is first read from its shard, through `exists`.

        Raises `ConfigError` if the shard has become shorter since the sample was drawn.
        """
        if not self.exists(sample):
            raise ConfigError(
                f"share_data: a shard of the stream ends before its sample {sample[1] % LENGTH}, which was read "
                "earlier: every shard must yield the same samples on each machine, and after a resume"
            )
        return copy.copy(self._items[sample])

    def keep_only(self, samples: Container[Sample]) -> None:
        """Drop all cached items except those of `samples`."""
        self._items = {sample: item for sample, item in self._items.items() if sample in samples}

    def drop_counted(self, cursors: Sequence[int]) -> None:
        """Drop the cached items that lie before their shard's cursor, which rounds have counted."""
        self.keep_only({(shard, cursor) for shard, cursor in self._items if cursor >= cursors[shard]})

    def _shard(self, shard: int, epoch: int) -> Iterable[object]:
        """Return the part of the dataset that the ledger's `shard` maps to by a seeded permutation, set to `epoch`."""
        count = min(int(self.size), SHARDS)
        part: Iterable[object] = self._dataset.shard(count, shuffled(shard, count, self._shard_seed, 0))
        if hasattr(part, "set_epoch"):
            # On the whole dataset, it would move samples between shards that are in different epochs.
            part.set_epoch(max(epoch, 0))
        return part


class StreamSamples(Samples):
    """One process's part of a shared stream, which yields items instead of indices.

    Every process of a replica reads all of the replica's samples, because only reading shows where a shard ends.
    """

    _reader_type = StreamReader
    _reader: StreamReader

    def __init__(
        self,
        link: WorkerLink,
        ledger: LedgerPiggyback | None,
        per_step: int | Fraction,
        script_step: StepSize,
        stream: Stream,
    ) -> None:
        """Set up `Samples` with a `StreamReader`, and keep `stream` as the source of the items. Nothing is read yet."""
        super().__init__(link, ledger, per_step, script_step)
        self._stream = stream

    def loader_like(self, loader: DataLoader[object]) -> DataLoader[object]:
        """Return a loader of this process's items that batches and collates them as `loader` does.

        It has no worker processes, even if `loader` has some.
        """
        if loader.num_workers and self._replica.position == 0:
            text = "share_data reads a stream in the training process, so the loader's num_workers=%d has no effect"
            log.debug(text, loader.num_workers)
        return DataLoader(_Items(self), loader.batch_size, collate_fn=loader.collate_fn, pin_memory=loader.pin_memory)

    def items(self) -> Iterator[object]:
        """Yield this process's items of the stream without end."""
        # A place is an index into the samples that the whole replica has drawn.
        for place in self._places():
            self._draw_until(place + 1)
            yield self._stream.item(self._reader.drawn[place])

    def count_step(self) -> None:
        """Count the step as `Samples` does, and drop its cached items unless the stream `keeps_uncounted`."""
        super().count_step()
        if not self._stream.keeps_uncounted:
            self._stream.keep_only(set(self._reader.drawn))

    @contextmanager
    def round(self, step: int) -> Iterator[None]:
        """Enclose a round as `Samples` does, and then drop the cached items that the ledger has counted."""
        with super().round(step):
            yield
        self._stream.drop_counted(self._reader.ledger.cursors)

    def _draw_until(self, count: int) -> None:
        """Read the stream until `count` samples are drawn.

        A worker without samples reads the others' until a round gives it a shard. Raises ConfigError once the ledger
        shows that the stream has too few shards with samples for that.
        """
        padding_before = self._reader.padding
        self._reader.read_until(count, self._stream.exists, self._stream.width)
        if self._reader.padding == padding_before:
            return

        with_samples = sum(cursor < EMPTY for cursor in self._reader.ledger.cursors)
        workers = len(self._link.status.workers)
        if with_samples < workers:
            raise ConfigError(
                f"share_data: the stream has samples in only {with_samples} of its shards, so some of the {workers} "
                "workers could only repeat the others' samples: check its filters, or split its data into more files"
            )


class _Items(IterableDataset[object]):
    """The iterable dataset of the inner loader, which yields `StreamSamples.items`."""

    def __init__(self, samples: StreamSamples) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[object]:
        """Return a new, endless iterator over this process's items of the stream."""
        return self._samples.items()
