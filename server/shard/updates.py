"""How a server turns the pushes of one key into values: the part that both kinds of keys share. Pure.

Each chunk counts its rounds. A round is *open* from its first push on, *complete* when no push is missing, and
*applied* when its sum has made the next value. Rounds are applied in order, each once. A round has an *owner*:

    `SyncUpdates`     round n has the n-th push of every worker; its owner is JOINT
    `AsyncUpdates`    each push is a round of its own; its owner is the worker's rank

Say that two workers push round 7 of a synchronous key, and that a chunk of it is at round 6.

Worker 1 comes first. Its push opens round 7 and goes into the round's `Aggregate`, which checks it and keeps it,
since sums are taken in rank order. When worker 1 pulls, `can_answer` is false, and the request waits.

Then the push of worker 0 arrives, and the round is complete. In `_advance`, `_sum_round` returns the sum, and `_update`
makes the new value. The chunk is now at round 7, and the waiting pulls are answered. If round 8 is complete too,
`_advance` continues with that.

- A push that arrives twice is ignored. Pushes of later rounds wait in open rounds of their own.
- An aborted round is counted like any other, but the value stays as it is. A failure of the optimizer aborts it too.
  Each worker gets the error at a pull.
- If a key lies on one server, an optimizer updates all its chunks together: their sums wait for each other.
- Some codecs encode whole keys. Such a push stands for one of every chunk.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

import numpy as np

from kvstore.errors import ConfigError, KVStoreError, PeerLostError, ProtocolError, ServerError
from kvstore.network.messages import PushEntry
from kvstore.optimizer.spec import Optimizer, with_terms
from kvstore.runtime.trace import SUM, Timer
from kvstore.server.shard.aggregate import Aggregate, Array, NewArray
from kvstore.server.shard.installed_optimizer import Optimizers
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.update_terms import joint_terms

MAX_ROUNDS_AHEAD = 256
"""A push that is further ahead of the slowest worker is not kept: the server asks for it again later."""
KEPT_FAILURES = 16  # a chunk remembers the errors of this many aborted rounds
_UNTIMED = nullcontext()


class Updates(ABC):
    """Applies pushes to the chunks of the key `stored`."""

    def __init__(
        self,
        stored: StoredKey,
        quorum: Quorum,
        optimizers: Optimizers,
        new_array: NewArray = np.empty,
        timer: Timer | None = None,
    ) -> None:
        self.stored = stored
        self._quorum = quorum
        self._optimizers = optimizers
        self._new_array = new_array
        self._timer = timer

    # --- pushes -------------------------------------------------------------------------------------------------------

    def push(self, chunk: StoredChunk, rank: int, entry: PushEntry, frame: Frame) -> None:
        """Take one encoded chunk, or the reason why there is none, and apply the rounds that it completes.

        Raises:
            PayloadError, ProtocolError, ConfigError: it is refused, which aborts its round.
        """
        if entry.failure is not None:
            self._refuse(chunk, rank, entry, entry.failure.to_error())
            return
        try:
            self._take(chunk, rank, entry, frame)
        except KVStoreError as error:
            self._refuse(chunk, rank, entry, error.fresh())  # it is kept, and its traceback would keep the message
            raise

    def _take(self, chunk: StoredChunk, rank: int, entry: PushEntry, frame: Frame) -> None:
        num_workers = self._quorum.num_workers
        if not 0 <= rank < num_workers:
            raise ProtocolError(f"push from rank {rank}, but the job has ranks 0 to {num_workers - 1}")
        owner = self.owner(rank)
        rounds = {}
        chunks = _all_chunks(self.stored, entry, rank) if entry.whole else (chunk,)
        for part in chunks:
            if not _expects(part, owner, rank, entry.round):
                return
        for part in chunks:
            rounds[part] = self._open_round(part, owner, entry.round)
        self._admit(rounds.values(), rank, entry)
        with _UNTIMED if self._timer is None else self._timer(SUM, entry.key, entry.round):
            chunk.add_push(self.stored, rounds, rank, entry, frame)
            if entry.terms is not None:
                for open_round in rounds.values():
                    open_round.terms[rank] = entry.terms
            for part in chunks:
                self._advance(part, owner)

    def _refuse(self, chunk: StoredChunk, rank: int, entry: PushEntry, error: KVStoreError) -> None:
        """Record `error` in place of a push, except in chunks that have that push already."""
        if not 0 <= rank < self._quorum.num_workers:
            return
        owner = self.owner(rank)
        chunks = [chunk]
        if entry.whole:
            chunks = list(self.stored.chunks.values())
        for part in chunks:
            if _expects(part, owner, rank, entry.round):
                self._note_refusal(self._open_round(part, owner, entry.round), rank, entry, error)
                self._advance(part, owner)

    def _note_refusal(self, open_round: Aggregate, rank: int, entry: PushEntry, error: KVStoreError) -> None:
        open_round.refused[rank] = error

    def _open_round(self, chunk: StoredChunk, owner: int, number: int) -> Aggregate:
        if (owner, number) not in chunk.open:
            # Only a sum that is sent as it is gains from memory that workers can read.
            if self.stored.pull_codec is None and self._optimizers.default is None:
                chunk.open[owner, number] = chunk.new_round(self._new_array)
            else:
                chunk.open[owner, number] = chunk.new_round(np.empty)
        return chunk.open[owner, number]

    # --- applying rounds ----------------------------------------------------------------------------------------------

    def _advance(self, chunk: StoredChunk, owner: int) -> None:
        """Apply the rounds that are complete, one after the other."""
        while self._is_complete(chunk, owner):
            totals = [self._sum_round(chunk, owner)]  # now, while other chunks are on their way
            chunks = self._updated_with(chunk)
            if len(chunks) > 1:
                if not all(self._is_complete(part, owner) for part in reversed(chunks)):  # chunks arrive in order
                    return
                totals = [self._sum_round(part, owner) for part in chunks]
            error = self._apply(chunks, totals, owner)
            for part in chunks:
                finish_round(part, owner, error)

    def _updated_with(self, chunk: StoredChunk) -> list[StoredChunk]:
        """Return the chunks that are updated together: all of a key, if the optimizer may need the entire array."""
        if not self.stored.on_one_server or self._rule() is None:
            return [chunk]
        return [self.stored.chunks[index] for index in sorted(self.stored.chunks)]

    def _sum_round(self, chunk: StoredChunk, owner: int) -> Array | KVStoreError:
        """Return the sum of the next round, which is complete, or the error that aborts it."""
        key = self.stored.key
        number = chunk.done[owner] + 1
        complete = chunk.open.get((owner, number))
        if complete is None:  # the round awaits nobody
            return PeerLostError(f"key {key!r}: all workers were lost before one pushed round {number}")
        if complete.total is not None:
            return complete.total
        complete.increments = chunk.increments.pop(owner, None)
        error, left_out = complete.verdict(key, number, tolerates_loss=self._quorum.min_workers > 0)
        if left_out:
            complete.leave_out(left_out)
            chunk.left_out[number] = left_out
            for oldest in sorted(chunk.left_out)[:-KEPT_FAILURES]:
                del chunk.left_out[oldest]
        if error is None:
            complete.total = self._total(chunk, complete)
        else:
            complete.accumulate()
            complete.total = error
        if complete.increments is not None:
            chunk.increments[owner] = complete.increments
        return complete.total

    def _apply(self, chunks: list[StoredChunk], totals: list[Array | KVStoreError], owner: int) -> KVStoreError | None:
        """Update the chunks from their sums, or return why their round is aborted."""
        sums = []
        for total in totals:
            if isinstance(total, KVStoreError):
                return total
            sums.append(total)
        if len(sums) == 1:
            return self._update(chunks, sums[0], owner)
        return self._update(chunks, np.concatenate(sums), owner)

    def _optimize(
        self, chunks: list[StoredChunk], rule: Optimizer[Any], total: Array, owner: int
    ) -> KVStoreError | None:
        terms = chunks[0].open[owner, chunks[0].done[owner] + 1].terms
        try:
            if terms and rule is self._optimizers.default:
                rule = with_terms(rule, joint_terms([*terms.values()]))
            chunks[0].optimize(self.stored, chunks, rule, total, owner)
        except Exception as error:  # user-defined optimizers run here: report whatever they raise to the workers
            text = f"the optimizer failed on key {self.stored.key!r}: {type(error).__name__}: {error}"
            return ServerError(f"{text}; the value is unchanged", key=self.stored.key)
        return None

    def _rule(self) -> Optimizer[Any] | None:
        """Return the key's optimizer, or None if sums are its values."""
        return self._optimizers.of(self.stored)

    # --- pulls --------------------------------------------------------------------------------------------------------

    def why_aborted(self, chunk: StoredChunk, rank: int, after: int, until: int) -> KVStoreError | None:
        """Return the error of this worker's first aborted round after round `after`, up to round `until`."""
        if not chunk.open and not chunk.failures:
            return None
        errors = {place: open_round.error for place, open_round in chunk.open.items() if open_round.error is not None}
        if not errors and not chunk.failures:
            return None
        errors |= chunk.failures
        owner = self.owner(rank)
        numbers = [number for whose, number in errors if whose == owner and after < number <= until]
        if not numbers:
            return None
        first = min(numbers)
        return errors[owner, first].fresh(round=first)

    # --- what differs between synchronous and asynchronous keys -------------------------------------------------------

    @abstractmethod
    def owner(self, rank: int) -> int:
        """Return the owner of the rounds that this rank pushes."""

    @abstractmethod
    def _admit(self, rounds: Iterable[Aggregate], rank: int, entry: PushEntry) -> None:
        """Look at a push before its values are added to `rounds`. Raises if the key cannot take it."""

    @abstractmethod
    def _is_complete(self, chunk: StoredChunk, owner: int) -> bool:
        """Return whether the owner's next round lacks no push."""

    @abstractmethod
    def _total(self, chunk: StoredChunk, complete: Aggregate) -> Array:
        """Return the gradient of a round that is not aborted."""

    @abstractmethod
    def _update(self, chunks: list[StoredChunk], total: Array, owner: int) -> KVStoreError | None:
        """Update one chunk, or all of a key together. After an error the value is unchanged."""

    @abstractmethod
    def can_answer(self, chunk: StoredChunk, rank: int, number: int) -> bool:
        """Return whether a pull of `rank` after its push `number` can be answered. Raises if it never can."""

    @abstractmethod
    def waiting_text(self, chunk: StoredChunk, rank: int, number: int) -> str:
        """Say what such a pull still waits for."""

    @abstractmethod
    def restart_at(self, chunk: StoredChunk, number: int) -> None:
        """Count the rounds of a chunk that rank 0 has assigned after its push `number`."""

    @abstractmethod
    def declare(self, rank: int, number: int, enters: bool) -> int:
        """Take a worker's declaration after its push `number`, and return the round after which it continues."""

    # Only joint rounds make workers wait for each other's pushes, so only `SyncUpdates` overrides the rest.

    def rounds_until(self, chunk: StoredChunk, number: int) -> int:
        """Return how many joint rounds must be applied for the chunk to reach round `number`; at most 0 if none."""
        return 0

    def why_never(self, chunk: StoredChunk) -> KVStoreError | None:
        """Return why the next joint round cannot complete, or None if it can."""
        return None

    def apply_complete_rounds(self, excuse_absent: bool = False) -> None:
        """Apply the joint rounds that are complete now that fewer workers are awaited. See `Quorum.excuse_absent`."""
        return


def _expects(chunk: StoredChunk, owner: int, rank: int, number: int) -> bool:
    """Return False for a push that came before, or that is too far ahead, in which case it will come again."""
    if not chunk.done[owner] < number <= chunk.done[owner] + MAX_ROUNDS_AHEAD:
        return False
    open_round = chunk.open.get((owner, number))
    return open_round is None or not open_round.is_settled(rank)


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
            key=entry.key,
            rank=rank,
        )
    return chunks


def finish_round(chunk: StoredChunk, owner: int, error: KVStoreError | None) -> None:
    """Count the owner's next round as applied, or as aborted by `error`."""
    chunk.done[owner] += 1
    place = owner, chunk.done[owner]
    chunk.open.pop(place, None)
    if error is not None:
        chunk.failures[place] = error
        for oldest in sorted(chunk.failures, key=lambda place: place[1])[:-KEPT_FAILURES]:
            del chunk.failures[oldest]
    if chunk.after_round is not None:
        chunk.after_round()
