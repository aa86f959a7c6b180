"""`StepCheckpoints`: the interface by which `LocalSteps` drives its store's periodic checkpoints.

It is available as `store.checkpoints.steps`. Its methods are the events of `kvstore.checkpoint.pending`, and ways to
correct the copied state until it is written.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any

from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState

type GlobalWeights = Callable[[], Mapping[Key, NDArray]]
"""A function that returns the servers' values after this worker's last push, or {} if they have not arrived."""


class StepCheckpoints:
    """The hooks by which `LocalSteps` chooses the step that a periodic checkpoint holds.

    This base class is for a store without periodic checkpoints, so its methods do nothing. Their docstrings describe
    the overrides.
    """

    enabled = False
    has_copy = False
    """Whether copied state is waiting for `write`. Every step reads this."""

    def take_over(self, global_weights: GlobalWeights = dict) -> None:
        """Make the store take periodic checkpoints only through this object, not between any two of its steps.

        This base class does nothing.
        """

    def release(self) -> None:
        """Undo `take_over`, so that the store chooses the steps of its checkpoints again.

        This base class does nothing.
        """

    def announce(self, keys: Collection[Key], step: int, rounds_ahead: int) -> None:
        """Tell all workers of a checkpoint at `step`, if one is due. Call this before each round of `keys`.

        This base class does nothing, so the following describes the override.

        The announcement reaches the workers with that round's result. `step` is `rounds_ahead` rounds after this one.
        In a process that SIGTERM is about to end, this does not return.
        """

    def copy(self, step: int, more: Callable[[], Mapping[str, NDArray]]) -> None:
        """Copy the worker's state for a checkpoint, at the end of the `step` in which the round began.

        This base class does nothing.

        `more` returns further arrays for this worker's own state.
        """

    def copy_again(self, names: Collection[str] | None = None) -> None:
        """Copy this worker's registered entries again, or those in `names`, if their step had not ended at `copy`.

        This base class does nothing.
        """

    def amend(self, user_state: UserState) -> None:
        """Set these entries in the user state of the copy that has not been written yet.

        This base class does nothing.
        """

    def note_result(self) -> None:
        """Record that the round's result has arrived, so that only `copy_again` may still change the copy.

        This base class does nothing, so the following describes the override.

        Without registered state, this calls `settle`.
        """

    def settle(self) -> None:
        """Make the copy the checkpoint that is written on SIGTERM. This does nothing before `note_result`.

        This base class does nothing at any time.
        """

    def write(self) -> None:
        """Start to write the copy, if there is one.

        This base class does nothing.
        """

    def discard(self, own_only: bool = False) -> None:
        """Drop the copy without writing a checkpoint. With `own_only`, drop only this worker's own state.

        This base class does nothing.
        """

    def note_finished(self, finished: bool) -> None:
        """Record whether the training would be complete if the program ended now.

        This base class does nothing.
        """

    def global_weights(self) -> Mapping[Key, NDArray]:
        """Return the servers' values after this worker's last push, or {} if they are not available, as here."""
        return {}

    def final_upload(self) -> AbstractContextManager[Any]:
        """Return a context manager that locks the store, and yields the `FinalUpload` for `gradkv export`'s model.

        This base class raises `NotImplementedError`, since a store without periodic checkpoints keeps no final model.
        Callers check `enabled` first.
        """
        raise NotImplementedError
