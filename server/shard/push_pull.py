"""Serves pushes and pulls: hands each push to its key's `KeyUpdater`, and answers each pull once its round is done.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import numpy as np
from msgspec import structs

from kvstore.compression.codec import BLOCK
from kvstore.compression.kernels.threads import RunTasks, in_order
from kvstore.config import Config
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.network import messages
from kvstore.network.messages import ChunkEntry, PushEntry, ValueEntry
from kvstore.network.messages.data import PullBucket
from kvstore.network.messages.rows import ROWS
from kvstore.network.wire import frame_bytes
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.addresses import WorkerAddresses
from kvstore.server.shard.buckets import HeldBucket, HeldBuckets, apply_together, check_bucket
from kvstore.server.shard.declarations import require_rank_0
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.rows.requests import with_ids
from kvstore.server.shard.stored import StoredChunk
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.server.shard.updates import MAX_ROUNDS_AHEAD, KeyUpdater
from kvstore.server.shard.waiting import OnTimeout, Outbox, PendingRequest, PendingRequests
from kvstore.shared_types import Frame

MAX_ACK_ROUNDS_AHEAD = 8
"""How many rounds a push may be ahead of the last complete round and still be acknowledged immediately."""


class PushPullHandler:
    """A server's handler of `Push` and `Pull` messages.

    Replies are added to `out`, and requests that cannot be answered yet are kept in `waiting`. `run` executes the tasks
    for the chunks of one message, possibly in parallel.
    """

    def __init__(
        self,
        config: Config,
        keys: ServerKeys,
        quorum: Quorum,
        addresses: WorkerAddresses,
        waiting: PendingRequests,
        out: Outbox,
        run: RunTasks,
    ) -> None:
        self._addresses = addresses
        self._keys = keys
        self._quorum = quorum
        self._waiting = waiting
        self._out = out
        self._run = run
        self._buckets = HeldBuckets(keys, quorum, waiting, is_traced=bool(config.trace))

    @np.errstate(all="ignore")  # Infinities are checked for where gradients enter, not here.
    def push(self, sender: str, message: messages.Push, frames: Sequence[Frame], now: float) -> None:
        """Serve a `Push` message: hold its buckets, add its other pushes to their rounds, and acknowledge it.

        Complete rounds are applied, and their pulls are answered. A malformed message raises `ProtocolError`.
        """
        if len(frames) != len(message.entries):
            raise ProtocolError(f"push of {len(message.entries)} chunks arrived with {len(frames)} frames")

        # Validate all buckets before anything changes. A bucket without thresholds passes the length check with its
        # keys.
        for entry, frame in zip(message.entries, frames, strict=True):
            if (bucket := entry.bucket) is not None:
                columns = bucket.rounds, bucket.sizes, bucket.thresholds or bucket.keys
                check_bucket(bucket.keys, columns, has_its_bytes=sum(bucket.sizes) == frame_bytes(frame))

        # A *hold* buffers the workers' pushes of one bucket until all have arrived. The other pushes go key by key.
        unheld_pushes, ended_holds = self._buckets.hold_pushes(sender, message, frames, now)
        self._end_holds(ended_holds)
        self._push_each(sender, message, unheld_pushes)
        self._acknowledge(sender, message.sequence, [entry for entry, _ in unheld_pushes])

    def _push_each(self, sender: str, message: messages.Push, pushes: Sequence[tuple[PushEntry, Frame]]) -> None:
        """Add the pushes of individual keys to their rounds, in parallel if they are independent.

        Any holds of these keys are ended first. A refused push gets an error reply, and the others continue. The
        message is not acknowledged here.
        """
        if overlapping := self._buckets.of([entry.key for entry, _ in pushes]):
            self._end_holds(overlapping)

        run = self._run if len(pushes) > 1 and self._are_independent([entry for entry, _ in pushes]) else in_order
        run([partial(self._push_chunk, sender, message, *push) for push in pushes])

    def _end_holds(self, holds: Sequence[HeldBucket]) -> None:
        """End the `holds`, the buffered messages of buckets: apply their pushes, and serve the waiting pulls.

        A complete hold is summed whole if possible, and a bucket is then renewed for its next round. Other holds are
        split, and pushed key by key.
        """
        self._buckets.remove(holds)
        to_split = apply_together(holds)
        for held in holds:
            if held in to_split:
                for push in held.pushes.values():
                    self._push_each(push.sender, push.message, push.entry.split(push.frame))
            elif len(held.keys) > 1:
                self._buckets.renew(held)

            # Retry the requests that wait for these keys, each of which has only chunk 0. Then serve the held pulls.
            self._waiting.job_changed = True
            keys_to_retry = () if self._waiting.is_empty else held.keys
            for key in keys_to_retry:
                self._waiting.retry((key, 0))
            for serve in held.pulls:
                serve()

    @np.errstate(all="ignore")
    def split_buckets(self, now: float = math.inf) -> None:
        """End the holds whose deadline has passed at `now`, and serve their keys one by one. By default, end all."""
        self._end_holds(self._buckets.expired(now))

    @np.errstate(all="ignore")
    def tick(self, now: float) -> None:
        """End expired holds, and send `Awaited` to each worker whose missing push has delayed a pull for long.

        If that worker is itself waiting, its timeout error can then say why.
        """
        self.split_buckets(now)
        late_pulls = self._waiting.take_late_pulls(now)

        # Only open rounds show which workers are missing, so these keys must not be held.
        self._end_holds(self._buckets.of([entry.key for _, entry in late_pulls]))

        # Send one notice for each pair of a missing and a waiting rank. `reversed` makes the first late pull's key win.
        awaited = {
            (missing_rank, waiting_rank): entry.key
            for waiting_rank, entry in reversed(late_pulls)
            for missing_rank in self._missing(entry)
        }
        for (missing_rank, waiting_rank), key in awaited.items():
            if (address := self._addresses.of(missing_rank)) is not None:
                self._out.add(Send(address, messages.Awaited(rank=waiting_rank, key=key)))

    def _missing(self, entry: ChunkEntry) -> list[int]:
        """Return the ranks whose pushes a pull waits for.

        There are none if the key is asynchronous, or if its chunk has not been assigned in the pull's epoch.
        """
        match self._find_assigned_chunk(entry):
            case SyncUpdates() as updates, chunk:
                return updates.missing(chunk)
        return []

    def _push_chunk(self, sender: str, message: messages.Push, entry: PushEntry, frame: Frame) -> None:
        """Add one push to its round, and retry the requests that wait for its chunks.

        If the push is refused, the sender gets the error as a reply.
        """
        try:
            updates, chunk = self._keys.find(entry.key, entry.chunk)
            updates.push(chunk, message.rank, entry, frame)
        except KVStoreError as error:
            self._out.failed(sender, message.sequence, error, ChunkEntry(entry.key, entry.chunk, entry.round, 0))

        # The push may have completed a round, or aborted it.
        self._waiting.job_changed = True
        stored = self._keys.stored.get(entry.key)

        # If the push covers the whole key, or the key is updated as one array, all its chunks may have changed.
        for index in stored.chunks if stored is not None and (stored.on_one_server or entry.whole) else (entry.chunk,):
            self._waiting.retry((entry.key, index))

    def _are_independent(self, entries: Sequence[PushEntry]) -> bool:
        """Return whether the pushes can be applied in parallel, and whether that is worthwhile.

        Each push must affect only its own, distinct chunk. At least one key must be large, and at least one push must
        need decoding.
        """
        # Small keys are not worth the threads, and a push that affects a whole key is not independent.
        stored = self._keys.stored
        if all(entry.key in stored and stored[entry.key].elements < BLOCK for entry in entries):
            return False
        if any(entry.whole or (entry.key in stored and stored[entry.key].on_one_server) for entry in entries):
            return False

        distinct = len({(entry.key, entry.chunk) for entry in entries}) == len(entries)
        return distinct and any(entry.codec not in ("none", ROWS) for entry in entries)

    def _acknowledge(
        self, sender: str, sequence: int, entries: Sequence[PushEntry], allowed_ahead: int = MAX_ACK_ROUNDS_AHEAD
    ) -> None:
        """Acknowledge a push, or delay the reply to slow down a worker that is far ahead.

        This works because a worker limits its unacknowledged pushes. The reply waits until the push is at most
        `allowed_ahead` rounds ahead. A push beyond `MAX_ROUNDS_AHEAD` was not kept. `allowed_ahead` then becomes that
        limit, and the reply is `Again` instead of `Ack`.
        """
        distances = list(map(self._ahead, entries))
        max_ahead = max(distances, default=0)
        if max_ahead > MAX_ROUNDS_AHEAD:
            allowed_ahead = MAX_ROUNDS_AHEAD

        # Retries carry the raised limit along, so it also records that the push has to be sent again.
        if max_ahead <= allowed_ahead:
            if allowed_ahead == MAX_ACK_ROUNDS_AHEAD:
                self._out.done(sender, sequence)
            else:
                self._out.add(Send(sender, messages.Again(sequence=sequence)))
            return

        # Wait for the chunk that is furthest behind. The retry may wait again, for another chunk.
        furthest = entries[distances.index(max_ahead)]
        attempt = partial(self._acknowledge, sender, sequence, entries, allowed_ahead)
        self._waiting.keep((furthest.key, furthest.chunk), PendingRequest(sender, sequence, math.inf, attempt))

    def _ahead(self, entry: PushEntry) -> int:
        """Return how many joint rounds its chunk must apply to reach the round of a push, or 0 for an unknown chunk."""
        found = self._keys.get(entry.key, entry.chunk)
        if found is None:
            return 0
        updater, chunk = found
        return updater.rounds_until(chunk, entry.round)

    def pull(self, sender: str, message: messages.Pull, frames: Sequence[Frame], now: float) -> None:
        """Serve a `Pull` message: answer each chunk or bucket now, or let it wait for its round.

        Replies go to the outbox. The pull of a bucket waits with the hold of its rounds. A malformed bucket raises
        `ProtocolError`.
        """
        for entry, ids in with_ids(message.entries, frames):
            if entry.bucket is None:
                self._pull_chunk(sender, message, entry, ids, now)
                continue

            check_bucket(
                entry.bucket.keys, (entry.bucket.rounds, entry.bucket.epochs, entry.bucket.report_aborts_after)
            )
            serve = partial(self._pull_bucket, sender, message, entry, entry.bucket, now)
            self._buckets.serve_pull(entry.bucket, serve, now, message.timeout)

    def _pull_bucket(
        self, sender: str, message: messages.Pull, entry: ChunkEntry, bucket: PullBucket, arrived: float
    ) -> None:
        """Answer the pull of a bucket in one frame if possible.

        Otherwise reply with version 0, which announces separate answers, and serve the pull of each key.
        """
        version, frame = self._buckets.answer_pull(bucket, message.rank)

        # The reply names the bucket only by its serial number.
        reply_entry = structs.replace(entry, bucket=PullBucket(bucket.serial))
        self._out.value(sender, ValueEntry(reply_entry, version), frame)
        for member in () if version else bucket.split():
            self._pull_chunk(sender, message, member, None, arrived)

    def _pull_chunk(
        self, sender: str, message: messages.Pull, entry: ChunkEntry, ids: bytes | None, arrived: float
    ) -> None:
        """Answer the pull of one chunk, or let it wait until `message.timeout` seconds after it `arrived`.

        `ids` has the encoded row ids of a row-sparse pull.
        """
        timeout = message.timeout
        attempt = partial(self._try_pull, sender, message, entry, ids)
        waiter = PendingRequest(
            sender=sender,
            sequence=message.sequence,
            deadline=arrived + timeout,
            attempt=attempt,
            entry=entry,
            on_timeout=None,
            timeout=timeout,
            extended=0.0,
            rank=message.rank,
        )
        self._waiting.serve((entry.key, entry.chunk), waiter)

    def _try_pull(self, sender: str, message: messages.Pull, entry: ChunkEntry, ids: bytes | None) -> OnTimeout | None:
        """Send the chunk's value if the pull can be answered, and record which version the worker then holds.

        Raises the error of an aborted round that the worker has not been told of, or the error of a missing peer.

        Returns:
            None if the pull was answered. If it must wait, a function that builds its timeout error.
        """
        rank = message.rank
        found = self._find_assigned_chunk(entry)
        if found is None:
            require_rank_0(self._quorum.roster, f"initialized key {entry.key!r}")
            return partial(self._timeout_error, message, entry)

        updater, chunk = found
        error = updater.why_aborted(chunk, rank, entry.report_aborts_after, entry.round)
        if error is not None:
            raise error.fresh()  # A raised error that a local variable holds would keep the frames alive.
        if not updater.can_answer(chunk, rank, entry.round):
            return partial(self._timeout_error, message, entry)

        # The age of the worker's next asynchronous push counts from this step. The answer also says whether the worker
        # has missed the round deadline, or its push was left out of the round.
        chunk.seen[rank] = chunk.step
        is_late = self._quorum.is_late(rank, entry.key)
        is_left_out = rank in chunk.left_out.get(entry.round, ())

        # The round of a replacement may contain its predecessor's push.
        pusher = None if entry.rows is None or self._quorum.roster.worker(rank).incarnation else rank

        for value, frame in chunk.answer(entry, ids, updater.owner(rank), pusher, rank):
            # A worker that is catching up asks for the same differences again after a reconnection.
            if value.missed:
                chunk.history.note(rank, entry.held)
            else:
                chunk.history.note(rank, value.version)

            updater.stored.count_pull(frame)
            if is_late or is_left_out:
                self._out.value(sender, structs.replace(value, late=is_late, left_out=is_left_out), frame)
            else:
                self._out.value(sender, value, frame)
        return None

    def _find_assigned_chunk(self, entry: ChunkEntry) -> tuple[KeyUpdater, StoredChunk] | None:
        """Return the `KeyUpdater` and the chunk that a pull asks for, or None until rank 0 has assigned it.

        The pull names the epoch that it needs, which counts the key's assignments. A chunk of an earlier epoch gives
        None.
        """
        found = self._keys.get(entry.key, entry.chunk)
        if found is None or found[1].epoch < entry.epoch:
            return None
        return found

    def _timeout_error(self, message: messages.Pull, entry: ChunkEntry) -> KVStoreError:
        """Build the error for a pull that has timed out, which says what it waited for and which ranks are missing."""
        found = self._find_assigned_chunk(entry)
        if found is None:
            reason = "worker 0 has not initialized it"
        else:
            updates, chunk = found
            reason = updates.waiting_text(chunk, message.rank, entry.round)

        text = f"pull of key {entry.key!r} waited {message.timeout:.1f} s on the server: {reason}"
        return OperationTimeoutError(text, key=entry.key, missing=" ".join(map(str, self._missing(entry))))
