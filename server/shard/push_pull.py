"""Serves pushes and pulls: hands pushes to the `Updates` of their key, and answers pulls after their round. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import numpy as np
from msgspec import structs

from kvstore.compression.codec import BLOCK
from kvstore.compression.kernels.threads import RunTasks
from kvstore.config import Config
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.network import messages
from kvstore.network.messages import ChunkEntry, PushEntry
from kvstore.network.messages.rows import ROWS
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.addresses import WorkerAddresses
from kvstore.server.shard.declarations import require_rank_0
from kvstore.server.shard.fusion import LEAST_KEYS, Fusion
from kvstore.server.shard.keys import KeyTable
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.rows.requests import with_ids
from kvstore.server.shard.stored import StoredChunk
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.server.shard.updates import MAX_ROUNDS_AHEAD, Updates
from kvstore.server.shard.waiting import OnTimeout, Outbox, Waiter, Waiting
from kvstore.shared_types import Frame

NEAR = 8
"""A push is acknowledged on receipt if its round is at most this many beyond the last complete one."""

LONGEST_HOLD = 1.0
"""Seconds for which `fusion` waits for the other workers' pushes."""


class PushPull:
    """`run` applies the chunks of one message, perhaps in parallel."""

    def __init__(
        self,
        config: Config,
        keys: KeyTable,
        quorum: Quorum,
        addresses: WorkerAddresses,
        waiting: Waiting,
        out: Outbox,
        run: RunTasks,
    ) -> None:
        self._addresses = addresses
        self._keys = keys
        self._quorum = quorum
        self._waiting = waiting
        self._out = out
        self._run = run
        self._fusion = Fusion(keys, config.num_workers)
        self._may_hold = not config.trace  # a trace times each key's sum

    @np.errstate(all="ignore")  # whether infinity may come here is decided where gradients enter
    def push(self, sender: str, message: messages.Push, frames: Sequence[Frame], now: float) -> None:
        if len(frames) != len(message.entries):
            raise ProtocolError(f"push of {len(message.entries)} chunks arrived with {len(frames)} frames")
        if len(frames) > 1 and self._are_independent(message.entries):
            distances = self._push_in_parallel(sender, message, frames)
        else:
            distances = self._push_in_order(sender, message, frames, now)
        is_near = max(distances, default=0) <= NEAR or max(map(self._ahead, message.entries)) <= NEAR
        if message.pull is None and is_near:
            self._out.done(sender, message.sequence)
        elif message.pull is None:
            self._acknowledge(sender, message)
        elif not is_near:  # only the usual way holds a worker back
            self._out.add(Send(sender, messages.Again(sequence=message.sequence)))

    def _push_in_parallel(self, sender: str, message: messages.Push, frames: Sequence[Frame]) -> list[int]:
        """Take the pushes of a message, and return how many rounds each was ahead."""
        pushes = zip(message.entries, frames, strict=True)
        distances = self._run([partial(self._push_chunk, sender, message, *push) for push in pushes])
        for entry in message.entries:
            self._retry_after(entry)
        return distances

    def _push_in_order(self, sender: str, message: messages.Push, frames: Sequence[Frame], now: float) -> list[int]:
        """As `_push_in_parallel`. Those that `fusion` holds are not ahead."""
        may_begin = len(frames) >= LEAST_KEYS and self._may_hold and self._quorum.awaits_all
        distances = []
        for entry, frame in zip(message.entries, frames, strict=True):
            if not self._fusion.hold(message.rank, entry, frame, now, may_begin):
                distances.append(self._push_chunk(sender, message, entry, frame))
                self._retry_after(entry)
        for chunk in self._fusion.apply_complete():
            self._waiting.job_changed = True
            self._waiting.retry((chunk.key, chunk.index))
        return distances

    @np.errstate(all="ignore")
    def release_held(self) -> None:
        """Add the pushes that `fusion` holds to their rounds. Call it before anything reads or changes open rounds."""
        self._fusion.release_all()

    def tick(self, now: float) -> None:
        """Tell workers which pulls wait for them. If they are waiting too, their error can then say why."""
        late = self._waiting.take_late_pulls(now)
        if late or now - self._fusion.held_since > LONGEST_HOLD:
            self.release_held()
        awaited = {(missing, rank): entry.key for rank, entry in reversed(late) for missing in self._missing(entry)}
        for (missing, rank), key in awaited.items():
            if (address := self._addresses.of(missing)) is not None:
                self._out.add(Send(address, messages.Awaited(rank=rank, key=key)))

    def _missing(self, entry: ChunkEntry) -> list[int]:
        """Return the ranks whose pushes a pull waits for."""
        match self._with_value(entry):
            case SyncUpdates() as updates, chunk:
                return updates.missing(chunk)
        return []

    def _push_chunk(self, sender: str, message: messages.Push, entry: PushEntry, frame: Frame) -> int:
        """Take one push, and return how many rounds it is ahead."""
        self._fusion.release(entry.key)
        try:
            updates, chunk = self._keys.find(entry.key, entry.chunk)
            updates.push(chunk, message.rank, entry, frame)
        except KVStoreError as error:
            self._out.failed(sender, message.sequence, error, ChunkEntry(entry.key, entry.chunk, entry.round, 0))
            return self._ahead(entry)
        return updates.rounds_until(chunk, entry.round)

    def _retry_after(self, entry: PushEntry) -> None:
        """Retry the requests for the chunks whose round a push may have completed."""
        self._waiting.job_changed = True
        if self._waiting.is_empty:
            return
        stored = self._keys.stored.get(entry.key)
        for index in stored.chunks if stored is not None and (stored.on_one_server or entry.whole) else (entry.chunk,):
            self._waiting.retry((entry.key, index))

    def _are_independent(self, entries: Sequence[PushEntry]) -> bool:
        """Return whether each push concerns one chunk of its own, and some are large and need decoding."""
        stored = self._keys.stored
        if all(entry.key in stored and stored[entry.key].elements < BLOCK for entry in entries):
            return False
        if any(entry.whole or (entry.key in stored and stored[entry.key].on_one_server) for entry in entries):
            return False
        distinct = len({(entry.key, entry.chunk) for entry in entries}) == len(entries)
        return distinct and any(entry.codec not in ("none", ROWS) for entry in entries)

    def _acknowledge(self, sender: str, push: messages.Push, near: int = NEAR) -> None:
        """Acknowledge a push, or delay that to slow a worker that is far ahead: it limits its unacknowledged pushes.

        The answer waits until the push is at most `near` rounds ahead. A push beyond `MAX_ROUNDS_AHEAD` was not kept;
        `near` then becomes that limit, and the answer is `Again` instead of `Ack`.
        """
        distances = list(map(self._ahead, push.entries))
        most = max(distances, default=0)
        if most > MAX_ROUNDS_AHEAD:
            near = MAX_ROUNDS_AHEAD
        if most <= near:
            if near == NEAR:
                self._out.done(sender, push.sequence)
            else:
                self._out.add(Send(sender, messages.Again(sequence=push.sequence)))
            return
        far = push.entries[distances.index(most)]
        attempt = partial(self._acknowledge, sender, push, near)  # which may let it wait again, for another chunk
        self._waiting.keep((far.key, far.chunk), Waiter(sender, push.sequence, math.inf, attempt))

    def _ahead(self, entry: PushEntry) -> int:
        found = self._keys.get(entry.key, entry.chunk)
        if found is None:
            return 0
        updates, chunk = found
        return updates.rounds_until(chunk, entry.round)

    def pull(self, sender: str, message: messages.Pull, frames: Sequence[Frame], now: float) -> None:
        if message.withdraws:
            for entry in message.entries:
                if self._waiting.withdraw((entry.key, entry.chunk), sender, message.sequence, entry):
                    self._out.done(sender, message.sequence)
            return
        pusher: int | None = message.rank
        if self._quorum.roster.worker(message.rank).incarnation:
            pusher = None  # the round may have its predecessor's push
        timeout = message.timeout
        for entry, ids in with_ids(message.entries, frames):
            attempt = partial(self._try_pull, sender, message, entry, ids, pusher)
            waiter = Waiter(sender, message.sequence, now + timeout, attempt, entry, timeout=timeout, rank=message.rank)
            self._waiting.serve((entry.key, entry.chunk), waiter)

    def _try_pull(
        self, sender: str, message: messages.Pull, entry: ChunkEntry, ids: bytes | None, pusher: int | None
    ) -> OnTimeout | None:
        rank = message.rank
        found = self._with_value(entry)
        if found is None:
            require_rank_0(self._quorum.roster, f"initialized key {entry.key!r}")
            return partial(self._timeout_error, message, entry)
        updates, chunk = found
        error = updates.why_aborted(chunk, rank, entry.report_aborts_after, entry.round)
        if error is not None:
            raise error.fresh()  # a raised error that a local variable holds would keep the frames alive
        if not updates.can_answer(chunk, rank, entry.round):
            return partial(self._timeout_error, message, entry)
        chunk.seen[rank] = chunk.step
        late = self._quorum.is_late(rank, entry.key)
        left_out = rank in chunk.left_out.get(entry.round, ())
        for value, frame in chunk.answer(entry, ids, updates.owner(rank), pusher):
            if value.missed:  # a worker that is catching up asks for the same differences again after a reconnection
                chunk.history.note(rank, entry.held)
            else:
                chunk.history.note(rank, value.version)
            updates.stored.count_pull(frame)
            if late or left_out:
                self._out.value(sender, structs.replace(value, late=late, left_out=left_out), frame)
            else:
                self._out.value(sender, value, frame)
        return None

    def _with_value(self, entry: ChunkEntry) -> tuple[Updates, StoredChunk] | None:
        """Return the key and the chunk that a pull asks for; None while rank 0 has not assigned that value."""
        found = self._keys.get(entry.key, entry.chunk)
        if found is None or found[1].epoch < entry.epoch:
            return None
        return found

    def _timeout_error(self, message: messages.Pull, entry: ChunkEntry) -> KVStoreError:
        found = self._with_value(entry)
        if found is None:
            reason = "worker 0 has not initialized it"
        else:
            updates, chunk = found
            reason = updates.waiting_text(chunk, message.rank, entry.round)
        text = f"pull of key {entry.key!r} waited {message.timeout:.1f} s on the server: {reason}"
        return OperationTimeoutError(text, key=entry.key, missing=" ".join(map(str, self._missing(entry))))
