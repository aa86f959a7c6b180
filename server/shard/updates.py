"""Turns the pushes of one key into new values: the logic that synchronous and asynchronous keys share.

Each chunk counts its rounds. A round is *open* from its first push on, *complete* when no push is missing, and
*applied* when its sum has produced the next value. Rounds are applied in order, each once. A round has an *owner*:

    `SyncUpdates`     round n has the n-th push of every worker; its owner is JOINT
    `AsyncUpdates`    each push is a round of its own; its owner is the worker's rank

Say that two workers push round 7 of a synchronous key, and that one of its chunks is at round 6.

Worker 1 comes first. Its push opens round 7 and goes into the round's `Aggregate`, which validates it and keeps it,
since sums are taken in rank order. When worker 1 pulls, `can_answer` is false, and the request waits.

Then the push of worker 0 arrives, and the round is complete. In `_advance`, `_sum_round` returns the sum, and `_update`
computes the new value. The chunk is now at round 7, and the waiting pulls are answered. If round 8 is complete too,
`_advance` continues with that.

- A push that arrives twice is ignored. Pushes of later rounds wait in open rounds of their own.
- An aborted round is counted like any other, but the value is unchanged. A failure of the optimizer aborts a round too.
  Each worker gets the error when it pulls.
- If a key is stored on one server, an optimizer updates all its chunks together, so their sums wait for each other.
- Some codecs encode whole keys. Such a push counts as a push of every chunk.

This module is pure: it uses no sockets, threads or clocks.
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
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.update_terms import joint_terms

MAX_ROUNDS_AHEAD = 256
"""How many rounds a push may be ahead of its chunk, and so of the slowest worker.

A push that is further ahead is not kept. The server asks for it again later.
"""
KEPT_FAILURES = 16  # For how many rounds a chunk remembers the error that aborted them, or the ranks left out.
_UNTIMED = nullcontext()


class KeyUpdater(ABC):
    """The base class for the update logic of one key, `stored`: collects pushes in rounds, and applies the rounds.

    `new_array` allocates the sums that workers may read from shared memory. `timer` records the time of summing for a
    trace.
    """

    def __init__(
        self,
        stored: StoredKey,
        quorum: Quorum,
        optimizers: ActiveOptimizers,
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
        """Add one worker's push to its round, and apply the rounds that are then complete.

        If `entry` carries a failure in place of data, that failure is recorded for the round. A duplicate push is
        ignored.

        Raises:
            PayloadError, ProtocolError, ConfigError: The push is refused, which aborts its round.
        """
        if entry.failure is not None:
            self._refuse(chunk, rank, entry, entry.failure.to_error())
            return

        try:
            self._take(chunk, rank, entry, frame)
        except KVStoreError as error:
            # Store a copy of the error, because the original's traceback would keep the message alive.
            self._refuse(chunk, rank, entry, error.fresh())
            raise

    def _take(self, chunk: StoredChunk, rank: int, entry: PushEntry, frame: Frame) -> None:
        """Add a push to the open rounds of the chunks that it covers, and apply the rounds that are then complete.

        A push that is a duplicate, or too far ahead, is ignored. An invalid push raises a `KVStoreError`.
        """
        num_workers = self._quorum.num_workers
        if not 0 <= rank < num_workers:
            raise ProtocolError(f"push from rank {rank}, but the job has ranks 0 to {num_workers - 1}")

        # The owner is `JOINT` for a synchronous key, and otherwise the rank. Check all covered chunks before opening
        # any round.
        owner = self.owner(rank)
        rounds = {}
        chunks = _all_chunks(self.stored, entry, rank) if entry.whole else (chunk,)
        for covered in chunks:
            if not _expects(covered, owner, rank, entry.round):
                return

        for covered in chunks:
            rounds[covered] = self._open_round(covered, owner, entry.round)
        self._admit(rounds.values(), rank, entry)

        # Sum the push, record its `UpdateTerms` (rescaling and schedule position), and apply any complete rounds.
        with _UNTIMED if self._timer is None else self._timer(SUM, entry.key, entry.round):
            chunk.add_push(self.stored, rounds, rank, entry, frame)
            if entry.terms is not None:
                for open_round in rounds.values():
                    open_round.terms[rank] = entry.terms
            for covered in chunks:
                self._advance(covered, owner)

    def _refuse(self, chunk: StoredChunk, rank: int, entry: PushEntry, error: KVStoreError) -> None:
        """Record `error` in place of a push, and finish the rounds that are then complete.

        Chunks that already have that push are skipped, and an invalid rank is ignored.
        """
        if not 0 <= rank < self._quorum.num_workers:
            return

        owner = self.owner(rank)
        chunks = [chunk]
        if entry.whole:
            chunks = list(self.stored.chunks.values())

        for covered in chunks:
            if _expects(covered, owner, rank, entry.round):
                self._note_refusal(self._open_round(covered, owner, entry.round), rank, entry, error)
                self._advance(covered, owner)

    def _note_refusal(self, open_round: Aggregate, rank: int, entry: PushEntry, error: KVStoreError) -> None:
        """Record that the push of `rank` was refused with `error`, which aborts the round."""
        open_round.refused[rank] = error

    def _open_round(self, chunk: StoredChunk, owner: int, number: int) -> Aggregate:
        """Return the aggregate of the owner's round `number`, and create it if this is the round's first push.

        A new round is stored in `chunk.open`. Its sum is allocated by `new_array`, possibly in shared memory, only if
        there is neither a pull codec nor a default optimizer.
        """
        if (owner, number) not in chunk.open:
            # Memory that workers can read helps only a sum that is sent unchanged.
            if self.stored.pull_codec is None and self._optimizers.default is None:
                chunk.open[owner, number] = chunk.new_round(self._new_array)
            else:
                chunk.open[owner, number] = chunk.new_round(np.empty)
        return chunk.open[owner, number]

    # --- applying rounds ----------------------------------------------------------------------------------------------

    def _advance(self, chunk: StoredChunk, owner: int) -> None:
        """Apply or abort the owner's complete rounds of `chunk`, in order, until one is incomplete.

        If the key's chunks are updated together, a round waits until it is complete in all of them.
        """
        while self._is_complete(chunk, owner):
            # Sum this chunk right away, while other chunks are still in flight. `_sum_round` caches the result.
            totals = [self._sum_round(chunk, owner)]
            chunks = self._updated_with(chunk)
            if len(chunks) > 1:
                # Chunks arrive in order, so the last one is the most likely to be incomplete.
                if not all(self._is_complete(part, owner) for part in reversed(chunks)):
                    return
                totals = [self._sum_round(part, owner) for part in chunks]

            error = self._apply(chunks, totals, owner)
            for part in chunks:
                finish_round(part, owner, error)

    def _updated_with(self, chunk: StoredChunk) -> list[StoredChunk]:
        """Return the chunks that are updated together with `chunk`, including itself.

        These are all of the key's chunks, in order, if it is stored on one server and has an optimizer, which may need
        the entire array.
        """
        if not self.stored.on_one_server or self._rule() is None:
            return [chunk]
        return [self.stored.chunks[index] for index in sorted(self.stored.chunks)]

    def _sum_round(self, chunk: StoredChunk, owner: int) -> Array | KVStoreError:
        """Return the sum of the owner's next round, which must be complete, or the error that aborts the round.

        The result is cached in the round. Faulty pushes are left out and recorded in `chunk.left_out`, and the chunk's
        running sum of increments is updated.
        """
        key = self.stored.key
        round_number = chunk.done[owner] + 1
        complete = chunk.open.get((owner, round_number))
        if complete is None:  # The round is complete without a push, because it awaits nobody.
            return PeerLostError(f"key {key!r}: all workers were lost before one pushed round {round_number}")
        if complete.total is not None:
            return complete.total

        # Lend the round the running sum of an accumulating codec (ef21). It is put back below, if the round still has
        # one.
        complete.increments = chunk.increments.pop(owner, None)
        error, left_out = complete.verdict(key, round_number, tolerates_loss=self._quorum.min_workers > 0)
        if left_out:
            complete.leave_out(left_out)
            chunk.left_out[round_number] = left_out
            for oldest in sorted(chunk.left_out)[:-KEPT_FAILURES]:
                del chunk.left_out[oldest]

        # An aborted round still adds its increments, because the workers count them as sent.
        if error is None:
            complete.total = self._total(chunk, complete)
        else:
            complete.accumulate()
            complete.total = error
        if complete.increments is not None:
            chunk.increments[owner] = complete.increments
        return complete.total

    def _apply(self, chunks: list[StoredChunk], totals: list[Array | KVStoreError], owner: int) -> KVStoreError | None:
        """Update `chunks` from the concatenation of their sums, `totals`. Return None, or the round's error.

        If any of `totals` is an error, that error is returned and nothing is updated.
        """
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
        """Run the optimizer `rule` on `chunks` with the gradient `total`. Return None, or a `ServerError` on failure.

        The store's default optimizer is first given the `rescale_grad` and the schedule position that came with the
        round's pushes, their *terms*.
        """
        terms = chunks[0].open[owner, chunks[0].done[owner] + 1].terms
        try:
            if terms and rule is self._optimizers.default:
                rule = with_terms(rule, joint_terms([*terms.values()]))
            chunks[0].optimize(self.stored, chunks, rule, total, owner)
        except Exception as error:  # User-defined optimizers run here. Report any exception to the workers.
            text = f"the optimizer failed on key {self.stored.key!r}: {type(error).__name__}: {error}"
            return ServerError(f"{text}; the value is unchanged", key=self.stored.key)
        return None

    def _rule(self) -> Optimizer[Any] | None:
        """Return the key's own optimizer or else the store's, or None if neither is set and sums become the value."""
        return self._optimizers.of(self.stored)

    # --- pulls --------------------------------------------------------------------------------------------------------

    def why_aborted(self, chunk: StoredChunk, rank: int, after: int, until: int) -> KVStoreError | None:
        """Return the error of the first aborted round of `rank` after round `after`, up to round `until`, or None.

        The result is a copy of the error, with that round's number. The recorded error stays.

        Open rounds that already have a refused push count as aborted.
        """
        if not chunk.open and not chunk.failures:
            return None

        # Both dictionaries are indexed by (owner, round number).
        errors = {
            round_id: open_round.error for round_id, open_round in chunk.open.items() if open_round.error is not None
        }
        if not errors and not chunk.failures:
            return None

        errors |= chunk.failures
        owner = self.owner(rank)
        aborted_rounds = [number for round_owner, number in errors if round_owner == owner and after < number <= until]

        if not aborted_rounds:
            return None
        first_round = min(aborted_rounds)
        return errors[owner, first_round].fresh(round=first_round)

    # --- methods that differ between synchronous and asynchronous keys ------------------------------------------------

    @abstractmethod
    def owner(self, rank: int) -> int:
        """Return the owner of the rounds that this rank pushes."""

    @abstractmethod
    def _admit(self, rounds: Iterable[Aggregate], rank: int, entry: PushEntry) -> None:
        """Check a push, and prepare `rounds` for it, before its values are added. Raise if the key cannot take it."""

    @abstractmethod
    def _is_complete(self, chunk: StoredChunk, owner: int) -> bool:
        """Return whether the owner's next round lacks no push."""

    @abstractmethod
    def _total(self, chunk: StoredChunk, complete: Aggregate) -> Array:
        """Return the gradient of a complete round that is not aborted."""

    @abstractmethod
    def _update(self, chunks: list[StoredChunk], total: Array, owner: int) -> KVStoreError | None:
        """Update one chunk, or all chunks of a key together, with the gradient `total`.

        Return None, or the error that aborts the round, in which case the value is unchanged.
        """

    @abstractmethod
    def can_answer(self, chunk: StoredChunk, rank: int, number: int) -> bool:
        """Return whether the pull by `rank` after its push `number` can be answered. Raise an error if it never can."""

    @abstractmethod
    def waiting_text(self, chunk: StoredChunk, rank: int, number: int) -> str:
        """Explain, for a timeout error, what the pull by `rank` after its push `number` still waits for."""

    @abstractmethod
    def restart_at(self, chunk: StoredChunk, number: int) -> None:
        """Set the round count of a chunk that rank 0 has just assigned, after its push `number`."""

    @abstractmethod
    def declare(self, rank: int, number: int, enters: bool) -> int:
        """Handle the declaration by `rank` after its push `number`, and return the round after which it continues.

        `enters` says that the worker is entering the key's rounds, as a replacement does.
        """

    # Only joint rounds make workers wait for each other's pushes, so only `SyncUpdates` overrides the rest.

    def rounds_until(self, chunk: StoredChunk, number: int) -> int:
        """Return how many joint rounds the chunk must apply to reach round `number`. By default, there are none."""
        return 0

    def permanent_error(self, chunk: StoredChunk) -> KVStoreError | None:
        """Return the error that keeps the next joint round from ever completing, or None. The default is None."""
        return None

    def apply_complete_rounds(self, excuse_absent: bool = False) -> None:
        """Apply the joint rounds that have become complete because fewer workers are awaited.

        By default, this does nothing. For `excuse_absent`, see `Quorum.excuse_absent`.
        """
        return


def _expects(chunk: StoredChunk, owner: int, rank: int, number: int) -> bool:
    """Return whether `chunk` accepts the push of `rank` for round `number`.

    Rounds that are already done, and ranks that the round has refused or marked as absent, are not accepted either.

    It does not accept a duplicate, or a push more than `MAX_ROUNDS_AHEAD` ahead, which will be sent again.
    """
    if not chunk.done[owner] < number <= chunk.done[owner] + MAX_ROUNDS_AHEAD:
        return False
    open_round = chunk.open.get((owner, number))
    return open_round is None or not open_round.is_settled(rank)


def _all_chunks(stored: StoredKey, entry: PushEntry, rank: int) -> list[StoredChunk]:
    """Return all chunks of a key in order, for a push that encodes the whole key.

    Raises:
        ConfigError: Other servers hold part of the key, or the push does not name its first chunk.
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
    """Close the owner's next round: count it, record the `error` if it was aborted, and call `after_round`.

    Only the latest `KEPT_FAILURES` errors are kept.
    """
    chunk.done[owner] += 1
    round_id = owner, chunk.done[owner]
    chunk.open.pop(round_id, None)

    if error is not None:
        chunk.failures[round_id] = error
        for oldest in sorted(chunk.failures, key=lambda round_id: round_id[1])[:-KEPT_FAILURES]:
            del chunk.failures[oldest]

    if chunk.after_round is not None:
        chunk.after_round()
