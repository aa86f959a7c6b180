"""Finds workers whose slow exchanges cost the job more than their steps add.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvstore.local_steps.timing.auto_length_rule import JobLoad, LengthRule, RoundCosts
from kvstore.local_steps.timing.speeds import Speeds, worth_of

FAR_SLOWER = 2.5
"""The ratio of times from which a worker counts as slow. Workers that share the first machine's link differ by less."""


class SlowLinks(NamedTuple):
    """The workers with slow exchanges, and the length, in steps, that rounds would have without them."""

    ranks: list[int]
    length_without: int


def harmful_links(rule: LengthRule, costs: Mapping[int, RoundCosts]) -> SlowLinks | None:
    """Return the workers whose slow exchanges cost the job more than their steps add, or None if there are none.

    The candidates are the workers whose uploads or transfers take at least `FAR_SLOWER` times as long as all others'.
    The result has the set without which the job's estimated speed-up is highest, and the length that rounds would then
    have.
    """
    # All workers get their results only as fast as the slowest one uploads. A slow download delays only its own.
    uploads = {rank: cost.upload for rank, cost in costs.items()}
    transfers = {rank: min(cost.transfer, cost.flight) for rank, cost in costs.items()}
    load = JobLoad.of(list(costs.values()))._replace(flight=max(transfers.values()))
    relative = Speeds.of([cost.speed or 1.0 for cost in costs.values()]).relative  # The speeds are 0 without `balance`.
    speeds = dict(zip(costs, relative, strict=True))

    # A job's worth is its estimated speed-up. The job with all its workers is the one to beat.
    shortest = rule.first().length_after
    best_worth = worth_of(sum(relative), rule.length_for(load) / shortest)
    best = None

    # Try leaving out the slowest one, two, or more workers, wherever the times have a wide gap.
    for times in uploads, transfers:
        ranks = sorted(times, key=times.__getitem__)
        for count in range(1, len(ranks)):
            kept = ranks[:count]
            slow = ranks[count:]
            kept_time = times[kept[-1]]
            slow_time = times[slow[0]]
            explains_the_flight = 2 * times[slow[-1]] >= load.flight
            if slow_time < FAR_SLOWER * kept_time or not explains_the_flight:
                continue

            # Without the slow workers, an exchange would take as long as that of the slowest one that is kept.
            length = rule.length_for(load._replace(flight=kept_time))
            worth = worth_of(sum(speeds[rank] for rank in kept), length / shortest)
            if worth > best_worth:
                best_worth = worth
                best = SlowLinks(sorted(slow), length)
    return best
