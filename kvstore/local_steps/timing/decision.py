"""`next_agreement`: the one function that decides the gain, the parts and the length of rounds.

Every worker calls it with the same agreement and the same reports, and so reaches the same decision. The formulas are
in `docs/project/rules.md`.

A decision never moves the next round, for which a checkpoint may already be announced. Its length and parts apply to
the round after that. Its gain applies at once.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kvstore.local_steps.auto_scale.division import INDIVISIBLE, StepSize, next_parts, smallest
from kvstore.local_steps.auto_scale.rule import next_gain, persistence, scaling_for
from kvstore.local_steps.timing.agreement import Agreement, quantize
from kvstore.local_steps.timing.auto_length_rule import LengthRule, RoundCosts

USUAL_BETA1 = 0.9
"""Adam's default beta1, which is assumed if a script does not show its optimizer."""


@dataclass(frozen=True, kw_only=True)
class WorkerReport:
    """The settings and costs that one worker sends with a round."""

    step: StepSize = INDIVISIBLE
    """The script's step, as far as the job may divide it. It has no units in the row with a checkpoint's agreement."""
    learning_rate: float = 0.0
    """The script's learning rate in the round's last step, or 0 if it is unknown or must not be raised."""
    beta1: float = USUAL_BETA1
    """The script's beta1 for Adam in that step, before any scaling."""
    costs: RoundCosts = field(default_factory=RoundCosts)
    """In steps of the fastest worker, as long as they were in the recent rounds."""


@dataclass(frozen=True, kw_only=True)
class UpdateStatistics:
    """The measurements of one round's pseudo-gradients, over all workers."""

    machines: float
    """N, the sum of the machines' speeds, with the fastest as 1."""
    cosine: float | None = None
    """The cosine between the mean pseudo-gradients of this round and the last. None if the last is unknown."""


@dataclass(frozen=True, kw_only=True)
class RoundReports:
    """Everything that a round tells the workers, from which they make the next decision."""

    workers: Mapping[int, WorkerReport]
    """By rank, for the workers that took part."""
    updates: UpdateStatistics | None = None
    """None without `auto_scale`."""

    def measured_costs(self) -> dict[int, RoundCosts] | None:
        """Return each rank's costs, or None until every worker that trains has measured.

        A decision has to wait for all of them, because a worker that has just joined may be the slowest.
        """
        costs = {rank: report.costs for rank, report in self.workers.items()}
        training = [cost for cost in costs.values() if not cost.stands_by]
        return costs if training and all(cost.flight for cost in training) else None


def next_agreement(current: Agreement, reports: RoundReports, rule: LengthRule) -> Agreement:
    """Return the job's agreement after a round.

    Args:
        current: The agreement that the workers sent with the round. Its pivot is the start of the next round.
        reports: The round's measurements.
        rule: The job's settings that constrain the length: its delay, fragments and any fixed `sync_every`.
    """
    agreement = current

    # 1. The gain follows the updates, and the parts follow the machines.
    if reports.updates is not None:
        agreement = _with_next_gain(agreement, reports, reports.updates)
        agreement = _with_next_parts(agreement, reports, reports.updates.machines)

    # 2. The length and the fragments follow the measured costs of a round. New parts do not change them in advance,
    # because a split batch may take as long as a whole one.
    rule = replace(rule, parts=agreement.parts_after)
    costs = reports.measured_costs()
    if costs is not None:
        agreement = rule.decide(agreement, list(costs.values()))

    # 3. The length at most halves. A worker that misses this round's table, after a timeout, then gets the next table
    # within a third of the length that it knows.
    shortest = rule.round_up_length(current.length_after / 2)
    return replace(agreement, length_after=max(agreement.length_after, shortest))


def _with_next_gain(agreement: Agreement, reports: RoundReports, updates: UpdateStatistics) -> Agreement:
    """Return `agreement` with the gain that the round's updates call for, and with the script's learning rate.

    Without a cosine, as in the first round, the gain stays the same.
    """
    # Use the settings of the worker with the highest learning rate.
    learning_rate, beta1 = max((report.learning_rate, report.beta1) for report in reports.workers.values())
    if updates.cosine is None:
        return replace(agreement, learning_rate=learning_rate)

    # The persistence depends on the beta1 that the round was trained with, after scaling.
    applied = scaling_for(updates.machines, agreement.length_before)
    persists = persistence(updates.cosine, beta1**applied.beta1_power, agreement.length_before)

    # A rising learning rate is a warm-up, which must not be mistaken for a rate that is too low.
    may_raise = 0 < learning_rate <= agreement.learning_rate
    gain = next_gain(agreement.gain, updates.machines, persists, may_raise)
    return replace(agreement, gain=quantize(gain), learning_rate=learning_rate)


def _with_next_parts(agreement: Agreement, reports: RoundReports, machines: float) -> Agreement:
    """Return `agreement` with the parts for these `machines`, and for the smallest step that a worker has reported."""
    step = smallest(report.step for report in reports.workers.values() if report.step.units)
    return replace(agreement, parts_after=quantize(next_parts(agreement.parts_after, machines, step)))
