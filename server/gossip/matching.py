"""Pairs the workers of each round by random maximum matchings on fast links (SAPS-PSGD, Algorithm 3; arXiv:2002.09692).

Workers that have met within the last `t_thres` rounds, directly or through others, form a *group*. If there are several
groups, a *reconnect round* brings them together. The variant `paper` takes any links between groups, and ignores
speeds. The variant `bridge` takes the fastest links that connect the groups, and pairs all other workers on fast links
as usual. The pairs are a function of the seed and the calls, so a run can be replayed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import RoundEnd
from kvstore.server.gossip.graph import (
    ShufflePurpose,
    blocks,
    connected_components,
    heaviest_matching,
    shuffled,
    spanning_forest,
)
from kvstore.server.gossip.speeds import SpeedBook, choose_threshold

THRESHOLD_EVERY = 10
"""After how many rounds the threshold for fast links is chosen again.

It is also chosen again after probes, and when workers join or leave.
"""

_UNKNOWN = float(np.finfo(np.float64).tiny)
"""The speed assumed for an unmeasured link: it is usable, but slower than any measured one."""


@dataclass(frozen=True)
class Pairing:
    """The plan of one gossip round. Each member is either in one pair or idle.

    Attributes:
        reconnect: Whether slower links were taken, for the sake of workers that have not met for long.
        partitioned: Whether some members cannot reach each other, not even through others. Models then mix only within
            the connected parts.
        probes: By rank, the worker to which that rank measures its speed.
    """

    pairs: tuple[tuple[int, int], ...]
    idle: tuple[int, ...]
    reconnect: bool = False
    partitioned: bool = False
    probes: Mapping[int, int] = field(default_factory=dict)


class Matcher:
    """Chooses the pairs of each round, and remembers which workers have met recently.

    It starts without workers. Each round is a maximum matching that prefers fast links, with ties broken by a shuffle
    from `seed`. Workers that have not met within `t_thres` rounds are reconnected, as `variant` says.

    After a restart, `join` all workers again.
    """

    def __init__(self, seed: int, t_thres: int, variant: str = "bridge") -> None:
        self._seed = seed
        self._t_thres = t_thres
        self._variant = variant
        self._joined: dict[int, int] = {}  # The round in which each worker joined.
        self._idled: dict[int, int] = {}  # The round in which each worker last idled, or joined.
        self._met: dict[tuple[int, int], int] = {}  # The round in which each pair last met.
        self._last = 0  # The last round that was paired.

    def join(self, rank: int, round: int) -> None:
        """Let a worker take part after `round`. In its first `t_thres` rounds, it causes no reconnect round."""
        self._joined[rank] = self._idled[rank] = round

    def leave(self, rank: int) -> None:
        """Forget a worker that no longer takes part.

        Its meetings are dropped too. A rank that has not joined raises `KeyError`.

        To skip a worker for some rounds, omit it from `members` instead.
        """
        del self._joined[rank], self._idled[rank]
        self._met = {pair: met for pair, met in self._met.items() if rank not in pair}

    def pair(self, round: int, members: Sequence[int], speeds: NDArray[np.float64], threshold: float) -> Pairing:
        """Choose the pairs of `round`, and record which workers met and which idled.

        Args:
            round: The round's number, which must grow from call to call.
            members: The ranks that take part, all of which must have joined.
            speeds: The symmetric matrix of the speeds between `members`, in their order. NaN means unknown, and 0
                unreachable. See `SpeedBook`.
            threshold: Links faster than this are preferred. It has the unit of `speeds`.
        """
        # Shuffle the members, since the matching breaks ties by their order.
        order = shuffled(self._seed, round, ShufflePurpose.PAIRS, len(members))
        ranks = np.asarray(members, np.int64)[order]
        speeds = speeds[np.ix_(order, order)]
        speeds = np.where(np.isnan(speeds), _UNKNOWN, speeds)
        np.fill_diagonal(speeds, 0)

        # `labels` says which workers can reach each other, and `groups` which have met recently.
        self._met = {pair: met for pair, met in self._met.items() if met > round - self._t_thres}
        labels = connected_components(speeds > 0)
        groups = connected_components(self._recent(ranks))

        # A worker is settled once it has taken part for `t_thres` rounds. Until then it causes no reconnect round.
        settled = np.array([self._joined[rank] <= round - self._t_thres for rank in ranks.tolist()], bool)

        # Match each block of a connected part separately. A block whose settled workers are in several groups
        # reconnects them.
        pairs: list[tuple[int, int]] = []
        reconnect = False
        for part in range(labels.max(initial=-1) + 1):
            for block in blocks(np.flatnonzero(labels == part)):
                links = speeds[np.ix_(block, block)]
                has_split = len(np.unique(groups[block][settled[block]])) > 1
                reconnect |= has_split
                preferred = (links > max(threshold, _UNKNOWN)).astype(np.int64)
                if has_split:
                    preferred = self._reconnecting(links, preferred, groups[block][:, None] != groups[block])
                chosen = heaviest_matching(self._weights(ranks[block], links > 0, preferred))
                pairs += [(min(pair), max(pair)) for pair in ranks[block][chosen].tolist()]

        # Record who has met and who has idled, for the next rounds.
        paired = {rank for pair in pairs for rank in pair}
        idle = tuple(rank for rank in ranks.tolist() if rank not in paired)
        self._met |= dict.fromkeys(pairs, round)
        self._idled |= dict.fromkeys(idle, round)
        self._last = round
        return Pairing(tuple(pairs), idle, reconnect, bool(labels.max(initial=0) > 0))

    def forget(self, pair: tuple[int, int]) -> None:
        """Forget that `pair` has met, because its exchange failed. If it was a bridge, the next round tries another."""
        self._met.pop(pair, None)

    def _recent(self, ranks: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return the adjacency matrix of the `ranks` that have met within the last `t_thres` rounds."""
        index = {rank: i for i, rank in enumerate(ranks.tolist())}
        met = [(index[a], index[b]) for a, b in self._met if a in index and b in index]
        graph = np.zeros((len(ranks), len(ranks)), bool)
        first, second = np.array(met, np.intp).reshape(-1, 2).T
        graph[first, second] = graph[second, first] = True
        return graph

    def _reconnecting(
        self, speeds: NDArray[np.float64], preferred: NDArray[np.int64], across: NDArray[np.bool_]
    ) -> NDArray[np.int64]:
        """Return the preference of each link in a reconnect round. `across` marks the links between groups.

        The variant `paper` prefers exactly those links. The variant `bridge` raises, in `preferred` itself, the fastest
        of them that connect the groups.
        """
        if self._variant == "paper":
            return across.astype(np.int64)

        # Links within a group count as infinitely fast, so the forest crosses between groups only where it must.
        for edge in spanning_forest(np.where(across, speeds, np.inf)):
            if across[edge]:
                preferred[edge] = preferred[edge[::-1]] = len(speeds)  # A bridge outweighs all fast links together.
        return preferred

    def _weights(
        self, ranks: NDArray[np.int64], usable: NDArray[np.bool_], preferred: NDArray[np.int64]
    ) -> NDArray[np.int64]:
        """Return the matrix of the pairs' weights for the matching, with 0 for links that are not `usable`.

        The weights rank three aims. Above all, no worker idles twice in a row if another one can. Next, pairs use
        preferred links. Last, the idle worker is the one that has not idled for the longest time. The factors count**4,
        count**2 and 1 let each aim outweigh the later ones. The final + 1 keeps a usable link above 0.
        """
        count = len(ranks)
        idled = np.array([self._idled[rank] for rank in ranks.tolist()])

        # `needs` is how much each worker needs a peer: most if it idled in the last round, and least if it has not
        # idled for the longest time.
        needs = np.where(idled == self._last, count**4, 1)
        needs[idled.argmin()] = 0
        weights: NDArray[np.int64] = usable * (needs[:, None] + needs + count**2 * preferred + 1)
        return weights


class PairingPlanner:
    """Plans the pairs and probes of each round for the workers in `ranks`, by feeding measured speeds to a `Matcher`.

    It creates its own `SpeedBook` and `Matcher`, and starts without workers.

    Links are preferred if they are faster than `threshold`, in bytes per second.
    """

    def __init__(self, settings: GossipSettings) -> None:
        self._b_thres = settings.b_thres
        self._speeds = SpeedBook(settings.seed)
        self._matcher = Matcher(settings.seed, settings.t_thres, settings.variant)
        self.ranks: set[int] = set()
        self._changed = True
        self.threshold = 0.0

    def join(self, rank: int, round: int) -> None:
        """Let a worker take part after `round`, unless it already does."""
        if rank not in self.ranks:
            self.ranks.add(rank)
            self._speeds.join(rank)
            self._matcher.join(rank, round)
            self._changed = True

    def leave(self, rank: int) -> None:
        """Forget a worker's links and meetings, if it takes part."""
        if rank in self.ranks:
            self.ranks.discard(rank)
            self._speeds.leave(rank)
            self._matcher.leave(rank)
            self._changed = True

    def report(self, ends: Iterable[RoundEnd], round: int) -> None:
        """Record the link speeds that workers have reported in their `RoundEnd` messages."""
        for round_end in ends:
            for measured in round_end.speeds:
                self._speeds.report(round_end.rank, measured.rank, measured.speed, round)

    def forget(self, pair: tuple[int, int]) -> None:
        """Forget that `pair` has met, because its exchange failed."""
        self._matcher.forget(pair)

    def plan(self, round: int, members: Sequence[int]) -> Pairing:
        """Return the pairs and probes of `round`. Call this once for each round, in order.

        The pairs are recorded as having met, and the probes as being in progress.

        `members` has the ranks in ascending order. The threshold for fast links is chosen again when it is due.
        """
        speeds = self._speeds.matrix(members, round)
        if self._changed or round % THRESHOLD_EVERY == 0:
            self.threshold = choose_threshold(self._b_thres, speeds)

        # Pairs do not follow probes: a round would wait for each slow link, while nobody waits for a probe.
        probes = self._speeds.probes(members, round)

        # Probes bring new speeds, so the threshold is chosen again in the next round.
        self._changed = bool(probes)
        return replace(self._matcher.pair(round, members, speeds, self.threshold), probes=probes)

    def speed(self, pair: tuple[int, int], round: int) -> float | None:
        """Return the measured bytes per second between the workers of `pair`, or None if unknown or unreachable."""
        return self._speeds.speed(*pair, round)

    def speeds(self, members: Sequence[int], round: int) -> NDArray[np.float64]:
        """Return the matrix of the speeds between `members`, as `SpeedBook.matrix` does."""
        return self._speeds.matrix(members, round)
