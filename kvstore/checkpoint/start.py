"""`Start`: how a worker began its training run.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Origin(Enum):
    """The source of the state with which a worker begins."""

    SCRIPT = auto()
    """The training begins with this job, from the script's initial weights."""
    CHECKPOINT = auto()
    """The job has resumed, and this is one of the workers that began it."""
    RUNNING_JOB = auto()
    """The worker has joined the job, or replaces a lost one. Its weights and step count come from the servers."""


@dataclass(frozen=True)
class Start:
    """How a worker began its training run. The store decides this once. The defaults describe a new training.

    Attributes:
        origin: Where the weights and the step count come from.
        is_elastic: Whether workers may join and leave the job.
        lacks_own_file: Whether the worker has resumed from a checkpoint in which it has no file of its own.
        was_finished: Whether the checkpoint's training had finished. Only rank 0 knows, if it sees the directory.
    """

    origin: Origin = Origin.SCRIPT
    is_elastic: bool = False
    lacks_own_file: bool = False
    was_finished: bool = False

    @property
    def continues_training(self) -> bool:
        """Whether the training began before this process did."""
        return self.origin is not Origin.SCRIPT

    @property
    def is_joiner(self) -> bool:
        """Whether the worker has joined the running job, or replaces a lost one."""
        return self.origin is Origin.RUNNING_JOB

    @property
    def lacks_own_state(self) -> bool:
        """Whether the worker continues a training without its own optimizer, schedulers and residuals."""
        return self.is_joiner or self.lacks_own_file

    @property
    def is_newcomer(self) -> bool:
        """Whether it lacks that state because it is new to the job, and not because its file was lost."""
        return self.is_joiner or (self.lacks_own_file and self.is_elastic)
