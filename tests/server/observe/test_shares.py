"""On what workers spend their time, and whom the others wait for."""

from __future__ import annotations

import pytest
from msgspec import structs

from kvstore.network.report import Report
from kvstore.server.observe.shares import TimeShares, find_stragglers, shares_text, spent
from tests.server.observe.job import worker


def reports(*workers: tuple[float, float, float]) -> tuple[dict[int, Report], dict[int, Report]]:
    """Workers of which each encoded, waited and pushed for so many of 10 seconds."""
    before = {rank: Report(seconds=5.0, wait_seconds=1.0) for rank in range(len(workers))}
    after = {
        rank: Report(seconds=15.0, encode_seconds=encoded, wait_seconds=1.0 + waited, push_seconds=pushed)
        for rank, (encoded, waited, pushed) in enumerate(workers)
    }
    return before, after


def test_workers_that_wait_for_each_other_in_turn_do_not_blame_the_network() -> None:
    before, after = reports((0, 4, 0), (0, 4, 0))
    after = {rank: structs.replace(report, straggler_seconds=3.0) for rank, report in after.items()}
    assert spent(before, after)[0] == pytest.approx(TimeShares(0.6, 0.0, 0.1, 0.3))


def test_the_last_worker_waits_for_the_network_only() -> None:
    shares = spent(*reports((1, 2, 1), (1, 6, 1), (1, 5, 1)))
    assert shares == {
        0: pytest.approx(TimeShares(0.7, 0.1, 0.2, 0.0)),
        1: pytest.approx(TimeShares(0.3, 0.1, 0.2, 0.4)),
        2: pytest.approx(TimeShares(0.4, 0.1, 0.2, 0.3)),
    }
    assert find_stragglers(shares) == {0: pytest.approx(0.35)}


def test_a_worker_with_a_slow_link_holds_the_others_back() -> None:
    assert list(find_stragglers(spent(*reports((0, 8, 7), (0, 8, 1), (0, 8, 1))))) == [0]


@pytest.mark.parametrize(
    "workers",
    [
        [(1, 5, 2)],
        [(1, 5, 2), (1, 5, 2)],
        [(0, 1, 1), (0, 1, 1), (0, 9, 1), (0, 9, 1)],  # half of them are slow: nobody is to blame
    ],
)
def test_nobody_is_named_without_reason(workers: list[tuple[float, float, float]]) -> None:
    assert find_stragglers(spent(*reports(*workers))) == {}


def test_asynchronous_workers_wait_for_nobody() -> None:
    assert spent(*reports((0, 2, 1), (0, 6, 1)), together=False)[1] == pytest.approx(TimeShares(0.4, 0.0, 0.6, 0.0))


def test_a_worker_that_has_just_come_has_no_shares_yet() -> None:
    before, after = reports((0, 2, 1), (0, 6, 1))
    del before[1]
    after[0] = Report(seconds=1.0)  # another process has its place
    assert spent(before, after) == {}


@pytest.mark.parametrize(
    ("samples", "text"),
    [
        ([0, 0], ""),
        ([30, 0, 10], "worker 0 trained on 75 % of the samples, worker 2 on 25 %"),
        ([999, 1], "worker 0 trained on over 99 % of the samples, worker 1 on under 1 %"),
    ],
)
def test_shares_of_the_samples(samples, text):
    workers = [structs.replace(worker(rank, None), samples=count) for rank, count in enumerate(samples)]
    assert shares_text(workers) == text


def test_all_cpu_work_of_a_round_counts_as_communication() -> None:
    before, after = reports((1, 2, 2))
    after = {0: structs.replace(after[0], overhead_seconds=3.0)}
    assert spent(before, after)[0] == pytest.approx(TimeShares(0.5, 0.3, 0.2, 0.0))
