"""Takes one server's *part* of a periodic checkpoint: each chunk as of a given round, written during training.

Between two of its steps, a worker says how often it has pushed each key. That message reaches this server before the
worker's next push, without which no later round can complete. So no chunk is past its round by then. Chunks that have
reached the round are captured immediately, and the others when it is applied.

Dense values are never changed in place, so a reference is enough. The optimizer's arrays are, so they are copied. A
row-sparse key is frozen, which copies only the rows that change while the file is written.

A part *in reserve* stays in memory until the next one replaces it. It is written only if a worker is told to stop.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from kvstore.checkpoint.format import SavedTable, in_a_hurry
from kvstore.checkpoint.periodic import CapturedChunk
from kvstore.errors import ConfigError, KVStoreError, ProtocolError
from kvstore.network.messages import TakeSnapshot
from kvstore.server.shard.checkpoint.chunk_state import held_arrays
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.shard import Shard
from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import Key
from kvstore.values.progress import UserState
from kvstore.values.state import SERVER_INCREMENTS, UNSENT


@dataclass(eq=False)
class _Part:
    """This server's part of one checkpoint, from the request until the file is written.

    Attributes:
        rounds: The round at which each key is captured.
        write: Writes the captured chunks to the part's file.
        missing: The number of chunks that have not reached their round yet.
        sums: Whether the values are sums of gradients. Nobody needs those again, so only the residuals of compressed
            pulls are saved.
        own_optimizers: The specifications of row-sparse keys' own optimizers.
        chunks: The chunks captured so far.
        written: Completes when the file has been written.
    """

    request: TakeSnapshot
    rounds: Mapping[Key, int]
    write: Callable[[list[CapturedChunk]], None]
    missing: int
    sums: bool
    own_optimizers: dict[Key, dict[str, Any]]
    is_wanted: bool = False
    """Whether the part is written as soon as no chunk is missing. It is False while the part is in reserve."""
    chunks: list[CapturedChunk] = field(default_factory=list)
    written: Future[None] = field(default_factory=Future)


class PartWriter:
    """Captures and writes one server's parts of periodic checkpoints, one checkpoint at a time.

    A later checkpoint replaces one that has not completed.
    """

    def __init__(self, submit: Callable[[Callable[[], None]], object]) -> None:
        """Create a writer. `submit` runs the function that writes a file, possibly on another thread."""
        self.user_state: UserState = {}
        """The user's state that came with the last checkpoint, which the server reports in its status."""
        self._submit = submit
        self._part: _Part | None = None
        self._wanted_rounds: deque[int] = deque(maxlen=4)
        """The last few rounds for which `write` was called. A worker may ask before the leader has had a part taken."""
        self._has_ended_pauses = False  # Whether `write` has set `in_a_hurry`.

    def take(
        self, message: TakeSnapshot, rounds: Mapping[Key, int], shard: Shard, write: Callable[..., None]
    ) -> Future[None]:
        """Start capturing the checkpoint that `message` asks for, and return a future for the writing of its file.

        A part in reserve is not written unless `write` has asked for its round, and its future is already complete. A
        repeated request does not capture the part again.

        Args:
            message: The request.
            rounds: The round of each key that is saved.
            shard: The shard whose chunks are saved.
            write: `write_part`, with all arguments given except `chunks`, `optimizer` and `user_state`.

        Raises:
            ConfigError: There is nothing to save.
            ProtocolError: The request comes too late, or names keys that are not on this server.
        """
        if self._part is None or (self._part.request.round, self._part.rounds) != (message.round, rounds):
            self._begin(message, rounds, shard, write)

        # A part *in reserve* stays in memory, unless a worker that is stopping has already asked for its round.
        if message.round in self._wanted_rounds:
            return self._write_part()
        if message.in_reserve:
            return _done()

        # A regular checkpoint shows that the job has continued without the worker that was told to stop.
        if self._has_ended_pauses:
            self._has_ended_pauses = False
            in_a_hurry.clear()
        return self._write_part()

    def write(self, number: int | None) -> Future[None]:
        """Write the part of round `number` because a worker is stopping, and turn off pauses in checkpoint writes.

        If that part has been taken, the returned future waits for its file. Otherwise the future is already complete,
        and the part is written when it is taken. With None, only the pauses are turned off.
        """
        # A launcher passes SIGTERM on only to the workers, so this request is how the server learns of it.
        if not in_a_hurry.is_set():
            self._has_ended_pauses = True
            in_a_hurry.set()

        if number is None:
            return _done()
        if number not in self._wanted_rounds:
            self._wanted_rounds.append(number)
        if self._part is not None and self._part.request.round == number:
            return self._write_part()
        return _done()

    def write_reserve(self) -> None:
        """Have the current part written as soon as all its chunks are captured, even if it is only in reserve.

        Do nothing if there is no part, or if it is already marked for writing.
        """
        if self._part is not None:
            self._write_part()

    def _write_part(self) -> Future[None]:
        """Mark the current part for writing, submit the write if no chunk is missing, and return its future.

        The part's user state becomes `user_state`. A repeated call only returns the future.
        """
        part = self._part
        assert part is not None
        if not part.is_wanted:
            part.is_wanted = True
            self.user_state = part.request.user_state
            self._submit_if_ready(part)
        return part.written

    def _submit_if_ready(self, part: _Part) -> None:
        """Submit the write of `part` if it is wanted and all its chunks have been captured."""
        if part.is_wanted and not part.missing:
            self._submit(partial(_write, part))

    def _begin(
        self, message: TakeSnapshot, rounds: Mapping[Key, int], shard: Shard, write: Callable[..., None]
    ) -> None:
        """Validate a checkpoint request, make it the current part, and capture each chunk when it reaches its round.

        The previous part fails if it still lacks chunks. See `take` for the arguments and errors.
        """
        own_optimizers = {key: msgspec.json.decode(text) for key in rounds if (text := shard.own_optimizer(key))}
        if shard.optimizer is None and not shard.has_own_optimizers and not message.with_model:
            raise ConfigError(
                "no optimizer is set on the servers, so they hold sums of gradients, not weights: save the weights "
                "on the workers"
            )
        if not shard.stored.keys() >= rounds.keys():
            raise ProtocolError(
                f"a checkpoint of {len(rounds)} keys was requested, but some of them are not on this server"
            )

        # List each chunk with the round at which it is to be captured. A chunk that is past it cannot be saved.
        targets = [
            (shard.stored[key], chunk, round_number)
            for key, round_number in rounds.items()
            for chunk in shard.stored[key].chunks.values()
        ]
        for _, chunk, round_number in targets:
            if chunk.round > round_number:
                raise ProtocolError(f"key {chunk.key!r} is already past round {round_number}", key=chunk.key)

        if self._part is not None and self._part.missing:
            text = f"the checkpoint of round {message.round} was requested before this one was written"
            self._part.written.set_exception(KVStoreError(text))

        optimizer: dict[str, Any] = msgspec.json.decode(shard.optimizer or "{}")
        write = partial(write, optimizer=optimizer, user_state=message.user_state)
        part = _Part(message, rounds, write, len(targets), sums=not optimizer, own_optimizers=own_optimizers)
        self._part = part

        # Each chunk is tried now, and again after each of its rounds.
        for stored, chunk, round_number in targets:
            chunk.after_round = partial(self._take_chunk, part, stored, chunk, round_number)
            chunk.after_round()

    def _take_chunk(self, part: _Part, stored: StoredKey, chunk: StoredChunk, number: int) -> None:
        """Capture `chunk` into `part` if it has reached round `number`, and submit the write after the last chunk.

        This is the chunk's `after_round` callback, which it removes once the round is reached. A part that has been
        replaced captures nothing.
        """
        if chunk.round < number:
            return
        chunk.after_round = None
        if part is not self._part:
            return

        # A dense chunk is always captured. A row-sparse one is captured only if an optimizer makes its rows weights.
        own_optimizer = part.own_optimizers.get(chunk.key)
        if not isinstance(chunk, RowChunk):
            part.chunks.append(_held(stored, chunk, part.sums))
        elif own_optimizer or not part.sums:
            table = SavedTable(own_optimizer, own_optimizer["name"] if own_optimizer else None, chunk.table.parts)
            part.chunks.append(
                CapturedChunk(
                    key=chunk.key,
                    shape=stored.shape,
                    start=chunk.index,
                    step=chunk.step,
                    arrays=chunk.table.frozen(),
                    table=table,
                )
            )

        part.missing -= 1
        self._submit_if_ready(part)


def _done() -> Future[None]:
    """Return a future that has already completed."""
    return at_once(lambda: None)


def _held(stored: StoredKey, chunk: StoredChunk, sums: bool) -> CapturedChunk:
    """Return the arrays of a dense chunk that a periodic checkpoint saves, which are all except the increments.

    If the values are `sums` of gradients, only the residual of compressed pulls is saved.
    """
    if sums:  # Reading the value would decode it.
        arrays = {} if chunk.unsent is None else {UNSENT: chunk.unsent}
    else:
        arrays = {name: array for name, array in held_arrays(chunk).items() if not name.startswith(SERVER_INCREMENTS)}
    return CapturedChunk(chunk.key, stored.shape, chunk.start, chunk.step, arrays, trainable=stored.trainable)


def _write(part: _Part) -> None:
    """Write the captured chunks of `part` to its file, and complete `part.written` with the outcome.

    An exception goes into the future instead of being raised, and the part no longer holds its chunks afterwards.
    """
    # The part gives up its chunks, so that their memory is freed as soon as the file is written.
    chunks = part.chunks
    part.chunks = []
    at_once(partial(part.write, chunks), part.written)


def at_once(call: Callable[[], None], outcome: Future[None] | None = None) -> Future[None]:
    """Run `call` on this thread, and return a future with its result or exception, as an executor would.

    The future is `outcome`, if one is given.
    """
    outcome = outcome or Future()
    try:
        call()
        outcome.set_result(None)
    except Exception as error:
        outcome.set_exception(error)
    return outcome
