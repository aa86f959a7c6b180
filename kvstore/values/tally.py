"""`Tally`: how much a job has trained, beside what it was asked for. A job that falls short of it fails."""

from __future__ import annotations

from typing import Literal

from kvstore.shared_types import Count, Entry

TOLERATED_SHORTFALL = 0.05
"""The share of a job that may be missed. A worker that is lost in the last round takes its samples with it."""


class Tally(Entry, frozen=True):
    """The amount that a job has trained, in `unit`, compared with the amount that was `asked` for.

    Attributes:
        trained: The amount that completed rounds have merged into the model, including repeats.
        missed: The part of `asked` that no round has merged.
        is_stopped: The job has not reached its last step. So if it ends now, its script has stopped it.
        repeated: The part of a partial last epoch for which the job has trained on repeats instead of new samples.
        is_at_limit: The script has stopped the job at the step that its loader's length implied, so not on purpose.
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
        """Whether the job has unintentionally trained too little.

        A stopped job does if it ended at its loader's limit and missed anything. Any other job does if it missed more
        than `TOLERATED_SHORTFALL`.
        """
        if self.is_stopped:
            return self.is_at_limit and self.missed > 0
        return self.missed > TOLERATED_SHORTFALL * self.asked

    def __str__(self) -> str:
        """Return a phrase with the amounts trained and asked for.

        It says that the script stopped the job if it did, and otherwise adds any missed part and repeats.
        """
        text = f"{self.trained:,} {self.unit} trained, {self.asked:,} asked for"
        if self.is_stopped:
            return f"its script stopped it early, with {text}"
        if self.missed:
            text += f", {self.missed:,} missed"
        if self.repeated:
            text += f"; repeats took the place of {self.repeated:,} in the partial last epoch"
        return text

    def describe_shortfall(self) -> str:
        """Return the message for a job that has fallen short, with the likely cause and the remedy.

        The cause is a loop that ended at its loader's length if `is_at_limit`. Otherwise it is a worker that was lost
        while the others were on standby if the unit is steps, and else one that was lost or late in the last round.
        """
        cause = "A worker was lost or late in the last round. To train on the rest, run the job again"
        if self.unit == "steps":
            cause = "A worker was lost while all others were on standby. To make up for it, run the job for more steps"
        if self.is_at_limit:
            cause = (
                "The loop has ended where len(loader) implied, but the job needed more steps. Count the epochs from 0, "
                "replace the step limit by `if loader.is_done: break`, and run the job again"
            )
        return f"the job has fallen short: {self}. {cause}, with its checkpoint directory"
