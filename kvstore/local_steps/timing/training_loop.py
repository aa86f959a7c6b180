"""`TrainingLoop`: what a binding knows of the script's loop, and so what `balance` may do. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.balance import Balancer


@dataclass
class TrainingLoop:
    """Says which step counts the script needs to see.

    Attributes:
        may_skip: whether it needs only the multiples of `intervals`.
        is_run_by_job: the job's data ends the loop, which has no collectives with other workers. So it does not matter
            to the loop how many steps it takes.
    """

    may_skip: bool
    intervals: set[float] = field(default_factory=set)
    is_run_by_job: bool = False

    def restrict(self, balancer: Balancer, settings: Settings) -> None:
        # A worker on standby pushes a whole round early, which would start the deadline for the others.
        may_idle = self.is_run_by_job and settings.round_deadline is None
        balancer.allows_standby = may_idle and (settings.sync_every == "auto" or settings.wants_auto_scale)
        balancer.intervals = self.intervals
        balancer.may_skip = self.may_skip
