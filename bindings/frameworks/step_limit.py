"""Tells the user if a framework's `max_steps` keeps added machines from saving time.

A script may compare its step count with any number of its own, and fewer steps can give a worse model. So a job takes
all of `max_steps`, and its machines divide each step as far as they can. Only a script that asks for the division lets
`max_steps` stand for an amount of data.
"""

from __future__ import annotations

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.terminal import inform


def report_surplus_machines(cycle: LocalTraining, loader: SharedLoader, max_steps: int) -> None:
    """Say once per job that it may have more machines than a step has parts, unless the script has chosen a setting."""
    divides_fixed_steps = loader.may_divide and not loader.ends_by_data
    if divides_fixed_steps and cycle.local.num_slots > loader.max_parts and cycle.speaks_for_job:
        inform(
            "the job takes all of max_steps=%d, so each machine beyond %d adds data and saves no time",
            max_steps,
            loader.max_parts,
        )
