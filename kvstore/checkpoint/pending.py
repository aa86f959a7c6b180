"""The state machine of a periodic checkpoint of `LocalSteps` in one worker, from its announcement until it is written.

A checkpoint holds the state of one step: the step in which the round of the first fragment begins. Every round has a
checkpoint. Unless it is due on disk, writing only puts it in reserve, in case of SIGTERM.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from enum import Enum, auto


class PendingCheckpointState(Enum):
    """The stage that a worker's pending periodic checkpoint has reached."""

    NONE = auto()
    ANNOUNCED = auto()
    """The checkpoint's round is about to begin."""
    COPIED = auto()
    """The worker's state is copied. The round's result, which adds the position in the data, is still in flight."""
    COMPLETE = auto()
    """The result has arrived, but the script may still step a scheduler or update a teacher for that step."""
    SETTLED = auto()
    """The checkpoint is in reserve, so SIGTERM need not wait for another step."""
    UNSETTLED = auto()
    """Training finished before the checkpoint was settled. It is written only if training continues."""


class PendingCheckpointEvent(Enum):
    """An event that moves a pending checkpoint to its next `PendingCheckpointState`, as `TRANSITIONS` specifies."""

    ANNOUNCE = auto()
    COPY = auto()
    RESULT = auto()
    SETTLE = auto()
    FINISH = auto()
    WRITE = auto()
    """The checkpoint is written. That precedes the next push, so the servers need no copy of their own."""
    DISCARD = auto()


_ENDS = {
    PendingCheckpointEvent.WRITE: PendingCheckpointState.NONE,
    PendingCheckpointEvent.DISCARD: PendingCheckpointState.NONE,
}
TRANSITIONS: dict[PendingCheckpointState, dict[PendingCheckpointEvent, PendingCheckpointState]] = {
    PendingCheckpointState.NONE: {
        PendingCheckpointEvent.ANNOUNCE: PendingCheckpointState.ANNOUNCED,
        PendingCheckpointEvent.COPY: PendingCheckpointState.COPIED,
    },
    PendingCheckpointState.ANNOUNCED: {
        PendingCheckpointEvent.COPY: PendingCheckpointState.COPIED,
        PendingCheckpointEvent.FINISH: PendingCheckpointState.NONE,
        PendingCheckpointEvent.DISCARD: PendingCheckpointState.NONE,
    },
    PendingCheckpointState.COPIED: {
        PendingCheckpointEvent.RESULT: PendingCheckpointState.COMPLETE,
        PendingCheckpointEvent.FINISH: PendingCheckpointState.UNSETTLED,
        **_ENDS,
    },
    PendingCheckpointState.COMPLETE: {
        PendingCheckpointEvent.SETTLE: PendingCheckpointState.SETTLED,
        PendingCheckpointEvent.FINISH: PendingCheckpointState.UNSETTLED,
        **_ENDS,
    },
    PendingCheckpointState.SETTLED: _ENDS,
    PendingCheckpointState.UNSETTLED: _ENDS,
}
"""The next state for each state and event. Other events change nothing.

So callers report what has happened, without knowing whether a checkpoint is pending.
"""


class PendingCheckpointTracker:
    """Tracks the `PendingCheckpointState` of one worker's pending periodic checkpoint.

    It holds only the state, which starts as `NONE`, and no checkpoint data or lock.

    The training thread changes it. The thread that saves on SIGTERM reads `is_awaited`.
    """

    def __init__(self) -> None:
        self.state = PendingCheckpointState.NONE

    def allows(self, event: PendingCheckpointEvent) -> bool:
        """Return whether `event` causes a transition from the current state."""
        return event in TRANSITIONS[self.state]

    def advance(self, event: PendingCheckpointEvent) -> None:
        """Move to the state that follows `event`. An event that the current state does not allow is ignored."""
        self.state = TRANSITIONS[self.state].get(event, self.state)

    @property
    def is_awaited(self) -> bool:
        """Whether a checkpoint has begun but is not settled, so that a newer one will soon be in reserve.

        That is so in the states `ANNOUNCED`, `COPIED` and `COMPLETE`, but not in `UNSETTLED`.
        """
        return self.state in (
            PendingCheckpointState.ANNOUNCED,
            PendingCheckpointState.COPIED,
            PendingCheckpointState.COMPLETE,
        )
