"""`Tally`: how much a job has trained, beside what it was asked for. Workers report it, and `launch` judges it."""

from __future__ import annotations

from typing import Literal

from kvstore.shared_types import Count, Entry

TOLERATED_SHORTFALL = 0.05
"""As a share of the job. A worker that is lost in the last round takes its samples with it."""


class Tally(Entry, frozen=True):
    """Attributes:
    trained: what completed rounds have merged into the model, repeats included.
    missed: the part of `asked` that no round has merged.
    is_stopped: the job has not reached its last step, so if it ends now, its script has stopped it.
    repeated: the part of a partial last epoch for which the job has trained on repeats instead of new samples.
    is_at_limit: the script has stopped it at the step that its loader's length implied, so not on purpose.
    """

    unit: Literal["samples", "batches", "steps"]
    asked: Count
    trained: Count
    missed: Count
    is_stopped: bool
    repeated: Count = 0
    is_at_limit: bool = False

    @property
    def falls_short(self) -> bool:
        if self.is_stopped:
            return self.is_at_limit and self.missed > 0
        return self.missed > TOLERATED_SHORTFALL * self.asked

    def __str__(self) -> str:
        text = f"{self.trained:,} {self.unit} trained, {self.asked:,} asked for"
        if self.is_stopped:
            return f"its script stopped it early, with {text}"
        if self.missed:
            text += f", {self.missed:,} missed"
        if self.repeated:
            text += f"; repeats took the place of {self.repeated:,} in the partial last epoch"
        return text

    def describe_shortfall(self) -> str:
        cause = "A worker was lost or late in the last round. To train on the rest, run the job again"
        if self.unit == "steps":
            cause = "A worker was lost while all others were on standby. To make up for it, run the job for more steps"
        if self.is_at_limit:
            cause = (
                "The loop has ended where len(loader) implied, but the job needed more steps. Count the epochs from 0, "
                "replace the step limit by `if loader.is_done: break`, and run the job again"
            )
        return f"the job has fallen short: {self}. {cause}, with its checkpoint directory"
