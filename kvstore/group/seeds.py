"""Notes the seeds that a script chooses for PyTorch's generator, since other seeds mean other initial weights.

The seed at the start of the training does not suffice. The Trainer sets its own after the model was created, and so do
scripts that seed their data by rank.
"""

from __future__ import annotations

import os
import sys
from functools import cache

from kvstore.config import ENVIRONMENT

MAX_CHOSEN_SEED = 10**6
"""Higher seeds count as none: they are PyTorch's random default, or come from the time or from a random number."""
_noted: set[int] = set()


@cache
def install() -> None:
    """In a job with checkpoints, note the seed whenever a module gets a parameter. PyTorch must be imported."""
    if any(os.environ.get(ENVIRONMENT[name]) for name in ("checkpoint_dir", "resume")):
        torch = sys.modules["torch"]
        torch.nn.modules.module.register_module_parameter_registration_hook(lambda *_: _noted.add(torch.initial_seed()))


def chosen_seeds() -> list[int]:
    """Return the sorted seeds that the script has chosen: the current one, and those noted since `install`."""
    return sorted(seed for seed in {*_noted, sys.modules["torch"].initial_seed()} if seed <= MAX_CHOSEN_SEED)
