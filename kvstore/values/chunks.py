"""Which elements form a chunk, and which server holds it, in a job with S servers.

Chunk i of a key lies on server (first + i) mod S. Rank 0 chooses `first` by the bytes that each server holds already;
the other ranks ask for it. Chunks do not depend on S: results are equal for any number of servers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import TypeVar

from kvstore.compression.codec import chunk_length
from kvstore.shared_types import Key

T = TypeVar("T")


def chunk_count(elements: int, chunk_elements: int) -> int:
    """Return the number of chunks of a key. An empty key has one empty chunk, so that it takes part in rounds."""
    return max(1, -(-elements // chunk_length(elements, chunk_elements)))


def chunk_range(chunk: int, elements: int, chunk_elements: int) -> tuple[int, int]:
    """Return the first element of the chunk and the one after its last."""
    length = chunk_length(elements, chunk_elements)
    return chunk * length, min((chunk + 1) * length, elements)


def group_by_size(items: Iterable[tuple[T, Hashable, int]], max_bytes: int) -> Iterator[list[T]]:
    """Group triples of an item, its kind and its bytes by kind. An item is alone if it is large, or of kind None."""
    filling: dict[Hashable, list[T]] = {}
    sizes: Counter[Hashable] = Counter()
    for item, kind, size in items:
        if kind is None or size >= max_bytes:
            yield [item]
            continue
        if sizes[kind] + size > max_bytes:
            yield filling.pop(kind)
            sizes[kind] = 0
        filling.setdefault(kind, []).append(item)
        sizes[kind] += size
    yield from filling.values()


class Placement:
    """Where each key has its first chunk. That never changes, even if a broadcast redefines the key."""

    def __init__(self, num_servers: int) -> None:
        self.first: dict[Key, int] = {}
        self.load = [0] * num_servers
        """Bytes by server."""

    def place(self, key: Key, sizes: Sequence[int]) -> int:
        """Return the server of a key's first chunk. `sizes`: the bytes of its chunks, which are dealt round-robin.

        If they do not divide evenly, a run of servers from the first on gets one extra chunk each. The run whose
        fullest server holds least is chosen. Place large keys first where possible: small ones then fill the gaps.
        """
        if key not in self.first:
            servers = len(self.load)
            more = len(sizes) % len(self.load)
            loads = self.load * 2  # the list twice, so that a slice can wrap around
            first = self.first[key] = min(range(servers), key=lambda first: max(loads[first : first + more], default=0))
            for chunk, size in enumerate(sizes):
                self.load[(first + chunk) % servers] += size
        return self.first[key]
