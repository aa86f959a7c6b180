"""Counts the periodic checkpoints that have failed in a row, for the job's closing line. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, TypeAlias, TypeVar

from kvstore.errors import KVStoreError

T = TypeVar("T")
Stage: TypeAlias = Literal["copy of the model", "own copy", "own files", "servers"]
_MAX_CAUSE_CHARS = 400
"""The maximum length in characters of a recorded cause."""


class CheckpointFailureCounter:
    """Counts the consecutive failures of each stage of a periodic checkpoint. Any thread may call it.

    The stages are counted separately, because one stage's success says nothing about the others.
    """

    def __init__(self) -> None:
        """Start with no failures recorded for any stage."""
        self._in_a_row: dict[Stage, tuple[int, int, str]] = {}
        """By stage: the number of consecutive failures, the round of the last one, and its cause."""

    def note(self, stage: Stage, number: int, cause: object = None) -> None:
        """Record the outcome of a stage for the checkpoint of round `number`.

        A `cause` counts as a failure, at most once for each round. Without one, the stage has succeeded and its count
        is reset.
        """
        count, last_round, _ = self._in_a_row.pop(stage, (0, -1, ""))
        if cause is not None:
            text = str(cause)[:_MAX_CAUSE_CHARS].encode(errors="replace").decode()  # A path need not be valid UTF-8.

            # A second failure in the same round does not add to the count.
            self._in_a_row[stage] = count + (number != last_round), number, text

    def watching(self, stage: Stage, number: int, action: Callable[[], T]) -> Callable[[], T]:
        """Wrap `action` so that its success or its KVStoreError is recorded for `stage` and round `number`."""

        def watched() -> T:
            """Call `action` and record the outcome. Return its result, or re-raise its error."""
            try:
                result = action()
            except KVStoreError as error:
                self.note(stage, number, error)
                raise
            self.note(stage, number)
            return result

        return watched

    def worst(self) -> tuple[int, str]:
        """Return the longest current run of failures of any stage, and its last cause, or (0, "") if there is none."""
        # The dict is copied because another thread may change it.
        count, _, cause = max(self._in_a_row.copy().values(), default=(0, 0, ""))
        return count, cause
