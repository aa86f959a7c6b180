"""The parameters in which fixed, elastic and gossip jobs differ. The rules that read them are the same for all."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.config import Config
from kvstore.runtime.member import silence_limit


@dataclass(frozen=True)
class Policy:
    """A job's size limits, and how it reacts to the loss of a process. In a fixed job, the three sizes are equal.

    Attributes:
        min_workers: The fewest workers with which the job starts, and below which an elastic job waits for joiners.
        initial_workers: The number of workers that the start expects.
        max_workers: The number of worker slots. A gossip job adds further slots after its start.
        is_elastic: Whether workers join and leave on purpose (`--max-workers`), even if the minimum equals the maximum.
        tolerates_loss: Whether the job continues without a lost worker. Otherwise every call that needs it fails.
        lost_may_return: Whether a lost worker keeps its slot and may register again, so that new workers get new slots.
            This holds for gossip.
        scheduler_restarts: Whether a restarted scheduler rebuilds its roster from the processes (`restart.py`).
        return_timeout: How many seconds the job waits for a process that may return, or for a replacement.
        join_timeout: How many seconds an elastic job waits below its minimum.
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
        """Derive the policy from the job's settings. A job without servers is a gossip job.

        A job with servers is elastic if `max_workers` is set, and replaces lost workers if `min_workers` is set. Its
        scheduler may restart if it replaces workers and has a given job id. Only an elastic job's three sizes can
        differ from `num_workers`. Nothing is validated.
        """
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
        """Whether a new worker takes the slot of a lost one: the job tolerates loss, and lost workers cannot return."""
        return self.tolerates_loss and not self.lost_may_return
