"""One server's part of the final weights; see `kvstore.checkpoint.final`. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

from kvstore.checkpoint.final import write_final_part
from kvstore.checkpoint.periodic import HeldChunk, PeriodicCheckpoint
from kvstore.server.shard.shard import Shard
from kvstore.shared_types import Key
from kvstore.values.state import VALUE


class FinalWriter:
    """Every worker asks for the part, since any of them may vanish. It is written once."""

    def __init__(self, submit: Callable[[Callable[[], None]], Future[None]]) -> None:
        self._submit = submit
        self._versions: list[tuple[Key, int, int]] = []
        self._written: Future[None] | None = None

    def write(
        self, shard: Shard, keys: Sequence[Key], final: PeriodicCheckpoint, server: int, description: bytes
    ) -> Future[None]:
        stored = [shard.stored[key] for key in sorted(keys, key=repr) if key in shard.stored]
        held = [(key.shape, chunk) for key in stored for chunk in key.chunks.values()]
        versions = [(chunk.key, chunk.version, chunk.round) for _, chunk in held]
        if self._written is None or versions != self._versions or not held:
            chunks = [HeldChunk(chunk.key, shape, chunk.start, 0, {VALUE: chunk.value}) for shape, chunk in held]
            self._versions = versions
            self._written = self._submit(partial(write_final_part, final, server, chunks, description))
        return self._written
