"""Estimates how much sooner local steps reach a loss than one machine.

docs/project/rules.md says where the constants come from. docs/measured/speedup.md compares the estimate with runs.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.local_steps.timing.auto_length_rule import LengthRule
from kvstore.local_steps.timing.speeds import worth_of

GAIN = 0.75
"""The fraction of a machine that each added one contributes in the shortest rounds, if each has a part of the
script's step.
"""
UNDIVIDED_EXPONENT = 0.25
"""At worst, n machines that share one part count as n to this power. At best, all of them count."""
SPREAD = 0.25
"""The fraction by which timed runs differ from the estimate at most."""
POOR_EFFICIENCY = 0.5
"""The efficiency below which a job takes more than twice the GPU hours of one machine."""
MAX_TIMED_MACHINES = 8
"""The largest number of machines in a timed run. Beyond it, the estimate is extrapolated."""
MAX_TIMED_ROUND_STEPS = 30
"""The longest round in a timed run, in steps."""


def speedup_range(machines: int, length: int, parts: float, efficiency: float = 1.0) -> tuple[float, float]:
    """Return the low and high estimates of how many times sooner than one machine `machines` reach a loss.

    This is a formula, and runs nothing. The high end counts all machines, and the low end fewer if they share parts.
    Longer rounds lower both. The range is widened by `SPREAD`, and the high end is at most `machines`.

    A round has `length` optimizer steps, and `parts` of them make up one step of the script. Both ends are multiplied
    by `efficiency`: a machine's samples per second in such steps, as a share of those in the script's whole steps.
    """
    # `worst_case_machines` is how many machines count at worst, and `relative_length` is the round's length over the
    # shortest one.
    worst_case_machines = parts * math.pow(machines / parts, UNDIVIDED_EXPONENT)
    relative_length = length / LengthRule().round_up_length(1)
    worst, best = (1 + GAIN * (worth_of(count, relative_length) - 1) for count in (worst_case_machines, machines))
    return efficiency * (1 - SPREAD) * worst, efficiency * min((1 + SPREAD) * best, machines)


def describe_speedup(machines: int, length: int, parts: float, efficiency: float = 1.0) -> str:
    """Return a paragraph that gives the range of `speedup_range`, with caveats.

    It says if the estimate is extrapolated, which end of the range to expect, and if more machines may not pay.
    """
    low, high = speedup_range(machines, length, parts, efficiency)
    text = (
        f"Estimated speed-up of local steps over one machine, to the same loss: {low:.1f} to {high:.1f} on {machines} "
        "equally fast machines. This estimate comes from emulated runs of small models, and your task may differ."
    )

    if machines > MAX_TIMED_MACHINES or length > MAX_TIMED_ROUND_STEPS:
        text += (
            f" It is extrapolated: those had at most {MAX_TIMED_MACHINES} machines "
            f"and rounds of {MAX_TIMED_ROUND_STEPS} steps."
        )
    if parts < machines:
        text += (
            " Expect the low end with a large batch at one machine's best learning rate, and the high end with a small "
            f"batch or a low rate. A step that divides into {machines} equal parts narrows the range "
            "(--accumulation, --batch-size)."
        )
    if low < max(1, (1 - SPREAD) * POOR_EFFICIENCY * machines):
        text += " More machines may not pay off here: consider one larger GPU."
    return text
