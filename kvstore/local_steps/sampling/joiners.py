"""Decides whether a job that ends by epochs has enough data left for joiners.

The job learns of a joiner with the joiner's first round. Until the plan from that round applies, the other workers read
on as before, and a joiner without reserved shards borrows theirs. If little data is left, several workers then draw the
same samples, or run past the last epoch. Every worker's draws follow from the ledger, so a joiner can predict that.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from kvstore.local_steps.sampling.ledger import Ledger
from kvstore.local_steps.sampling.plan import Planner, ThroughputReport, remaining
from kvstore.local_steps.sampling.reader import SampleReader


def would_repeat(planner: Planner, ledger: Ledger, reports: Mapping[int, ThroughputReport]) -> bool:
    """Return whether the workers would repeat more than one step each before the next plan applies.

    `reports` has the present workers' reports of the round that gave `ledger`, and an equivalent for each joiner.
    """
    assert planner.epochs is not None and ledger.plan is not None
    furthest = max(reports.values(), key=lambda report: report.step)
    steps = min(furthest.next_plan_at, ledger.plan.end) - furthest.step
    if steps <= 0:  # The job has taken its last step.
        return False

    # The next plan cannot take back the samples that a worker has prefetched by then.
    draws = {rank: steps * report.throughput // planner.period + report.prefetched for rank, report in reports.items()}
    repeats = sum(draws.values()) - min(_new_samples(ledger, planner.epochs, draws), remaining(ledger, planner.epochs))
    return repeats * planner.period > sum(report.throughput for report in reports.values())


def _new_samples(ledger: Ledger, epochs: float, draws: Mapping[int, int]) -> int:
    """Return how many distinct samples of the job's `epochs` the ranks get, if each draws its number in `draws`."""
    cursors = list(ledger.cursors)
    for rank, count in draws.items():
        for shard, cursor in SampleReader.new(ledger, rank).skip_ahead(count).items():
            end_of_last_epoch = math.ceil(epochs) * ledger.length(shard)
            cursors[shard] = max(cursors[shard], min(cursor, end_of_last_epoch))
    return sum(cursors) - sum(ledger.cursors)
