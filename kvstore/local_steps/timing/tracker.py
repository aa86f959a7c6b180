"""`AgreementTracker`: one worker's copy of the job's agreement on the length of rounds, the parts and the gain.

With each round, a worker sends its current `Agreement` in its report. The next agreement is a function of that round's
result alone (`decision.next_agreement`). So all workers reach the same agreement, and so does a worker that has just
joined.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import copy
import math
from dataclasses import replace

from kvstore.local_steps.auto_scale.division import StepSize, parts_for
from kvstore.local_steps.columns import to_row
from kvstore.local_steps.timing.agreement import Agreement, quantize
from kvstore.local_steps.timing.agreement_formats import decode_checkpoint, encode_checkpoint
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, LengthRule, RoundCosts
from kvstore.local_steps.timing.decision import next_agreement
from kvstore.local_steps.timing.round_report import RoundResult, is_initial
from kvstore.values.progress import SCHEDULE

DELAY_MARGIN = 1.5
"""The delay is this many times the longest recent exchange.

Exchanges vary with packet loss, and waiting for one costs more than a few steps of staleness.
"""


class AgreementTracker:
    """Advances one worker's copy of the job's `Agreement` from round to round, and saves and restores it.

    Attributes:
        agreement: The current length of rounds, parts and gain.
        rule: Chooses the length of rounds.
        needed_delay: The delay, in steps, that the slowest link needs. The schedule limits it.
        costs: The costs behind the last decision, for each rank that trains. Empty before the first decision.
        direction: The last round's `UpdateStatistics.direction`, or None if it is unknown.
        is_saved: Whether checkpoints hold the agreement: they do if the length adapts, or `auto_scale` is on.
    """

    def __init__(self, rule: LengthRule, has_auto_scale: bool) -> None:
        """Start from the rule's first agreement."""
        self.rule = rule
        self.agreement = rule.first()
        self.needed_delay = self.agreement.length_after
        self.costs: dict[int, RoundCosts] = {}
        self.direction: bytes | None = None
        self.is_saved = rule.pinned is None or has_auto_scale

        self._has_auto_scale = has_auto_scale
        self._has_fixed_rounds = rule.pinned is not None and not rule.may_split
        """Whether neither the length nor the fragments can change. Only then may another worker lack its `state`."""
        self._has_loaded = False  # Whether `load_state` was called since `first_agreement`.
        self._loaded_decision: Agreement | None = None
        """The agreement that resulted from the round that was in flight when the loaded state was saved."""

    def fragments_at(self, step: int) -> int:
        """Return the model's agreed number of fragments at this step count: 3 after a split, and otherwise 1."""
        return STALENESS_DIVISOR if 0 < self.agreement.split_at <= step else 1

    # Rounds

    def proposal(self, step: int, fragment_seed: int) -> Agreement:
        """Return the agreement to send with the round at `step`, whose pivot is the start of the next round.

        The round's decision applies from there on. `fragment_seed` would make this worker's fragments even, and is
        proposed until the model is split.
        """
        agreement = self.agreement
        grid = agreement.grid
        pivot = grid.next_start(step)
        return replace(
            agreement,
            pivot=pivot,
            length_before=grid.length(step),
            length_after=grid.length(pivot),
            parts_before=agreement.parts_at(step),
            fragment_seed=agreement.fragment_seed if agreement.split_at else fragment_seed,
        )

    def follow(self, result: RoundResult) -> None:
        """Advance to the agreement that follows from a round's `result`, and update the costs and the needed delay.

        A result without rows changes nothing.
        """
        if not result.workers:
            return

        # The workers' agreements differ only if one has missed a result. The latest pivot sorts last, and no worker has
        # passed it yet.
        current = max((report.agreement for report in result.workers.values()), key=to_row)
        if self._has_loaded and is_initial(result.workers):
            # A loaded round pulls the initial table again, which would undo `start_division`.
            current = self._loaded_decision or self.agreement
            self._loaded_decision = None

        self.agreement = next_agreement(current, result, self.rule)
        self.rule = replace(self.rule, parts=self.agreement.parts_after)
        if result.updates is not None:
            self.direction = result.updates.direction

        # Until all workers have measured, as after a join, keep the earlier costs and use the longest delay.
        costs = result.measured_costs()
        if costs is None:
            self.needed_delay = self.agreement.length_after
        else:
            self.costs = {rank: cost for rank, cost in costs.items() if not cost.stands_by}
            self.needed_delay = math.ceil(DELAY_MARGIN * max(cost.longest_flight for cost in costs.values()))

    def forget_rounds(self) -> None:
        """Discard the job's costs and the last update's direction, after the number of fragments has changed."""
        self.costs = {}
        self.direction = None  # The first fragment now has other coordinates.

    # Choices that all workers make without a round

    def is_first_round(self, step: int) -> bool:
        """Return whether a round is due at `step`, and no length has been chosen yet.

        That holds at the start of a job, after a restart, and after a checkpoint without an agreement.
        """
        return self.agreement.grid == self.rule.first().grid and step % self.agreement.length_after == 0

    def assume(self, step: int, length: int) -> None:
        """Use rounds of `length` steps from `step` on, with the longest delay, until their costs are measured.

        All ranks call this just before the first round.
        """
        self.agreement = replace(self.agreement, pivot=step, length_after=length)
        self.needed_delay = length

    def start_division(self, machines: int, step: StepSize) -> None:
        """Fit the parts to the workers that begin or resume the job, before their first step.

        `parts_for` chooses them from the number of `machines` and their smallest `step`. A new division applies at
        once, and not only from the pivot.
        """
        parts = quantize(parts_for(machines, step))

        # No step has been taken yet, so a new division applies at once, and not only from the pivot.
        if parts != self.agreement.parts_after:
            self.agreement = replace(self.agreement, parts_before=parts, parts_after=parts)

    def keep_parts(self) -> None:
        """Undo the last decision's change of the parts."""
        self.agreement = replace(self.agreement, parts_after=self.agreement.parts_before)

    # Checkpoints

    def first_agreement(self, saved: str) -> Agreement:
        """Return the agreement in a checkpoint's text `saved`, or a new job's if there is none to continue.

        This also restores the last update's direction, or clears it. The agreement itself takes effect in `follow`.
        """
        self.direction = None
        self._has_loaded = False
        return self._restore(saved) if self.is_saved and saved else self.rule.first()

    def user_state(self) -> dict[str, str]:
        """Return the agreement as an entry for the store's checkpoints, or nothing if it need not be saved."""
        return {SCHEDULE: self._encoded()} if self.is_saved else {}

    def state_after(self, result: RoundResult) -> str | None:
        """Return the checkpoint text of the agreement that `follow` will derive from `result`, or None.

        `user_state` lacks the decision of a round in flight. Only a scaled job with fixed rounds needs it, to repeat
        bit for bit.
        """
        if not (self._has_fixed_rounds and self._has_auto_scale):
            return None

        # A copy follows the result, so that this worker's own state does not advance early.
        later = copy.copy(self)
        later.follow(result)
        return later._encoded()

    def load_state(self, state: str | None) -> None:
        """Continue from a result of `state_after`. Its agreement takes effect when the loaded round completes.

        The last update's direction is restored at once. The text is ignored unless the job has fixed rounds.
        """
        self._has_loaded = True
        self._loaded_decision = self._restore(state) if state and self._has_fixed_rounds else None

    def _restore(self, text: str) -> Agreement:
        """Restore the direction from a checkpoint's text, and return its agreement, adapted to this job's settings."""
        agreement, direction = decode_checkpoint(text)
        self.direction = direction if self._has_auto_scale else None
        return self.rule.resumed(agreement)

    def _encoded(self) -> str:
        """Return the text that a checkpoint holds for the current agreement.

        It includes the direction of the last update only in a job with fixed rounds, which repeats bit for bit. Other
        jobs keep their gain for one more round after a resume.
        """
        return encode_checkpoint(self.agreement, self.direction if self._has_fixed_rounds else None)
