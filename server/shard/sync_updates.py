"""Applies the rounds of a synchronous key. Each round sums one push from every worker that `quorum.py` awaits.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import numpy as np

from kvstore.compression.codec import Context
from kvstore.compression.levels import LevelGrid
from kvstore.compression.sums import rescaled
from kvstore.errors import KVStoreError, PeerLeftError, PeerLostError, ServerError
from kvstore.network.messages import Gone, PushEntry
from kvstore.network.messages.data import ForwardedEntry, LosslessEntry
from kvstore.optimizer.replay import is_replayable
from kvstore.optimizer.spec import Optimizer
from kvstore.runtime.spare_memory import SpareMemory
from kvstore.server.shard.aggregate import Aggregate, Array, KeptPushes, widest_integer
from kvstore.server.shard.exact_forms import ExactForm, ForwardedPushes, LevelsForm, Pushed, SparseSum
from kvstore.server.shard.lossless import ReplayRecipe
from kvstore.server.shard.publish import publish
from kvstore.server.shard.stored import INTEGER_KINDS, JOINT, StoredChunk, StoredKey
from kvstore.server.shard.updates import KeyUpdater, finish_round
from kvstore.shared_types import Role


class SyncUpdates(KeyUpdater):
    """The update logic of one synchronous key, whose rounds combine one push from every worker.

    The new value is the round's sum or, with an optimizer, the result of applying that sum to the old value.
    """

    def __init__(self, *args: Any, memory: SpareMemory | None = None, **kwargs: Any) -> None:
        """Take the arguments of `KeyUpdater`, and `memory`, the budget for lossless pulls (by default unlimited)."""
        super().__init__(*args, **kwargs)
        self._memory = memory or SpareMemory.unlimited()
        self._saved_only: dict[int, tuple[int, KVStoreError]] = {}
        """By chunk index, the first round that was completed only for a checkpoint, and the error that its pulls get.
        """

    def owner(self, rank: int) -> int:
        """Return `JOINT` for every rank, since all workers share the rounds."""
        return JOINT

    def _open_round(self, chunk: StoredChunk, owner: int, number: int) -> Aggregate:
        """Return the aggregate of a round, creating it if needed. A new one keeps its payloads for lossless pulls.

        It does so only if workers want such pulls and the key supports them.
        """
        if (open_round := chunk.open.get((owner, number))) is None:
            open_round = super()._open_round(chunk, owner, number)
            if chunk.lossless.is_wanted and self._has_lossless_pulls(self._rule()):
                open_round.kept = KeptPushes(chunk.size * chunk.dtype.itemsize, self._memory)
        return open_round

    def _admit(self, rounds: Iterable[Aggregate], rank: int, entry: PushEntry) -> None:
        """Prepare `rounds` for a push: widen the sum of an averaged integer key, and record the push's magnitude.

        This never refuses a push.
        """
        if self.stored.average and self.stored.dtype.kind in INTEGER_KINDS:
            for open_round in rounds:
                open_round.widen()
        if entry.magnitude is not None:
            for open_round in rounds:
                open_round.add_magnitude(rank, entry.magnitude, self._quorum.num_workers)

    def _note_refusal(self, open_round: Aggregate, rank: int, entry: PushEntry, error: KVStoreError) -> None:
        """Record a refused push. A non-finite pseudo-gradient may only be left out, but any other refusal aborts."""
        if entry.magnitude is not None and not entry.magnitude.finite:
            open_round.add_non_finite(rank, error, self._quorum.num_workers)
        else:
            super()._note_refusal(open_round, rank, entry, error)

    def _is_complete(self, chunk: StoredChunk, owner: int) -> bool:
        """Return whether the chunk's next joint round awaits no worker."""
        number = chunk.done[JOINT] + 1
        open_round = chunk.open.get((JOINT, number))
        return self._quorum.is_complete(self.stored.key, number, open_round)

    def _awaited(self, chunk: StoredChunk) -> list[int]:
        """Return the ranks whose pushes the chunk's next round still waits for."""
        number = chunk.done[JOINT] + 1
        open_round = chunk.open.get((JOINT, number))
        if open_round is None:
            return self._quorum.awaited(self.stored.key, number, ())
        return self._quorum.awaited(self.stored.key, number, open_round.settled)

    def missing(self, chunk: StoredChunk) -> list[int]:
        """Return the ranks that the chunk's next update awaits, in this chunk or in one that is updated with it."""
        return sorted({rank for other in self._updated_with(chunk) for rank in self._awaited(other)})

    def _rule(self) -> Optimizer[Any] | None:
        """Return the key's optimizer, or None if there is none, or if the key is an integer key or not trainable."""
        if self.stored.dtype.kind in INTEGER_KINDS or not self.stored.trainable:
            return None
        return self._optimizers.of(self.stored)

    def _total(self, chunk: StoredChunk, complete: Aggregate) -> Array:
        """Sum a complete round, prepare its lossless pulls if they are wanted, and return the scaled sum.

        `_scaled` turns the sum into a mean, or scales it up for missing workers, if the key or optimizer asks for that.
        The round's kept payloads are released.
        """
        # Read the grid of a 2-bit sum and the running sum of increments first, because `finish` changes their sources.
        rule = self._rule()
        grid = complete.grid() if chunk.lossless.is_wanted else None
        earlier_increments = complete.increments
        total = complete.finish(writable=rule is not None or self.stored.average)

        if chunk.lossless.is_wanted:
            self._prepare_lossless(
                chunk=chunk,
                complete=complete,
                total=total,
                grid=grid,
                pushed=complete.forwardable(),
                earlier_increments=earlier_increments,
            )
        complete.kept = None
        return self._scaled(total, complete, rule)

    def apply_sum(
        self, chunk: StoredChunk, complete: Aggregate, total: Array, grid: LevelGrid | None, pushed: Pushed | None
    ) -> None:
        """Apply and finish the next round of a chunk whose pushes have been summed as part of a bucket.

        Args:
            chunk: The only chunk of the key.
            complete: The round's ranks and update terms. All keys of the bucket share this object.
            total: This chunk's part of the bucket's sum, not scaled yet.
            grid: For lossless pulls, the grid on which the sum lies, or None.
            pushed: For lossless pulls, this key's payloads by rank, or None.
        """
        stored = self.stored
        rule = self._rule()

        # Fast path for a plain sum: the result is the same as below, in a third of the time.
        if rule is None and not (chunk.lossless.is_wanted or stored.average or stored.extrapolated):
            publish(stored, chunk, total, is_sum=True)

            # Only a trainable key counts steps.
            chunk.step += stored.trainable
            finish_round(chunk, JOINT, None)
            return

        # Install the shared aggregate as this chunk's open round, where the update looks for it. Its recipe, the data
        # for lossless pulls, may still be that of the bucket's previous key.
        complete.recipe = None
        chunk.open[JOINT, chunk.done[JOINT] + 1] = complete
        if chunk.lossless.is_wanted:
            self._prepare_lossless(
                chunk=chunk, complete=complete, total=total, grid=grid, pushed=pushed, earlier_increments=None
            )
        finish_round(chunk, JOINT, self._update([chunk], self._scaled(total, complete, rule), JOINT))

    def _has_lossless_pulls(self, rule: Optimizer[Any] | None) -> bool:
        """Return whether a worker could compute this key's value from a round's gradient, under the optimizer `rule`.

        The key must be dense, floating-point and without a pull codec, and any optimizer must be replayable.
        """
        stored = self.stored
        if stored.pull_codec is not None or stored.row_sparse or stored.dtype.kind in INTEGER_KINDS:
            return False
        return rule is None or is_replayable(rule)

    def _prepare_lossless(
        self,
        chunk: StoredChunk,
        complete: Aggregate,
        total: Array,
        grid: LevelGrid | None,
        pushed: Pushed | None,
        earlier_increments: Array | None,
    ) -> None:
        """Build `complete.recipe`, the data for lossless pulls of this round, and encode the forms that workers need.

        A *form* is one exact encoding of the round's gradient. The round is only counted if the chunk is empty, or if
        the key does not support lossless pulls.

        Args:
            chunk: The chunk whose next round is complete.
            complete: That round.
            total: Its sum, not scaled yet.
            grid: The grid on which the sum lies, or None.
            pushed: The payloads that make up the sum, or None if they were not kept.
            earlier_increments: The running sum of increments before this round.
        """
        rule = self._rule()
        chunk.lossless.note_round()
        if not (chunk.size and self._has_lossless_pulls(rule)):
            return

        round_number = chunk.done[JOINT] + 1
        divisor, factor = self._scale(complete)
        is_whole = complete.whole_key is not None
        forms: list[ExactForm] = []
        if grid is not None and total.dtype == np.float32:
            forms.append(LevelsForm(total, grid, rescaled(grid.levels(), divisor, factor)))

        # All chunks of a key that is pushed whole must choose the same form, which sparse sums of different sizes
        # would prevent. A codec that accumulates needs the pushes too, since only they update a worker's running sum.
        if not is_whole and complete.increments is None:
            forms.append(SparseSum(total, divisor, factor))
        if pushed is not None:
            entry = LosslessEntry("pushes", len(pushed), divisor, factor, ForwardedEntry(round_number, is_whole))
            size, index, offset = (self.stored.elements, 0, 0) if is_whole else (chunk.size, chunk.index, chunk.start)
            context = Context(chunk.key, size, index, offset, round=round_number, dtype=chunk.dtype)
            forms.append(ForwardedPushes(pushed, entry, context, (chunk.index, chunk.size)))

        complete.recipe = ReplayRecipe(round_number, forms, self._memory, increments=complete.increments)
        chunk.lossless.begin_recipe(complete.recipe, earlier_increments)

    def _scale(self, complete: Aggregate) -> tuple[int, float]:
        """Return the divisor that turns a round's sum into a mean, and the factor that makes up for missing workers.

        For an averaged key, they are the round's number of gradients, at least 1, and 1.0. Otherwise the divisor is 1,
        and the factor is `num_workers / gradients` for an `extrapolated` key, or else 1.0.
        """
        gradients = max(complete.gradients, 1)  # Without any gradient, the sum is zero.
        if self.stored.average:
            return gradients, 1.0
        factor = self._quorum.num_workers / gradients if self.stored.extrapolated else 1.0
        return 1, factor

    def _scaled(self, total: Array, complete: Aggregate, rule: Optimizer[Any] | None) -> Array:
        """Return a round's sum as a mean, or scaled up for missing workers, if the key or optimizer asks for that.

        An optimizer with `mean` divides each element by the number of workers that sent it. `total` may be changed in
        place.
        """
        if rule is not None and rule.mean:
            return _divided(total, complete.sender_counts())

        divisor, factor = self._scale(complete)
        if self.stored.average and self.stored.dtype.kind in INTEGER_KINDS:
            return self._mean_of_integers(total, divisor)
        scaled: Array = rescaled(total, divisor, factor)
        return scaled

    def _mean_of_integers(self, total: Array, count: int) -> Array:
        """Return `total / count` in the key's dtype: rounded down, or as a logical OR for booleans.

        An inexact result is not an error, because counters such as BatchNorm's are averaged along with a model.
        """
        stored = self.stored
        is_bool = stored.dtype.kind == "b"
        mean = total.astype(widest_integer(stored.dtype), copy=False) // count

        # Casting the sum of booleans back gives their logical OR.
        result: Array = (total if is_bool else mean).astype(stored.dtype, copy=False)
        return result

    def _update(self, chunks: list[StoredChunk], total: Array, owner: int) -> KVStoreError | None:
        """Apply the optimizer to the sum `total`, or store the sum as the value if the key has no optimizer.

        Returns:
            None, or a `ServerError` if the optimizer failed or memory ran out.
        """
        rule = self._rule()
        if rule is not None:
            return self._optimize(chunks, rule, total, JOINT)

        try:
            chunks[0].store_sum(self.stored, total)
        except MemoryError as error:  # The round must still end, or its pulls would wait until they time out.
            text = f"a server does not have the memory for the sum of key {self.stored.key!r} ({error})"
            return ServerError(f"{text}: use more servers", key=self.stored.key)
        return None

    def can_answer(self, chunk: StoredChunk, rank: int, number: int) -> bool:
        """Return whether the chunk has finished round `number`.

        Raises the error of a missing worker if the round can never complete, or was completed only for a checkpoint.
        """
        # A checkpoint has completed these rounds without all workers, so their sums must not reach any pull.
        if chunk.index in self._saved_only:
            first_round, cause = self._saved_only[chunk.index]
            if number >= first_round:
                raise cause.fresh()

        if chunk.done[JOINT] >= number:
            return True

        error = self.permanent_error(chunk)
        if error is not None:
            raise error.fresh()
        return False

    def waiting_text(self, chunk: StoredChunk, rank: int, number: int) -> str:
        """Explain, for a timeout error, which workers' pushes the next round lacks, and which of those are lost."""
        descriptions = []
        for missing_rank in self.missing(chunk):
            if self._quorum.roster.worker(missing_rank).gone is None:
                descriptions.append(f"{missing_rank}")
            else:
                descriptions.append(f"{missing_rank}, which was lost")
        return f"round {chunk.round + 1} is missing the push of worker {', '.join(descriptions)}"

    def restart_at(self, chunk: StoredChunk, number: int) -> None:
        """Set the round count of a newly assigned chunk to `number`, and forget any error kept for a checkpoint."""
        chunk.done = Counter({JOINT: number})
        self._saved_only.pop(chunk.index, None)

    def declare(self, rank: int, number: int, enters: bool) -> int:
        """Return the round after which a declaring worker continues: the later of `number` and the key's latest.

        Nothing changes, and `rank` and `enters` are ignored. The caller updates the quorum.
        """
        return max(number, self.stored.latest_round)

    def rounds_until(self, chunk: StoredChunk, number: int) -> int:
        """Return how many more rounds the chunk must apply to reach round `number`; negative if it is past it."""
        return number - chunk.done[JOINT]

    def permanent_error(self, chunk: StoredChunk) -> KVStoreError | None:
        """Return a `PeerLostError` or `PeerLeftError` if the next round awaits a worker that is gone for good.

        Return None if the round can still complete.
        """
        gone_for_good = self._quorum.gone_for_good()
        if not gone_for_good:
            return None

        for other in self._updated_with(chunk):
            for rank in self._awaited(other):
                if rank in gone_for_good:
                    return _gone_error(self.stored, other, gone_for_good[rank])
        return None

    def apply_complete_rounds(self, excuse_absent: bool = False) -> None:
        """Apply the rounds of all chunks that have become complete because fewer workers are awaited.

        With `excuse_absent`, which is for a checkpoint, a round also completes if it lacks only workers that are out of
        the rounds.
        """
        if excuse_absent:
            self._record_pull_errors()
        for chunk in self.stored.chunks.values():
            if excuse_absent:
                for open_round in chunk.open.values():
                    self._quorum.excuse_absent(open_round)
            self._advance(chunk, JOINT)

    def _record_pull_errors(self) -> None:
        """Record the error of each chunk whose next round cannot complete, before a checkpoint completes it anyway.

        A worker that pulls after the checkpoint then gets the same error as those that pulled before, and not a partial
        sum.
        """
        for chunk in self.stored.chunks.values():
            if chunk.index not in self._saved_only and (error := self.permanent_error(chunk)) is not None:
                self._saved_only[chunk.index] = chunk.done[JOINT] + 1, error


def _divided(total: Array, count: int | Array) -> Array:
    """Divide `total` in place by `count`, a number or an array with one count per element, and return it."""
    np.divide(total, total.dtype.type(count), out=total)
    return total


def _gone_error(stored: StoredKey, chunk: StoredChunk, gone: Gone) -> KVStoreError:
    """Build the error that says that the chunk's next round cannot complete, because the worker `gone` is gone.

    It is a `PeerLostError` if the worker was lost or failed, and a `PeerLeftError` if it left. It names the worker's
    last round.
    """
    pushed_rounds = [number for (_, number), open_round in chunk.open.items() if gone.rank in open_round.ranks]
    last_round = max([chunk.round, *pushed_rounds])
    after = f"after round {last_round} of key {stored.key!r}"
    lacking = f"round {chunk.round + 1} cannot complete"

    if gone.lost:
        how = "failed (see its error)" if gone.has_failed else f"was lost (last heartbeat {gone.age:.1f} s earlier)"
        return PeerLostError(
            f"worker {gone.rank} {how} {after}; {lacking}",
            role=Role.WORKER.value,
            rank=gone.rank,
            age=gone.age,
            key=stored.key,
        )
    return PeerLeftError(
        f"worker {gone.rank} left {after}, so {lacking}: all workers must run the same number of rounds",
        role=Role.WORKER.value,
        rank=gone.rank,
        rounds=last_round,
        key=stored.key,
    )
