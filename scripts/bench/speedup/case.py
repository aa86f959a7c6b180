"""The benchmark's fixed set-up, and what varies between its measurements."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kvstore.local_steps.auto_scale.direction import COORDINATES
from scripts.accuracy.worth.typical import TYPICAL_PARAMETERS, TYPICAL_STEP_SECONDS
from scripts.bench.network import PROFILES, Link, Network, execute, made

HEADLINE_TASK = "lora_2048"
TRAINABLE_PARAMETERS = {HEADLINE_TASK: 65_536, "pairs_128": 109_376, "answers": 196_608}
CURVE_POINTS = 10
BYTES_PER_PARAMETER = 0.25
TABLE_BYTES = 8 * COORDINATES
"""They are sent with each round, whatever the model's size."""
HEARTBEAT_MBITS = 0.06
"""Between the first machine and each other one, each way. It is added to the rates, of which it would fill most."""
MEETING = "+meeting"
MEETING_MBITS = 1000
"""After a profile's name, that suffix gives the first machine a link of this rate."""
LINKS = ("ocean", "home", f"home{MEETING}")


def default_step_time(machines: int, task: str) -> float:
    """Return the seconds of a step with which the machines of a job need about one core in all.

    The machines split the batch of `answers`, and a pass over two samples costs nearly as much as one over all.
    """
    seconds_per_machine = 0.5 if task == "answers" else 0.25
    return max(machines * seconds_per_machine, 1.0)


@dataclass(frozen=True, order=True)
class Case:
    """One row of the report, which may have several seeds."""

    method: str
    profile: str
    machines: int
    step_time: float
    task: str = HEADLINE_TASK

    @property
    def scale(self) -> float:
        """The factor for the link's rates, with which gradkv's exchange takes as many steps as in the typical job.

        The other methods get the same link, although they send no tables.
        """
        tables = TABLE_BYTES / BYTES_PER_PARAMETER
        size = (TRAINABLE_PARAMETERS[self.task] + tables) / (TYPICAL_PARAMETERS + tables)
        return size * TYPICAL_STEP_SECONDS / self.step_time

    @property
    def link(self) -> Link:
        return PROFILES[self.profile.removesuffix(MEETING)].scaled(self.scale)

    def rates(self, machine: int) -> tuple[float, float]:
        """Return its Mbit/s up and down."""
        up, down = self.link.up, self.link.down
        if machine == 0 and self.profile.endswith(MEETING):
            up = down = MEETING_MBITS * self.scale
        heartbeats = HEARTBEAT_MBITS * (1 if machine else self.machines - 1)
        return up + heartbeats, down + heartbeats

    @contextmanager
    def network(self) -> Iterator[Network]:
        network = Network(f"speedup{os.getpid()}", self.machines, self.link)
        with made(network):
            for machine in range(self.machines):
                execute(network.limits(*self.rates(machine), ranks=[machine]))
            yield network
