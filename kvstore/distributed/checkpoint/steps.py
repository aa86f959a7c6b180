"""`store.checkpoints.steps` in a job with periodic checkpoints; see `kvstore.checkpoint.steps`."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from kvstore.checkpoint.pending import Event, State
from kvstore.checkpoint.steps import GlobalWeights, StepCheckpoints
from kvstore.distributed.checkpoint.copies import Copy
from kvstore.distributed.checkpoint.final_upload import FinalUpload
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.checkpoint.periodic import PeriodicWriter
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.runtime.thread import AtExit
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState

log = logging.getLogger("kvstore")


class DistStepCheckpoints(StepCheckpoints):
    """Owns the pending checkpoint. Announcements name a step here: it is the one count that all fragments share."""

    enabled = True

    def __init__(
        self,
        worker: WorkerState,
        writer: PeriodicWriter,
        user_state: Callable[[], UserState],
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        num_servers: int,
    ) -> None:
        self._worker = worker
        self._writer = writer
        self._user_state = user_state
        self._locked = locked
        self._copy: Copy | None = None
        self._pending = writer.pending
        self._last_round = -1
        """The store's round at the last call of `announce`."""
        self._final = FinalUpload(worker.calls, worker.rank, num_servers, self._round)
        self._has_warned = False
        self._at_exit: AtExit | None = None
        self._global_weights: GlobalWeights = dict

    def take_over(self, global_weights: GlobalWeights = dict) -> None:
        self._global_weights = global_weights
        if self._writer.local_copy is not None:
            self._writer.local_copy.begin_run()
        self._writer.follows_pushes = False
        self._writer.latest = None
        self.discard()
        self.note_finished(False)

    def release(self) -> None:
        self._global_weights = dict
        self._writer.follows_pushes = True
        self._writer.latest = None
        self.discard()

    def announce(self, keys: Collection[Key], step: int, rounds_ahead: int) -> None:
        if not (keys and self._writer.enabled):
            return
        self._advance(Event.ANNOUNCE)
        self._writer.stop_if_ending()
        with self._locked():
            if self._writer.local_copy is not None:
                self._writer.local_copy.learn_optimizer()
            current = self._round()
            following = max(self._worker.keys[key].rounds_in_all for key in keys) + 1
            if current == self._last_round and following <= current:
                self._warn_of_constant_round()
                return
            self._last_round = current
            self._writer.announce_if_due(max(current, following) + rounds_ahead, step)

    def copy(self, step: int, more: Callable[[], Mapping[str, NDArray]]) -> None:
        # This reads no codec state and sends nothing. The store's lock would wait until the round is encoded.
        writer = self._writer
        number = self._round()
        user_state = dict(self._user_state())
        self._copy = writer.copy_if_announced([step], number, user_state)
        # A round names a checkpoint's files, so it must not have a second one.
        if self._copy is None and (writer.latest is None or writer.latest.number != number):
            self._copy = writer.copy_for_reserve(number, user_state)
        self._advance(Event.DISCARD if self._copy is None else Event.COPY)
        if self._copy is not None and self._copy.own is not None:
            self._copy.own |= more()

    def copy_again(self, names: Collection[str] | None = None) -> None:
        if self._copy is not None:
            self._writer.copy_own(self._copy, names)

    def amend(self, user_state: UserState) -> None:
        if self._copy is not None:
            self._copy.user_state |= user_state

    def has_result(self) -> None:
        self._advance(Event.RESULT)
        if not self._worker.registry.in_use:
            self.settle()

    def settle(self) -> None:
        if self._pending.allows(Event.SETTLE):
            # One that is due on disk still waits for `write`, since the framework or `finish` may correct it.
            self._hand_over(Event.SETTLE, in_reserve=True)

    def write(self) -> None:
        if self._copy is None:
            return
        if self._pending.state is State.SETTLED and self._copy.in_reserve:
            self._advance(Event.WRITE)
        else:
            self._hand_over(Event.WRITE, self._copy.in_reserve)

    def discard(self, own_only: bool = False) -> None:
        if self._copy is not None:
            self._copy.distrust()
        if not own_only:
            self._last_round = -1
            self._advance(Event.DISCARD)
        elif self._copy is not None:
            self._copy.own = None

    def note_finished(self, finished: bool) -> None:
        if finished:
            self._advance(Event.FINISH)
        if self._at_exit is not None:
            self._at_exit.cancel()
        self._at_exit = AtExit(partial(_conclude_unless_failed, self._writer.own_files)) if finished else None

    def global_weights(self) -> Mapping[Key, NDArray]:
        return self._global_weights()

    @contextlib.contextmanager
    def final_upload(self) -> Iterator[FinalUpload]:
        with self._locked():
            yield self._final

    def _advance(self, event: Event) -> None:
        self._pending.advance(event)
        self.has_copy = self._pending.allows(Event.WRITE)
        if not self.has_copy:
            self._copy = None

    def _hand_over(self, event: Event, in_reserve: bool) -> None:
        assert self._copy is not None
        try:
            if self._writer.local_copy is not None:
                self._copy.servers_part = self._writer.local_copy.of(self._global_weights(), self._copy.user_state)
            with self._locked():
                self._writer.write(self._copy, in_reserve)
        finally:  # not before, or SIGTERM would stop waiting and write the previous checkpoint
            self._advance(event)

    def _round(self) -> int:
        return max(self._worker.rounds().values())

    def _warn_of_constant_round(self) -> None:
        """The round names a checkpoint's files, so it has one checkpoint at most."""
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "no checkpoints are written while kv.round does not advance: the trained arrays have completed fewer "
                "rounds than keys that are no longer pushed"
            )


def _conclude_unless_failed(files: OwnFiles, failed: bool) -> None:
    if not failed:
        files.conclude()
