"""The parameters in which kinds of jobs differ. The rules that read them are the same for all jobs."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.config import Config
from kvstore.runtime.member import silence_limit


@dataclass(frozen=True)
class Policy:
    """A job's size, and what follows when it loses a process. In a fixed job, the three sizes are equal.

    Attributes:
        min_workers: the fewest workers with which the job starts, and below which an elastic job waits for joiners.
        initial_workers: how many workers the start expects.
        max_workers: the number of worker slots. A gossip job adds further slots after its start.
        is_elastic: workers join and leave on purpose (`--max-workers`), even if the minimum equals the maximum.
        tolerates_loss: the job continues without a lost worker. Otherwise every call that needs the worker fails.
        lost_may_return: a lost worker keeps its slot and may register again, so new workers get new slots (gossip).
        scheduler_restarts: a restarted scheduler rebuilds its roster from the processes (`restart.py`).
        return_timeout: seconds for which the job waits for a process that may return, or for a replacement.
        join_timeout: seconds for which an elastic job waits below its minimum.
    """

    min_workers: int
    initial_workers: int
    max_workers: int
    is_elastic: bool
    tolerates_loss: bool
    lost_may_return: bool
    scheduler_restarts: bool
    return_timeout: float
    join_timeout: float

    @classmethod
    def of(cls, config: Config) -> Policy:
        is_gossip = config.num_servers == 0
        is_elastic = config.max_workers > 0 and not is_gossip
        replaces_workers = config.min_workers > 0 and not is_gossip
        # In a fixed job, `config.min_workers` is only the quorum of a round: all workers must be there at the start.
        min_workers = initial_workers = config.num_workers
        if is_elastic:
            min_workers = config.min_workers
            initial_workers = config.initial_workers or config.num_workers
        return cls(
            min_workers=min_workers,
            initial_workers=initial_workers,
            max_workers=config.num_workers,
            is_elastic=is_elastic,
            tolerates_loss=replaces_workers or is_gossip,
            lost_may_return=is_gossip,
            scheduler_restarts=replaces_workers and bool(config.job),
            return_timeout=silence_limit(config) + config.timeout,
            join_timeout=config.join_timeout or config.timeout,
        )

    @property
    def replaces_workers(self) -> bool:
        """Whether a new worker takes the slot of a lost one."""
        return self.tolerates_loss and not self.lost_may_return
