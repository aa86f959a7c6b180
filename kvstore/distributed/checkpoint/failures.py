"""Logs and counts the periodic checkpoints that fail, and decides whether the job may continue.

A job that cannot write checkpoints at all must fail. So a stage of a checkpoint that has never succeeded is given
`MAX_FAILURES` attempts, or only one if the cause lies in the script. Once it has succeeded, a failure costs only that
checkpoint, since a full disk may get room again. A job that ends before it has used its attempts fails at its exit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, TypeVar

from kvstore.checkpoint.periodic import log_skipped
from kvstore.errors import CheckpointError, KVStoreError
from kvstore.shared_types import encodable

T = TypeVar("T")
type Stage = Literal["copy of the model", "own copy", "own files", "servers"]
MAX_FAILURES = 3
"""The number of failures in a row after which a job gives up on a stage that has never succeeded."""
_MAX_CAUSE_CHARS = 400
"""The maximum length in characters of a recorded cause."""


class CheckpointFailureCounter:
    """Counts the consecutive failures of each stage of a periodic checkpoint. Any thread may call it.

    The stages are counted separately, because one stage's success says nothing about the others.
    """

    def __init__(self) -> None:
        """Start with no successes or failures recorded for any stage."""
        self.succeeded: set[Stage] = set()
        """The stages that have worked at least once in this training."""
        self._fatal_cause = ""
        self._in_a_row: dict[Stage, tuple[int, int, str]] = {}
        """By stage: the number of consecutive failures, the round of the last one, and its cause."""

    def note(self, stage: Stage, number: int, cause: object = None) -> None:
        """Record the outcome of a stage for the checkpoint of round `number`.

        A `cause` is logged, and counts as a failure at most once for each round. Without one, the stage has succeeded
        and its count is reset.
        """
        count, last_round, _ = self._in_a_row.pop(stage, (0, -1, ""))
        if cause is None:
            self.succeeded.add(stage)
            return

        text = encodable(str(cause))
        log_skipped(number, text)
        count += number != last_round
        self._in_a_row[stage] = count, number, text[:_MAX_CAUSE_CHARS]
        if count >= MAX_FAILURES:
            self.give_up(stage, text)

    def give_up(self, stage: Stage, cause: object) -> None:
        """Make `check` raise because of `cause`, which further attempts will not mend, unless `stage` has succeeded."""
        if stage not in self.succeeded:
            self._fatal_cause = self._fatal_cause or str(cause)

    def check(self, is_final: bool = False) -> None:
        """Raise CheckpointError if the job cannot write checkpoints. `is_final` says that no attempt will follow."""
        for stage, (_, _, cause) in self._in_a_row.copy().items() if is_final else ():
            self.give_up(stage, cause)
        if self._fatal_cause:
            raise CheckpointError(
                f"this job cannot write checkpoints: {self._fatal_cause}. To train without them, omit --checkpoint-dir "
                "and KVSTORE_CHECKPOINT_DIR"
            )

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
