"""One server's machine: the keys and chunks it holds, who pushes to them and who waits for them. Pure.

A chunk belongs to one shard and a shard to one thread, so nothing is locked. Requests are answered at once where they
can be, else kept in `Waiting` until the chunk or the job changes, or their deadline passes. A method that returns
`Lack | None` is one attempt at a request: None means that it is answered, and a `Lack` makes its timeout error.

Rank 0 *assigns* a key its value (init, broadcast), and the key's `epoch` counts these assignments. Rank 0 then
*defines* the key on the servers. Other ranks *declare* how they see it, which is checked against that definition.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from msgspec import structs

from kvstore.compression.kernels.threads import RunTasks, in_order
from kvstore.compression.policy import CompressionPolicy, policy_from_json
from kvstore.config import Config
from kvstore.errors import (
    KeyNotInitializedError,
    KVStoreError,
    OperationTimeoutError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
)
from kvstore.network import messages
from kvstore.network.messages import (
    AssignEntry,
    ChunkEntry,
    DeclaredEntry,
    Gone,
    KeyEntry,
    Message,
    PushEntry,
)
from kvstore.network.messages.broadcast import Supply
from kvstore.network.messages.participation import AnnouncePosition
from kvstore.network.messages.rows import ROWS, ReadRows, WriteRows
from kvstore.runtime.state_machine import Action, Send
from kvstore.runtime.trace import Timer
from kvstore.server.shard.aggregate import NewArray
from kvstore.server.shard.checkpoint.chunk_state import read_state, write_state
from kvstore.server.shard.installed_optimizer import InstalledOptimizer
from kvstore.server.shard.publish import follow, value_for
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.rows.requests import describe_state, pulled, read_rows, reset_state, with_ids, write_rows
from kvstore.server.shard.schedule import Schedule
from kvstore.server.shard.stored import (
    JOINT,
    StoredChunk,
    StoredKey,
    Supplies,
    check_assignment,
    check_declaration,
    new_key,
)
from kvstore.server.shard.updates import MAX_ROUNDS_AHEAD, Updates
from kvstore.server.shard.waiting import Lack, Outbox, Waiter, Waiting
from kvstore.server.shard.workers import Workers
from kvstore.shared_types import Frame, Key, PatientRequest, Role
from kvstore.values.chunks import chunk_range
from kvstore.values.dtypes import accumulator, named_dtype

log = logging.getLogger("kvstore.server")

NEAR = 8
"""A push is acknowledged on receipt if its round is at most this many beyond the last complete one."""
JOB = "job"
"""Requests that do not wait for one chunk wait under this name, and are retried whenever `_changed` was set."""


class Shard:
    """Keys of one server. `receive` and `tick` return what to send; KVStoreErrors are answers to the sender."""

    def __init__(
        self, config: Config, new_array: NewArray = np.empty, timer: Timer | None = None, run: RunTasks = in_order
    ) -> None:
        """`run` applies the chunks of one message."""
        self._run = run
        self._chunk_elements = config.chunk_elements
        self._num_servers = max(1, config.num_servers)
        self.stored: dict[Key, StoredKey] = {}
        self._definitions: dict[Key, KeyEntry] = {}
        """Rank 0's view of every key of the job, also of those that lie on other servers."""
        self._supplies = Supplies()
        self.workers = Workers(config.num_workers)
        self._updates = Updates(self.workers, new_array, timer)
        self.staleness = self._updates.staleness
        self._optimizers: dict[Key | None, InstalledOptimizer] = {}
        """The store's optimizer under None, and those of single row-sparse keys."""
        self._out = Outbox(config.message_bytes)
        self._waiting = Waiting(self._out)
        self._schedule = Schedule(self.stored)
        self._changed = False
        self.compression: str | None = None
        self._policy: CompressionPolicy | None = None

    @property
    def optimizer(self) -> str | None:
        """The installed optimizer's specification as JSON."""
        return self._installed(None).current

    @property
    def has_own_optimizers(self) -> bool:
        return bool(self._updates.own_optimizers)

    def own_optimizer(self, key: Key) -> str | None:
        """Return the specification of the optimizer that was set for this row-sparse key, as JSON."""
        row_sparse = key in self.stored and self.stored[key].row_sparse
        return self._optimizers[key].current if row_sparse and key in self._optimizers else None

    def _installed(self, key: Key | None) -> InstalledOptimizer:
        if key not in self._optimizers:
            if key is not None and key not in self._definitions:
                raise KeyNotInitializedError(f"key {key!r} is not initialized: call init first", key=key)
            self._optimizers[key] = InstalledOptimizer(self._updates, key)
        return self._optimizers[key]

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        self.workers.check(sender, message)
        match message:
            case messages.Push():
                self._push(sender, message, frames)
            case messages.Pull(sequence=sequence, entries=entries):
                for entry, ids in with_ids(entries, frames):
                    pull = partial(self._pull, sender, message, entry, ids)
                    waiter = Waiter(sender, sequence, now + message.timeout, pull, entry, timeout=message.timeout)
                    self._waiting.serve((entry.key, entry.chunk), waiter)
            case messages.Assign():
                self._check_assignment(message, frames)
                self._serve(sender, message, now, partial(self._assign, sender, message, frames))
            case Supply():
                self._supply(sender, message, frames)
            case messages.Declare():
                if self.workers.replace(message.rank, message.incarnation, sender):
                    self._forget_pieces(message.rank)
                    self._forget_versions(message.rank)
                    self._after_loss()
                    if message.rank == 0:
                        self._forget_undefined_epochs()
                self._serve(sender, message, now, partial(self._declare, sender, message, now))
            case AnnouncePosition():
                self._schedule.announce(message, now)
                self._out.done(sender, message.sequence)
            case messages.SetOptimizer():
                self._serve(sender, message, now, partial(self._set_optimizer, sender, message))
            case messages.ReadState():
                self._serve(sender, message, now, partial(self._read_state, sender, message))
            case messages.SetLearningRate():
                self._installed(message.key).set_learning_rate(message.learning_rate, message.multipliers)
                self._out.done(sender, message.sequence)
            case messages.SetCompression(params=params):
                self._policy = policy_from_json(params)  # refused here, not at the first push
                self.compression = None if self._policy is None else params
                for stored in self.stored.values():
                    follow(stored, None if stored.row_sparse else self._policy, message.flush)
                self._out.done(sender, message.sequence)
            case messages.WriteState():
                stored, chunk = self._find(message.key, message.chunk)
                if isinstance(chunk, RowChunk):
                    reset_state(message, stored, chunk, self._updates.optimizer_of(stored))
                else:
                    write_state(message, frames, stored, chunk, self._updates.optimizer)
                self._out.done(sender, message.sequence)
            case ReadRows():
                self._out.add(read_rows(sender, message, self._find(message.key, message.chunk)[1]))
            case WriteRows():
                write_rows(message, frames, self._find(message.key, message.chunk)[1])
                self._out.done(sender, message.sequence)
            case _:
                raise ProtocolError(f"a server received an unexpected {type(message).__name__}")
        while self._changed:
            self._changed = False
            self._waiting.retry(JOB)
        return self._out.take()

    def _serve(
        self, sender: str, message: PatientRequest | messages.ReadState, now: float, attempt: Callable[[], Lack | None]
    ) -> None:
        timeout = message.timeout
        self._waiting.serve(JOB, Waiter(sender, message.sequence, now + timeout, attempt, timeout=timeout))

    def progressed(self, notice: messages.Progress, now: float) -> list[Action]:
        """Let requests wait on, since a transfer in the job has made progress, and tell their senders."""
        return [Send(sender, notice) for sender in self._waiting.extend(now)]

    def tick(self, now: float) -> list[Action]:
        for stored, chunk in self._schedule.overdue(now):
            self._drop_late_workers(stored, chunk)
        self._waiting.expire(now)
        return self._out.take()

    def _drop_late_workers(self, stored: StoredKey, chunk: StoredChunk) -> None:
        """Continue without the workers that an overdue round waits for, if enough others have pushed."""
        number, position = chunk.round + 1, self._schedule.latest
        there, active = chunk.open[JOINT, number].settled, self.workers.active(stored.key)
        late = [rank for rank in self.workers.awaited(stored.key, number, there) if rank in active]
        if position is None or not late or len(there & active) < self.workers.quorum:
            return
        for rank in late:
            text = "worker %d missed the round deadline of %g s at step %d: rounds continue without it until it is back"
            log.warning(text, rank, self._schedule.deadline, position.step)
            for key in position.keys:
                self.workers.withdraw(rank, key)
        self._after_loss()

    def peer_gone(self, gone: Gone) -> list[Action]:
        if gone.role == Role.WORKER and self.workers.lose(gone):
            self._forget_versions(gone.rank)
            self._after_loss()
        return self._out.take()

    def _forget_pieces(self, rank: int) -> None:
        for stored in self.stored.values():
            for chunk in stored.chunks.values():
                if isinstance(chunk, RowChunk):
                    chunk.forget_pieces(rank)

    def _forget_versions(self, rank: int) -> None:
        for stored in self.stored.values():
            for chunk in stored.chunks.values():
                chunk.history.forget(rank)

    def _after_loss(self) -> None:
        for stored in self.stored.values():
            self._updates.advance_key(stored)
        self._waiting.retry_all()

    # --- pushes and pulls -----------------------------------------------------------------------------------------

    @np.errstate(all="ignore")  # whether infinity may come here is decided where gradients enter
    def _push(self, sender: str, message: messages.Push, frames: Sequence[Frame]) -> None:
        if len(frames) != len(message.entries):
            raise ProtocolError(f"push of {len(message.entries)} chunks arrived with {len(frames)} frames")
        pushes = list(zip(message.entries, frames, strict=True))
        for together in [pushes] if self._are_independent(message.entries) else [[push] for push in pushes]:
            self._run([partial(self._push_chunk, sender, message, *push) for push in together])
            self._changed = True
            for entry, _ in together:
                stored = self.stored.get(entry.key)
                for chunk in stored.chunks if stored and (stored.on_one_server or entry.whole) else (entry.chunk,):
                    self._waiting.retry((entry.key, chunk))
        self._acknowledge(sender, message)

    def _push_chunk(self, sender: str, message: messages.Push, entry: PushEntry, frame: Frame) -> None:
        try:
            self._updates.push(*self._find(entry.key, entry.chunk), message.rank, entry, frame)
        except KVStoreError as error:
            self._out.failed(sender, message.sequence, error, ChunkEntry(entry.key, entry.chunk, entry.round, 0))

    def _are_independent(self, entries: Sequence[PushEntry]) -> bool:
        """Return whether each push concerns one chunk of its own, and some need decoding."""
        if any(entry.whole or (entry.key in self.stored and self.stored[entry.key].on_one_server) for entry in entries):
            return False
        distinct = len({(entry.key, entry.chunk) for entry in entries}) == len(entries)
        return distinct and any(entry.codec not in ("none", ROWS) for entry in entries)

    def _acknowledge(self, sender: str, push: messages.Push, near: int = NEAR) -> None:
        """Acknowledge a push, or delay that to slow a worker that is far ahead: it limits its unacknowledged pushes.

        The answer waits until the push is at most `near` rounds ahead. A push beyond `MAX_ROUNDS_AHEAD` was not kept;
        `near` then becomes that limit, and the answer is `Again` instead of `Ack`.
        """
        far = max(push.entries, key=self._ahead, default=None)
        ahead = self._ahead(far) if far else 0
        near = MAX_ROUNDS_AHEAD if ahead > MAX_ROUNDS_AHEAD else near
        if far is None or ahead <= near:
            answer = messages.Ack(sequences=[push.sequence]) if near == NEAR else messages.Again(sequence=push.sequence)
            self._out.add(Send(sender, answer))
            return
        attempt = partial(self._acknowledge, sender, push, near)  # which may let it wait again, for another chunk
        self._waiting.keep((far.key, far.chunk), Waiter(sender, push.sequence, math.inf, attempt))

    def _ahead(self, entry: PushEntry) -> int:
        stored = self.stored.get(entry.key)
        chunk = stored.chunks.get(entry.chunk) if stored and stored.sync else None
        return entry.round - chunk.round if chunk else 0

    def _pull(self, sender: str, message: messages.Pull, entry: ChunkEntry, ids: bytes | None) -> Lack | None:
        found = self._with_value(entry)
        if found is None:
            self._need_rank_0(f"initialized key {entry.key!r}")
            return partial(self._late_pull, message, entry)
        (stored, chunk), rank = found, message.rank
        done = chunk.done[stored.whose(rank)] >= entry.round
        error = self._updates.why_aborted(stored, chunk, rank, entry.report_aborts_after, entry.round)
        if error is None and not done:
            error = self._updates.why_never(stored, chunk)
        if error is not None:
            raise error.fresh()
        if not done or self._updates.behind(stored, chunk, rank):
            return partial(self._late_pull, message, entry)
        chunk.seen[rank] = chunk.step
        if stored.row_sparse or entry.rows is not None:
            pusher = None if self.workers.was_replaced(rank) else rank  # the push may be its predecessor's
            answers = list(pulled(chunk, entry, ids, pusher, stored.whose(rank)))
        else:
            answers = [chunk.by_digest(entry) or value_for(chunk, entry)]
        late = self.workers.is_late(rank, stored.key)
        if rank in chunk.left_out.get(entry.round, ()):
            answers = [(structs.replace(value, left_out=True), frame) for value, frame in answers]
        for value, frame in answers:
            # A worker that is catching up asks for the same differences again if its connection breaks.
            chunk.history.note(rank, entry.held if value.missed else value.version)
            stored.count_pull(frame)
            self._out.value(sender, structs.replace(value, late=True) if late else value, frame)
        return None

    def _with_value(self, entry: ChunkEntry) -> tuple[StoredKey, StoredChunk] | None:
        """Return the key and the chunk that a pull asks for; None while rank 0 has not assigned that value."""
        stored = self.stored.get(entry.key)
        chunk = stored.chunks.get(entry.chunk) if stored else None
        return None if stored is None or chunk is None or chunk.epoch < entry.epoch else (stored, chunk)

    def _late_pull(self, message: messages.Pull, entry: ChunkEntry) -> KVStoreError:
        lacks = "rank 0 has not initialized it"
        if found := self._with_value(entry):
            lacks = self._updates.waiting_text(*found, message.rank, entry.round)
        text = f"pull of key {entry.key!r} waited {message.timeout:.1f} s on the server: {lacks}"
        return OperationTimeoutError(text, key=entry.key)

    # --- keys -----------------------------------------------------------------------------------------------------

    def _check_assignment(self, message: messages.Assign, frames: Sequence[Frame]) -> None:
        if message.rank != 0:
            raise ProtocolError(f"assignment by rank {message.rank}: only rank 0 may assign values", rank=message.rank)
        if len(frames) != len(message.entries):
            raise ProtocolError(f"assignment of {len(message.entries)} chunks arrived with {len(frames)} frames")
        needs_whole = self._updates.optimizer is not None and self._updates.optimizer.whole
        for entry, frame in zip(message.entries, frames, strict=True):
            check_assignment(entry, frame, self.stored.get(entry.key), self._chunk_elements, needs_whole)

    def _supply(self, sender: str, message: Supply, frames: Sequence[Frame]) -> None:
        if len(frames) != len(message.entries):
            raise ProtocolError(f"supply of {len(message.entries)} chunks arrived with {len(frames)} frames")
        for entry, frame in zip(message.entries, frames, strict=True):
            self._supplies.add(entry.key, entry.chunk, frame)
        self._out.done(sender, message.sequence)

    def _assign(self, sender: str, message: messages.Assign, frames: Sequence[Frame]) -> Lack | None:
        pairs = zip(message.entries, frames, strict=True)
        waiting = [entry.key for entry, frame in pairs if not self._assign_chunk(entry, frame, message.sequence)]
        if waiting:
            text = f"broadcast of key {waiting[0]!r}: earlier rounds did not complete"
            return lambda: OperationTimeoutError(text, key=waiting[0])
        self._out.done(sender, message.sequence)
        return None

    def _assign_chunk(self, entry: AssignEntry, frame: Frame, sequence: int) -> bool:
        """Set a chunk, unless that is done; False if rounds before it are open."""
        stored = self.stored.get(entry.key)
        chunk = stored.chunks.get(entry.chunk) if stored else None
        if chunk is not None and (chunk.epoch, chunk.assigned) >= (entry.epoch, sequence):
            return True  # a repeat; a later message of the same epoch is another attempt, after the first one failed
        # A chunk of a still older epoch is left over: in between the key had a shape with no such chunk here.
        if stored and chunk and stored.sync and chunk.epoch == entry.epoch - 1 and chunk.round < entry.round:
            if (error := self._updates.why_never(stored, chunk)) is not None:
                raise error.fresh()
            return False
        if stored is not None and entry.epoch < stored.latest_epoch:
            return True  # overtaken by a later assignment of the key
        dtype = named_dtype(entry.dtype, entry.key)
        fresh = self._new_chunk(entry, frame, sequence)
        form = (entry.shape, dtype, entry.on_one_server, entry.row_sparse)
        reshaped = stored is None or (stored.shape, stored.dtype, stored.on_one_server, stored.row_sparse) != form
        if stored is None or reshaped:
            stored = self.stored[entry.key] = new_key(entry)
            follow(stored, None if entry.row_sparse else self._policy)
            self.workers.add_key(entry.key)
        if chunk is not None:
            fresh.done, fresh.version = chunk.done, chunk.version + 1
        if stored.sync:
            fresh.done = Counter({JOINT: entry.round})
        of_rows = entry.row_sparse or isinstance(chunk, RowChunk)
        if chunk is not None and chunk.size == fresh.size and not (reshaped and of_rows):
            # Open rounds carry over, except those with pushes that encode the whole key in its old shape.
            fresh.open = {place: push for place, push in chunk.open.items() if not (reshaped and push.whole_key)}
        stored.chunks[entry.chunk] = fresh
        stored.latest_epoch = entry.epoch
        stored.state = None
        self._updates.skip(stored, fresh, 0, entry.round)
        self._waiting.retry((entry.key, entry.chunk))
        self._changed = True
        return True

    def _new_chunk(self, entry: AssignEntry, frame: Frame, sequence: int) -> StoredChunk:
        if entry.row_sparse:
            return RowChunk(entry, sequence, self._num_servers, self._chunk_elements)
        start, stop = chunk_range(entry.chunk, math.prod(entry.shape), self._chunk_elements)
        value = self._supplies.value(entry, frame, stop - start)
        master = value.astype(accumulator(value.dtype), copy=False)
        return StoredChunk(entry.key, entry.chunk, start, master, value, entry.epoch, sequence)

    def _declare(self, sender: str, message: messages.Declare, now: float) -> Lack | None:
        if message.incarnation and not self.workers.has_place(message.rank, sender):
            return None  # it died, and nobody waits for the answer
        if message.defines:
            self._define(message)
            self._out.done(sender, message.sequence)
            return None
        if undefined := next(filter(self._is_undefined, reversed(message.entries)), None):  # the last is defined last
            self._need_rank_0(f"initialized key {undefined.key!r}")
            return partial(self._late_declaration, message)
        for entry in message.entries:
            check_declaration(entry, self._definitions[entry.key], message.rank)
        entries = [self._declare_key(message, entry) for entry in message.entries]
        needed = any(len(self.workers.active(entry.key)) < self.workers.quorum for entry in message.entries)
        answer = messages.Declared(
            sequence=message.sequence, entries=entries, position=self._schedule.reached(),
            wait=0.0 if needed else self._schedule.next_expected_in(now),
        )  # fmt: skip
        self._out.add(Send(sender, answer))
        return None

    def _define(self, message: messages.Declare) -> None:
        if message.rank != 0:
            raise ProtocolError(f"keys defined by rank {message.rank}: only rank 0 may define keys", rank=message.rank)
        if (server := max((entry.first for entry in message.entries), default=0)) >= self._num_servers:
            raise ProtocolError(
                f"a key is placed on server {server}, but the job has {self._num_servers} servers", rank=0
            )
        for entry in message.entries:
            if self._definitions.get(entry.key, entry).epoch <= entry.epoch:  # else it is a late repeat
                self._definitions[entry.key] = entry
                self._supplies.forget(entry.key)
                self.workers.add_key(entry.key)
        self._changed = True

    def _forget_undefined_epochs(self) -> None:
        """Do not count a broadcast in which rank 0 died: that of its successor would be taken for a repeat of it."""
        for key in self.stored.keys() & self._definitions.keys():
            stored = self.stored[key]
            stored.latest_epoch = min(stored.latest_epoch, self._definitions[key].epoch)
            for chunk in stored.chunks.values():
                chunk.epoch = min(chunk.epoch, stored.latest_epoch)

    @property
    def arriving_chunks(self) -> int:
        """How many chunks are here of values that rank 0 is still sending."""
        epochs = {key: definition.epoch for key, definition in self._definitions.items()}
        chunks = (chunk for stored in self.stored.values() for chunk in stored.chunks.values())
        return sum(chunk.epoch > epochs.get(chunk.key, 0) for chunk in chunks)

    def _is_undefined(self, entry: KeyEntry) -> bool:
        return entry.key not in self._definitions or self._definitions[entry.key].epoch < entry.epoch

    def _late_declaration(self, message: messages.Declare) -> KVStoreError:
        keys = [entry.key for entry in message.entries if self._is_undefined(entry)]
        text = f"rank 0 has not completed init or broadcast for {len(keys)} keys, first {keys[0]!r}"
        return OperationTimeoutError(text, key=keys[0])

    def _declare_key(self, message: messages.Declare, entry: KeyEntry) -> DeclaredEntry:
        definition, stored = self._definitions[entry.key], self.stored.get(entry.key)
        if stored is None or stored.latest_epoch < definition.epoch:  # in its present shape it has no chunk here
            stored = new_key(definition)
        # A replacement worker enters after the latest round, but numbers its asynchronous pushes independently.
        latest = entry.round if message.enters and not stored.sync else max(entry.round, stored.latest_round)
        if message.enters:
            self.workers.enter(message.rank, entry.key, latest)
        elif message.withdraws:
            self.workers.withdraw(message.rank, entry.key)
        if message.enters or message.withdraws:
            self._updates.advance_key(stored)
        for chunk in stored.chunks.values():
            self._updates.skip(stored, chunk, message.rank, entry.round)
            self._waiting.retry((entry.key, chunk.index))
        return DeclaredEntry(definition, latest, stored.earlier)

    def _set_optimizer(self, sender: str, message: messages.SetOptimizer) -> Lack | None:
        installed = self._installed(message.key)
        if message.rank == 0 and not installed.has_turn(message.turn):
            earlier = [  # what rank 0 pushed before its call belongs to the optimizer before
                (stored, chunk)
                for stored in self.stored.values()
                for chunk in stored.chunks.values()
                if message.key in (None, stored.key)
                and any(0 in open_round.settled for open_round in chunk.open.values())
            ]
            for stored, chunk in earlier:
                if error := self._updates.why_never(stored, chunk):
                    raise error.fresh()
            if earlier:
                text = "set_optimizer: earlier rounds of rank 0 did not complete"
                return lambda: OperationTimeoutError(text, rank=0)
        if not installed.offer(message.rank, message.turn, message.spec, self.stored):
            self._need_rank_0("called set_optimizer")
            return lambda: OperationTimeoutError(f"rank 0 has not made call number {message.turn} of set_optimizer")
        self._out.done(sender, message.sequence)
        self._changed = True
        return None

    def _read_state(self, sender: str, message: messages.ReadState) -> Lack | None:
        stored, chunk = self._find(message.key, message.chunk)
        self._updates.complete_without_gone(stored)
        if stored.sync and chunk.round < message.round:
            text = self._updates.waiting_text(stored, chunk, message.rank, message.round)
            return lambda: OperationTimeoutError(text, key=message.key)
        if isinstance(chunk, RowChunk):
            self._out.add(describe_state(sender, message, chunk, self.own_optimizer(message.key)))
        else:
            self._out.add(read_state(sender, message, chunk))
        return None

    # --- shared ---------------------------------------------------------------------------------------------------

    def _find(self, key: Key, index: int) -> tuple[StoredKey, StoredChunk]:
        stored = self.stored.get(key)
        if stored is None or index not in stored.chunks:
            text = f"chunk {index} of key {key!r} is not on this server: call init first"
            raise KeyNotInitializedError(text, key=key)
        return stored, stored.chunks[index]

    def _need_rank_0(self, deed: str) -> None:
        """Raise an error for those who wait for something that rank 0 did not do before it was out."""
        if (gone := self.workers.gone.get(0)) is None:
            return
        if gone.lost:
            text = f"worker 0 was lost before it {deed}"
            raise PeerLostError(text, role=Role.WORKER.value, rank=0, age=gone.age)
        raise PeerLeftError(f"worker 0 left before it {deed}", role=Role.WORKER.value, rank=0)
