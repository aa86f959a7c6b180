"""No codec's default parameters lose more than five points, with any optimizer that a store accepts with them."""

import pytest

from scripts.accuracy import defaults

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("codec", defaults.CODECS)
@pytest.mark.parametrize("task", defaults.TASKS)
def test_a_default_trains_well_or_is_refused(task, codec):
    for optimizer in defaults.OPTIMIZERS:
        points = defaults.points_gained(task, codec, optimizer, range(3) if codec == "topsum" else range(1))
        assert points is None or points > -defaults.MOST_POINTS_LOST, optimizer


def test_the_measurement_notices_a_ruinous_setting():
    assert defaults.points_gained("digits", "randomk,ratio=0.01", "momentum", range(1)) < -50
