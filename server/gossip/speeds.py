"""Records the speeds that workers have measured between each other, and decides which link is measured next.

Time is counted in rounds. A link is unknown, or unreachable for some rounds after a failure, or has a speed. The speed
is the median of the last samples, whose changes are smoothed. Of a link's two directions, the slower one counts.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from kvstore.server.gossip.graph import ShufflePurpose, blocks, heaviest_matching, shuffled, spanning_forest

MAX_BYTES_PER_SECOND = 1e12
"""The cap on a reported speed, in bytes per second."""

STALE_AFTER = 1000
"""After how many rounds a measured speed is forgotten."""
RETRY_AFTER = 5
"""After how many rounds an unreachable link is first tried again. Each further failure doubles this."""
PROBE_EVERY = 50
"""The number of rounds between the periodic probes of old links."""

MEASURE_ALL = 128
"""The largest number of workers for which a new worker measures every link.

In larger jobs, it measures only as many links as connect it well.
"""

_SAMPLES = 5
"""How many of a link's latest samples enter the median."""
_SMOOTHING = 0.3
"""The fraction of the distance to the new median by which a link's speed moves at each sample."""
_MAX_BACKOFF_DOUBLINGS = 6
"""How often the wait before retrying an unreachable link is doubled at most."""
_LINK = np.dtype([("samples", "f8", _SAMPLES), ("speed", "f8"), ("until", "i8"), ("failures", "i8")])
"""The record of one direction of a link.

The newest sample comes first. The record is valid up to round `until`, which is 0 if the link is unmeasured.
"""


class SpeedBook:
    """The table of the measured speeds between workers, in bytes per second, and of the probes in progress."""

    def __init__(self, seed: int) -> None:
        """Create an empty table. The job's `seed` decides which worker measures which link."""
        self._seed = seed
        self._links = np.zeros((0, 0), _LINK)

        # Each rank's index in the matrix of links. The indices of lost workers are reused.
        self._places: dict[int, int] = {}

        # For each probing worker: the rank that it measures, and since which round.
        self._probing: dict[int, tuple[int, int]] = {}

    def join(self, rank: int) -> None:
        """Give `rank` the lowest free row and column of the matrix, with all its links unmeasured."""
        # If no index is free, grow the matrix to more than twice its size.
        place = min(set(range(len(self._places) + 1)) - set(self._places.values()))
        if place == len(self._links):
            grown = np.zeros((2 * place + 8,) * 2, _LINK)
            grown[:place, :place] = self._links
            self._links = grown
        self._places[rank] = place
        self._links[place] = self._links[:, place] = np.zeros((), _LINK)

    def leave(self, rank: int) -> None:
        """Free the row and column of `rank` for another worker, and forget its probe. It must have joined."""
        del self._places[rank]
        self._probing.pop(rank, None)

    def report(self, reporter: int, other: int, speed: float, round: int) -> None:
        """Record a measured `speed`, in bytes per second, from `reporter` to `other`. 0 means that it was unreachable.

        Otherwise the link's speed moves part of the way towards the median of its last samples, and is valid for
        `STALE_AFTER` rounds. Only this direction is updated. The report also ends the reporter's probe of that link.

        An unreachable link is retried after a wait that doubles with each failure. Reports about workers that have left
        are ignored.
        """
        if reporter == other or not {reporter, other} <= self._places.keys():
            return

        # This report ends the reporter's probe, if that measured the same link.
        if self._probing.get(reporter, (None, 0))[0] == other:
            del self._probing[reporter]

        # `link` is a view, so assigning to its fields updates the table.
        link = self._links[self._places[reporter], self._places[other]]
        if speed <= 0:
            link["until"] = round + (RETRY_AFTER << min(int(link["failures"]), _MAX_BACKOFF_DOUBLINGS))
            link["failures"] += 1
            link["samples"] = link["speed"] = 0
            return

        # Move the speed towards the median of the latest samples, in which zeros are unused places.
        samples = [min(speed, MAX_BYTES_PER_SECOND), *link["samples"].tolist()][:_SAMPLES]
        valid_samples = sorted(sample for sample in samples if sample)
        median = valid_samples[(len(valid_samples) - 1) // 2]
        old_speed = float(link["speed"])
        link["speed"] = old_speed + _SMOOTHING * (median - old_speed) if old_speed else median
        link["samples"] = samples
        link["until"] = round + STALE_AFTER
        link["failures"] = 0

    def matrix(self, members: Sequence[int], round: int) -> NDArray[np.float64]:
        """Return the symmetric matrix of the speeds between `members`, in their order, by the slower direction.

        NaN means unknown or stale, and 0 unreachable. The diagonal is 0.
        """
        square = self._square(members)
        speeds = np.where(self._links["until"][square] < round, np.nan, self._links["speed"][square])
        np.fill_diagonal(speeds, 0)
        return np.fmin(speeds, speeds.T)

    def speed(self, first: int, second: int, round: int) -> float | None:
        """Return the speed between two workers, as in `matrix`, or None if it is unknown or they are unreachable."""
        places = self._places[first], self._places[second]
        links = self._links[places], self._links[places[::-1]]
        return min((float(link["speed"]) for link in links if link["until"] >= round), default=0.0) or None

    def probes(self, members: Sequence[int], round: int) -> dict[int, int]:
        """Choose the probes of this round, and return by rank the worker to which each prober measures its speed.

        The chosen probes are recorded as being in progress.

        In most rounds there are none. Both ends of a link measure it. A new worker measures one link at a time, so that
        its probes do not compete. Later, each worker tries an unknown link every `PROBE_EVERY` rounds. A worker gets no
        new task until it has reported, or `PROBE_EVERY` rounds have passed.
        """
        ranks = [members[place] for place in shuffled(self._seed, round, ShufflePurpose.PROBES, len(members))]
        wanted = np.isnan(self.matrix(ranks, round))

        # Between the periodic probes, measure only those links of new workers that were never measured.
        if round % PROBE_EVERY:
            known = self._links["until"][self._square(ranks)] > 0
            known |= known.T

            # A worker is new until it has measured all links, or in a large job a logarithmic number of them.
            enough_links = len(ranks) - 1 if len(ranks) <= MEASURE_ALL else 2 * math.ceil(math.log2(len(ranks)))
            is_new = known.sum(axis=0) < enough_links
            wanted &= ~known & (is_new | is_new[:, None])

        # Pair up the workers that are not probing already.
        idle = np.array([self._probing.get(rank, (0, -PROBE_EVERY))[1] <= round - PROBE_EVERY for rank in ranks], bool)
        wanted &= idle & idle[:, None]
        assigned: dict[int, int] = {}
        for block in blocks(np.arange(len(ranks))) if wanted.any() else ():
            for pair in block[heaviest_matching(wanted[np.ix_(block, block)].astype(np.int64))].tolist():
                assigned |= {ranks[first]: ranks[second] for first, second in (pair, pair[::-1])}
        self._probing |= {rank: (other, round) for rank, other in assigned.items()}
        return assigned

    def _square(self, ranks: Sequence[int]) -> tuple[NDArray[np.intp], ...]:
        """Return the index that selects the rows and columns of `ranks` from the matrix of links."""
        places = [self._places[rank] for rank in ranks]
        return np.ix_(places, places)


def choose_threshold(b_thres: float | Literal["auto"], speeds: NDArray[np.float64]) -> float:
    """Return the speed, in bytes per second, that a link must exceed to be preferred.

    Args:
        b_thres: A threshold in MB/s, or 'auto'. That means the highest threshold at which the preferred links still
            connect all workers, and include a quarter of each worker's links (at least three). Only measured links
            count.
        speeds: The result of `SpeedBook.matrix`. For 'auto', call again when they have changed much, not in every
            round.
    """
    if b_thres != "auto":
        return b_thres * 1e6

    # Each worker needs a quarter of its measured links, rounded up and at least three, as far as it has usable ones.
    known = np.nan_to_num(speeds)
    measured = len(speeds) - np.isnan(speeds).sum(axis=0)
    usable = (known > 0).sum(axis=0)
    needed = np.minimum(np.maximum(3, -(-measured // 4)), usable)

    # Collect each worker's slowest needed link, and the links of the fastest tree that connects all workers.
    ascending = np.sort(known, axis=0)
    needed_speeds = [ascending[-count, worker] for worker, count in enumerate(needed) if count]
    needed_speeds += [known[edge] for edge in spanning_forest(known)]
    return float(np.nextafter(min(needed_speeds, default=0.0), 0))  # Just below the slowest link that is needed.
