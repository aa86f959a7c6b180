"""Until when SIGTERM waits for a pending checkpoint, and whether that can still be written."""

import pytest

from kvstore.checkpoint.pending import PendingCheckpointEvent, PendingCheckpointTracker


@pytest.mark.parametrize(
    ("events", "is_awaited", "can_be_written"),
    [
        ("result settle write", False, False),
        ("announce write", True, False),
        ("announce discard", False, False),
        ("announce copy settle", True, True),
        ("announce copy result", True, True),
        ("announce copy result settle", False, True),
        ("announce copy result settle write", False, False),
        ("announce copy finish result", False, True),
        ("announce copy discard result settle", False, False),
    ],
)
def test_events(events, is_awaited, can_be_written):
    pending = PendingCheckpointTracker()
    for event in events.upper().split():
        pending.advance(PendingCheckpointEvent[event])
    assert (pending.is_awaited, pending.allows(PendingCheckpointEvent.WRITE)) == (is_awaited, can_be_written)
