"""Mixing without training: the figures that theory gives, and what pairs on fast links gain."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from kvstore.errors import ParameterError
from kvstore.gossip.mask import masks
from kvstore.gossip.settings import GossipSettings
from kvstore.server.measure.gossip import (
    CONSENSUS_DISTANCE,
    Scheme,
    cities,
    compare_schemes,
    exchanges,
    mix,
    simulate,
    uniform,
)
from kvstore.server.measure.matrix import read_speeds


@pytest.mark.slow
def test_fast_links_are_used_and_models_mix_all_the_same() -> None:
    speeds, settings = uniform(32, 0), GossipSettings(b_thres=3.0)
    adaptive = simulate(Scheme.ADAPTIVE, speeds, settings, 1000, 10**6)
    random = simulate(Scheme.RANDOM, speeds, settings, 3000, 10**6)
    assert random.rho == pytest.approx(0.484, abs=0.03)
    assert adaptive.harmonic >= 3 > 30 * random.harmonic
    assert adaptive.reconnects <= 0.01 and adaptive.rho < 0.8
    assert adaptive.time_to(0.1) < random.time_to(0.1) / 20


def test_random_pairs_shrink_the_distance_as_theory_says() -> None:
    workers, c, rounds, elements = 32, 10, 60, 20_000
    settings = GossipSettings(c=c, seed=8)
    models = np.random.default_rng(8).standard_normal((workers, elements))
    first, mean = models.var(axis=0).sum(), models.mean(axis=0)
    for round, (partners, _) in enumerate(exchanges(Scheme.RANDOM, np.ones((workers, workers)), settings, rounds), 1):
        mix(models, partners, masks(settings.seed, round, [elements], c)[0])
    assert np.allclose(models.mean(axis=0), mean, atol=1e-12)
    shrunk = 1 - (models.var(axis=0).sum() / first) ** (1 / rounds)
    assert shrunk == pytest.approx((1 - (workers - 2) / (2 * (workers - 1))) / c, rel=0.02)


def test_a_ring_sends_whole_models_to_both_neighbours() -> None:
    speeds = uniform(6, 1)
    trace = simulate(Scheme.RING, speeds, GossipSettings(), 40, 10**6)
    slowest = min(speeds[rank, (rank + 1) % 6] for rank in range(6))
    assert trace.rho == pytest.approx(((1 + 2 * np.cos(2 * np.pi / 6)) / 3) ** 2)
    assert trace.seconds[[0, 1, 10]] == pytest.approx([0, 4 / slowest, 40 / slowest])
    assert trace.distance[0] == 1 and trace.distance[40] / trace.distance[39] == pytest.approx(trace.rho, rel=1e-3)


def test_times_are_those_of_the_slowest_links() -> None:
    speeds = np.array([[0, 2, 0], [2, 0, 4], [0, 4, 0]], float)
    trace = simulate(Scheme.ADAPTIVE, speeds, GossipSettings(c=10), 30, 10**6)
    assert set(trace.slowest.tolist()) == {2, 4}
    assert np.diff(trace.seconds) == pytest.approx(0.4 / trace.slowest)
    assert trace.harmonic == pytest.approx(30 / (1 / trace.slowest).sum())
    assert trace.time_to(0) == np.inf and trace.time_to(1) == 0


def test_a_comparison_goes_by_the_clock() -> None:
    """Two sites: the adaptive choice needs more rounds than were asked for, and less time."""
    sites = np.arange(8) // 4
    speeds = np.where(sites[:, None] == sites, 100.0, 0.25) * (1 - np.eye(8))
    settings = GossipSettings(c=4, b_thres=1.0)
    adaptive, random = compare_schemes([Scheme.ADAPTIVE, Scheme.RANDOM], speeds, settings, 60, 10**6)
    assert len(random.slowest) == 60 < len(adaptive.slowest)
    assert adaptive.time_to(CONSENSUS_DISTANCE) == adaptive.seconds[-1] < random.time_to(CONSENSUS_DISTANCE) < np.inf


@pytest.mark.parametrize(("speed", "failed", "seconds"), [(1200e-6, 0, 128_000 / 1200), (1000e-6, 3, 32.768 + 30)])
def test_exchanges_stall_where_those_of_a_job_do(speed: float, failed: int, seconds: float) -> None:
    """tests/server/gossip/clusters/test_slow_links.py runs jobs on the same links."""
    trace = simulate(Scheme.ADAPTIVE, speed * (1 - np.eye(2)), GossipSettings(c=1), 3, 32_000)
    assert (trace.failed, trace.distance[-1]) == (failed, pytest.approx(1.0 if failed else 0.0))
    assert np.diff(trace.seconds) == pytest.approx([seconds] * 3)


def test_drawn_speeds() -> None:
    for speeds in (uniform(14, 3), cities(14, 3)):
        assert np.array_equal(speeds, speeds.T) and np.array_equal(speeds > 0, ~np.eye(14, dtype=bool))
    assert uniform(200, 0).max() <= 5 and not np.array_equal(uniform(14, 3), uniform(14, 4))
    best = cities(14, 3).max(axis=0)
    assert (best[:4] <= 0.25).all() and (best[4:] >= 2.5).all()


def test_speeds_from_a_file_count_in_the_slower_direction(tmp_path: Path) -> None:
    file = tmp_path / "speeds.csv"
    file.write_text("9, 1, 2\n3, 9, 0\n1.5, 5, 9\n")
    assert read_speeds(file).tolist() == [[0, 1, 1.5], [1, 0, 0], [1.5, 0, 0]]


@pytest.mark.parametrize("text", ["1,2\n", "1\n", "0,nan\n1,0\n", "0,-1\n1,0\n", "0,inf\n1,0\n", "a,b\nc,d\n"])
def test_files_that_hold_no_speeds_are_refused(tmp_path: Path, text: str) -> None:
    file = tmp_path / "speeds.csv"
    file.write_text(text)
    with pytest.raises(ParameterError, match=r"speeds\.csv"):
        read_speeds(file)
