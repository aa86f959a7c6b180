"""The stores of several workers that train one model in one process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar

from torch import Tensor

import kvstore
from kvstore import KVStore
from scripts.accuracy.worth.servers import servers

T = TypeVar("T")


@dataclass(frozen=True)
class Stores:
    """Either one `device` store for all workers, or a `dist_sync` store for each worker."""

    stores: Sequence[KVStore]
    threads: Executor

    def each(self, call: Callable[[KVStore], T]) -> list[T]:
        """Call a function with every store and return the results. Each has a thread, as ranks wait for one another."""
        return list(self.threads.map(call, self.stores))

    def pushpull(self, keys: list[str], by_worker: Sequence[list[Tensor]], out: list[Tensor]) -> None:
        """Push each worker's gradients, and pull the keys' values into `out`."""
        if len(self.stores) == 1:
            self.stores[0].pushpull(keys, [list(by_key) for by_key in zip(*by_worker, strict=True)], out=out)
        else:
            # All ranks pull identical values, so the first rank's are kept.
            self.each(lambda store: store.pushpull(keys, by_worker[store.rank], out=None if store.rank else out))


@contextmanager
def device_store() -> Iterator[Stores]:
    """Yield a store that encodes and sums the workers' pushes as servers do. It ignores a `pull` codec."""
    with kvstore.create("device") as store, ThreadPoolExecutor(1) as threads:
        yield Stores([store], threads)


@contextmanager
def stores_with_server(workers: int) -> Iterator[Stores]:
    """Start a scheduler and a server on this machine, and yield the stores of all workers of that job."""
    with ThreadPoolExecutor(workers) as threads, servers(workers, dashboard="off") as settings:
        joined = threads.map(lambda rank: kvstore.create("dist_sync", worker_id=rank, **settings), range(workers))
        stores = Stores(list(joined), threads)
        yield stores
        stores.each(lambda store: store.close())
