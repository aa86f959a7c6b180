"""Counts the periodic checkpoints that have failed in a row, for the job's closing line. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, TypeAlias, TypeVar

from kvstore.errors import KVStoreError

T = TypeVar("T")
Stage: TypeAlias = Literal["copy of the model", "own copy", "own files", "servers"]
_LONGEST_CAUSE = 400


class Failures:
    """A stage's success says nothing about the others. Any thread may call it."""

    def __init__(self) -> None:
        self._in_a_row: dict[Stage, tuple[int, int, str]] = {}

    def note(self, stage: Stage, number: int, cause: object = None) -> None:
        """Record the outcome for the checkpoint of this round. Without a `cause`, the stage has succeeded."""
        count, last, _ = self._in_a_row.pop(stage, (0, -1, ""))
        if cause is not None:
            text = str(cause)[:_LONGEST_CAUSE].encode(errors="replace").decode()  # a path need not be UTF-8
            self._in_a_row[stage] = count + (number != last), number, text

    def watching(self, stage: Stage, number: int, action: Callable[[], T]) -> Callable[[], T]:
        def watched() -> T:
            try:
                result = action()
            except KVStoreError as error:
                self.note(stage, number, error)
                raise
            self.note(stage, number)
            return result

        return watched

    def worst(self) -> tuple[int, str]:
        """Return how many of the latest checkpoints have failed, and the last cause."""
        count, _, cause = max(self._in_a_row.copy().values(), default=(0, 0, ""))
        return count, cause
