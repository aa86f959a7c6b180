"""How a server turns pushes into values.

A server holds chunks of keys, and each chunk counts its rounds. Round n of a chunk consists of the n-th push of every
worker. It is *open* from its first push on, *complete* when no push is missing, and *applied* when its sum has made the
next value. Rounds are applied in order, each once. Nothing here sends a message or looks at a clock.

Say that two workers push round 7 of key 'w', and that this server holds one chunk of it, at round 6. `Shard` receives
the messages, looks up the key and the chunk, and calls `Updates.push`.

Worker 1 comes first. Its push opens round 7 of the chunk and goes into its `Aggregate`, which checks it and keeps it,
since sums are taken in rank order. The shard acknowledges the push. When worker 1 pulls, it asks for the value after
round 7. That does not exist yet, so the shard lets the request wait.

Then the push of worker 0 arrives, and the round is complete. `_advance` takes it from the open rounds: `_sum_round`
returns the sum, and `_update` makes the new value: the sum itself, or what the optimizer makes of the old value and the
sum. The chunk is now at round 7, and the shard answers the pulls that waited for it. If round 8 is complete too,
because both workers are ahead, `_advance` goes on with that.

The other cases are variations of this:

- A push that arrives twice is ignored. Pushes of later rounds wait in open rounds of their own.
- A worker that refuses to push sends the reason instead, and a push may be refused here. Either makes the round void:
  it counts as any other, but the value stays as it is. The same happens when the optimizer fails. Each worker is told
  of it at a pull (`Updates.why_aborted`).
- An asynchronous key has no common rounds. Each push is applied at once, those of one worker in their order, unless it
  is too stale (`staleness`). The same functions do this, with the worker's rank in place of `JOINT`, and a refusal
  concerns that one push.
- Where a key lies on one server, since its codec or the optimizer needs it whole, an optimizer updates all its chunks
  together: their sums wait for each other.
- Some codecs encode whole keys. Such a push stands for one of every chunk.
- One worker may push the sum of its machine. The others of that machine then push nothing but their presence.
- With `min_workers` a round may be complete without some workers. `Workers.awaited` says whose pushes it needs.
- Pseudo-gradients carry their magnitude. A round does without those that `Screen` finds faulty.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

import numpy as np

from kvstore.compression.codec import Context, Payload
from kvstore.compression.codecs.none import NoneCodec
from kvstore.compression.registry import codec_named
from kvstore.errors import (
    ArrayError,
    ConfigError,
    KVStoreError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
    ServerError,
)
from kvstore.network.messages import Gone, PushEntry
from kvstore.optimizer.spec import Optimizer
from kvstore.runtime.trace import SUM, Timer
from kvstore.server.shard.aggregate import Aggregate, Array, Encoded, NewArray
from kvstore.server.shard.publish import publish
from kvstore.server.shard.rows.chunk import RowChunk, RowRound
from kvstore.server.shard.screen import Screen
from kvstore.server.shard.staleness import Staleness
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.server.shard.workers import Workers
from kvstore.shared_types import Frame, Key, OnStale, Role

MAX_ROUNDS_AHEAD = 256
"""A push that is further ahead of the slowest worker is not kept: the server asks for it again later."""
KEPT_FAILURES = 16  # a chunk remembers the errors of this many void rounds
INTEGERS = "biu"
"""Kinds of element types that travel raw. No optimizer updates them: such a key holds the sum of its last round."""


class Updates:
    """Applies pushes to stored chunks."""

    def __init__(self, workers: Workers, new_array: NewArray = np.empty, timer: Timer | None = None) -> None:
        self.workers = workers
        self._new_array = new_array
        self._timer = timer
        self.optimizer: Optimizer[Any] | None = None
        self.own_optimizers: dict[Key, Optimizer[Any]] = {}
        """The optimizers of single row-sparse keys, which take precedence."""
        self.staleness = Staleness()

    def optimizer_of(self, stored: StoredKey) -> Optimizer[Any] | None:
        return self.own_optimizers.get(stored.key, self.optimizer) if stored.row_sparse else self.optimizer

    def push(self, stored: StoredKey, chunk: StoredChunk, rank: int, entry: PushEntry, frame: Frame) -> None:
        """Take one encoded chunk, or why there is none; apply what it completes.

        Raises:
            PayloadError, ProtocolError, ConfigError: it is refused, which makes its round void.
        """
        refused = None if entry.failure is None else entry.failure.to_error()
        try:
            if refused is None:
                self._take(stored, chunk, rank, entry, frame)
        except KVStoreError as error:
            refused = error.fresh()  # it is kept, and its traceback would keep the message
            raise
        finally:
            if refused is not None:
                for part in list(stored.chunks.values()) if entry.whole else [chunk]:
                    self.refuse(stored, part, rank, entry.round, refused, _is_non_finite(entry))

    def _take(self, stored: StoredKey, chunk: StoredChunk, rank: int, entry: PushEntry, frame: Frame) -> None:
        if not 0 <= rank < self.workers.count:
            raise ProtocolError(f"push from rank {rank}, but the job has ranks 0 to {self.workers.count - 1}")
        chunks = _all_chunks(stored, entry, rank) if entry.whole else [chunk]
        if not self._expects(stored, chunks, rank, entry.round):
            return
        if not stored.sync and self.optimizer_of(stored) is None:
            raise ConfigError(
                f"key {stored.key!r}: an asynchronous push requires an optimizer on the servers; call set_optimizer "
                "first",
                key=stored.key, rank=rank,
            )  # fmt: skip
        if entry.workers != 1 and (stored.row_sparse or not stored.sync):
            raise ProtocolError(f"rank {rank} pushed a machine's sum to {entry.key!r}, no dense synchronous key")
        if not entry.workers:
            self._open_round(stored, chunk, rank, entry.round).add_empty(rank)
            self._advance(stored, chunk, JOINT)
            return
        if stored.row_sparse:
            open_round = self._open_round(stored, chunk, rank, entry.round)
            assert isinstance(open_round, RowRound)
            with nullcontext() if self._timer is None else self._timer(SUM, entry.key, entry.round):
                stored.count_rows(open_round.add_piece(rank, entry, frame), frame, entry.round)
                self._advance(stored, chunk, stored.whose(rank))
            return
        codec = codec_named(entry.codec)
        if chunk.dtype.kind in INTEGERS and not isinstance(codec, NoneCodec):
            raise ProtocolError(
                f"rank {rank} pushed key {entry.key!r}, which has dtype {chunk.dtype}, as {entry.codec}: integers "
                f"must be sent uncompressed", key=entry.key, rank=rank,
            )  # fmt: skip
        if codec.unit == "key" and codec.accumulates:
            raise ProtocolError(
                f"codec {codec.params.type!r} accumulates whole keys, which servers do not support", rank=rank
            )
        context = Context(
            key=entry.key, n=stored.elements if entry.whole else chunk.size, chunk=chunk.index,
            offset=chunk.start, rank=rank, round=entry.round, dtype=chunk.dtype,
        )  # fmt: skip
        push = Encoded(codec, Payload(frame, entry.meta), context)
        with nullcontext() if self._timer is None else self._timer(SUM, entry.key, entry.round):
            self._keep(stored, chunks, push, entry)
            stored.count_push(codec, push.payload, context)
            for part in chunks:
                self._advance(stored, part, stored.whose(rank))

    def _keep(self, stored: StoredKey, chunks: list[StoredChunk], push: Encoded, entry: PushEntry) -> None:
        """Add the push to the round of each of these chunks; nothing has changed when this raises."""
        rank = push.context.rank
        rounds = [self._open_round(stored, chunk, rank, push.context.round) for chunk in chunks]
        if entry.magnitude is not None and stored.sync:
            for open_round in rounds:
                self._screen(open_round).add(rank, entry.magnitude)
        if len(chunks) == 1:
            rounds[0].add(push)
        else:
            whole_key = rounds[0].whole_key or Aggregate(stored.dtype)
            whole_key.screen = rounds[0].screen
            whole_key.add(push)
            for chunk, open_round in zip(chunks, rounds, strict=True):
                open_round.join(whole_key, chunk.span, rank)
        for open_round in rounds:
            open_round.missing_gradients -= entry.workers - 1

    def _screen(self, open_round: Aggregate) -> Screen:
        if open_round.screen is None:
            open_round.screen = Screen(self.workers.count)
        return open_round.screen

    def _open_round(self, stored: StoredKey, chunk: StoredChunk, rank: int, number: int) -> Aggregate:
        round_id = stored.whose(rank), number
        if round_id not in chunk.open:
            sent_as_it_is = stored.pull_codec is None and self.optimizer is None
            new_array = self._new_array if sent_as_it_is else np.empty
            chunk.open[round_id] = (
                RowRound(chunk.table) if isinstance(chunk, RowChunk) else Aggregate(chunk.dtype, new_array)
            )
        return chunk.open[round_id]

    def refuse(
        self, stored: StoredKey, chunk: StoredChunk, rank: int, number: int, error: KVStoreError, screened: bool = False
    ) -> None:
        """That push of `rank` is void, for this reason; ignored if the push is there already.

        Its round is void too, unless it is `screened`: a non-finite pseudo-gradient, which the round may do without.
        """
        if 0 <= rank < self.workers.count and self._expects(stored, [chunk], rank, number):
            open_round = self._open_round(stored, chunk, rank, number)
            if screened and stored.sync:
                self._screen(open_round).add_non_finite(rank, error)
                open_round.absent |= {rank}
            else:
                open_round.refused[rank] = error
            self._advance(stored, chunk, stored.whose(rank))

    def _expects(self, stored: StoredKey, chunks: list[StoredChunk], rank: int, number: int) -> bool:
        """Return False for a push that came before, or that is too far ahead, in which case it will come again."""
        whose = stored.whose(rank)
        for chunk in chunks:
            if not chunk.done[whose] < number <= chunk.done[whose] + MAX_ROUNDS_AHEAD:
                return False
            if (whose, number) in chunk.open and rank in chunk.open[whose, number].settled:
                return False
        return True

    def skip(self, stored: StoredKey, chunk: StoredChunk, rank: int, number: int) -> None:
        """An assignment to an asynchronous key stands for the first `number` pushes of `rank`, arrived or not."""
        if stored.sync or not 0 <= rank < self.workers.count or number <= chunk.done[rank]:
            return
        chunk.done[rank] = number
        chunk.open = {
            (whose, pushed): open_round
            for (whose, pushed), open_round in chunk.open.items()
            if whose != rank or pushed > number
        }
        self._advance(stored, chunk, rank)

    def complete_without_gone(self, stored: StoredKey) -> None:
        """Apply rounds of a synchronous key that lack only pushes of workers that are out, so that all chunks agree."""
        for chunk in list(stored.chunks.values()) if stored.sync and self.workers.gone else ():
            for open_round in chunk.open.values():
                missing = frozenset(range(self.workers.count)) - open_round.settled
                if missing <= self.workers.gone.keys():
                    open_round.absent |= missing
            self._advance(stored, chunk, JOINT)

    def advance_key(self, stored: StoredKey) -> None:
        """Apply the rounds of a synchronous key that are complete now that fewer workers are waited for."""
        for chunk in stored.chunks.values() if stored.sync else ():
            self._advance(stored, chunk, JOINT)

    def missing(self, stored: StoredKey, chunk: StoredChunk) -> list[int]:
        """Return the ranks whose push the next round of a synchronous key still lacks."""
        chunks = self._updated_with(stored, chunk)
        return sorted({rank for part in chunks for rank in self._missing(stored, part, JOINT)})

    def behind(self, stored: StoredKey, chunk: StoredChunk, rank: int) -> dict[int, int]:
        """Return the ranks that `rank` has to wait for before it goes on, with the rounds they have pushed."""
        least = chunk.done[rank] - stored.staleness
        if stored.sync or stored.staleness < 0 or stored.on_stale != OnStale.BLOCK or least <= 0:
            return {}
        ranks = (rank for rank in range(self.workers.count) if rank not in self.workers.gone)
        return {rank: chunk.done[rank] for rank in ranks if chunk.done[rank] < least}

    def waiting_text(self, stored: StoredKey, chunk: StoredChunk, rank: int, number: int) -> str:
        """Say what a pull of `rank` after its push `number` still waits for."""
        if stored.sync:
            gone = self.workers.gone
            ranks = [f"{rank}, which was lost" if rank in gone else f"{rank}" for rank in self.missing(stored, chunk)]
            return f"round {chunk.round + 1} is missing the push of rank {', '.join(ranks)}"
        if slow := self.behind(stored, chunk, rank):
            listed = ", ".join(f"rank {slower} has pushed {done} times" for slower, done in slow.items())
            return f"rank {rank} has pushed {number} times, {listed}, and the staleness bound is {stored.staleness}"
        return f"this worker's push {number} has not arrived"

    def _missing(self, stored: StoredKey, chunk: StoredChunk, whose: int) -> list[int]:
        """Return the ranks whose push the next round (of an asynchronous key: push of `whose`) still lacks."""
        number = chunk.done[whose] + 1
        open_round = chunk.open.get((whose, number))
        there = open_round.settled if open_round else set()
        if whose != JOINT:
            return [] if there else [whose]
        return self.workers.awaited(stored.key, number, there)

    def why_aborted(
        self, stored: StoredKey, chunk: StoredChunk, rank: int, told: int, until: int
    ) -> KVStoreError | None:
        """Return the error of the first void round, or asynchronous push of `rank`, after `told` and up to `until`."""
        voids = {place: open_round.error for place, open_round in chunk.open.items() if open_round.error is not None}
        if not (voids or chunk.failures):
            return None
        errors, whose = voids | chunk.failures, stored.whose(rank)
        numbers = [number for pushing, number in errors if pushing == whose and told < number <= until]
        return errors[whose, min(numbers)].fresh(round=min(numbers)) if numbers else None

    def why_never(self, stored: StoredKey, chunk: StoredChunk) -> KVStoreError | None:
        """Return why the next round cannot complete, None if it can."""
        if self.workers.gone and stored.sync and not self.workers.min_workers:
            for part in self._updated_with(stored, chunk):
                for rank in self._missing(stored, part, JOINT):
                    if rank in self.workers.gone:
                        return _gone_error(stored, part, self.workers.gone[rank])
        return None

    def install(self, optimizer: Optimizer[Any], keys: Iterable[StoredKey], key: Key | None = None) -> None:
        """Use this optimizer from now on, as the store's or as that of one `key`. Its keys get fresh state."""
        self.replace_optimizer(optimizer, key)
        for stored in (stored for stored in keys if self.optimizer_of(stored) is optimizer):
            stored.state = None
            for chunk in stored.chunks.values():
                chunk.state = None
                if isinstance(chunk, RowChunk):
                    chunk.table.state = None
                chunk.start_counting(0)

    def replace_optimizer(self, optimizer: Optimizer[Any], key: Key | None) -> None:
        """`install`, but keep the state."""
        if key is None:
            self.optimizer = optimizer
        else:
            self.own_optimizers[key] = optimizer

    def _advance(self, stored: StoredKey, chunk: StoredChunk, whose: int) -> None:
        """Apply the rounds that are complete, one after the other. `whose` is a rank, or JOINT."""
        while not self._missing(stored, chunk, whose):
            total = self._sum_round(stored, chunk, whose)  # now, while other chunks are on their way
            chunks, totals = self._updated_with(stored, chunk), [total]
            if len(chunks) > 1:
                if any(self._missing(stored, part, whose) for part in reversed(chunks)):  # chunks arrive in order
                    return
                totals = [self._sum_round(stored, part, whose) for part in chunks]
            error = next((total for total in totals if isinstance(total, KVStoreError)), None)
            arrays = [total for total in totals if not isinstance(total, KVStoreError)]
            if error is None:
                error = self._update(stored, chunks, np.concatenate(arrays) if len(arrays) > 1 else arrays[0], whose)
            for part in chunks:
                _finish(part, whose, error)

    def _updated_with(self, stored: StoredKey, chunk: StoredChunk) -> list[StoredChunk]:
        """Return the chunks that are updated together: all of a key, where the optimizer may need the entire array."""
        if self._rule(stored) is None or not stored.on_one_server:
            return [chunk]
        return [stored.chunks[index] for index in sorted(stored.chunks)]

    def _sum_round(self, stored: StoredKey, chunk: StoredChunk, whose: int) -> Array | KVStoreError:
        """Return the sum of the next round, which is complete, or why it is void."""
        number = chunk.done[whose] + 1
        open_round = chunk.open.get((whose, number))
        if open_round is None:  # the round waits for nobody
            return PeerLostError(f"key {stored.key!r}: all workers were lost before one pushed round {number}")
        if open_round.total is not None:
            return open_round.total
        open_round.increments = chunk.increments.pop(whose, None)
        if (error := open_round.error or _leave_out_faulty(chunk, open_round, number)) is not None:
            open_round.accumulate()
            open_round.total = error
        elif open_round.missing_gradients:
            pushes = len(open_round.ranks)
            open_round.total = KVStoreError(
                f"round {number} of key {stored.key!r} is aborted on all ranks: it has the gradients of "
                f"{pushes - open_round.missing_gradients} workers instead of {pushes}, because the sum within a "
                "machine was interrupted", key=stored.key,
            )  # fmt: skip
        else:
            rule = self._rule(stored)
            open_round.total = total = open_round.finish(rule is not None or stored.average)
            if whose == JOINT and rule is not None and rule.mean:
                open_round.total = _divided(total, open_round.senders())
            elif whose == JOINT and stored.average:
                open_round.total = _divided(total, len(open_round.ranks))
            elif whose == JOINT and stored.extrapolated and len(open_round.ranks) < self.workers.count:
                factor = self.workers.count / len(open_round.ranks)
                open_round.total = (total * factor).astype(total.dtype, copy=False)
        if open_round.increments is not None:
            chunk.increments[whose] = open_round.increments
        return open_round.total

    def _rule(self, stored: StoredKey) -> Optimizer[Any] | None:
        """Return the key's optimizer, None if sums are its values. `_update` refuses asynchronous keys of integers."""
        return None if stored.sync and stored.dtype.kind in INTEGERS else self.optimizer_of(stored)

    def _update(self, stored: StoredKey, chunks: list[StoredChunk], total: Array, whose: int) -> KVStoreError | None:
        """Update one chunk, or all of a key together, from their sum. On an error the value is unchanged."""
        chunk = chunks[0]
        rule = self._rule(stored)
        if isinstance(chunk, RowChunk) and (rule is None or stored.dtype.kind not in INTEGERS):
            try:
                chunk.apply(rule, total, whose, self.staleness.factor(stored, chunks, whose))
            except Exception as error:
                return _optimizer_failed(stored, error)
            return None
        if rule is None:
            publish(stored, chunk, total, is_sum=True)
            chunk.step += 1
            return None
        factor = self.staleness.factor(stored, chunks, whose)
        if factor == 0:
            return None
        if stored.dtype.kind in INTEGERS:
            text = f"key {stored.key!r} has dtype {stored.dtype.name}; optimizers require a floating-point key"
            return ArrayError(f"{text}; the value is unchanged", key=stored.key)
        together = stored.on_one_server
        try:
            if factor != 1:
                total *= total.dtype.type(factor)
            new, state = rule.checked_update(
                key=stored.key, shape=stored.shape, offset=chunk.start,
                value=np.concatenate([part.master for part in chunks]) if together else chunk.master, grad=total,
                state=stored.state if together else chunk.state, step=chunk.step + 1,
            )  # fmt: skip
            if together:
                stored.state = state
            for part in chunks:
                publish(stored, part, new[part.span] if together else new, is_sum=False, feedback=rule.pull_feedback)
                part.state = {name: array[part.span] for name, array in state.items()} if together else state
        except Exception as error:  # user-defined optimizers run here: report whatever they raise to the workers
            return _optimizer_failed(stored, error)
        for part in chunks:
            part.step += 1
        return None


def _is_non_finite(entry: PushEntry) -> bool:
    return entry.magnitude is not None and not entry.magnitude.finite


def _leave_out_faulty(chunk: StoredChunk, complete: Aggregate, number: int) -> KVStoreError | None:
    """Take the faulty pushes out of a round, or return why it cannot do without them."""
    if complete.screen is None:
        return None
    if (error := complete.screen.error) is None and (faulty := complete.screen.faulty()):
        complete.leave_out(faulty)
        chunk.left_out[number] = faulty
        for oldest in sorted(chunk.left_out)[:-KEPT_FAILURES]:
            del chunk.left_out[oldest]
    return error


def _optimizer_failed(stored: StoredKey, error: Exception) -> ServerError:
    text = f"the optimizer failed on key {stored.key!r}: {type(error).__name__}: {error}"
    return ServerError(f"{text}; the value is unchanged", key=stored.key)


def _all_chunks(stored: StoredKey, entry: PushEntry, rank: int) -> list[StoredChunk]:
    """Return the chunks that a push of the whole key stands for.

    Raises:
        ConfigError: other servers hold a part of it.
    """
    chunks = [stored.chunks[index] for index in sorted(stored.chunks)]
    if not stored.complete or chunks[0].index != entry.chunk:
        raise ConfigError(
            f"rank {rank} pushed key {entry.key!r} as a whole array with {entry.codec}, but it is sharded across "
            "several servers: call set_gradient_compression before init, or choose another codec for this key with "
            "per_key",
            key=entry.key, rank=rank,
        )  # fmt: skip
    return chunks


def _divided(total: Array, count: int | Array) -> Array:
    """Return total / count, rounded down for integers. Booleans, whose sum is a logical or, stay as they are."""
    if total.dtype.kind == "f":
        np.divide(total, total.dtype.type(count), out=total)
    elif total.dtype.itemsize < 8 and total.dtype.kind != "b":  # `count` may not fit into this dtype
        total = np.floor_divide(total, count, dtype=np.int64).astype(total.dtype)
    elif total.dtype.kind != "b":
        np.floor_divide(total, total.dtype.type(count), out=total)
    return total


def _finish(chunk: StoredChunk, whose: int, error: KVStoreError | None) -> None:
    chunk.done[whose] += 1
    place = whose, chunk.done[whose]
    chunk.open.pop(place, None)
    if error is not None:
        chunk.failures[place] = error
        for oldest in sorted(chunk.failures, key=lambda place: place[1])[:-KEPT_FAILURES]:
            del chunk.failures[oldest]
    if chunk.after_round is not None:
        chunk.after_round()


def _gone_error(stored: StoredKey, chunk: StoredChunk, gone: Gone) -> KVStoreError:
    pushed = [number for (_, number), open_round in chunk.open.items() if gone.rank in open_round.ranks]
    rounds = max([chunk.round, *pushed])
    after, lacking = f"after round {rounds} of key {stored.key!r}", f"round {chunk.round + 1} cannot complete"
    if gone.lost:
        return PeerLostError(
            f"worker {gone.rank} was lost (last heartbeat {gone.age:.1f} s earlier) {after}; {lacking}",
            role=Role.WORKER.value, rank=gone.rank, age=gone.age, key=stored.key,
        )  # fmt: skip
    return PeerLeftError(
        f"worker {gone.rank} left {after}, so {lacking}: all workers must run the same number of rounds",
        role=Role.WORKER.value, rank=gone.rank, rounds=rounds, key=stored.key,
    )  # fmt: skip
