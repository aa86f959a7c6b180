"""Estimates how much sooner local steps reach a loss than one machine. Pure.

docs/measured/speedup.md says which runs each constant comes from, and compares the estimate with all timed runs.
"""

from __future__ import annotations

from kvstore.local_steps.timing.auto_length_rule import LengthRule
from kvstore.local_steps.timing.speeds import worth_of

DIVIDED, UNDIVIDED = 0.8, 0.6
"""What an added machine gains in the shortest rounds: with a part of the accumulation per machine, and with none."""
SPREAD = 0.25
"""Timed runs differ from the estimate by up to this share."""
POOR_EFFICIENCY = 0.5
"""Below it, the job takes more than twice the GPU hours of one machine."""
MOST_MACHINES, LONGEST_ROUND = 8, 30
"""The timed runs go no further."""


def speedup_range(machines: int, length: int, parts: float) -> tuple[float, float]:
    """Return the range for rounds of `length` optimizer steps, of which `parts` make up one step of the script."""
    gain = UNDIVIDED + (DIVIDED - UNDIVIDED) * (parts - 1) / (machines - 1)
    middle = 1 + gain * (worth_of(machines, length / LengthRule().allowed(1)) - 1)
    return (1 - SPREAD) * middle, min((1 + SPREAD) * middle, machines)


def describe_speedup(machines: int, length: int, parts: float) -> str:
    """Give that range, and say where no timed run supports it."""
    low, high = speedup_range(machines, length, parts)
    text = (
        f"Estimated speed-up of local steps over one machine, to the same loss: {low:.1f} to {high:.1f} on {machines} "
        "equally fast machines. This estimate comes from emulated runs of small models, and your task may differ."
    )
    if machines > MOST_MACHINES or length > LONGEST_ROUND:
        text += f" It is extrapolated: those had at most {MOST_MACHINES} machines and rounds of {LONGEST_ROUND} steps."
    if parts <= machines / 2:
        text += (
            " It assumes a small batch, such as 512 tokens. A large one gains far less, unless it is accumulated from "
            f"at least {machines} batches (--accumulation)."
        )
    if low < 1 or (low + high) / 2 < POOR_EFFICIENCY * machines:
        text += " More machines may not pay here: consider one larger GPU."
    return text
