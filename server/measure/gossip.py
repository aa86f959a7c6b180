"""`gradkv simulate-gossip`: simulates how fast a pairing scheme brings the workers' models to consensus.

There is no training and no network. The models start at random points, and are only averaged. Link speeds are known,
and a round lasts as long as its slowest link needs. An exchange fails where it would in a job with the default timeouts
(`kvstore/gossip/deadlines.py`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import repeat
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.config import Config
from kvstore.errors import KVStoreError
from kvstore.gossip.deadlines import MEDIAN_WINDOW_ROUNDS, predict
from kvstore.gossip.mask import masks
from kvstore.gossip.settings import GossipSettings
from kvstore.server.gossip.matching import Matcher
from kvstore.server.gossip.speeds import choose_threshold
from kvstore.server.measure.matrix import Matrix
from kvstore.server.tables import console, table

SAMPLE = 2000
"""The number of elements that are simulated, in place of the whole model."""

VALUE_BYTES = 4
"""The bytes of one exchanged float32 value."""

CONSENSUS_DISTANCE = 0.01
"""The fraction of the initial mean squared distance that counts as consensus. Models are then ten times nearer."""

OVERTIME = 20
"""The multiple of the requested rounds that a scheme may run, to use up its time in a comparison."""

_DEFAULTS = Config()


class Scheme(StrEnum):
    """A way of choosing whose models a worker averages in each round.

    `ADAPTIVE` pairs workers on fast links, and `RANDOM` pairs them at random. `RING` sends whole models to both
    neighbours, as in D-PSGD.
    """

    ADAPTIVE = "adaptive"
    RANDOM = "random"
    RING = "ring"


_LOOKS = {
    Scheme.ADAPTIVE: {"color": "#1f5fa8", "linestyle": "-"},
    Scheme.RANDOM: {"color": "#d9661f", "linestyle": "--"},
    Scheme.RING: {"color": "#3a8a4d", "linestyle": ":"},
}


@dataclass(frozen=True)
class SchemeResult:
    """The results of simulating one scheme for a number of rounds.

    Attributes:
        rho: The second eigenvalue of the mean mixing matrix. The nearer it is to 1, the slower the models converge.
        slowest: The speed of the slowest link that each round used, in MB/s.
        mean: The mean speed of the links that each round used, in MB/s.
        reconnects: The fraction of the rounds that served to reconnect workers.
        distance: The models' mean squared distance from their mean, at the start (where it is 1) and after each round.
        seconds: The elapsed time, at the start and after each round.
        failed: The number of exchanges that stalled.
    """

    scheme: Scheme
    rho: float
    slowest: NDArray[np.float64]
    mean: NDArray[np.float64]
    reconnects: float
    distance: NDArray[np.float64]
    seconds: NDArray[np.float64]
    failed: int = 0

    @property
    def harmonic(self) -> float:
        """The harmonic mean of the rounds' slowest links in MB/s, which is inverse to a round's mean time."""
        return float(1 / np.mean(1 / self.slowest))

    def time_to(self, distance: float) -> float:
        """Return the seconds until the models' distance first fell to `distance`, or infinity if it never did."""
        reached = np.flatnonzero(self.distance <= distance)
        return float(self.seconds[reached[0]]) if reached.size else np.inf


def compare_schemes(
    schemes: Sequence[Scheme], speeds: Matrix, settings: GossipSettings, rounds: int, elements: int
) -> list[SchemeResult]:
    """Simulate each scheme for `rounds`, or for longer if it may yet be the first to reach consensus.

    A scheme with fast rounds may need many more of them, and still win by the clock. So a scheme without consensus is
    simulated again, for as much time as the winner took, or the longest run if there is no winner.
    """
    traces = [simulate(scheme, speeds, settings, rounds, elements) for scheme in schemes]
    time_limit = min(trace.time_to(CONSENSUS_DISTANCE) for trace in traces)
    if np.isinf(time_limit):
        time_limit = max(trace.seconds[-1] for trace in traces)
    return [
        simulate(
            scheme=trace.scheme, speeds=speeds, settings=settings, rounds=rounds, elements=elements, until=time_limit
        )
        if np.isinf(trace.time_to(CONSENSUS_DISTANCE)) and trace.seconds[-1] < time_limit
        else trace
        for trace in traces
    ]


def simulate(
    scheme: Scheme, speeds: Matrix, settings: GossipSettings, rounds: int, elements: int, until: float = 0.0
) -> SchemeResult:
    """Simulate the averaging of random models under one scheme, and return its `SchemeResult`.

    Args:
        scheme: How workers are paired.
        speeds: The links' speeds in MB/s, symmetric and of shape (workers, workers). 0 means unreachable.
        settings: The gossip settings, including the seed and the fraction of elements that is exchanged.
        rounds: The minimum number of rounds.
        elements: The number of float32 values in a model, which determines the duration of an exchange.
        until: After `rounds`, continue until consensus or until this many seconds have passed, within `OVERTIME`.
    """
    # `c` is the compression ratio, and `size` the bytes of an exchange. The models start at a distance of 1.
    workers = np.arange(len(speeds))
    c = 1 if scheme is Scheme.RING else settings.c
    size = VALUE_BYTES * elements / c
    models = np.random.default_rng(settings.seed).standard_normal((len(speeds), SAMPLE))
    models /= np.sqrt(_distance(models))

    # `mixing` adds up the rounds' averaging weights. The lists get one entry per round.
    mixing = np.zeros(speeds.shape)
    distance = [1.0]
    seconds = [0.0]
    slowest = []
    mean_speeds = []
    reconnects = failed = 0
    recent_durations: deque[float] = deque(maxlen=MEDIAN_WINDOW_ROUNDS)

    for round, (partners, reconnect) in enumerate(exchanges(scheme, speeds, settings, OVERTIME * rounds), 1):
        # `partners` has a row for the workers themselves, and one for each partner. Links to oneself are not used.
        links = speeds[workers, partners]
        used_links = links[partners != workers]
        slowest.append(used_links.min(initial=np.inf))
        mean_speeds.append(used_links.mean() if used_links.size else np.nan)
        reconnects += reconnect

        # The ring is a different system, whose timeouts are unknown, so its exchanges never fail.
        if scheme is Scheme.RING or not used_links.size:
            with np.errstate(divide="ignore"):
                duration = size / 1e6 / slowest[-1]
        else:
            peer_speeds = np.where(partners[1] != workers, links[1] * 1e6, np.nan)
            stalled, duration = _exchange(peer_speeds, size, recent_durations)

            # A worker whose exchange has stalled keeps its own model. Both workers of such a pair are counted in
            # `stalled`.
            partners = np.where(stalled, workers, partners)
            failed = failed + int(stalled.sum()) // 2

        np.add.at(mixing, (workers, partners), 1 / len(partners))
        mix(models, partners, masks(settings.seed, round, [SAMPLE], c)[0])
        distance.append(_distance(models))
        seconds.append(seconds[-1] + duration)
        recent_durations.append(duration)
        if round >= rounds and (distance[-1] <= CONSENSUS_DISTANCE or seconds[-1] >= until):
            break

    # Eigenvalues come in ascending order. The largest is 1, and the second largest sets the rate of convergence.
    mixing /= len(slowest)
    squared = mixing @ mixing if scheme is Scheme.RING else mixing  # A matrix that averages pairs is its own square.
    rho = float(np.linalg.eigvalsh(squared)[-2])
    reconnect_share = reconnects / len(slowest)
    return SchemeResult(
        scheme=scheme,
        rho=rho,
        slowest=np.array(slowest),
        mean=np.array(mean_speeds),
        reconnects=reconnect_share,
        distance=np.array(distance),
        seconds=np.array(seconds),
        failed=failed,
    )


def _exchange(speeds: NDArray[np.float64], size: float, taken: Sequence[float]) -> tuple[NDArray[np.bool_], float]:
    """Return a mask of the workers whose exchange times out in this round, and the round's seconds.

    The round lasts as long as its longest exchange, including the ones that time out. `predict` decides both, with the
    default timeouts.

    Args:
        speeds: Each worker's bytes per second to its peer, or NaN if it is idle.
        size: The bytes of an exchange.
        taken: The durations of recent rounds, on which the timeouts depend.
    """
    stalled = np.zeros(len(speeds), bool)
    longest = 0.0

    # Try the distinct speeds from the slowest upwards.
    for speed in np.unique(speeds[~np.isnan(speeds)]).tolist():
        seconds, completes = predict(_DEFAULTS, taken, math.ceil(size), speed)
        longest = max(longest, seconds)
        if completes:  # All faster links then complete too, and sooner.
            break
        stalled |= speeds == speed
    return stalled, longest


def exchanges(
    scheme: Scheme, speeds: Matrix, settings: GossipSettings, rounds: int
) -> Iterator[tuple[NDArray[np.intp], bool]]:
    """Yield, for each round, the ranks whose models each worker averages, and whether it is a reconnecting round.

    The ranks are an array of shape (models, workers), whose first row is the workers' own ranks. A worker without a
    partner has its own rank twice. The models are averaged with equal weights.
    """
    workers = np.arange(len(speeds))
    if scheme is Scheme.RING:
        yield from repeat((np.stack([workers, np.roll(workers, 1), np.roll(workers, -1)]), False), rounds)
        return

    # For random pairing, every link's speed becomes NaN, so that none is preferred.
    speeds = speeds * 1e6 if scheme is Scheme.ADAPTIVE else np.where(speeds > 0, np.nan, 0)
    matcher = Matcher(settings.seed, settings.t_thres, settings.variant)
    for rank in range(len(speeds)):
        matcher.join(rank, 0)
    threshold = choose_threshold(settings.b_thres, speeds)

    for round in range(1, rounds + 1):
        pairing = matcher.pair(round, range(len(speeds)), speeds, threshold)
        first, second = np.array(pairing.pairs, np.intp).reshape(-1, 2).T
        partners = workers.copy()
        partners[first], partners[second] = second, first
        yield np.stack([workers, partners]), pairing.reconnect


def mix(models: NDArray[np.floating[Any]], partners: NDArray[np.intp], selected: NDArray[np.int64]) -> None:
    """Replace each worker's `selected` elements by their mean over its `partners`, in place.

    `models` has the shape (workers, elements), and `partners` is an array from `exchanges`.
    """
    models[:, selected] = models[partners[..., None], selected].mean(axis=0)


def uniform(workers: int, seed: int) -> Matrix:
    """Return a symmetric matrix of link speeds, drawn uniformly from above 0 to 5 MB/s."""
    # Subtracting from 5 excludes 0, which would mean unreachable.
    upper = np.triu(5 - np.random.default_rng(seed).uniform(0, 5, (workers, workers)), 1)
    return upper + upper.T


def cities(workers: int, seed: int) -> Matrix:
    """Return a symmetric matrix of random link speeds in MB/s, like those between data centres.

    Two in seven workers reach no other faster than 0.25 MB/s. The other links have 2.5 to 37.5 MB/s.
    """
    rng = np.random.default_rng(seed)

    # The fast links are log-uniform. Only the upper triangle is drawn, and then mirrored.
    upper = np.triu(np.exp(rng.uniform(np.log(2.5), np.log(37.5), (workers, workers))), 1)
    slow = np.arange(workers) < 2 * workers // 7
    upper = np.where(slow[:, None] | slow, np.triu(rng.uniform(0.125, 0.25, upper.shape), 1), upper)
    return upper + upper.T


def _distance(models: Matrix) -> float:
    """Return the models' mean squared distance from the mean model, per element."""
    return float(models.var(axis=0).mean())


def print_traces(traces: Sequence[SchemeResult], title: str) -> None:
    """Print a table with a row for each scheme, followed by remarks.

    It prints to the console, and also explains the columns.

    A row has rho, the mean speed of the links used, the mean and harmonic mean of each round's slowest link, the share
    of reconnecting rounds, and the time to consensus.
    """
    columns = ("rho", "mean\nMB/s", "slowest\nMB/s", "harmonic\nMB/s", "reconnect\nrounds", "time to 10 x\nconsensus")
    rich_table = table(title, ("pairing",), columns)
    for trace in traces:
        speeds = (f"{speed:.3g}" for speed in (trace.mean.mean(), trace.slowest.mean(), trace.harmonic))
        seconds = trace.time_to(CONSENSUS_DISTANCE)
        consensus_time = _duration(seconds) if np.isfinite(seconds) else f"over {_duration(trace.seconds[-1])}"
        rich_table.add_row(trace.scheme, f"{trace.rho:.3f}", *speeds, f"{trace.reconnects:.1%}", consensus_time)

    console().print(rich_table)
    console().print(
        "adaptive pairs workers by bandwidth. mean is the mean speed of the links used. slowest and harmonic are the "
        "mean and the harmonic mean of each round's slowest link. The last column is the time until the distance "
        "between the models has shrunk tenfold."
    )
    for remark in _remarks(traces):
        console().print(remark)


def _remarks(traces: Sequence[SchemeResult]) -> Iterator[str]:
    """Yield sentences about facts that the table omits: extra rounds, undecided results and failed exchanges."""
    fewest_rounds = min(len(trace.slowest) for trace in traces)
    best_time = min(trace.time_to(CONSENSUS_DISTANCE) for trace in traces)
    for trace in traces:
        rounds = len(trace.slowest)
        if np.isfinite(trace.time_to(CONSENSUS_DISTANCE)):
            if rounds > fewest_rounds:
                yield f"{trace.scheme} needed {rounds:,} rounds; it was given as much time as the others."
        elif trace.seconds[-1] < best_time:
            yield (
                f"{trace.scheme} is undecided: after {rounds:,} rounds, {trace.distance[-1] ** 0.5:.0%} of the "
                "distance is left. Raise --rounds."
            )
        if trace.failed:
            yield f"{trace.scheme}: {trace.failed:,} exchanges failed on links that are too slow for the timeouts."


def _duration(seconds: float) -> str:
    """Format `seconds` as whole seconds, or with two significant digits below 10 s."""
    return f"{seconds:,.0f} s" if seconds >= 10 else f"{seconds:.2g} s"


def import_figure() -> Any:
    """Import and return matplotlib's `Figure` class, which draws without a display.

    Raises:
        KVStoreError: matplotlib is not installed.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise KVStoreError("a figure needs matplotlib, which is not installed: pip install matplotlib") from error
    return Figure


def plot(traces: Sequence[SchemeResult], title: str, path: Path) -> None:
    """Plot each scheme's consensus distance over time, and the distribution of its slowest links, to `path`.

    The file is a PNG of 1440 x 605 pixels.
    """
    figure = import_figure()(figsize=(10, 4.2), layout="constrained")
    over_time, links = figure.subplots(1, 2)
    for trace in traces:
        shown = (trace.distance >= CONSENSUS_DISTANCE / 10) & (trace.seconds > 0)
        over_time.plot(
            trace.seconds[shown], trace.distance[shown], label=trace.scheme, linewidth=2, **_LOOKS[trace.scheme]
        )
        share = np.arange(1, len(trace.slowest) + 1) / len(trace.slowest) * 100
        links.plot(np.sort(trace.slowest), share, label=trace.scheme, linewidth=2, **_LOOKS[trace.scheme])

    figure.suptitle(title)
    over_time.axhline(CONSENSUS_DISTANCE, color="grey", linewidth=0.8)
    over_time.set(title="Consensus distance", xscale="log", yscale="log")
    over_time.set(xlabel="time (s, logarithmic)", ylabel="mean squared distance from the mean model")
    links.set(title="Slowest link of each round", xlabel="bandwidth (MB/s)", ylabel="cumulative share of rounds (%)")
    links.set(xlim=(0, None))
    for axes in (over_time, links):
        axes.grid(alpha=0.3)
        axes.legend()

    figure.savefig(path, format="png", dpi=144)
