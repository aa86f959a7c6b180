"""Detects when the first machine's link limits a job.

Under `gradkv launch` that machine has all servers, so each remote worker gets only a share of its link. The sign is
that workers transfer far more slowly than their own links have been seen to. One slow link lengthens all exchanges too,
but that worker then reaches its own bandwidth, and so do the others' pushes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from kvstore.network.report import Report

PUSH_SLOWDOWN = 1.8
"""The factor by which the median worker's pushes must be slower than its peak bandwidth to suggest the limit."""
EXCHANGE_SLOWDOWN = 2.5
"""The factor by which every worker's exchanges must be slower than its peak bandwidth to suggest the limit.

A push and its pull may follow each other, so even a worker alone can take twice the time of one direction.
"""
MIN_EXCHANGE_SECONDS = 3.0
"""The minimum mean seconds of an exchange. Shorter ones are slowed as much by round trips and TCP's slow start."""
MIN_EXCHANGE_SHARE = 0.15
"""The minimum fraction of the time spent in exchanges. With less, a faster link would change little."""
MIN_EXCHANGES = 2
"""The minimum number of exchanges that each worker must have made between the reports."""


def shared_link_warning(before: Mapping[int, Report], now: Mapping[int, Report]) -> str | None:
    """Return a warning if the first machine's link limited the job between two sets of reports, or else None.

    That takes at least two remote workers, all with long exchanges, whose exchanges or pushes are much slower than
    their own peak bandwidths. `before` and `now` have the live workers' reports by rank.
    """
    throughputs = []
    durations = []
    exchange_slowdowns = []
    push_slowdowns = []

    for rank, last in now.items():
        if not last.peak_bandwidth:  # It is on the first machine.
            continue
        if last.takes_fewer_steps:  # It pushes early, so its exchanges mostly wait for the others.
            continue
        if last.server_link_suffices:
            return None

        # A single worker with too few or too short exchanges rules the warning out.
        first = before.get(rank, Report())
        exchanges = last.exchanges.count - first.exchanges.count
        if exchanges < MIN_EXCHANGES:
            return None
        seconds = last.exchanges.seconds - first.exchanges.seconds
        size = last.exchanges.bytes - first.exchanges.bytes
        if seconds < max(MIN_EXCHANGE_SECONDS * exchanges, MIN_EXCHANGE_SHARE * (last.seconds - first.seconds)):
            return None

        # A slowdown is the worker's peak bandwidth divided by the rate that it has achieved.
        throughputs.append(size / seconds)
        durations.append(seconds / exchanges)
        exchange_slowdowns.append(last.peak_bandwidth * seconds / size)
        pushed = max(last.sent_bytes - first.sent_bytes, 1)
        push_slowdowns.append(last.peak_bandwidth * (last.push_seconds - first.push_seconds) / pushed)

    if len(durations) < 2:
        return None
    if min(exchange_slowdowns) < EXCHANGE_SLOWDOWN and median(push_slowdowns) < PUSH_SLOWDOWN:
        return None
    return (
        f"the first machine's link limits this job, so added machines gain less: {len(durations)} remote workers "
        f"share the {sum(throughputs) * 8 / 1e6:.3g} Mbit/s that it delivers, and an exchange takes "
        f"{min(durations):.1f} s. Run `gradkv launch` on a machine with a faster link, above all for upload, or train "
        "fewer parameters. `gradkv plan --first-bandwidth RATE` predicts the gain"
    )
