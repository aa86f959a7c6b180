"""Estimates how much sooner local steps reach a loss than one machine. Pure.

docs/project/rules.md says where the constants come from. docs/measured/speedup.md compares the estimate with runs.
"""

from __future__ import annotations

import math

from kvstore.local_steps.timing.auto_length_rule import LengthRule
from kvstore.local_steps.timing.speeds import worth_of

GAIN = 0.8
"""What an added machine gains in the shortest rounds, if each has a part of the accumulation."""
UNDIVIDED_EXPONENT = 0.25
"""At worst, n machines that share one part count as n to this power. At best, all of them count."""
SPREAD = 0.25
"""Timed runs differ from the estimate by up to this share."""
POOR_EFFICIENCY = 0.5
"""Below it, the job takes more than twice the GPU hours of one machine."""
MOST_MACHINES, LONGEST_ROUND = 8, 30
"""The timed runs go no further."""


def speedup_range(machines: int, length: int, parts: float) -> tuple[float, float]:
    """Return the range for rounds of `length` optimizer steps, of which `parts` make up one step of the script."""
    fewest = parts * math.pow(machines / parts, UNDIVIDED_EXPONENT)
    longer = length / LengthRule().allowed(1)
    worst, best = (1 + GAIN * (worth_of(count, longer) - 1) for count in (fewest, machines))
    return (1 - SPREAD) * worst, min((1 + SPREAD) * best, machines)


def describe_speedup(machines: int, length: int, parts: float) -> str:
    """Give that range, and say where no timed run supports it."""
    low, high = speedup_range(machines, length, parts)
    text = (
        f"Estimated speed-up of local steps over one machine, to the same loss: {low:.1f} to {high:.1f} on {machines} "
        "equally fast machines. This estimate comes from emulated runs of small models, and your task may differ."
    )
    if machines > MOST_MACHINES or length > LONGEST_ROUND:
        text += f" It is extrapolated: those had at most {MOST_MACHINES} machines and rounds of {LONGEST_ROUND} steps."
    if parts < machines:
        text += (
            " Expect the low end with a large batch at one machine's best learning rate, and the high end with a small "
            f"batch or a low rate. Accumulating each step from {machines} batches, or a multiple of that, narrows the "
            "range (--accumulation)."
        )
    if low < max(1, (1 - SPREAD) * POOR_EFFICIENCY * machines):
        text += " More machines may not pay here: consider one larger GPU."
    return text
