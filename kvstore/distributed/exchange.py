"""Starts the pushes and pulls of a call, and makes sure that every counted round is either pushed or aborted.

That holds also when the worker refuses a gradient, or fails while it encodes one. A push that has begun is completed,
and Ctrl-C is raised after that (`runtime/interrupts`). If a push cannot be completed, the servers get the reason in
place of the missing chunks.

Each rank raises the error of an aborted round once. Servers keep these errors, and answer a pull with the first one
after the pull's `report_aborts_after`. Say that two workers push key 'w', and rank 0 has NaN in round 7:

    rank 0                                            rank 1
    push 7: raises NonFiniteError                     push 7: returns, it does not wait for the sum
    push 8                                            push 8
    pull round 8, report aborts after 7               pull round 8, report aborts after 6 (its last pull)
    gets the value of round 8                         raises the error of round 7
                                                      pull round 8, report aborts after 8
                                                      gets the value of round 8

One error stands for all aborted rounds up to the round of its pull (`DistKey.aborts_raised_until`).
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from kvstore.compression.encoder import Prepared
from kvstore.distributed.calls import Calls
from kvstore.distributed.destination import Destination, pull_parts
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Operation, Part, Pull, Push
from kvstore.distributed.pushes import KeyPush, push_of, push_parts, refusals
from kvstore.distributed.receiver import Receiver
from kvstore.distributed.single import Single
from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.runtime.handle import Handle
from kvstore.runtime.trace import ENCODE, Trace
from kvstore.shared_types import Key

log = logging.getLogger("kvstore")

SMALL_BATCH = 256
"""So many small keys are handed to the sending thread at once, so that servers work while the next ones are encoded."""


class _BegunPush(NamedTuple):
    """The rounds of a push that is being made, and the `error` that keeps it from coming, if that is known."""

    rounds: dict[DistKey, int]
    priority: int
    error: KVStoreError | None = None


class _NoteError(msgspec.Struct, frozen=True, gc=False):
    """Records an error that has aborted the `rounds` of a call."""

    owner: Rounds
    rounds: dict[DistKey, int]

    def __call__(self, error: KVStoreError) -> None:
        if error.round is not None:
            for key, number in self.rounds.items():
                key.aborts_raised_until = max(key.aborts_raised_until, number)
                key.has_aborted_residual = True
            self.owner.aborts += 1


class _CountWait(msgspec.Struct, frozen=True, gc=False):
    """Counts the time in which the caller waits for some keys, not all that the call takes."""

    keys: Collection[DistKey]

    def __call__(self, seconds: float) -> None:
        for key in self.keys:
            key.counters.wait_seconds += seconds / len(self.keys)


class Rounds:
    """Starts pushes and pulls. Only one thread pushes at a time.

    An exception may come anywhere in a push, and another one while the first is handled. So a push first notes its
    rounds in `_begun`, in one assignment. `make_up` aborts their missing chunks, and may be called again.
    """

    def __init__(self, calls: Calls, trace: Trace | None) -> None:
        self.aborts = 0
        """Grows whenever this worker learns of an aborted round."""
        self._calls = calls
        self._trace = trace
        self._begun: _BegunPush | None = None
        self._encoder: threading.Thread | None = None

    def pull(
        self,
        destinations: Sequence[Destination],
        priority: int,
        finish: Callable[[], Any],
        receivers: Mapping[Key, Receiver] | None = None,
    ) -> Handle:
        """Start a pull. `receivers` take the place of the keys' own."""
        parts = pull_parts(destinations, priority)
        if receivers is not None:
            for part in parts:
                part.receiver = receivers.get(part.entry.key, part.receiver)
        rounds = {destination.key: destination.key.round for destination in destinations}
        operation = self._begin("pull", rounds, len(parts), finish)
        self._calls.feed(operation, [parts])
        return operation.handle

    def push(
        self,
        pushes: Sequence[KeyPush],
        destinations: Sequence[Destination],
        priority: int,
        finish: Callable[[], Any],
        in_background: bool = False,
        is_local_steps: bool = False,
    ) -> Handle:
        """Submit the next round of keys as it is encoded; if that fails, the missing chunks abort the round.

        With `in_background`, this only counts the round, and a thread encodes it. Call `join` before any other method.
        With that or `is_local_steps`, an error of the encoding is logged, and the handle fails as on the other ranks.
        """
        rounds = {push.key: push.round for push in pushes}
        parts = sum(push.parts for push in pushes) + sum(pulled.parts for pulled in destinations)
        operation = self._begin("pushpull" if destinations else "push", rounds, parts, finish)
        batches = push_parts(pushes, destinations, priority, self._trace, starts_small=is_local_steps)
        self._begun = _BegunPush(rounds, priority)
        if in_background:
            for key, number in rounds.items():  # `batches` would count it only when the thread runs
                key.round = number
            self._start_encoder(operation, batches, list(rounds))
        elif is_local_steps:
            self._feed_or_abort(operation, batches, list(rounds), holds_lock=True)
        elif len(pushes) == 1 and pushes[0].may_linger and not destinations:
            self._linger(operation, batches)
        else:
            self._feed(operation, batches, holds_lock=True)
        return operation.handle

    def pull_single(self, out: Single, priority: int) -> Handle:
        operation = self._begin("pull", {out.key: out.key.round}, 1, out.finish)
        self._calls.submit_single(operation, [_pull_of(out, priority)], 0)
        return operation.handle

    def pull_singles(self, outs: Sequence[Single], priority: int, result: Any) -> Handle:
        rounds = {out.key: out.key.round for out in outs}
        operation = self._begin("pull", rounds, len(outs), partial(_finish_all, outs, result))
        self._calls.feed(operation, [[_pull_of(out, priority) for out in outs]])
        return operation.handle

    def push_singles(
        self, keys: Sequence[DistKey], prepared: Sequence[Prepared], outs: Sequence[Single], priority: int, result: Any
    ) -> Handle:
        """As `push`, for a list of small keys. Their pulls follow the last push, so `outs` may overlap the values."""
        rounds = {key: push.round for key, push in zip(keys, prepared, strict=True)}
        finish = partial(_finish_all, outs, result)
        operation = self._begin("pushpull" if outs else "push", rounds, len(keys) + len(outs), finish)

        def batches() -> Iterator[list[Part]]:
            batch: list[Part] = []
            try:
                for key, push in zip(keys, prepared, strict=True):
                    batch.append(self._encode_single(key, push, priority))
                    if len(batch) == SMALL_BATCH:
                        full, batch = batch, []
                        yield full
            except GeneratorExit:
                raise
            except BaseException:  # the residuals count these pushes as sent
                yield batch
                raise
            yield batch + [_pull_of(out, priority) for out in outs]

        self._begun = _BegunPush(rounds, priority)
        self._feed(operation, batches(), holds_lock=True)
        return operation.handle

    def push_single(self, key: DistKey, prepared: Prepared, out: Single | None, priority: int) -> Handle:
        """As `push`, for a key of one chunk."""
        rounds = {key: prepared.round}
        self._begun = _BegunPush(rounds, priority)
        try:
            push = self._encode_single(key, prepared, priority)
            if out is None:
                operation = self._begin("push", rounds, 1, _nothing)
                self._calls.submit_single(operation, [push], push.size)
            else:
                operation = self._begin("pushpull", rounds, 2, out.finish)
                self._calls.submit_single(operation, [push, _pull_of(out, priority)], push.size)
        except BaseException:
            self.make_up()  # servers ignore this if the push itself has come
            raise
        self._begun = None
        return operation.handle

    def _encode_single(self, key: DistKey, prepared: Prepared, priority: int) -> Push:
        started = time.perf_counter()
        key.round = prepared.round
        key.counters.pushes += 1
        push = push_of(key, key.round, key.encoder.encode_single(prepared), priority)
        key.counters.encode_seconds += time.perf_counter() - started
        if self._trace is not None:
            self._trace.add(ENCODE, key.key, key.round, started)
        return push

    @property
    def is_idle(self) -> bool:
        """Whether neither `join` nor `make_up` has anything to do."""
        return self._encoder is None and self._begun is None

    def join(self) -> None:
        """Wait until a push in the background is encoded and submitted, so that calls reach the servers in order."""
        if self._encoder is not None:
            self._encoder.join()  # its waits for room have deadlines
            self._encoder = None

    def _feed(self, operation: Operation, batches: Iterable[Sequence[Part]], holds_lock: bool) -> None:
        try:
            self._calls.feed(operation, self._until_all_are_taken(batches), holds_lock)
        except BaseException:
            self.make_up()
            raise

    def _linger(self, operation: Operation, batches: Iterable[Sequence[Part]]) -> None:
        try:
            pushes = [part for batch in batches for part in batch if isinstance(part, Push)]
            self._calls.submit_single(operation, [*pushes], sum(push.size for push in pushes))
        except BaseException:
            self.make_up()
            raise
        self._begun = None

    def _feed_or_abort(
        self, operation: Operation, batches: Iterable[Sequence[Part]], keys: list[DistKey], holds_lock: bool
    ) -> None:
        def encoded() -> Iterator[Sequence[Part]]:
            try:
                yield from batches
            except Exception:
                log.exception("encoding the %s has failed", operation.what)
                # `make_up` aborts the round on the other ranks. This one has to treat it as aborted too.
                error = _failed(keys)
                self._calls.give_up(operation, KVStoreError(str(error), **error.facts | {"round": keys[0].round}))
                raise

        with contextlib.suppress(Exception):  # `Calls.feed` has failed the handle
            self._feed(operation, encoded(), holds_lock)

    def _start_encoder(self, operation: Operation, batches: Iterable[Sequence[Part]], keys: list[DistKey]) -> None:
        encode = partial(self._feed_or_abort, operation, batches, keys, holds_lock=False)
        encoder = threading.Thread(target=encode, name="kvstore-encoder", daemon=True)
        # The last result can arrive before the thread has updated that key's codec state, which the caller may read.
        # After a success the thread has nothing else to do, so this wait is short.
        operation.handle.before_result = encoder.join
        encoder.start()
        self._encoder = encoder

    def _begin(self, what: str, rounds: dict[DistKey, int], parts: int, finish: Callable[[], Any]) -> Operation:
        what = f"{what} of {listed([*rounds])}"
        operation = self._calls.begin(what, parts, finish=finish, failed=_NoteError(self, rounds))
        operation.handle.on_waited = _CountWait(rounds)
        return operation

    def _until_all_are_taken(self, batches: Iterable[Sequence[Part]]) -> Iterator[Sequence[Part]]:
        yield from batches
        self._begun = None  # `Calls.feed` asks for more, so it has handed over the last batch

    def refuse(self, keys: Sequence[DistKey], priority: int, error: NonFiniteError) -> NonFiniteError:
        """Abort the next round of `keys`, and return the error for all ranks to raise."""
        number = keys[0].round + 1
        text = f"{error}. Round {number} of {listed(keys)} is aborted on all ranks: continue with the next step"
        aborted = NonFiniteError(text, **{**error.facts, "round": number})
        handle = self.leave_out(keys, priority, aborted)
        if handle is not None:
            with contextlib.suppress(KVStoreError):  # this process may end now, and the others are to know why
                self._calls.wait(handle)
        return aborted

    def skip(self, keys: Sequence[DistKey], reason: str) -> KVStoreError:
        """Abort the next round of `keys` at the caller's request, and return the error that pulls raise."""
        number, rank = keys[0].round + 1, keys[0].rank
        text = f"rank {rank} {reason}: round {number} of {listed(keys)} is aborted on all ranks"
        error = KVStoreError(f"{text}: continue with the next step", key=keys[0].key, rank=rank, round=number)
        self.leave_out(keys, 0, error)
        return error

    def leave_out(self, keys: Sequence[DistKey], priority: int, error: KVStoreError) -> Handle | None:
        """Abort the next round of `keys` for this reason, without waiting for the servers to have it."""
        self._begun = _BegunPush({key: key.round + 1 for key in keys}, priority, error)
        return self.make_up()

    def make_up(self) -> Handle | None:
        """If a push was given up, notify the servers that the rest of it does not come."""
        begun = self._begun
        if begun is None or not begun.rounds:
            return None
        for key, number in begun.rounds.items():
            key.round = key.aborts_raised_until = number
        self.aborts += 1
        keys = list(begun.rounds)
        parts = refusals(keys, begun.priority, begun.error or _failed(keys))
        handle = self._calls.start("the rest of a push that failed", parts)
        self._begun = None
        return handle


def _pull_of(out: Single, priority: int) -> Pull:
    pull = out.part(priority)
    out.key.pulled_round = out.key.round
    return pull


def _finish_all(outs: Sequence[Single], result: Any) -> Any:
    for out in outs:
        out.finish()
    return result


def _nothing() -> None:
    pass


def _failed(keys: Sequence[DistKey]) -> KVStoreError:
    text = (
        f"rank {keys[0].rank} failed while pushing {listed(keys)}: round {keys[0].round} is aborted on all ranks for "
        "the keys that it did not push: continue with the next step"
    )
    return KVStoreError(text, key=keys[0].key, rank=keys[0].rank)
