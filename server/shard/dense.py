"""The chunk of a dense key on a server: accepts pushes, applies updates and answers pulls.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.codecs.none import NoneCodec
from kvstore.compression.registry import codec_named
from kvstore.errors import ProtocolError
from kvstore.network.messages import ChunkEntry, PushEntry, ReadState, ValueEntry, WriteState
from kvstore.optimizer.replay import is_replayable
from kvstore.optimizer.spec import Optimizer, State
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.aggregate import Aggregate, Array, EncodedPush, KeptPushes, NewArray
from kvstore.server.shard.checkpoint.chunk_state import read_state, write_state
from kvstore.server.shard.lossless import ReplayRecipe, describe_update
from kvstore.server.shard.publish import publish, value_for
from kvstore.server.shard.stored import INTEGER_KINDS, JOINT, StoredChunk, StoredKey
from kvstore.shared_types import Frame
from kvstore.values.digests import ZEROS, digest_of
from kvstore.values.work import ChunkPushes


class DenseChunk(StoredChunk):
    """One chunk of a dense key: a contiguous range of the flattened array, with its optimizer state."""

    _digest = 0, ""  # The cached digest of the value, after the version for which it was computed.

    def new_round(self, new_array: NewArray) -> Aggregate:
        """Return an empty `Aggregate` of the chunk's dtype, whose sum will be allocated by `new_array`."""
        return Aggregate(self.dtype, new_array)

    def add_push(
        self, stored: StoredKey, rounds: Mapping[StoredChunk, Aggregate], rank: int, entry: PushEntry, frame: Frame
    ) -> None:
        """Add one worker's push to the open round of each chunk that it covers, and count it in the key's statistics.

        The push's norms, local steps, codec error and `pull_bits` are recorded in the rounds too. No round is completed
        here.

        `rounds` maps those chunks to their open rounds. It has only this chunk, unless the push encodes the whole key.
        An entry with `workers=0` is recorded as an empty push.
        """
        chunk_round = rounds[self]
        if not entry.workers:
            chunk_round.add_empty(rank, self.size)
            return

        elements = self.size
        if entry.whole:
            elements = stored.elements
        context = Context(
            key=entry.key,
            n=elements,
            chunk=self.index,
            offset=self.start,
            rank=rank,
            round=entry.round,
            dtype=self.dtype,
        )
        push = EncodedPush(self._codec_of(entry, rank), Payload(frame, entry.meta), context)

        if len(rounds) == 1:
            chunk_round.add(push)
        else:
            # A push of the whole key is summed once for all chunks. Each chunk then takes its slice of the sum.
            whole_key = chunk_round.whole_key or _round_of_whole_key(stored, chunk_round)
            whole_key.screen = chunk_round.screen
            whole_key.add(push)
            for chunk, open_round in rounds.items():
                open_round.join(whole_key, chunk.span, rank)

        # A machine's sum contains the gradients of `entry.workers` workers, and so makes up for the others' empty
        # pushes.
        for open_round in rounds.values():
            open_round.missing_gradients -= entry.workers - 1
        for open_round, norm in zip(rounds.values(), entry.norms, strict=False):  # A plain gradient has no norms.
            open_round.norms[rank] = norm
            open_round.codec_error = max(open_round.codec_error, push.codec.relative_error(push.payload))
            open_round.pull_bits = max(open_round.pull_bits, entry.pull_bits or 0)
            if entry.work is not None:
                open_round.work[rank] = entry.work

        # The error of the previous pull is a part of the sum that the script has discarded.
        if entry.follows_discard:
            for chunk in rounds:
                chunk.unsent = None

        stored.count_push(push.codec, push.payload, context)

    def _codec_of(self, entry: PushEntry, rank: int) -> Codec:
        """Return the codec that a push names.

        Raises:
            ProtocolError: The push compresses an integer key, or its codec accumulates whole keys.
        """
        codec = codec_named(entry.codec)
        if self.dtype.kind in INTEGER_KINDS and not isinstance(codec, NoneCodec):
            raise ProtocolError(
                f"rank {rank} pushed key {entry.key!r}, which has dtype {self.dtype}, as {entry.codec}: integers "
                f"must be sent uncompressed",
                key=entry.key,
                rank=rank,
            )
        if codec.unit == "key" and codec.accumulates:
            raise ProtocolError(
                f"codec {codec.params.type!r} accumulates whole keys, which servers do not support", rank=rank
            )
        return codec

    def store_sum(self, stored: StoredKey, total: Array) -> None:
        """Publish a round's sum `total` as the chunk's new value, for a key that has no optimizer.

        If the sum is stored unchanged, the round's *recipe*, the data from which lossless pulls are answered, is
        completed too. A trainable key's step count advances.
        """
        is_plain_sum = self.unsent is None and stored.pull_codec is None  # `unsent` would be added to the sum.
        recipe = self._next_round(JOINT).recipe if is_plain_sum else None

        # Withdraw the previous round's recipe before the value changes.
        self.lossless.take_recipe()
        publish(stored, self, total, is_sum=True)
        if recipe is not None:
            self.lossless.finish_recipe(recipe, self.version, total)

        # Only trainable keys count steps, because in a checkpoint a float key with steps must have optimizer state.
        if stored.trainable:
            self.step += 1

    def optimize(
        self, stored: StoredKey, chunks: Sequence[StoredChunk], rule: Optimizer[Any], total: Array, owner: int
    ) -> None:
        """Take one step of the optimizer `rule` with the gradient `total`, and publish the new values.

        `chunks` is this chunk alone, or all chunks of a key that is stored on one server, which is updated as one
        array. `total` is the gradient of `owner`'s next round for all of `chunks`. Their optimizer state and step
        counts advance.
        """
        rule = rule.for_round(_pushes_to(chunk, owner) for chunk in chunks)
        update = partial(
            rule.checked_update, key=stored.key, shape=stored.shape, offset=self.start, grad=total, step=self.step + 1
        )

        # Before the update, withdraw each chunk's *recipe*, the data from which lossless pulls replay its previous
        # update. Remember it and the optimizer state, to check later that the two updates follow each other.
        pull_bits = self._next_round(owner).pull_bits
        earlier = [(chunk.lossless.take_recipe(), chunk.state) for chunk in chunks]

        # A key on one server is updated as one array. Its chunks' states are views of the key's state.
        if stored.on_one_server:
            whole_value = np.concatenate([chunk.master for chunk in chunks])
            new_value, state = update(value=whole_value, state=stored.state)
            stored.state = state
            for chunk in chunks:
                publish(stored, chunk, new_value[chunk.span], is_sum=False, feedback=rule.pull_feedback, bits=pull_bits)
                chunk.state = {name: array[chunk.span] for name, array in state.items()}
        else:
            new_value, state = update(value=self.master, state=self.state)
            publish(stored, self, new_value, is_sum=False, feedback=rule.pull_feedback, bits=pull_bits)
            self.state = state

        # Offer the update to lossless pulls, and count the step.
        step = self.step + 1
        for chunk, (earlier_recipe, earlier_state) in zip(chunks, earlier, strict=True):
            recipe = chunk.open[owner, chunk.done[owner] + 1].recipe
            if recipe is not None and stored.pull_codec is None:
                _offer_update(
                    chunk=chunk,
                    recipe=recipe,
                    rule=rule,
                    step=step,
                    earlier_recipe=earlier_recipe,
                    earlier_state=earlier_state,
                )
            chunk.step += 1

    def _next_round(self, owner: int) -> Aggregate:
        """Return the aggregate of the round that `owner` applies next. That round must be open."""
        return self.open[owner, self.done[owner] + 1]

    def drop_push(self, rank: int) -> None:
        """Do nothing, because a dense chunk's answer to a pull does not depend on the dropped push."""

    def answer(
        self, asked: ChunkEntry, ids: bytes | None, owner: int, pusher: int | None, rank: int = 0
    ) -> list[tuple[ValueEntry, Frame]]:
        """Return the entry and the frame that answer a pull of this chunk, in a list of one item.

        If the pull has a digest, and the value matches it or is all zeros, the answer has only a digest. A lossless
        pull gets a shorter exact encoding if there is one, and otherwise the uncompressed value. `value_for` answers
        all other pulls.

        Raises:
            ProtocolError: The pull asks for rows.
        """
        if asked.rows is not None:
            raise ProtocolError(f"key {self.key!r} is dense, but a request treats it as row-sparse", key=self.key)

        # Record what the worker accepts in lossless answers, or that it does not ask for them.
        if asked.lossless is not None or self.lossless.is_wanted:
            self.lossless.note_terms(rank, asked.lossless)

        if asked.digest:
            digest = self._current_digest()

            # The worker needs no payload if it has the value already, or if the value is all zeros.
            if digest in (asked.digest, ZEROS):
                return [(ValueEntry(asked, self.version, digest=digest), b"")]

        if asked.lossless is not None:
            shorter_answer = self.lossless.answer(asked, rank, self.version, self.master, self.state)
            return [shorter_answer or (ValueEntry(asked, self.version), self.value.view(np.uint8).data)]
        return [value_for(self, asked)]

    def _current_digest(self) -> str:
        """Return the digest of the chunk's value, which is computed once per version."""
        if self._digest[0] != self.version:
            self._digest = self.version, digest_of(self.value)
        return self._digest[1]

    def read_state(self, sender: str, message: ReadState, own_optimizer: str | None) -> Send:
        """Return the reply to a `ReadState` request for this chunk. `own_optimizer` is unused for dense keys."""
        return read_state(sender, message, self)

    def write_state(
        self, message: WriteState, frames: Sequence[Frame], stored: StoredKey, optimizer: Optimizer[Any] | None
    ) -> None:
        """Restore this chunk's state from the checkpoint data in a `WriteState` message."""
        write_state(message, frames, stored, self, optimizer)


def _round_of_whole_key(stored: StoredKey, first: Aggregate) -> Aggregate:
    """Create the aggregate for pushes that encode a whole key.

    It keeps their payloads for lossless pulls if `first`, the round of the first chunk, does.
    """
    whole_key = Aggregate(stored.dtype)
    if first.kept is not None:
        whole_key.kept = KeptPushes(stored.elements * stored.dtype.itemsize, first.kept.memory)
    return whole_key


def _offer_update(
    chunk: StoredChunk,
    recipe: ReplayRecipe,
    rule: Optimizer[Any],
    step: int,
    earlier_recipe: ReplayRecipe | None,
    earlier_state: State | None,
) -> None:
    """Complete `recipe`, so that lossless pulls can replay the update that `rule` has just made to `chunk`.

    The recipe is stored in `chunk.lossless`. It is marked as not repeatable if the update did not start from the
    optimizer state that the earlier recipe led to.

    Nothing happens if the optimizer is not replayable. `earlier_recipe` and `earlier_state` are the chunk's recipe and
    optimizer state from before this update.
    """
    if not is_replayable(rule):
        return

    # A recipe is the data from which workers replay an update. They hold the optimizer state that the previous recipe
    # led to, but this update may have started from another state.
    known_state = None if earlier_recipe is None else earlier_recipe.state
    if chunk.state and (known_state is None or known_state is not earlier_state):
        recipe.is_repeatable = False

    recipe.state = chunk.state
    describe_update(recipe, rule, chunk.key, step)
    chunk.lossless.finish_recipe(recipe, chunk.version, chunk.master)


def _pushes_to(chunk: StoredChunk, owner: int) -> ChunkPushes:
    """Summarize the pushes of a chunk's next round for the optimizer: their number, norms, steps and noise."""
    next_round = chunk.open[owner, chunk.done[owner] + 1]
    return ChunkPushes(
        chunk.span,
        next_round.gradients,
        list(next_round.norms.values()),
        list(next_round.work.values()),
        next_round.codec_error,
    )
