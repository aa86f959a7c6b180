"""`StepCheckpoints`: how `LocalSteps` drives the periodic checkpoints of its store, as `store.checkpoints.steps`.

Its methods are the events of `kvstore.checkpoint.pending`, and ways to correct the copy until it is written.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any, TypeAlias

from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState

GlobalWeights: TypeAlias = Callable[[], Mapping[Key, NDArray]]
"""Returns the servers' values after this worker's last push, or nothing if they have not arrived."""


class StepCheckpoints:
    """The implementation for a store without periodic checkpoints."""

    enabled = False
    has_copy = False
    """Whether a copy waits for `write`. Every step reads it."""

    def take_over(self, global_weights: GlobalWeights = dict) -> None:
        """Take checkpoints only through this object from now on, and no longer between any two steps of the store."""

    def release(self) -> None:
        """Undo `take_over`."""

    def announce(self, keys: Collection[Key], step: int, rounds_ahead: int) -> None:
        """Tell all workers of a checkpoint at `step`, if one is due. Call it before each round of these keys.

        The announcement reaches them with that round's result. `step` is `rounds_ahead` rounds after this one.
        In a process that SIGTERM is about to end, this does not return.
        """

    def copy(self, step: int, more: Callable[[], Mapping[str, NDArray]]) -> None:
        """Copy the state at the end of the step in which the round began. `more` adds to this worker's own state."""

    def copy_again(self, names: Collection[str] | None = None) -> None:
        """Replace the copies of this worker's registered entries, or of some. Their step had not ended at `copy`."""

    def amend(self, user_state: UserState) -> None:
        """Set these entries of the copy's user state."""

    def has_result(self) -> None:
        """Note that only `copy_again` may still change the copy. Without registered state, this calls `settle`."""

    def settle(self) -> None:
        """Make the copy the one that SIGTERM writes. It does nothing before `has_result`."""

    def write(self) -> None:
        """Start to write the copy, if there is one."""

    def discard(self, own_only: bool = False) -> None:
        """Write no checkpoint of the copy. With `own_only`, leave out only this worker's own state."""

    def note_finished(self, finished: bool) -> None:
        """Say whether the training would be complete if the program ended now."""

    def global_weights(self) -> Mapping[Key, NDArray]:
        """Return the servers' values; see `GlobalWeights`."""
        return {}

    def final_upload(self) -> AbstractContextManager[Any]:
        """Lock the store, and give the `FinalUpload` that sends the model for `gradkv export`.

        Callers check `enabled` first, since a store without periodic checkpoints keeps no final model.
        """
        raise NotImplementedError
