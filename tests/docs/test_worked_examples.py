"""The numbers of the worked examples in the pages on local steps are those of the rules."""

from pathlib import Path

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.division import Division, batches_per_step, next_division
from kvstore.local_steps.auto_scale.gain import next_gain, usual_gain
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.auto_scale.rule import count_machines, scaling_for
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.local_steps.time_split import TimeSplit
from kvstore.local_steps.timing.auto_length_rule import LengthRule, Load
from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers, worth_of

DOCS = Path(__file__).resolve().parents[2] / "docs"
GUIDE = (DOCS / "how_to/local_steps.md").read_text()
SCALING = (DOCS / "begin/scaling.md").read_text()
REFERENCE = (DOCS / "reference/local_steps.md").read_text()


def test_scaling_by_the_diversity():
    gains, measured = [1.0] * 3, [(2, -0.2), (7, 0), (2, 0.6)]
    for _ in range(5):
        gains = [next_gain(gain, 8, 1, *one, may_raise=True) for gain, one in zip(gains, measured, strict=True)]
    assert f"| gain | {' | '.join(f'{gain:.2f}' for gain in gains)} |" in SCALING
    columns = [
        scaling_for(8, 6, one[0], gain=gain, has_gained=gain > 1) for gain, one in zip(gains, measured, strict=True)
    ]
    assert f"| outer momentum | {' | '.join(f'{one.outer_momentum:.2g}' for one in columns)} |" in SCALING
    assert f"| β₁ | {' | '.join(f'{0.9**one.beta1_power:.2f}' for one in columns)} |" in SCALING
    assert f"took 3, N is {count_machines([6, 6, 3])}" in SCALING
    assert AutoScale(0, 8, 8, TimeSplit(0)).take_report(3, False, (1, 1), may_raise=True) in GUIDE


def test_dividing_the_accumulation():
    division = next_division(Division(), 8, 8)
    for diversity in (3.0, 7.5):
        division = next_division(division, 8, 8, diversity)
        batches = batches_per_step(8, division.parts)
        length = LengthRule(parts=division.parts).length_for(Load(0.6 * division.parts))
        gain = usual_gain(8, division.parts)
        one = scaling_for(8, length, diversity, division.parts, gain=gain, has_gained=gain > 1)
        factors = f"\N{MULTIPLICATION SIGN} {one.lr_factor:.2f} | {one.outer_momentum:.2f} | {0.9**one.beta1_power:.2f}"
        assert f"| {division.parts:g} | {batches} | {8 * batches} | {factors} | {length} |" in SCALING


def test_the_parts_for_each_number_of_machines():
    parts = [next_division(Division(), machines, 8).parts for machines in (1, 2, 3, 4, 7, 8, 16)]
    assert f"on each machine | {' | '.join(str(batches_per_step(8, one)) for one in parts)} |" in REFERENCE
    assert f"| m | {' | '.join(f'{one:.3g}' for one in parts)} |" in REFERENCE
    assert f"machines join, m becomes {next_division(Division(parts=2, most=4), 8, 8).parts:g}," in REFERENCE


def test_the_momentum_of_long_rounds():
    longer, longest = (scaling_for(8, length).outer_momentum for length in (12, 24))
    assert f"becomes {longer:.2f} in rounds of 12 steps, and {longest:.2f} in rounds of 24" in SCALING


@pytest.mark.parametrize(("fast", "digits"), [(1, 2), (7, 1)])
def test_longer_rounds_or_standby(fast, digits):
    length_for = LengthRule()._with_headroom
    length = length_for(round_for_stragglers(Speeds.of([1.0] * fast + [0.1], exchange=2), 6, length_for))
    assert f"= {worth_of(fast + 0.1, 15 / 6):.{digits}f} | rounds of {length} steps" in REFERENCE


@pytest.mark.parametrize(
    ("exchange", "blocking", "row"),
    [(2, 0.1, "= 5.1 steps"), (4, 0.1, "= 11.1 steps, plus headroom"), (1, 1, "of 10.1 steps, plus headroom")],
)
def test_the_length_of_a_round(exchange, blocking, row):
    assert f"{row} | {LengthRule().length_for(Load(exchange, blocking))} steps |" in REFERENCE


def test_the_length_with_background_work():
    assert f"so the job would choose {LengthRule().length_for(Load(2, 0.1, 1.5))} steps" in REFERENCE


def test_the_first_rounds_of_a_large_model():
    assert f"have {LengthRule().estimate(10**8, 1.0)} steps until the measurements apply" in REFERENCE
    assert f"the rule would give {LengthRule().estimate(10**9, 1.0)} steps" in REFERENCE


def test_the_scaled_merge():
    mean = np.diag([4, 1]).astype(np.float32).ravel()
    scaled_merge(mean, (2, 2), 0, 4, [1.5 * float(np.linalg.norm(mean))] * 4)
    assert f"the singular values {mean[0]:.2f} and {mean[3]:.2f}" in REFERENCE
