"""What people are shown of a job."""

from __future__ import annotations

import math

import pytest

from kvstore.server.observe.history import MAX_CURVE_POINTS, Curve
from kvstore.server.observe.view import TrafficTotals, view_of
from tests.server.observe.job import GROUP, diverged, history, report, status, worker


def test_traffic_codecs_and_groups() -> None:
    view = view_of(history())
    assert (view.pushed, view.pulled) == (
        TrafficTotals(360_000_000, 5_760_000_000),
        TrafficTotals(720_000_000, 5_760_000_000),
    )
    assert (view.codecs, view.groups, view.gossip) == (["eden"], [GROUP], None)


def test_waiting_for_a_straggler_is_not_communication() -> None:
    """The network takes a tenth of the time in both jobs; in one, two of three workers wait half of theirs."""
    even, uneven = view_of(history()), view_of(history(slow=True))
    assert (even.lost, even.waiting, uneven.lost, uneven.waiting) == pytest.approx((0.1, 0, 0.1, 1 / 3))


def test_a_nan_raises_an_alert_that_persists() -> None:
    job = diverged()
    assert (view_of(history()).alerts, view_of(job).alerts) == ([], ["loss is NaN or infinite on worker 1"])
    job.add(status(worker(1, report(62, 124, logged={"loss": 0.5}, non_finite={"loss": 1}))), 162.0)
    assert view_of(job).alerts == ["loss was NaN or infinite earlier on worker 1"]


def test_an_occasional_nan_does_not_erase_a_long_curve() -> None:
    curve = Curve()
    for second in range(8 * MAX_CURVE_POINTS):
        curve.add(second, [1.0, math.nan if second % 4 == 0 else 3.0])
    assert {point[1:] for point in curve.points} == {(2.0, 1.0, 3.0)}


def test_a_lost_worker_is_shown_but_has_no_shares() -> None:
    job = history()
    job.add(status(worker(0, report(61, 122)), worker(1, report(60, 120), "lost", 9.0)), 161.0)
    first, second = view_of(job).workers
    assert first.spent is not None and second.spent is None and second.state == "lost"
