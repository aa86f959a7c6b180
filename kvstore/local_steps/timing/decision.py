"""`next_agreement`: the one function that decides the gain, the parts and the length of rounds.

Every worker calls it with the same agreement and the same `RoundResult`, and so reaches the same decision. The
formulas are in `docs/project/rules.md`.

A decision never moves the next round, for which a checkpoint may already be announced. Its length and parts apply to
the round after that. Its gain applies at once.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from dataclasses import replace

from kvstore.local_steps.auto_scale.division import next_parts, smallest
from kvstore.local_steps.auto_scale.rule import next_gain, persistence, scaling_for
from kvstore.local_steps.timing.agreement import Agreement, quantize
from kvstore.local_steps.timing.auto_length_rule import LengthRule
from kvstore.local_steps.timing.round_report import RoundResult


def next_agreement(current: Agreement, result: RoundResult, rule: LengthRule) -> Agreement:
    """Return the job's agreement after a round.

    Args:
        current: The agreement that the workers sent with the round. Its pivot is the start of the next round.
        result: The round's measurements.
        rule: The job's settings that constrain the length: its delay, fragments and any fixed `sync_every`.
    """
    agreement = current

    # 1. The gain follows the updates, and the parts follow the machines.
    if result.updates is not None:
        agreement = _with_next_gain(agreement, result, result.updates.cosine)
        agreement = _with_next_parts(agreement, result)

    # 2. The length and the fragments follow the measured costs of a round. New parts do not change them in advance,
    # because a split batch may take as long as a whole one.
    rule = replace(rule, parts=agreement.parts_after)
    costs = result.measured_costs()
    if costs is not None:
        agreement = rule.decide(agreement, list(costs.values()))

    # 3. The length at most halves. A worker that misses this round's table, after a timeout, then gets the next table
    # within a third of the length that it knows.
    shortest = rule.round_up_length(current.length_after / 2)
    return replace(agreement, length_after=max(agreement.length_after, shortest))


def _with_next_gain(agreement: Agreement, result: RoundResult, cosine: float | None) -> Agreement:
    """Return `agreement` with the gain that the round's updates call for, and with the script's learning rate.

    Without a cosine, as in the first round, the gain stays the same.
    """
    # Use the settings of the worker with the highest learning rate.
    learning_rate, beta1 = max((report.learning_rate, report.beta1) for report in result.workers.values())
    if cosine is None:
        return replace(agreement, learning_rate=learning_rate)

    # The persistence depends on the beta1 that the round was trained with, after scaling.
    applied = scaling_for(result.machines, agreement.length_before)
    persists = persistence(cosine, beta1**applied.beta1_power, agreement.length_before)

    # A rising learning rate is a warm-up, which must not be mistaken for a rate that is too low.
    may_raise = 0 < learning_rate <= agreement.learning_rate
    gain = next_gain(agreement.gain, result.machines, persists, may_raise)
    return replace(agreement, gain=quantize(gain), learning_rate=learning_rate)


def _with_next_parts(agreement: Agreement, result: RoundResult) -> Agreement:
    """Return `agreement` with the parts for the round's machines, and for the smallest reported step."""
    step = smallest(report.step for report in result.workers.values() if report.step.units)
    return replace(agreement, parts_after=quantize(next_parts(agreement.parts_after, result.machines, step)))
