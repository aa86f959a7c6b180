"""Works out how workers spend their time, which worker the others wait for, and how they have shared the samples.

A worker reports how long it was blocked, and how long its pushes were in flight. In a synchronous round the difference
has two causes: waiting for the slowest worker's push, and then for the servers and the network. The slowest worker
waits for nobody, so the smallest difference is taken as the network's share for every worker.

    waits, less its own pushes     0 ████                 the last one: all of it is network
                                   1 ████▒▒▒▒▒▒▒▒▒▒▒      ▒ it waits for worker 0
                                   2 ████▒▒▒▒▒▒▒▒▒

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.network.messages import ProcessStatus
from kvstore.network.report import Report

NOTABLE_SHARE = 0.1
"""The fraction of their time that the other workers must lose to a worker before it is named."""


class TimeShares(NamedTuple):
    """The fractions of a worker's time spent computing, encoding, on the network and waiting for other workers.

    They add up to 1.
    """

    computing: float
    encoding: float
    wire: float
    waiting: float


def spent(before: Mapping[int, Report], now: Mapping[int, Report], *, together: bool = True) -> dict[int, TimeShares]:
    """Return how each worker divided its time between its reports in `before` and `now`, by rank.

    A worker without two different reports is omitted. `together` means that training is synchronous. Otherwise workers
    do not wait for each other, and all blocked time counts as network time.
    """
    # First get each worker's shares of encoding, of being blocked, and of pushing. `network_share` becomes the smallest
    # wait that neither pushes nor stragglers explain.
    fractions: dict[int, tuple[float, float, float]] = {}
    network_share = 1.0
    for rank, last in now.items():
        first = before.get(rank)
        if first is None or last.seconds <= first.seconds:
            continue
        seconds = last.seconds - first.seconds
        # Local steps also copy and apply the weights, which `gradkv/communication_fraction` counts too.
        working = max(last.encode_seconds - first.encode_seconds, last.overhead_seconds - first.overhead_seconds)
        encoded = min(working / seconds, 1.0)
        waited = min((last.wait_seconds - first.wait_seconds) / seconds, 1.0 - encoded)
        pushed = min((last.push_seconds - first.push_seconds) / seconds, waited)
        fractions[rank] = encoded, waited, pushed
        # Under `balance`, workers take turns at being the last. Local steps measure that in each round.
        for_others = max(last.straggler_seconds - first.straggler_seconds, 0.0) / seconds
        network_share = min(network_share, max(waited - pushed - for_others, 0.0))

    # Any wait beyond the worker's own pushes and the network's share is a wait for other workers.
    shares = {}
    for rank, (encoded, waited, pushed) in fractions.items():
        waiting = waited - pushed - network_share if together else 0.0
        shares[rank] = TimeShares(1.0 - encoded - waited, encoded, waited - waiting, waiting)
    return shares


def find_stragglers(shares: Mapping[int, TimeShares]) -> dict[int, float]:
    """Return the stragglers' ranks, each with the mean fraction of their time that the other workers wait.

    The result is empty with fewer than two workers, or if more than one worker and over a quarter of all would qualify.

    A straggler hardly waits itself, while the others wait for at least `NOTABLE_SHARE` of their time.
    """
    if len(shares) < 2:
        return {}

    total_waiting = sum(share.waiting for share in shares.values())
    stragglers = {}
    for rank, share in shares.items():
        others_wait = (total_waiting - share.waiting) / (len(shares) - 1)
        if others_wait >= NOTABLE_SHARE and share.waiting < others_wait / 4:
            stragglers[rank] = others_wait

    # If over a quarter of the workers look like stragglers, none stands out.
    return stragglers if len(stragglers) <= max(len(shares) // 4, 1) else {}


def has_slow_link(rank: int, shares: Mapping[int, TimeShares], lost: float, first: Report, last: Report) -> bool:
    """Return whether worker `rank`'s link explains most of `lost`, the time share that the others wait for it.

    It does if the worker's network share exceeds the smallest one in `shares` by more than half of `lost`.

    A busy CPU makes transfers slow too. So between the worker's reports `first` and `last`, its pushes must also have
    needed most of their time at the link's best rate.
    """
    is_link_bound = last.link_seconds - first.link_seconds >= (last.push_seconds - first.push_seconds) / 2
    return is_link_bound and shares[rank].wire - min(share.wire for share in shares.values()) > lost / 2


def shares_text(processes: Sequence[ProcessStatus]) -> str:
    """Return 'worker 0 trained on 62 % of the samples, worker 1 on 38 %', or '' if the job does not share its data."""
    counts = sorted((process.rank, process.samples) for process in processes if process.samples)
    if not counts:
        return ""
    total = sum(count for _, count in counts)
    (first, share), *others = [(rank, _percent(count / total)) for rank, count in counts]
    rest = "".join(f", worker {rank} on {part}" for rank, part in others)
    return f"worker {first} trained on {share} of the samples{rest}"


def _percent(share: float) -> str:
    """Format a fraction as a whole percentage, or as 'under 1 %' or 'over 99 %' near the ends."""
    if share < 0.01:
        return "under 1 %"
    return "over 99 %" if 0.99 < share < 1 else f"{100 * share:.0f} %"
