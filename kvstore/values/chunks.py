"""Cuts keys into chunks, and places the chunks on the S servers of a job.

Chunk i of a key is on server (first + i) mod S. Rank 0 chooses `first` by the bytes that each server already holds, and
the other ranks ask for it. Chunk boundaries do not depend on S, so results are equal for any number of servers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence

from kvstore.compression.codec import chunk_length
from kvstore.shared_types import Key


def chunk_count(elements: int, chunk_elements: int) -> int:
    """Return the number of chunks of a key. An empty key has one empty chunk, so that it takes part in rounds.

    `chunk_elements` is only an upper limit: `chunk_length` cuts a key evenly, and may also split a smaller one.
    """
    return max(1, -(-elements // chunk_length(elements, chunk_elements)))


def chunk_range(chunk: int, elements: int, chunk_elements: int) -> tuple[int, int]:
    """Return the start and stop of a chunk's elements in a flat key of `elements` elements.

    All chunks but the last have the length that `chunk_length` chooses, which is at most `chunk_elements`.
    """
    length = chunk_length(elements, chunk_elements)
    return chunk * length, min((chunk + 1) * length, elements)


def group_by_size[T](items: Iterable[tuple[T, Hashable, int]], max_bytes: int) -> Iterator[list[T]]:
    """Group (item, kind, bytes) triples into lists of items of one kind, with up to `max_bytes` each.

    Each kind has one open list, which is yielded when the kind's next item would overfill it, or else at the end. An
    item is yielded alone, and at once, if it has `max_bytes` or more, or if its kind is None.
    """
    open_lists: dict[Hashable, list[T]] = {}
    sizes: Counter[Hashable] = Counter()
    for item, kind, size in items:
        if kind is None or size >= max_bytes:
            yield [item]
            continue

        # The item would overfill its kind's open list, so that list is complete.
        if sizes[kind] + size > max_bytes:
            yield open_lists.pop(kind)
            sizes[kind] = 0
        open_lists.setdefault(kind, []).append(item)
        sizes[kind] += size
    yield from open_lists.values()


class Placement:
    """Records the server of each key's first chunk, and chooses it for new keys so as to balance the servers.

    A key's placement never changes, even if a broadcast redefines the key.
    """

    def __init__(self, num_servers: int) -> None:
        """Start with no keys placed, and a load of 0 bytes on each server."""
        self.first: dict[Key, int] = {}
        self.load = [0] * num_servers
        """The bytes that each server holds."""

    def place(self, key: Key, sizes: Sequence[int]) -> int:
        """Return the server of a key's first chunk, and choose it if the key is new.

        A new key is recorded in `first`, and its bytes are added to `load`. A known key changes nothing.

        `sizes` has the bytes of the key's chunks, which are dealt round-robin. If they do not divide evenly, a run of
        servers from the first on gets one extra chunk each. The run whose fullest server holds least is chosen. Place
        large keys first where possible, so that small ones fill the gaps.
        """
        if key not in self.first:
            num_servers = len(self.load)
            extra = len(sizes) % len(self.load)
            loads = self.load * 2  # The list is doubled, so that a slice can wrap around.
            first = self.first[key] = min(
                range(num_servers), key=lambda first: max(loads[first : first + extra], default=0)
            )
            for chunk, size in enumerate(sizes):
                self.load[(first + chunk) % num_servers] += size
        return self.first[key]
