"""Finds groups of workers whose models do not mix, because the exchanges between them keep failing.

One failed exchange is harmless if its two workers soon exchange through others. So from the first failure on, workers
that complete an exchange are merged into groups, and a failure is forgotten when both its workers are in one group.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from kvstore.errors import listed_ranks

FAILED_ROUNDS = 3
"""In how many rounds exchanges between two groups must fail before the groups are reported.

The first failure must also be at least `t_thres` rounds old.
"""
_RANKS_SHOWN = 8
"""The maximum number of ranks that a warning lists for one group."""


@dataclass
class _Failures:
    """The first few rounds in which the exchange of a pair has failed, and the latest reason."""

    rounds: list[int]
    reason: str = ""


class MixingMonitor:
    """Tracks the outcomes of gossip exchanges, and builds warnings about groups of workers that no longer mix.

    `t_thres` is the number of rounds for which the failures must have lasted.
    """

    def __init__(self, t_thres: int) -> None:
        """Start with no failures, groups or warnings."""
        self._t_thres = t_thres
        self._failures: dict[tuple[int, int], _Failures] = {}
        self._groups: dict[int, frozenset[int]] = {}  # Each rank's group. A missing rank is alone.
        self._reported: list[tuple[frozenset[int], frozenset[int]]] = []

    def mixed(self, pair: tuple[int, int]) -> None:
        """Record a successful exchange of `pair`: merge the two workers' groups, if any failure is being tracked."""
        if self._failures and pair[1] not in self._group(pair[0]):
            group = self._group(pair[0]) | self._group(pair[1])
            self._groups |= dict.fromkeys(group, group)

    def failed(self, pair: tuple[int, int], round: int, reason: str) -> None:
        """Record that the exchange of `pair` failed in `round`, and the latest `reason`.

        Only a pair's first `FAILED_ROUNDS` rounds are kept.
        """
        failures = self._failures.setdefault(pair, _Failures([]))
        failures.rounds = [*failures.rounds, round][:FAILED_ROUNDS]
        failures.reason = reason

    def leave(self, rank: int) -> None:
        """Forget the failures that involve `rank`, which has left the job.

        The groups, and the record of earlier warnings, stay as they are.
        """
        self._failures = {pair: failures for pair, failures in self._failures.items() if rank not in pair}

    def warnings(self, round: int) -> list[str]:
        """Return a warning for each two groups whose exchanges keep failing. Call this at the end of a round.

        The failures must cover `FAILED_ROUNDS` different rounds, the first of them at least `t_thres` rounds ago. The
        texts are returned, not logged.

        Two groups are reported only once. Failures within one group are forgotten.
        """
        # Forget the failures of pairs that have mixed through others. Without failures, the groups start afresh.
        self._failures = {
            pair: failures for pair, failures in self._failures.items() if pair[1] not in self._group(pair[0])
        }
        if not self._failures:
            self._groups.clear()

        # Collect the failed pairs by the two groups that they connect.
        pairs_between: defaultdict[frozenset[frozenset[int]], list[tuple[int, int]]] = defaultdict(list)
        for pair in self._failures:
            pairs_between[frozenset(map(self._group, pair))].append(pair)

        texts = []
        for groups, pairs in pairs_between.items():
            rounds = {failed_round for pair in pairs for failed_round in self._failures[pair].rounds}
            first, second = sorted(groups, key=min)
            if len(rounds) < FAILED_ROUNDS or round < min(rounds) + self._t_thres or self._was_reported(first, second):
                continue

            self._reported.append((first, second))
            texts.append(
                f"the models of {_named(first)} have not mixed with those of {_named(second)} since round "
                f"{min(rounds)}, and are drifting apart: every exchange between them has failed (workers "
                f"{pairs[-1][0]} and {pairs[-1][1]}: {self._failures[pairs[-1]].reason}). Check that these workers can "
                "connect to each other, and not only to the coordinator; `gradkv status` shows the links. If the link "
                "pauses for seconds at a time, raise KVSTORE_RETRY"
            )
        return texts

    def _group(self, rank: int) -> frozenset[int]:
        """Return the ranks with which `rank` has mixed, directly or not, since the first failure, including itself."""
        return self._groups.get(rank) or frozenset([rank])

    def _was_reported(self, first: frozenset[int], second: frozenset[int]) -> bool:
        """Return whether a warning has already been given about two groups that overlap `first` and `second`."""
        return any((a & first and b & second) or (a & second and b & first) for a, b in self._reported)


def _named(ranks: frozenset[int]) -> str:
    """Name a group for a message, as "worker" or "workers" followed by its ranks."""
    return f"worker{'s' if len(ranks) > 1 else ''} {listed_ranks(sorted(ranks), _RANKS_SHOWN)}"
