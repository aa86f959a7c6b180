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
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import msgspec

from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.destination import Target
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Operation, Part
from kvstore.distributed.pushes import KeyPush, abort_parts, push_parts
from kvstore.errors import KVStoreError, NonFiniteError, OperationTimeoutError
from kvstore.runtime.handle import Handle
from kvstore.runtime.trace import Trace

log = logging.getLogger("kvstore")
_PARTS = attrgetter("parts")
_ROUND = attrgetter("round")


class _Call(msgspec.Struct, frozen=True, gc=False):
    """The keys of one push or pull, with the round number of each key.

    An instance is also the operation's error callback: when called with the error of an aborted round, it records that
    the caller has been told.
    """

    owner: RoundSubmitter
    keys: Sequence[DistKey]
    rounds: tuple[int, ...]

    def __call__(self, error: KVStoreError) -> None:
        """Record that `error` reports these rounds as aborted, so that a later pull does not raise it again.

        This also sets each key's `has_aborted_residual`, and increments the owner's `aborts`. An error without a round
        number, such as a timeout, is ignored.
        """
        if error.round is not None:
            for key, round_number in zip(self.keys, self.rounds, strict=True):
                key.aborts_raised_until = max(key.aborts_raised_until, round_number)
                key.has_aborted_residual = True
            self.owner.aborts += 1

    def count_wait(self, seconds: float) -> None:
        """Add the time that the caller spent blocked on this call to the keys' statistics, in equal shares."""
        for key in self.keys:
            key.counters.wait_seconds += seconds / len(self.keys)


class RoundSubmitter:
    """Numbers the rounds of a worker's pushes, submits pushes and pulls, and aborts rounds that cannot be pushed.

    This is the second of the four layers of a push. `PushPullFrontend` has validated the gradients. This class encodes
    them and passes the parts to `OperationRunner`, which queues them for the background thread. An `Operation` then
    tracks them until all are answered.

    Only one thread pushes at a time. An exception, such as KeyboardInterrupt, can occur anywhere in a push, and a
    second one while the first is being handled. So a push first records its rounds in `_unfinished_push`, in one
    assignment. `abort_unfinished_push` then aborts the missing chunks, and is safe to call again.
    """

    def __init__(self, calls: OperationRunner, trace: Trace | None) -> None:
        """Start with no push in progress and no encoder thread. `trace` records the encoding, if it is given."""
        self.aborts = 0
        """A counter that grows whenever this worker learns of an aborted round."""
        self._calls = calls
        self._trace = trace
        self._unfinished_push: tuple[_Call, int, KVStoreError | None] | None = None
        """The unfinished push: its keys and rounds, its priority, and the error that stopped it, if that is known."""
        self._encoder: threading.Thread | None = None
        """The thread that encodes a background push, until `join` has waited for it."""

    def pull(self, keys: Sequence[DistKey], parts: Sequence[Part], finish: Callable[[], Any]) -> Handle:
        """Start pulling the latest round of `keys`, and return the handle of the pull.

        Args:
            keys: The keys to pull.
            parts: The requests to send, each with the array that receives its answer.
            finish: Called when all answers have arrived. It returns the handle's result.
        """
        call = _Call(self, keys, tuple(map(_ROUND, keys)))
        operation = self._begin("pull", call, len(parts), finish)
        self._calls.submit(operation, parts, may_linger=_may_linger(keys))
        return operation.handle

    def push(
        self,
        keys: Sequence[DistKey],
        pushes: Sequence[KeyPush],
        destinations: Sequence[Target],
        priority: int,
        finish: Callable[[], Any],
        in_background: bool = False,
        is_local_steps: bool = False,
    ) -> Handle:
        """Encode and submit the next round of `keys`, and return the handle of the push.

        Each batch of chunks is submitted as soon as it is encoded. If the push fails halfway, the round is aborted on
        all ranks, so that none of them waits for the missing chunks.

        Args:
            keys: The keys whose round numbers advance.
            pushes: The validated gradients, in the order of sending.
            destinations: Where a `pushpull` writes its results. Empty for a plain push.
            priority: Messages with a higher priority are sent first.
            finish: Called when all answers have arrived. It returns the handle's result.
            in_background: Return at once, and encode on another thread. Call `join` before any other method.
            is_local_steps: Whether these are pseudo-gradients. With this or `in_background`, an encoding error is
                logged instead of raised, and the handle fails as it does on the other ranks.
        """
        call = self._next_rounds(keys)
        part_count = sum(map(_PARTS, [*pushes, *destinations]))
        operation = self._begin("pushpull" if destinations else "push", call, part_count, finish)

        # Record the push before the round numbers advance, so that an exception from here on can still abort it.
        self._unfinished_push = call, priority, None
        for key in keys:
            key.round += 1
            key.counters.pushes += 1

        # The batches are produced lazily, so the thread that submits them also encodes them.
        batches = push_parts(pushes, destinations, priority, self._trace, starts_small=is_local_steps)
        if in_background:
            self._start_encoder(operation, batches, keys)
        elif is_local_steps:
            self._feed_or_abort(operation, batches, keys, holds_lock=True)
        else:
            self._feed(operation, batches, holds_lock=True, may_linger=_may_linger(keys))
        return operation.handle

    @property
    def is_pushing(self) -> bool:
        """Whether a push has begun, and has been neither submitted nor aborted."""
        return self._unfinished_push is not None

    def join(self) -> None:
        """Wait until a background push has been encoded and submitted, so that calls reach the servers in order."""
        if self._encoder is not None:
            self._encoder.join()  # No timeout is needed: each wait in that thread has a deadline.
            self._encoder = None

    def _feed(
        self, operation: Operation, batches: Iterable[Sequence[Part]], holds_lock: bool, may_linger: bool = False
    ) -> None:
        """Submit all batches of a push. If that fails, abort the rest of its round and re-raise the exception.

        After an exception, the operation no longer writes to the caller's arrays.
        """
        try:
            timeout_error = self._calls.feed(operation, batches, holds_lock, may_linger)

            # All parts are submitted, even if a wait for queue space timed out, so nothing is left to abort.
            self._unfinished_push = None
            if timeout_error is not None:
                raise timeout_error
        except BaseException as error:
            # First stop the operation's writes, then abort the round, even if a second exception interrupts the first
            # step.
            text = f"{operation.what} was interrupted: {type(error).__name__}"
            try:
                failure = error if isinstance(error, OperationTimeoutError) else KVStoreError(text)
                self._calls.give_up(operation, failure)
            finally:
                self.abort_unfinished_push()
            raise

    def _feed_or_abort(
        self, operation: Operation, batches: Iterable[Sequence[Part]], keys: Sequence[DistKey], holds_lock: bool
    ) -> None:
        """Submit all batches of a push like `_feed`, but report a failure through the handle instead of raising it."""

        def encoded() -> Iterator[Sequence[Part]]:
            """Yield the batches. If encoding one fails, log the error and fail the operation as an aborted round."""
            try:
                yield from batches
            except Exception:
                log.exception("encoding the %s has failed", operation.what)

                # `abort_unfinished_push` aborts the round on the other ranks. This rank must see it as aborted too.
                error = _failed_push_error(keys)
                self._calls.give_up(operation, KVStoreError(str(error), **error.facts | {"round": keys[0].round}))
                raise

        with contextlib.suppress(Exception):  # `_feed` has already stored the error in the handle.
            self._feed(operation, encoded(), holds_lock)

    def _start_encoder(self, operation: Operation, batches: Iterable[Sequence[Part]], keys: Sequence[DistKey]) -> None:
        """Start a thread that encodes and submits the batches while the caller continues training."""
        encode = partial(self._feed_or_abort, operation, batches, keys, holds_lock=False)
        encoder = threading.Thread(target=encode, name="kvstore-encoder", daemon=True)

        # The last result can arrive before the thread has updated that key's codec state, which the caller may read.
        # After a successful push the thread has nothing else to do, so this wait is short.
        operation.handle.before_result = encoder.join

        encoder.start()
        self._encoder = encoder

    def _next_rounds(self, keys: Sequence[DistKey]) -> _Call:
        """Return `keys` with the round numbers of their next push, without advancing them."""
        return _Call(self, keys, tuple([key.round + 1 for key in keys]))

    def _begin(self, what: str, call: _Call, parts: int, finish: Callable[[], Any]) -> Operation:
        """Create the operation that tracks a call of `parts` requests. `what` names the call in error messages.

        Nothing is submitted yet. `call` becomes the operation's error callback, and also counts the time that the
        caller waits for the handle.
        """
        operation = self._calls.begin(f"{what} of {listed(call.keys)}", parts, 0.0, finish, call)
        operation.handle.on_waited = call.count_wait
        return operation

    def refuse(self, keys: Sequence[DistKey], priority: int, error: NonFiniteError) -> NonFiniteError:
        """Abort the next round of `keys` because a gradient has NaN or Inf. Return the error for all ranks to raise.

        The result is a new NonFiniteError with the round's number, which is not raised here. This blocks until the
        servers have acknowledged the abort, and ignores a failure of that wait.
        """
        round_number = keys[0].round + 1
        text = f"{error}. Round {round_number} of {listed(keys)} is aborted on all ranks: continue with the next step"
        aborted = NonFiniteError(text, **{**error.facts, "round": round_number})

        handle = self.abort_next_round(keys, priority, aborted)
        if handle is not None:
            # The caller may exit on this error. Wait until the servers have it, so that the other ranks learn why.
            with contextlib.suppress(KVStoreError):
                self._calls.wait(handle)

        return aborted

    def skip(self, keys: Sequence[DistKey], reason: str) -> KVStoreError:
        """Abort the next round of `keys` at the caller's request, and return the error that pulls of that round raise.

        The notice to the servers is not awaited, and the error is not raised here.

        `reason` completes a sentence that begins with this rank, as in "rank 0 failed to encode its update".
        """
        round_number = keys[0].round + 1
        rank = keys[0].rank
        text = f"rank {rank} {reason}: round {round_number} of {listed(keys)} is aborted on all ranks"
        error = KVStoreError(f"{text}: continue with the next step", key=keys[0].key, rank=rank, round=round_number)

        self.abort_next_round(keys, 0, error)
        return error

    def abort_next_round(self, keys: Sequence[DistKey], priority: int, error: KVStoreError) -> Handle | None:
        """Abort the next round of `keys` with `error`, and return the handle of the notice without waiting for it.

        The keys' round numbers advance, so the aborted round counts as pushed. The result is None if `keys` is empty.
        """
        self._unfinished_push = self._next_rounds(keys), priority, error
        return self.abort_unfinished_push()

    def abort_unfinished_push(self) -> Handle | None:
        """Abort the unfinished push, if there is one, by telling the servers that its remaining chunks will not come.

        The keys' `round` and `aborts_raised_until` are set to the aborted round, and `aborts` is incremented. The
        notice is submitted without waiting for it.

        Returns:
            The handle of that notice, or None if no push is unfinished.
        """
        if self._unfinished_push is None or not self._unfinished_push[0].keys:
            return None

        # The aborted round keeps its number, so that this rank's next push matches the other ranks' next push.
        call, priority, error = self._unfinished_push
        for key, round_number in zip(call.keys, call.rounds, strict=True):
            key.round = key.aborts_raised_until = round_number
        self.aborts += 1

        # The record is cleared last, so that a call that is interrupted here can be repeated.
        parts = abort_parts(call.keys, priority, error or _failed_push_error(call.keys))
        handle = self._calls.start("the rest of a push that failed", parts)
        self._unfinished_push = None
        return handle


def _may_linger(keys: Sequence[DistKey]) -> bool:
    """Return whether a call's message may wait briefly, so that the next call can share it.

    That pays for one small key or one row-sparse table, since scripts tend to push such keys in a loop.
    """
    return len(keys) == 1 and (keys[0].is_small or keys[0].template.row_sparse)


def _failed_push_error(keys: Sequence[DistKey]) -> KVStoreError:
    """Return the error that tells all ranks that this worker failed in the middle of pushing `keys`."""
    text = (
        f"rank {keys[0].rank} failed while pushing {listed(keys)}: round {keys[0].round} is aborted on all ranks for "
        "the keys that it did not push: continue with the next step"
    )
    return KVStoreError(text, key=keys[0].key, rank=keys[0].rank)
