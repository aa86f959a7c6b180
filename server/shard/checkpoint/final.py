"""One server's part in writing the final model, which `kvstore.checkpoint.final` describes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from kvstore.checkpoint import final
from kvstore.checkpoint.model_layout import write_layout
from kvstore.checkpoint.periodic import CapturedChunk, PeriodicCheckpoint, job_hash
from kvstore.errors import CheckpointError
from kvstore.network.messages import WriteFinal
from kvstore.network.wire import from_frames
from kvstore.server.shard.shard import Shard
from kvstore.shared_types import Key
from kvstore.values.state import VALUE


class FinalWriter:
    """Turns a worker's `WriteFinal` requests into file writes, and buffers a pack's blocks until it is complete."""

    def __init__(self, shard: Shard, num_servers: int) -> None:
        self._shard = shard
        self._num_servers = num_servers

        # A *pack* is one file that a worker sends in numbered blocks. These are its name and the blocks received so
        # far.
        self._pack = 0
        self._blocks: dict[int, bytes] = {}

    def receive(self, message: WriteFinal, data: bytes, folder: Path, job: str, server: int) -> Callable[[], None]:
        """Handle a `WriteFinal` request, and return a function that does its file write, possibly on another thread.

        Depending on `message.content`, that writes this server's values, the manifest, a problem, a layout or a pack. A
        "block" of a pack is only buffered. `data` is the message's payload, and `server` is this server's rank.

        Raises:
            CheckpointError: A pack lacks blocks, or a manifest is malformed.
        """
        target = PeriodicCheckpoint(folder, message.round, job_hash(f"{job}/{message.name}"), self._num_servers)
        match message.content:
            case "values":
                chunks = self._chunks(from_frames([data], list[Key]))
                return partial(final.write_values, target, server, chunks, job_hash(job))
            case "manifest":
                return partial(final.write_manifest, target, final.Manifest.decode(data))
            case "problem":
                self._blocks = {}
                return partial(final.write_problem, folder, data.decode(errors="replace"))
            case "layout":
                return partial(write_layout, folder, data)
            case "block":
                if message.name != self._pack:  # Any remaining blocks belong to a worker that was lost.
                    self._pack = message.name
                    self._blocks = {}
                self._blocks[message.number] = data
                return lambda: None
            case "pack":
                return partial(final.write_pack, folder, f"{message.name:x}", self._take_blocks(message))

    def _chunks(self, keys: list[Key]) -> list[CapturedChunk]:
        """Return the values of this server's chunks of `keys`, without optimizer state.

        The arrays are the chunks' current values, and not copies. Keys that are not stored here are skipped.
        """
        stored = self._shard.stored
        return [
            CapturedChunk(key, stored[key].shape, chunk.start, 0, {VALUE: chunk.value})
            for key in keys
            if key in stored
            for chunk in stored[key].chunks.values()
        ]

    def _take_blocks(self, message: WriteFinal) -> list[bytes]:
        """Remove and return the buffered blocks of a pack, in order.

        Raises `CheckpointError` if they belong to another pack, or are not as many as `message` says.
        """
        if message.name != self._pack or len(self._blocks) != message.number:
            raise CheckpointError("another worker has begun to send the model meanwhile")
        blocks = self._blocks
        self._blocks = {}
        return [blocks[number] for number in sorted(blocks)]
