"""Detects a script's own collectives between replicas, which make every step wait although no round is due.

Nothing is patched: a process group's sequence number shows that collectives ran.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection

import torch.distributed as dist
from kvstore.bindings.torch.internals import count_collectives_beyond

log = logging.getLogger("kvstore")

WINDOW = 10
"""The number of recent steps between rounds that are examined."""
WARN_FROM = 5
"""The number of steps with a collective, among the last `WINDOW` steps between rounds, that causes the warning."""


class CollectiveWatch:
    """Warns once, on rank 0, if collectives between replicas are frequent."""

    def __init__(self, near_ranks: Collection[int]) -> None:
        """Watch for collectives that reach beyond `near_ranks`, the ranks of this replica.

        An empty collection means that no process group reaches another replica, and turns the watch off.
        """
        self._near = set(near_ranks)
        self._count: int | None = None  # The count at the last step, or None if that step was a round.
        self._recent: deque[bool] = deque(maxlen=WINDOW)
        self._warned = False

    def step(self, is_round: bool) -> None:
        """Record whether a collective between replicas has run since the last step, and warn if that is frequent.

        Frequent means `WARN_FROM` of the last `WINDOW` steps. Only rank 0 logs the warning, and the watch then stops.

        Call this in each step. Collectives just before or after a round do not count, since the replicas synchronize
        there anyway.
        """
        if not self._near or self._warned:
            return

        count = count_collectives_beyond(self._near)
        if self._count is not None and not is_round:
            self._recent.append(count > self._count)
        self._count = None if is_round else count

        steps_with_one = sum(self._recent)
        self._warned = steps_with_one >= WARN_FROM
        if self._warned and dist.get_rank() == 0:
            log.warning(
                "replicas wait for each other between rounds: %d of the last %d steps ran a collective across "
                "replicas, such as an all-reduce of the loss for logging. Run it at most once in sync_every steps, or "
                "in a process group of one replica. If it is the all-reduce of a DDP wrapper that LocalSteps was not "
                "given, pass the wrapper as `ddp`, or to local.add_ddp",
                steps_with_one,
                len(self._recent),
            )
