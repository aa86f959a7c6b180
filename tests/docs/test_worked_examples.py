"""The numbers of the worked examples in the pages on local steps are those of the rules."""

from pathlib import Path

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.division import StepSize, parts_for
from kvstore.local_steps.auto_scale.messages import ScalingMessages
from kvstore.local_steps.auto_scale.rule import count_machines, next_gain, scaling_for
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.local_steps.timing.auto_length_rule import JobLoad, LengthRule
from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers, worth_of

DOCS = Path(__file__).resolve().parents[2] / "docs"
GUIDE = " ".join((DOCS / "how_to/scaling.md").read_text().split())
RULES = " ".join((DOCS / "project/rules.md").read_text().split())


@pytest.mark.parametrize("parts", [1, 8])
def test_the_factors_at_which_the_gain_settles(parts):
    gains, measured = [1.0] * 3, [-0.25, 0, 0.5]
    for _ in range(100):
        gains = [next_gain(gain, 8, one, may_raise=True) for gain, one in zip(gains, measured, strict=True)]
    factors = (scaling_for(8, 6, parts, gain).lr_factor for gain in gains)
    assert f"| m = {parts} | {' | '.join(f'{factor:.2f}' for factor in factors)} |" in RULES


def test_counting_the_machines():
    assert f"6, 6 and 3 steps, N is {count_machines([6, 6, 3])}" in RULES
    assert ScalingMessages().take(8, None, False, StepSize(), StepSize()) in GUIDE


def test_the_parts_for_each_number_of_machines():
    parts = [parts_for(machines, StepSize(8)) for machines in (1, 2, 3, 4, 7, 8, 16)]
    assert f"| batches | {' | '.join(str(round(8 / one)) for one in parts)} |" in RULES
    assert f"| m | {' | '.join(f'{one:.3g}' for one in parts)} |" in RULES


def test_splitting_a_batch():
    step = StepSize(4, 2)
    assert [step.divided(parts_for(machines, step)) for machines in (4, 8)] == [(1, 2), (1, 1)]
    assert "four machines each step after one batch of 2, and eight after one sample" in GUIDE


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
