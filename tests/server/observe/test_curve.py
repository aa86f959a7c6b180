"""A curve keeps a few hundred points of any number."""

from __future__ import annotations

from kvstore.server.observe.history import MAX_CURVE_POINTS, Curve, Point


def test_many_points_become_few_that_cover_the_same() -> None:
    curve = Curve()
    for second in range(10 * MAX_CURVE_POINTS):
        curve.add(second, [second - 1.0, second + 1.0])
    assert MAX_CURVE_POINTS / 2 <= len(curve.points) <= MAX_CURVE_POINTS
    assert curve.points[0] == Point(15.0, 7.5, -1.0, 16.0)
    assert curve.points[-1].seconds > 10 * MAX_CURVE_POINTS - 17
    assert [point.seconds for point in curve.points] == sorted(point.seconds for point in curve.points)
