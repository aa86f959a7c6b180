"""`store.checkpoints.steps` in a job with periodic checkpoints; see `kvstore.checkpoint.steps`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from kvstore.checkpoint.pending import PendingCheckpointEvent, PendingCheckpointState
from kvstore.checkpoint.steps import GlobalWeights, StepCheckpoints
from kvstore.distributed.checkpoint.copies import CheckpointCopy
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.checkpoint.periodic import PeriodicWriter
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.runtime.thread import AtExit
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState


class DistStepCheckpoints(StepCheckpoints):
    """Lets `LocalSteps` drive the periodic checkpoints of a distributed store, and owns the pending copy.

    Announcements name a step here, because that is the one count that all fragments share. `StepCheckpoints` documents
    the protocol.
    """

    enabled = True

    def __init__(
        self,
        worker: WorkerState,
        writer: PeriodicWriter,
        user_state: Callable[[], UserState],
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        num_servers: int,
    ) -> None:
        """Start with no pending copy. Checkpoints still follow the store's pushes until `take_over` is called.

        `user_state` returns the store's user state, and `locked` a context that holds the store's lock.
        """
        self._worker = worker
        self._writer = writer
        self._user_state = user_state
        self._locked = locked
        self._copy: CheckpointCopy | None = None
        self._pending = writer.pending
        self._last_round = -1
        """The store's round at the last call of `announce`."""
        self._final = FinalUpload(worker.calls, worker.rank, num_servers, self._round)
        self._at_exit: AtExit | None = None
        self._global_weights: GlobalWeights = dict

    def take_over(self, global_weights: GlobalWeights = dict) -> None:
        """Make checkpoints follow this object's calls instead of the store's pushes, and drop any earlier copy.

        `global_weights` returns the servers' values, for a local copy of their part.
        """
        self._global_weights = global_weights
        if self._writer.local_copy is not None:
            self._writer.local_copy.begin_run()
        self._writer.follows_pushes = False
        self._writer.latest = None
        self.discard()
        self.note_finished(False)

    def release(self) -> None:
        """Make checkpoints follow the store's pushes again, and drop any copy."""
        self._global_weights = dict
        self._writer.follows_pushes = True
        self._writer.latest = None
        self.discard()

    def announce(self, keys: Collection[Key], step: int, rounds_ahead: int) -> None:
        """Before a round of `keys`, announce a checkpoint at `step` if one is due `rounds_ahead` rounds later.

        Raises CheckpointError if the job cannot write checkpoints. After a fatal SIGTERM, this never returns.
        """
        if not (keys and self._writer.enabled):
            return

        self._advance(PendingCheckpointEvent.ANNOUNCE)
        self._writer.stop_if_ending()
        with self._locked():
            if self._writer.local_copy is not None:
                self._writer.local_copy.learn_optimizer()

            # The store's round is stuck if it has not changed since the last call, and this push will not raise it.
            store_round = self._round()
            next_round = max(self._worker.keys[key].rounds_in_all for key in keys) + 1
            if store_round == self._last_round and next_round <= store_round:
                self._writer.note_stall(next(iter(keys)), store_round, next_round)
                return
            self._last_round = store_round
            self._writer.announce_if_due(max(store_round, next_round) + rounds_ahead, step)

    def copy(self, step: int, more: Callable[[], Mapping[str, NDArray]]) -> None:
        """Copy the state at `step`: for the announced checkpoint, or otherwise to keep in reserve.

        The result becomes the pending copy. Nothing is sent or written, and there is no pending copy afterwards if none
        could be made.

        `more` returns further arrays for this worker's own state.
        """
        # This reads no codec state and sends nothing. The store's lock would wait until the round is encoded.
        writer = self._writer
        number = self._round()
        user_state = dict(self._user_state())
        self._copy = writer.copy_if_announced([step], number, user_state)
        # A round names a checkpoint's files, so it must not have a second one.
        if self._copy is None and (writer.latest is None or writer.latest.number != number):
            self._copy = writer.copy_for_reserve(number, user_state)

        self._advance(PendingCheckpointEvent.DISCARD if self._copy is None else PendingCheckpointEvent.COPY)
        if self._copy is not None and self._copy.own is not None:
            self._copy.own |= more()

    def copy_again(self, names: Collection[str] | None = None) -> None:
        """Serialize this worker's registered entries into the pending copy again: all, or those in `names`."""
        if self._copy is not None:
            self._writer.copy_own(self._copy, names)

    def amend(self, user_state: UserState) -> None:
        """Set these entries in the user state of the pending copy, if there is one."""
        if self._copy is not None:
            self._copy.user_state |= user_state

    def note_result(self) -> None:
        """Record that the round's result has arrived, and settle the copy at once if no state is registered."""
        self._advance(PendingCheckpointEvent.RESULT)
        if not self._worker.registry.in_use:
            self.settle()

    def settle(self) -> None:
        """Put the complete copy in reserve, so that SIGTERM can write it. Before `note_result`, do nothing."""
        if self._pending.allows(PendingCheckpointEvent.SETTLE):
            # A copy that is due on disk still waits for `write`, since the framework or `finish` may correct it.
            self._hand_over(PendingCheckpointEvent.SETTLE, in_reserve=True)

    def write(self) -> None:
        """Hand the pending copy to the writer, which writes it if it is due and otherwise keeps it in reserve.

        This does nothing without a pending copy, and does not wait for the files.
        """
        if self._copy is None:
            return

        # A settled copy that is not due is already in reserve with the writer, so only the state advances.
        if self._pending.state is PendingCheckpointState.SETTLED and self._copy.in_reserve:
            self._advance(PendingCheckpointEvent.WRITE)
        else:
            self._hand_over(PendingCheckpointEvent.WRITE, self._copy.in_reserve)

    def discard(self, own_only: bool = False) -> None:
        """Drop the pending copy, or with `own_only` just this worker's own state in it.

        A previous copy that shares its memory loses its own state too.
        """
        if self._copy is not None:
            self._copy.distrust()
        if not own_only:
            self._last_round = -1
            self._advance(PendingCheckpointEvent.DISCARD)
        elif self._copy is not None:
            self._copy.own = None

    def note_finished(self, finished: bool) -> None:
        """Record whether the training would be complete if the program ended now.

        If so, a successful exit removes the local files and marks the checkpoints as finished.
        """
        if finished:
            self._advance(PendingCheckpointEvent.FINISH)
        if self._at_exit is not None:
            self._at_exit.cancel()
        self._at_exit = AtExit(partial(_conclude_unless_failed, self._writer.own_files)) if finished else None

    def global_weights(self) -> Mapping[Key, NDArray]:
        """Return the global weights from the function that `take_over` was given, or an empty dict without one."""
        return self._global_weights()

    @contextlib.contextmanager
    def final_upload(self) -> Iterator[FinalUpload]:
        """Hold the store's lock, and yield the `FinalUpload` that sends the model for `gradkv export`."""
        with self._locked():
            yield self._final

    def _advance(self, event: PendingCheckpointEvent) -> None:
        """Apply `event` to the pending checkpoint's state, and drop the copy if it can no longer be written.

        It also sets `has_copy` to whether the new state allows a write.
        """
        self._pending.advance(event)
        self.has_copy = self._pending.allows(PendingCheckpointEvent.WRITE)
        if not self.has_copy:
            self._copy = None

    def _hand_over(self, event: PendingCheckpointEvent, in_reserve: bool) -> None:
        """Pass the pending copy to the writer, with a local copy of the servers' part if needed, then apply `event`."""
        assert self._copy is not None
        try:
            if self._writer.local_copy is not None:
                self._copy.servers_part = self._writer.local_copy.of(self._global_weights(), self._copy.user_state)
            with self._locked():
                self._writer.write(self._copy, in_reserve)
        finally:
            # Advance only now, or SIGTERM would stop waiting and write the previous checkpoint.
            self._advance(event)

    def _round(self) -> int:
        """Return the store's round: the highest of all keys, including the rounds before this job."""
        return max(self._worker.rounds().values())


def _conclude_unless_failed(files: OwnFiles, failed: bool) -> None:
    """At exit, mark the training as finished and remove its local files, unless the program has `failed`."""
    if not failed:
        files.local_disk.remove()
        files.mark_finished()
