"""One server's part in writing the final model; see `kvstore.checkpoint.final`. Pure."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvstore.checkpoint.final import write_block, write_manifest, write_values
from kvstore.checkpoint.periodic import HeldChunk, PeriodicCheckpoint
from kvstore.network.messages import WriteFinal
from kvstore.server.shard.shard import Shard
from kvstore.values.state import VALUE


def final_writer(
    message: WriteFinal, data: bytes, shard: Shard, final: PeriodicCheckpoint, server: int
) -> Callable[[], None]:
    """Return a function that writes what the message asks for. It may run in another thread."""
    if message.content != "values":
        return partial(write_block if message.content == "block" else write_manifest, final, data)
    chunks = [
        HeldChunk(key, shard.stored[key].shape, chunk.start, 0, {VALUE: chunk.value})
        for key in message.keys
        if key in shard.stored
        for chunk in shard.stored[key].chunks.values()
    ]
    return partial(write_values, final, server, chunks)
