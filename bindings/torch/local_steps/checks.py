"""Verifies that all workers did what one of them did between two rounds.

The worker posts a notice and continues. After the next round it looks for the same notice from the others. So no step
waits for another worker, and a job in which nothing happens sends nothing.
"""

from __future__ import annotations

import contextlib
import logging
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from kvstore.bindings.torch.broadcast import equalize_workers
from kvstore.bindings.torch.edits import FrozenEdits
from kvstore.bindings.torch.local_steps.notices import NoticeBoard
from kvstore.bindings.torch.parameters import Parameters
from kvstore.errors import ConfigError, KVStoreError
from kvstore.runtime.thread import AtExit
from kvstore.store import KVStore
from torch import Tensor

log = logging.getLogger("kvstore")

LAST_CHECKPOINT_TIMEOUT = 10.0
"""Seconds that other replicas get to begin a checkpoint after which no round follows."""


@dataclass(frozen=True)
class _Checkpoint:
    directory: Path
    interval: int
    time: tuple[int, int]
    """`checkpoint_round` and `checkpoint_step` of its notice."""


class CheckpointCheck:
    """Warns if other replicas have not saved their part of a checkpoint.

    An `interval` is the number of the stretch between two rounds: `steps // sync_every`.
    """

    def __init__(self, store: KVStore, board: NoticeBoard) -> None:
        self._store, self._board = store, board
        self._pending: list[_Checkpoint] = []
        self._at_exit: AtExit | None = None

    def note_checkpoint(self, directory: Path, interval: int, steps: int) -> None:
        """`steps` is equal on all workers that save together."""
        if self._store.num_workers == 1:
            return
        self._board.post(checkpoint_round=self._store.round, checkpoint_step=steps + 1)
        self._pending.append(_Checkpoint(directory, interval, (self._store.round, steps + 1)))
        if self._at_exit is None:
            self._at_exit = AtExit(self._check_at_exit)

    def after_round(self, completed_intervals: int) -> None:
        self._check([saved for saved in self._pending if saved.interval < completed_intervals], timeout=0)

    def flush(self) -> None:
        """Check the checkpoints that no round has followed."""
        self._check(self._pending, LAST_CHECKPOINT_TIMEOUT)

    def _check_at_exit(self, failed: bool) -> None:
        with contextlib.suppress(KVStoreError):  # the store is closed, or the servers are gone
            if not failed:
                self.flush()

    def _check(self, due: list[_Checkpoint], timeout: float) -> None:
        if not due:
            return
        last, self._pending = due[-1], self._pending[len(due) :]
        if self._at_exit is not None and not self._pending:
            self._at_exit.cancel()
            self._at_exit = None
        for notices in self._board.poll(timeout):
            missing = [rank for rank, n in enumerate(notices) if (n.checkpoint_round, n.checkpoint_step) < last.time]
            if not missing:
                return
        log.warning(
            "the checkpoint in %s is incomplete: replica %s did not save its part. Call save_checkpoint in every "
            "process, at the same step. Only load_checkpoint(..., strict=False) accepts this checkpoint, and only if "
            "it has the part of replica 0", last.directory, ", ".join(map(str, missing)),
        )  # fmt: skip


class FrozenEditCheck:
    """Gives all workers rank 0's values of the frozen parameters that all of them edited."""

    def __init__(self, store: KVStore, board: NoticeBoard, parameters: Parameters, enabled: bool) -> None:
        frozen = parameters.frozen
        self._store, self._board, self._frozen = store, board, frozen
        self._edits = FrozenEdits(frozen, enabled and store.num_workers > 1, parameters)
        self._pending: list[str] = []
        self._interval = 0
        """The interval in which the pending edit was detected."""

    def before_round(self, interval: int) -> None:
        if self._pending:
            return
        self._pending, self._interval = list(self._edits.changed(self._frozen)), interval
        if self._pending:
            self._board.post(frozen_edit=self._edit_id())

    def after_round(self, completed_intervals: int) -> list[str]:
        """Return the names of the tensors that may have been overwritten. Raises ConfigError."""
        if not self._pending or self._interval >= completed_intervals:
            return []
        notices = self._board.read()
        workers = self._store.workers
        others = [rank for rank in workers if notices[rank].frozen_edit != self._edit_id()]
        edited, self._pending = self._pending, []
        if others:
            raise ConfigError(
                f"rank {self._store.rank} changed the frozen parameter {edited[0]!r}, but rank {others[0]} did not "
                "change the same ones: make the change on every rank, or pass those of one rank in `exclude`",
                key=edited[0], rank=self._store.rank,
            )  # fmt: skip
        tensors = {name: self._frozen[name] for name in edited if name in self._frozen}
        reconcile_frozen(self._store, tensors)
        self.accept(tensors)
        return list(tensors)

    def accept(self, tensors: Mapping[str, Tensor]) -> None:
        """Note that all workers have the same values of these tensors."""
        self._edits.accept(tensors)
        if tensors.keys() >= set(self._pending):
            self._pending = []

    def _edit_id(self) -> int:
        return 1 + zlib.crc32(repr((self._interval, self._pending)).encode())


def reconcile_frozen(store: KVStore, tensors: Mapping[str, Tensor]) -> None:
    """Give all workers rank 0's values, and warn if they differed. All call it with the same names."""
    if equalize_workers(store, tensors, "edited frozen parameters", unknown_to_joiners=tensors) and store.rank == 0:
        text = "the ranks set %r, or other frozen tensors, to different values: all ranks use rank 0's"
        log.warning(text, next(iter(tensors)))
