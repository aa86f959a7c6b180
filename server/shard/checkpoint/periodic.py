"""One server's part of a periodic checkpoint: each chunk as it was after a certain round, written during training.

Pure. A worker says between two of its steps how often it has pushed each key. That reaches this server before the
worker's next push, without which no later round can complete, so no chunk is beyond its round by then. Chunks that have
reached it are taken at once, the others when it is applied. Dense values are never changed in place, so a reference
is enough; the optimizer's arrays are, so they are copied. A row-sparse key is frozen, which copies only the rows that
change while the file is written.

A part *in reserve* stays in memory until the next one replaces it. It is written only if a worker is told to stop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from kvstore.checkpoint.format import SavedTable, in_a_hurry
from kvstore.checkpoint.periodic import HeldChunk, PeriodicCheckpoint, write_part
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
    """This server's part while it is being taken. `missing` counts the chunks that are not at their round yet.

    With `sums` the values are sums of gradients, which nobody needs again; only what pulls have left out is kept.
    """

    request: TakeSnapshot
    write: Callable[[list[HeldChunk]], None]
    missing: int
    sums: bool
    own_optimizers: dict[Key, dict[str, Any]]
    is_wanted: bool = False
    """Whether it is written as soon as no chunk is missing."""
    chunks: list[HeldChunk] = field(default_factory=list)
    written: Future[None] = field(default_factory=Future)


class PartWriter:
    """Takes one checkpoint at a time; a later one replaces one that does not complete."""

    def __init__(
        self, submit: Callable[[Callable[[], None]], object], earlier_jobs: Sequence[str] = (), upload_rate: float = 0.0
    ) -> None:
        """`submit` runs the call that writes the file, perhaps in another thread. For the rest, see `write_part`."""
        self.user_state: UserState = {}
        """The user's state that came with the last checkpoint, which the server reports in its status."""
        self._submit = submit
        self._earlier_jobs = earlier_jobs
        self._upload_rate = upload_rate
        self._part: _Part | None = None
        self._wanted_rounds: deque[int] = deque(maxlen=4)
        """One worker may ask for a checkpoint before the leader has had it taken."""
        self._has_ended_pauses = False

    def take(
        self, message: TakeSnapshot, shard: Shard, checkpoint: PeriodicCheckpoint, server: int, absent: Sequence[int]
    ) -> Future[None]:
        """Take what `message` asks for, as the part number `server`; the future completes once the file is written.

        For a part in reserve, it is complete at once. `absent`: see `write_part`.

        Raises:
            ConfigError: there is nothing to save. ProtocolError: it comes too late.
        """
        if self._part is None or _moment(self._part.request) != _moment(message):
            self._begin(message, shard, checkpoint, server, absent)
        if message.round in self._wanted_rounds:
            return self._write_part()
        if message.in_reserve:
            return _done()
        if self._has_ended_pauses:  # the job has gone on without the worker that was told to stop
            self._has_ended_pauses = False
            in_a_hurry.clear()
        return self._write_part()

    def write(self, number: int | None) -> Future[None]:
        """Write the part of this round, now or when it is taken. In the first case the future waits for the file."""
        if not in_a_hurry.is_set():  # a launcher passes SIGTERM on only to the workers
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
        """Write the part that is in reserve, if there is one."""
        if self._part is not None:
            self._write_part()

    def _write_part(self) -> Future[None]:
        part = self._part
        assert part is not None
        if not part.is_wanted:
            part.is_wanted = True
            self.user_state = part.request.user_state
            self._submit_if_ready(part)
        return part.written

    def _submit_if_ready(self, part: _Part) -> None:
        if part.is_wanted and not part.missing:
            self._submit(partial(_write, part))

    def _begin(
        self, message: TakeSnapshot, shard: Shard, checkpoint: PeriodicCheckpoint, server: int, absent: Sequence[int]
    ) -> None:
        own = {key: msgspec.json.decode(text) for key in message.keys if (text := shard.own_optimizer(key))}
        if shard.optimizer is None and not shard.has_own_optimizers and not message.with_model:
            raise ConfigError(
                "no optimizer is set on the servers, so they hold sums of gradients, not weights: save the weights "
                "on the workers"
            )
        if len(message.keys) != len(message.rounds) or not shard.stored.keys() >= set(message.keys):
            raise ProtocolError(
                f"a checkpoint of {len(message.keys)} keys was requested, but some of them are not on this server"
            )
        wanted = [
            (shard.stored[key], chunk, number)
            for key, number in zip(message.keys, message.rounds, strict=True)
            for chunk in shard.stored[key].chunks.values()
        ]
        for _, chunk, number in wanted:
            if chunk.round > number:
                raise ProtocolError(f"key {chunk.key!r} is already past round {number}", key=chunk.key)
        if self._part is not None and self._part.missing:
            text = f"the checkpoint of round {message.round} was requested before this one was written"
            self._part.written.set_exception(KVStoreError(text))
        optimizer: dict[str, Any] = msgspec.json.decode(shard.optimizer or "{}")
        write = partial(
            write_part,
            checkpoint,
            server,
            optimizer=optimizer,
            user_state=message.user_state,
            earlier_jobs=self._earlier_jobs,
            absent=absent,
            upload_rate=self._upload_rate,
        )
        part = self._part = _Part(message, write, len(wanted), sums=not optimizer, own_optimizers=own)
        for stored, chunk, number in wanted:
            chunk.after_round = partial(self._take_chunk, part, stored, chunk, number)
            chunk.after_round()

    def _take_chunk(self, part: _Part, stored: StoredKey, chunk: StoredChunk, number: int) -> None:
        """Take the chunk if it is at its round."""
        if chunk.round < number:
            return
        chunk.after_round = None
        if part is not self._part:
            return
        own = part.own_optimizers.get(chunk.key)
        if not isinstance(chunk, RowChunk):
            part.chunks.append(_held(stored, chunk, part.sums))
        elif own or not part.sums:
            table = SavedTable(own, own["name"] if own else None, chunk.table.parts)
            part.chunks.append(HeldChunk(chunk.key, stored.shape, chunk.index, chunk.step, chunk.table.frozen(), table))
        part.missing -= 1
        self._submit_if_ready(part)


def _moment(message: TakeSnapshot) -> tuple[object, ...]:
    return message.round, message.keys, message.rounds


def _done() -> Future[None]:
    return at_once(lambda: None)


def _held(stored: StoredKey, chunk: StoredChunk, sums: bool) -> HeldChunk:
    if sums:  # reading the value would decode it
        arrays = {} if chunk.unsent is None else {UNSENT: chunk.unsent}
    else:
        arrays = {name: array for name, array in held_arrays(chunk).items() if not name.startswith(SERVER_INCREMENTS)}
    return HeldChunk(chunk.key, stored.shape, chunk.start, chunk.step, arrays)


def _write(part: _Part) -> None:
    chunks, part.chunks = part.chunks, []  # memory is free again as soon as the file is there
    at_once(partial(part.write, chunks), part.written)


def at_once(call: Callable[[], None], outcome: Future[None] | None = None) -> Future[None]:
    """Run a call in this thread, and put its outcome into a future, as an executor would."""
    outcome = outcome or Future()
    try:
        call()
        outcome.set_result(None)
    except Exception as error:
        outcome.set_exception(error)
    return outcome
