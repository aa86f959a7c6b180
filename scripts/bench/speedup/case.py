"""The benchmark's fixed set-up, and what varies between its measurements."""

from __future__ import annotations

import os
from dataclasses import dataclass

from scripts.accuracy.worth.run import Run
from scripts.bench.network import PROFILES, Link, Network

TRAINABLE_PARAMETERS = 393_216
TYPICAL_PARAMETERS = 40e6
TYPICAL_STEP_SECONDS = 12.0
WARMUP_SHARE = 0.1


def one_machine(seed: int) -> Run:
    return Run("typical", seed, arguments={"warmup_steps": WARMUP_SHARE})


@dataclass(frozen=True, order=True)
class Case:
    """One row of the report, which may have several seeds."""

    method: str
    profile: str
    machines: int
    step_time: float

    @property
    def link(self) -> Link:
        """Sending the trainable parameters takes as many step times as in the typical job on the unscaled link."""
        size = TRAINABLE_PARAMETERS / TYPICAL_PARAMETERS
        return PROFILES[self.profile].scaled(size * TYPICAL_STEP_SECONDS / self.step_time)

    def network(self) -> Network:
        return Network(f"speedup{os.getpid()}", self.machines, self.link)
