"""The numbers of the worked examples in the pages on local steps are those of the rules."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.division import StepSize, parts_for
from kvstore.local_steps.auto_scale.gain import next_gain, usual_gain
from kvstore.local_steps.auto_scale.machine_count import MachineCounter
from kvstore.local_steps.auto_scale.rule import count_machines, scaling_for
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.local_steps.time_split import TimeSplit
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.auto_length_rule import JobLoad, LengthRule, RoundCosts
from kvstore.local_steps.timing.decision import RoundReports, UpdateStatistics, WorkerReport, next_agreement
from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers, worth_of

DOCS = Path(__file__).resolve().parents[2] / "docs"
GUIDE = " ".join((DOCS / "how_to/scaling.md").read_text().split())
RULES = " ".join((DOCS / "project/rules.md").read_text().split())


def test_scaling_by_the_diversity():
    gains, measured = [1.0] * 3, [(2, -0.2), (7, 0), (2, 0.6)]
    for _ in range(5):
        gains = [next_gain(gain, 8, 1, *one, may_raise=True) for gain, one in zip(gains, measured, strict=True)]
    assert f"| gain | {' | '.join(f'{gain:.2f}' for gain in gains)} |" in RULES
    columns = [
        scaling_for(8, 6, one[0], gain=gain, has_gained=gain > 1) for gain, one in zip(gains, measured, strict=True)
    ]
    assert f"| outer momentum | {' | '.join(f'{one.outer_momentum:.2g}' for one in columns)} |" in RULES
    assert f"| β₁ | {' | '.join(f'{0.9**one.beta1_power:.2f}' for one in columns)} |" in RULES
    assert f"6, 6 and 3 steps, N is {count_machines([6, 6, 3])}" in RULES
    assert (
        MachineCounter(0, 8, 8, TimeSplit(0)).take_report(3, False, (StepSize(), StepSize()), may_raise=True) in GUIDE
    )


def test_dividing_the_accumulation():
    parts = parts_for(8, StepSize(8))
    for diversity in (3.0, 7.5):
        length = LengthRule(parts=parts).length_for(JobLoad(0.6 * parts))
        gain = usual_gain(8, parts)
        one = scaling_for(8, length, diversity, parts, gain=gain, has_gained=gain > 1)
        factors = f"\N{MULTIPLICATION SIGN} {one.lr_factor:.2f} | {one.outer_momentum:.2f} | {0.9**one.beta1_power:.2f}"
        assert f"| {diversity:g} | {parts:g} | {factors} | {length} |" in RULES


def decisions():
    """Yield the rows of the table of decisions."""
    state = Agreement(
        pivot=0,
        length_before=15,
        length_after=15,
        parts_before=8,
        parts_after=8,
        learning_rate=1e-4,
    )
    for diversity, cosine in [(3, 0.7), (7.5, 0.1), (7.5, 0), (4, 0.6)]:
        report = WorkerReport(
            step=StepSize(8),
            learning_rate=1e-4,
            costs=RoundCosts(flight=8 * 0.6),
        )
        updates = UpdateStatistics(machines=8, diversity=diversity, cosine=cosine)
        state = replace(state, length_before=state.length_after, parts_before=state.parts_after)
        state = next_agreement(
            state, RoundReports(workers=dict.fromkeys(range(8), report), updates=updates), LengthRule()
        )

        cells = (
            diversity,
            cosine,
            state.length_before,
            state.parts_before,
            state.gain,
            state.parts_after,
            state.length_after,
        )
        yield f"| {' | '.join(f'{cell:g}' for cell in cells)} |"


def test_four_decisions_in_a_row():
    assert " ".join(decisions()) in RULES


def test_the_parts_for_each_number_of_machines():
    parts = [parts_for(machines, StepSize(8)) for machines in (1, 2, 3, 4, 7, 8, 16)]
    assert f"| batches | {' | '.join(str(round(8 / one)) for one in parts)} |" in RULES
    assert f"four machines start with {round(8 / parts[3])} batches per step" in GUIDE
    assert f"| m | {' | '.join(f'{one:.3g}' for one in parts)} |" in RULES


def test_the_momentum_of_long_rounds():
    longer, longest = (scaling_for(8, length).outer_momentum for length in (12, 24))
    assert f"becomes {longer:.2f} in rounds of 12 steps, and {longest:.2f} in rounds of 24" in RULES


@pytest.mark.parametrize(("fast", "digits"), [(1, 2), (7, 1)])
def test_longer_rounds_or_standby(fast, digits):
    length_for = LengthRule()._with_headroom
    length = length_for(round_for_stragglers(Speeds.of([1.0] * fast + [0.1], exchange=2), 6, length_for))
    assert f"would be {worth_of(fast + 0.1, 15 / 6):.{digits}f}, so rounds have {length} steps" in RULES


@pytest.mark.parametrize(("exchange", "blocking", "background"), [(2, 0.1, 0), (4, 0.1, 0), (1, 1, 0), (2, 0.1, 1.5)])
def test_the_length_of_a_round(exchange, blocking, background):
    length = LengthRule().length_for(JobLoad(exchange, blocking, background))
    assert f"| {exchange} | {blocking} | {background} | {length} |" in RULES


def test_the_first_rounds_of_a_large_model():
    assert f"gives {LengthRule().estimate(10**8, 1.0)} steps for 100 million" in RULES
    assert f"and {LengthRule().estimate(10**9, 1.0)} for a billion" in RULES


def test_the_scaled_merge():
    mean = np.diag([4, 1]).astype(np.float32).ravel()
    scaled_merge(mean, (2, 2), 0, 4, [1.5 * float(np.linalg.norm(mean))] * 4)
    assert f"the singular values {mean[0]:.2f} and {mean[3]:.2f}" in RULES
