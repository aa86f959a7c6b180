"""The conclusions that bindings draw from how a worker began."""

import pytest

from kvstore.checkpoint.start import Origin, Start


@pytest.mark.parametrize(
    ("start", "continues_training", "lacks_own_state", "is_newcomer"),
    [
        pytest.param(Start(), False, False, False, id="a new training"),
        pytest.param(Start(Origin.CHECKPOINT, is_elastic=True), True, False, False, id="resumed with its file"),
        pytest.param(Start(Origin.CHECKPOINT, lacks_own_file=True), True, True, False, id="a lost file"),
        pytest.param(Start(Origin.CHECKPOINT, True, lacks_own_file=True), True, True, True, id="an added machine"),
        pytest.param(Start(Origin.RUNNING_JOB), True, True, True, id="a replacement"),
    ],
)
def test_what_follows_from_a_start(start, continues_training, lacks_own_state, is_newcomer):
    assert (start.continues_training, start.lacks_own_state) == (continues_training, lacks_own_state)
    assert start.is_newcomer == is_newcomer
