"""Handles *assignments*, by which rank 0 sets a key's value in `init` and `broadcast`.

A key's `epoch` counts its assignments.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from kvstore.config import Config
from kvstore.errors import ConfigError, KeyExistsError, KeyNotInitializedError, OperationTimeoutError, ProtocolError
from kvstore.network import messages
from kvstore.network.messages import AssignEntry
from kvstore.network.messages.broadcast import Supply
from kvstore.network.wire import frame_bytes
from kvstore.server.shard.aggregate import Array
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.stored import StoredChunk, StoredKey, new_key
from kvstore.server.shard.waiting import OnTimeout, Outbox, PendingRequests
from kvstore.shared_types import Frame, Key
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.digests import ZEROS, digest_of
from kvstore.values.dtypes import accumulator, named_dtype

MAX_ELEMENTS = 2**62
"""The maximum number of elements in the shape of a key."""


class Assignments:
    """A server's handler of `Assign` and `Supply` messages, which creates and overwrites chunks."""

    def __init__(
        self,
        config: Config,
        keys: ServerKeys,
        optimizers: ActiveOptimizers,
        supplies: Supplies,
        waiting: PendingRequests,
        out: Outbox,
    ) -> None:
        self._chunk_elements = config.chunk_elements
        self._num_servers = max(1, config.num_servers)
        self._keys = keys
        self._optimizers = optimizers
        self._supplies = supplies
        self._waiting = waiting
        self._out = out

    def supply(self, sender: str, message: Supply, frames: Sequence[Frame]) -> None:
        """Store the chunks of a `Supply` message for a later assignment, and acknowledge the message.

        Raises `ProtocolError` if the numbers of entries and frames differ.
        """
        if len(frames) != len(message.entries):
            raise ProtocolError(f"supply of {len(message.entries)} chunks arrived with {len(frames)} frames")

        for entry, frame in zip(message.entries, frames, strict=True):
            self._supplies.add(entry.key, entry.chunk, frame)
        self._out.done(sender, message.sequence)

    def assign(self, sender: str, message: messages.Assign, frames: Sequence[Frame], now: float) -> None:
        """Validate an `Assign` message, and set its chunks as soon as their earlier rounds have been applied.

        The message waits until then, and is acknowledged when all its chunks are set. An invalid message raises an
        error before anything changes.
        """
        if message.rank != 0:
            raise ProtocolError(f"assignment by rank {message.rank}: only rank 0 may assign values", rank=message.rank)
        if len(frames) != len(message.entries):
            raise ProtocolError(f"assignment of {len(message.entries)} chunks arrived with {len(frames)} frames")

        optimizer = self._optimizers.default
        needs_whole = optimizer is not None and optimizer.whole
        for entry, frame in zip(message.entries, frames, strict=True):
            check_assignment(entry, frame, self._keys.stored.get(entry.key), self._chunk_elements, needs_whole)

        self._waiting.serve_for_job(sender, message, now, partial(self._try_assign, sender, message, frames))

    def _try_assign(self, sender: str, message: messages.Assign, frames: Sequence[Frame]) -> OnTimeout | None:
        """Set each chunk of `message` that is ready, and acknowledge the message if all chunks are set.

        Returns:
            None if the message is done. Otherwise, a function that builds the error to send if it times out.
        """
        pairs = zip(message.entries, frames, strict=True)

        # This runs again on each retry. Chunks that an earlier attempt has set count as duplicates, and are left alone.
        blocked_keys = [entry.key for entry, frame in pairs if not self._assign_chunk(entry, frame, message.sequence)]
        if blocked_keys:
            text = f"broadcast of key {blocked_keys[0]!r}: earlier rounds did not complete"
            return lambda: OperationTimeoutError(text, key=blocked_keys[0])

        self._out.done(sender, message.sequence)
        return None

    def _assign_chunk(self, entry: AssignEntry, frame: Frame, sequence: int) -> bool:
        """Set one chunk to its assigned value, and retry the requests that wait for it.

        Only the rounds up to `entry.round` of a chunk of the previous epoch are awaited.

        A repeated or outdated assignment is ignored. Raises the round's error if an earlier round can never complete.

        Returns:
            False if the assignment must wait, because earlier rounds are still open.
        """
        old = None
        existing = self._keys.get(entry.key, entry.chunk)
        if existing is not None:
            updater, old = existing

            # Ignore a duplicate. The epoch counts the key's assignments, and `assigned` is the sequence number of the
            # message that set the chunk. A later message of the same epoch is no duplicate: it retries an assignment
            # that failed.
            if (old.epoch, old.assigned) >= (entry.epoch, sequence):
                return True

            # A chunk of an even older epoch is a leftover, and has no rounds to wait for: in between, the key had a
            # shape without this chunk on this server.
            if old.epoch == entry.epoch - 1 and updater.rounds_until(old, entry.round) > 0:
                error = updater.permanent_error(old)
                if error is not None:
                    raise error.fresh()
                return False

        stored = self._keys.stored.get(entry.key)
        if stored is not None and entry.epoch < stored.latest_epoch:
            return True  # A later assignment of the key has overtaken this one.

        self._replace_chunk(entry, old, self._new_chunk(entry, frame, sequence))
        self._waiting.retry((entry.key, entry.chunk))
        self._waiting.job_changed = True
        return True

    def _new_chunk(self, entry: AssignEntry, frame: Frame, sequence: int) -> StoredChunk:
        """Create the chunk that `entry` assigns: a dense chunk with its value, or an empty row-sparse chunk."""
        if entry.row_sparse:
            return RowChunk(entry, sequence, self._num_servers, self._chunk_elements)

        start, stop = chunk_range(entry.chunk, math.prod(entry.shape), self._chunk_elements)
        value = self._supplies.value(entry, frame, stop - start)
        master = value.astype(accumulator(value.dtype), copy=False)
        return DenseChunk(entry.key, entry.chunk, start, master, value, entry.epoch, sequence)

    def _replace_chunk(self, entry: AssignEntry, old: StoredChunk | None, fresh: StoredChunk) -> None:
        """Store `fresh` in place of the chunk `old`, and set its round count to that of the assignment.

        The key is created again if its shape, dtype, placement, storage type or `trainable` flag has changed. `fresh`
        gets the next version after `old`, and takes over the open rounds that still fit. The optimizer state of the
        whole key is cleared.
        """
        old_key = self._keys.stored.get(entry.key)
        reshaped = old_key is None or not _has_form(old_key, entry)
        if reshaped:
            self._keys.add(new_key(entry))

        if old_key is not None and old is not None:
            fresh.done = old.done
            fresh.version = old.version + 1

            # Other ranks may have pushed the next rounds already. Those pushes carry over if they still fit: in a dense
            # key that was created again, only rounds without a push of the whole key do.
            if old.size == fresh.size and not reshaped:
                fresh.open = dict(old.open)
            elif old.size == fresh.size and not (old_key.row_sparse or entry.row_sparse):
                fresh.open = {
                    round_id: open_round for round_id, open_round in old.open.items() if open_round.whole_key is None
                }

        stored = self._keys.stored[entry.key]
        stored.chunks[entry.chunk] = fresh
        stored.latest_epoch = entry.epoch
        stored.state = None
        self._keys.updates[entry.key].restart_at(fresh, entry.round)


def _has_form(stored: StoredKey, entry: AssignEntry) -> bool:
    """Return whether `stored` has the shape, dtype, placement, storage type and `trainable` flag of `entry`."""
    layout = entry.shape, named_dtype(entry.dtype, entry.key), entry.on_one_server, entry.row_sparse, entry.trainable
    return (stored.shape, stored.dtype, stored.on_one_server, stored.row_sparse, stored.trainable) == layout


class Supplies:
    """A cache of the chunks that workers send ahead of rank 0's assignment, which refers to them by digest."""

    def __init__(self) -> None:
        self._chunks: dict[Key, dict[int, Array]] = {}

    def add(self, key: Key, chunk: int, frame: Frame) -> None:
        """Keep a copy of `frame` as the supplied bytes of this chunk, replacing any earlier ones."""
        self._chunks.setdefault(key, {})[chunk] = np.frombuffer(frame, np.uint8).copy()

    def forget(self, key: Key) -> None:
        """Discard all supplied chunks of `key`, if there are any."""
        self._chunks.pop(key, None)

    def value(self, entry: AssignEntry, frame: Frame, elements: int) -> Array:
        """Return the flat array of `elements` values that an assignment gives a chunk.

        A supplied chunk is returned as a view, and stays in the cache.

        Without a digest in `entry`, the value is a copy of `frame`. Otherwise it is zeros, or the supplied chunk with
        that digest.

        Raises:
            KeyNotInitializedError: No supplied chunk matches the digest.
        """
        dtype = named_dtype(entry.dtype, entry.key)
        if not entry.digest:
            return np.frombuffer(frame, np.uint8).copy().view(dtype)
        if entry.digest == ZEROS:
            return np.zeros(elements, dtype)

        data = self._chunks.get(entry.key, {}).get(entry.chunk)
        if data is None or data.size != elements * dtype.itemsize or digest_of(data) != entry.digest:
            raise KeyNotInitializedError(f"chunk {entry.chunk} of key {entry.key!r} was not supplied", key=entry.key)
        return data.view(dtype)


def check_assignment(
    entry: AssignEntry, frame: Frame, stored: StoredKey | None, chunk_elements: int, needs_whole: bool
) -> None:
    """Validate the assignment of one chunk, without changing anything.

    Args:
        entry: The chunk's entry in the `Assign` message.
        frame: The chunk's bytes. It is empty if the entry names the value by digest.
        stored: The key as this server holds it, or None if it is new.
        chunk_elements: The job's maximum number of elements in a chunk.
        needs_whole: Whether the installed optimizer needs whole keys.

    Raises:
        ProtocolError, ArrayError: The epoch, dtype, shape, chunk index or number of bytes is invalid.
        ConfigError: The optimizer needs whole keys, but this key is split.
        KeyExistsError: This is the `init` of a key that has been overwritten since.
    """
    if entry.epoch < 1:
        raise ProtocolError(
            f"key {entry.key!r}: got epoch {entry.epoch}, but the first assignment must have epoch 1", key=entry.key
        )

    dtype = named_dtype(entry.dtype, entry.key)
    elements = math.prod(entry.shape)
    if elements > MAX_ELEMENTS:
        raise ProtocolError(f"key {entry.key!r}: shape {entry.shape} has more than 2**62 elements", key=entry.key)

    if entry.row_sparse:
        if entry.digest != ZEROS or frame_bytes(frame):
            raise ProtocolError(f"row-sparse key {entry.key!r} must be assigned zeros first", key=entry.key)
    else:
        _check_chunk(
            entry=entry,
            frame=frame,
            elements=elements,
            dtype=dtype,
            chunk_elements=chunk_elements,
            needs_whole=needs_whole,
        )

    # The epoch counts a key's assignments, so 1 is its `init`.
    if stored and entry.epoch == 1 and entry.chunk in stored.chunks and stored.chunks[entry.chunk].epoch > 1:
        raise KeyExistsError(
            f"key {entry.key!r} is already initialized; use broadcast to overwrite its value", key=entry.key
        )


def _check_chunk(
    entry: AssignEntry, frame: Frame, elements: int, dtype: np.dtype[Any], chunk_elements: int, needs_whole: bool
) -> None:
    """Validate a dense chunk of a key with `elements` elements: its index, and the size of its frame.

    Raises `ProtocolError` if either is wrong, and `ConfigError` if the optimizer `needs_whole` keys but the key is
    split.
    """
    if not entry.chunk < chunk_count(elements, chunk_elements):
        raise ProtocolError(f"key {entry.key!r} of shape {entry.shape} has no chunk {entry.chunk}", key=entry.key)

    start, stop = chunk_range(entry.chunk, elements, chunk_elements)
    size = memoryview(frame).nbytes

    # A chunk that is named by its digest comes without bytes, and counts as having the right size.
    if entry.digest and not size:
        size = (stop - start) * dtype.itemsize
    if size != (stop - start) * dtype.itemsize:
        raise ProtocolError(
            f"chunk {entry.chunk} of key {entry.key!r} arrived with {size} bytes, but {stop - start} elements of "
            f"{entry.dtype} require {(stop - start) * dtype.itemsize}",
            key=entry.key,
        )

    if needs_whole and not entry.on_one_server and size < elements * dtype.itemsize:
        raise ConfigError(
            f"key {entry.key!r}: the servers' optimizer requires whole arrays, but the key is split into chunks: call "
            "set_optimizer on every rank before init",
            key=entry.key,
        )
